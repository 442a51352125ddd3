//! Planted bugs that need code of their own. Without the feature `planted` they have no effect.

use crate::{kernel::ClusterId, mutant};

/// Returns `id`. The bug ignores the backup.
#[inline]
pub(super) fn restored_id(id: ClusterId, initial: ClusterId) -> ClusterId {
    match mutant!("restored-cluster-keeps-its-id") {
        true => initial,
        false => id,
    }
}
