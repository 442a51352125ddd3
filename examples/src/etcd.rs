//! Re-exports the client library and a clock: all external dependencies of the recipes.
//!
//! The recipes use nothing else, so the project's simulator replaces this module with its own
//! client and runs the same files with failing servers and networks.

pub use etcd_client::{
    Client, Compare, CompareOp, Error, EventType, GetOptions, GetResponse, KeyValue, PutOptions,
    SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse, TxnResponse, WatchOptions,
};
pub use tokio::time::{Instant, sleep};

/// Returns true if a retry may succeed: the server did not respond or was overloaded.
pub fn may_pass(error: &Error) -> bool {
    // gRPC status codes: cancelled, unknown, deadline exceeded, resource exhausted, unavailable.
    match error {
        // A full store has the code of an overload, and may need an operator.
        Error::GRpcStatus(status) if status.message().ends_with("space exceeded") => false,
        Error::GRpcStatus(status) => [1, 2, 4, 8, 14].contains(&(status.code() as i32)),
        Error::TransportError(_) | Error::IoError(_) => true,
        _ => false,
    }
}
