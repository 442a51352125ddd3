//! The paths that this package had before its layers became packages, for programs that use them.
//!
//! New code depends on the packages instead. Nothing in this repository uses these paths.

pub use fated_core::{
    apply, auth, backend, bolt, bound, kernel, lease, membership, mutant, mvcc, node, raft,
    reactor, wal, watch,
};
#[cfg(feature = "server")]
pub use fated_net as net;
pub use fated_proxy as proxy;
#[cfg(feature = "fuzz")]
pub use fated_server::fuzz;
#[cfg(feature = "server")]
pub use fated_tls as tls;
pub use fated_v2 as v2;

pub mod api {
    pub use fated_core::check;
    #[cfg(feature = "server")]
    pub use fated_server::api::*;
}

pub mod host {
    pub use fated_core::host::*;
    pub use fated_lmdb as lmdb;
    pub use fated_platform as platform;
    #[cfg(feature = "server")]
    pub use fated_server::host as tokio;
}

#[cfg(feature = "server")]
pub mod cli {
    pub use fated_cli::*;

    pub mod server {
        pub use fated_server::{
            Config, Server, ServerError,
            config::{self, args, security},
            startup::{boot, main},
        };
    }
}
