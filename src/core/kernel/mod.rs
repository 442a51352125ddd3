//! Basic types of the core: time, identifiers, events, effects, requests and errors. The module
//! depends only on the generated protobuf messages.

pub(crate) mod actor;
mod auth;
pub mod bound;
pub(crate) mod chunks;
mod conf_state;
pub(crate) mod digest;
pub(crate) mod disk;
pub mod effect;
mod encoded_range;
mod encoded_txn;
pub(crate) mod entropy;
pub mod error;
pub(crate) mod event;
pub(crate) mod id;
mod identity;
pub mod limits;
pub mod metric;
pub mod mutant;
pub(crate) mod reads;
pub(crate) mod request;
mod service;
pub mod store;
pub(crate) mod time;
pub mod trace;
pub(crate) mod writes;

// Only for the other packages of this workspace.
#[doc(hidden)]
pub mod order;
#[doc(hidden)]
pub mod redact;
#[doc(hidden)]
pub mod text;

pub use actor::{Context, Outbox};
pub use auth::{AuthRequest, AuthResponse, Login, StoredPassword, UNREADABLE_HASH};
pub use conf_state::ConfState;
pub use digest::Digest;
pub use disk::{BackendSize, DiskError, DiskErrorKind, DiskOp, DiskOutcome, IoQueue, StoreCursor};
pub use effect::{Effect, LinkOp, RangeChunkResponse, Response, StreamItem};
pub use encoded_range::EncodedRange;
pub use encoded_txn::EncodedTxn;
pub use entropy::Entropy;
pub use error::{ApiError, Fault};
pub use event::{Credentials, Event, Signal, StreamRequest};
pub use id::{
    CallId, ClusterId, EntryId, LeaseId, LinkId, LogIndex, MemberId, ReadId, RequestId, SegmentId,
    SnapshotId, StreamId, Term, Ticket, WatchId,
};
pub use identity::{Identity, TokenDigest};
pub use reads::{ReadOp, ReadOutcome};
pub use request::{Access, Load, RangeChunk, Request};
pub use store::{Bucket, WriteBatch};
pub use time::{Instant, WallTime};
pub use writes::Writes;
