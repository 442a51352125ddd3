//! Divides the bytes of an outgoing snapshot into chunks that fit into frames.

use fated_proto::fated::peer::SnapshotChunk;

use super::{OutgoingTransfer, wire::meta_to_wire};
use crate::bound;

impl OutgoingTransfer {
    pub(super) fn has_room(&self) -> bool {
        (self.window.len() as u64) < bound!(limits::SNAPSHOT_CHUNKS_INFLIGHT_MAX)
    }

    /// Moves unsent bytes into the window. A record can be larger than a frame, and the receiver
    /// decodes a stream that is divided at any position.
    pub(super) fn next_chunk(&mut self) -> Option<SnapshotChunk> {
        let mut rest = self.unsent.take()?;
        let data = rest.split_to(rest.len().min(bound!(limits::SNAPSHOT_FRAME_BYTES_MAX)));
        let chunk = SnapshotChunk {
            snapshot_id: self.id.get(),
            term: self.term.get(),
            meta: Some(meta_to_wire(&self.meta)),
            sequence: self.next_sequence,
            data,
            last: self.read_all && rest.is_empty(),
        };
        self.unsent = (!rest.is_empty()).then_some(rest);
        self.next_sequence += 1;
        self.window.push_back(chunk.clone());
        Some(chunk)
    }
}
