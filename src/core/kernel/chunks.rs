//! Allocates small encoded values from shared chunks.
//!
//! A chunk is freed together with its last value. For values that are created and freed in order,
//! such as log entries and records, separate allocations would only cause further cache misses.

use bytes::{Bytes, BytesMut};

/// Source of values that share allocations of `CHUNK_BYTES`.
#[derive(Default, Debug)]
pub(crate) struct SharedChunks<const CHUNK_BYTES: usize> {
    /// Unused rest of the current chunk.
    rest: BytesMut,
    /// The latest value. Each byte of a varint is a call in a `BytesMut`.
    latest: Vec<u8>,
}

impl<const CHUNK_BYTES: usize> SharedChunks<CHUNK_BYTES> {
    /// Returns the bytes that `write` appends to an empty vector.
    pub fn encode(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        self.latest.clear();
        write(&mut self.latest);
        if self.rest.capacity() < self.latest.len() {
            self.rest = BytesMut::with_capacity(CHUNK_BYTES.max(self.latest.len()));
        }
        self.rest.extend_from_slice(&self.latest);
        self.rest.split().freeze()
    }
}
