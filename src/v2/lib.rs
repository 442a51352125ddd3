//! etcd's v2 tree on top of the regular key space, without clock and I/O.
//!
//! All records of the tree are regular keys, so the log, snapshots, hashes, backups and older
//! members need no support for them. The values are messages of `proto/fated/v2.proto`:
//!
//! ```text
//! /_v2/head                             Head   the index of the last change
//! /_v2/nodes/a/b//c                     Node   /a/b/c: its directory, two slashes, its name
//! /_v2/events/00000000000000000042      Event  the change with index 42; the last 1,000 are kept
//! /_v2/expirations/TIME/a/b/c           -      /a/b/c expires at TIME, 20 digits of nanoseconds
//! ```
//!
//! The direct children of `/a/b` are the range `/_v2/nodes/a/b//`, and everything below it is the
//! range `/_v2/nodes/a/b/`. The API layer also uses the key `/_v2/claim`, to order the changes of
//! competing members.
//!
//! An [`Exchange`] is a state machine for one operation. It returns requests for the core, takes
//! the responses, and finally returns a result. Its caller, the API layer or a simulation, sends
//! the requests.
//!
//! Invariants:
//! - A change is one transaction that compares the modification revision of the head with the one
//!   that was read. While the head is unchanged, everything that was read is current. Each change
//!   has its own index, without gaps.
//! - A client receives an error only if the state that it depends on was read linearizably or by a
//!   transaction in the log.
//! - An expiration record is ignored unless a node exists that expires at its time. Removing a
//!   directory leaves the records of the nodes in it.

mod deprecated;
mod error;
mod exchange;
mod expire;
pub mod layout;
mod path;
mod read;
mod tree;
mod wait;
mod write;

pub use error::{Code, Error};
pub use exchange::{Exchange, ExchangeError, ExchangeStep};
pub use expire::{EXPIRATIONS_PER_TXN_MAX, ExpiryExchange};
pub use path::{PATH_PARTS_MAX, Path};
pub use read::{NodeListing, ReadExchange, ReadResult};
pub use tree::{Condition, Write, WriteKind};
pub use wait::{EventMatch, WaitExchange, WaitResult, index_of};
pub use write::{WriteExchange, WriteResult};

#[cfg(test)]
mod tests;
