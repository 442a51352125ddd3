//! Storage of the state machine in ordered buckets: the backend traits, a view that overlays
//! uncommitted writes, an in-memory backend for tests and simulation, and the snapshot stream
//! format.

pub(crate) mod memory;
pub(crate) mod port;
pub mod stream;
mod table;
pub(crate) mod view;

pub use crate::kernel::{Bucket, WriteBatch};
pub use memory::{Contents, Memory};
pub use port::{Backend, Extent, ReadSnapshot, Visit, WriteObserver};
pub use view::View;
