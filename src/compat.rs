//! Earlier paths and names of this package, for programs that use them.
//!
//! New code depends on the packages instead. Earlier names of methods and variants are in the file
//! `deprecated.rs` of each package.

pub use fated_core::{auth, bolt, bound, membership, mutant};
#[cfg(feature = "server")]
pub use fated_net as net;
#[cfg(feature = "fuzz")]
pub use fated_server::fuzz;

pub mod api {
    #[cfg(feature = "server")]
    pub use fated_server::api::{
        dispatch_v2_events as follow_events, expire_v2_nodes as end_nodes, *,
    };

    pub mod check {
        pub use fated_core::check::*;

        pub mod chunks {
            pub use fated_core::check::chunks::{
                RangeStreamCursor as Chunks, ResponseChunks as Cut, StreamChunk as Sent, *,
            };
        }
    }
}

pub mod apply {
    pub use fated_core::apply::{AppliedEntry as Applied, split_error as settle, *};
}

pub mod backend {
    pub use fated_core::backend::*;

    pub mod stream {
        pub use fated_core::backend::stream::{StreamErrorKind as StreamFlaw, *};
    }
}

pub mod host {
    pub use fated_core::host::*;
    pub use fated_lmdb as lmdb;

    pub mod platform {
        #[cfg(feature = "server")]
        pub use fated_platform::{
            platform_signals as own_signals, set_tcp_timeout as end_if_silent,
        };
        pub use fated_platform::{prefetch as ask_for, release_pages as give_back, *};
    }

    #[cfg(feature = "server")]
    pub mod tokio {
        pub use fated_server::host::{ClientResponder as Answers, *};

        pub mod links {
            pub use fated_server::host::links::{
                LinkIdentity as Identity, MemberListSource as Directory, *,
            };
        }

        pub mod log {
            pub use fated_server::host::log::{RecordWriter as Records, *};
        }
    }

    pub mod wire {
        pub use fated_core::host::wire::{
            DecodedHandshake as Heard, FrameHeader as Header, HandshakeVerdict as Verdict, *,
        };
    }
}

pub mod kernel {
    pub use fated_core::kernel::*;

    pub mod limits {
        pub use fated_core::kernel::limits::{
            CLIENT_RESPONSES_MAX as CLIENT_ANSWERS_MAX, CLIENT_RESPONSES_MIN as CLIENT_ANSWERS_MIN,
            PROXY_CACHE_RESPONSES_MAX as PROXY_CACHE_ANSWERS_MAX,
            TLS_REJECTIONS_LOGGED_MAX as TLS_REFUSALS_TOLD_MAX, *,
        };

        // Copies of `fated_http2::limits`, which exists only with the feature `server`.
        pub const CLIENT_UNSENT_BYTES_MAX: usize = 128 * 1024;
        pub const CLIENT_STALLED_ANSWERS_MAX: usize = 32;
        pub const CALLS_AT_A_TIME: usize = 256;
        pub const CLIENT_UNREAD_BYTES_MAX: usize = 1024 * 1024;
        pub const CLIENT_DEFERRED_BYTES_MAX: usize = 16 * 1024 * 1024;
        pub const DEFERRED_BYTES_MAX: usize = 128 * 1024 * 1024;
        pub const CLIENT_DEFERRED_BYTES_MIN: usize = 256 * 1024;
        pub const DEFERRED_CALL_BYTES: usize = 512;
        pub const HEADER_FIELDS_BYTES_MAX: usize = 1024 * 1024;
        pub const HEADER_FIELDS_MAX: usize = 6 * 1024;
        pub const HEADER_BLOCK_BYTES_MAX: usize = 2 * 1024 * 1024;
    }
}

pub mod lease {
    pub use fated_core::lease::{to_etcd as as_etcd_stores, *};
}

pub mod mvcc {
    pub use fated_core::mvcc::{
        PartLimits as Part, SliceLimits as SliceMax, SliceResult as Sliced, TxnResult as Committed,
        WalkResult as Walked, strip_writer as plain, *,
    };
}

pub mod node {
    pub use fated_core::node::*;

    pub mod applier {
        pub use fated_core::node::applier::*;

        pub mod waste {
            pub use fated_core::node::applier::waste::{DefragmentSchedule as Waste, *};
        }
    }

    pub mod frontend {
        pub use fated_core::node::frontend::{InflightLoad as Crowd, StartupState as Holds, *};
    }

    pub mod mail {
        pub use fated_core::node::mail::{LocalRead as Asked, *};
    }

    pub mod wire {
        pub use fated_core::node::wire::{
            ForwardedLeaseCall as LeaseQuestion, SenderRole as Voice,
            forwarded_lease_call as asks_about_lease, sender_role as voice, *,
        };
    }
}

pub mod proxy {
    pub use fated_proxy::{UpstreamError as Failure, *};
}

pub mod raft {
    pub use fated_core::raft::{RecoveredState as Recovered, *};
}

pub mod reactor {
    pub use fated_core::reactor::{run_once as turn, *};
}

pub mod v2 {
    pub use fated_v2::{
        EventMatch as Sight, ExchangeError as Failure, ExchangeStep as Turn,
        ExpiryExchange as Expiring, NodeListing as Listed, ReadExchange as Reading,
        ReadResult as Found, WaitExchange as Waiting, WaitResult as Waited,
        WriteExchange as Writing, WriteKind as Kind, WriteResult as Written, *,
    };
}

pub mod wal {
    pub use fated_core::wal::{RecoveredLog as Recovered, *};
}

pub mod watch {
    pub use fated_core::watch::{HubCounters as Counters, HubSettings as Settings, *};
}

#[cfg(feature = "server")]
pub mod cli {
    pub use fated_cli::*;

    pub mod proxy {
        pub use fated_cli::proxy::{is_proxy_command as is_asked, *};
    }

    pub mod server {
        pub use fated_server::config;
        pub use fated_server::startup::*;
        pub use fated_server::{Config, Server, ServerError};

        pub mod args {
            pub use fated_server::config::args::{EarlyExit as Stop, *};
        }

        pub mod boot {
            pub use fated_server::startup::boot::{NodeResources as Booted, *};
        }

        pub mod security {
            pub use fated_server::config::security::{LoadedTls as Secured, *};
        }
    }
}

#[cfg(feature = "server")]
pub mod tls {
    pub use fated_tls::{
        BoundSocket as Bound, IncomingConnection as Accepted, LogCallback as Write,
        ReverseLookup as NamesOf, SelfSignedCertificate as OwnMade, TrafficKind as Party,
        check_no_common_name as check_nameless, *,
    };

    pub mod settings {
        pub use fated_tls::settings::{AllowedNames as Allowed, TlsSettings as Settings, *};
    }
}
