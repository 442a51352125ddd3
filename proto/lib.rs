//! Generated protobuf messages, in the module tree of their packages. After a change of a `.proto`
//! file, `cargo proto` updates them.

#![allow(missing_docs, clippy::all)]

mod conversions;

/// Compiled descriptors of all `.proto` files, for reflection and JSON.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

pub mod mvccpb {
    include!("generated/mvccpb.rs");
}
pub mod authpb {
    include!("generated/authpb.rs");
}
pub mod etcdserverpb {
    include!("generated/etcdserverpb.rs");
}
pub mod v3lockpb {
    include!("generated/v3lockpb.rs");
}
pub mod v3electionpb {
    include!("generated/v3electionpb.rs");
}
pub mod fated {
    pub mod audit {
        include!("generated/fated.audit.rs");
    }
    pub mod auth {
        include!("generated/fated.auth.rs");
    }
    pub mod command {
        include!("generated/fated.command.rs");
    }
    pub mod inspect {
        include!("generated/fated.inspect.rs");
    }
    pub mod peer {
        include!("generated/fated.peer.rs");
    }
    pub mod record {
        include!("generated/fated.record.rs");
    }
    pub mod v2 {
        include!("generated/fated.v2.rs");
    }
}
