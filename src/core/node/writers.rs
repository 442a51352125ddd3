//! Decides whether revisions record their writer and the time of the write. This needs the setting
//! of this member and support by all other members. A member without support would store a
//! different state.

use super::Node;
use crate::{backend::Backend, kernel::WallTime};

/// Whether proposed writes carry their writer and time.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct WriterTracking {
    enabled: bool,
}

impl WriterTracking {
    /// Returns the time to record in a write, in milliseconds. Zero if writers are not recorded.
    pub fn written_at(self, wall: WallTime) -> i64 {
        match self.enabled {
            true => wall.as_millis().cast_signed(),
            false => 0,
        }
    }
}

impl<B: Backend> Node<B> {
    /// Updates the setting before each step, from the members that support it now.
    pub(super) fn update_writers_support(&mut self) {
        if !self.keeps_writers {
            return;
        }
        // If revisions with writers exist, members that cannot store them are not admitted.
        let has_writers = self.applier.machine().store().has_writers();
        let enabled = has_writers || self.peers.members_without_writers().next().is_none();
        self.frontend.set_writers(WriterTracking { enabled });
        self.leases.writers = WriterTracking { enabled };
    }
}
