//! Planted bugs that need code of their own. Without the feature `planted` they have no effect.

use bytes::Bytes;
use fated_core::mutant;

use super::{Path, Write, layout};

/// Returns the expiration time of a write. The bug keeps the old one in a refresh.
#[inline]
pub(super) fn expiration(write: &Write, old: Option<i64>) -> Option<i64> {
    match write.refresh && mutant!("v2-refresh-keeps-the-old-end") {
        true => old,
        false => write.expiration,
    }
}

/// Returns `end`. The bug ends the removal of a directory before its hidden nodes.
#[inline]
pub(super) fn removal_end(end: Bytes, path: &Path) -> Bytes {
    match mutant!("v2-hidden-nodes-stay") {
        true => layout::node(&path.child(b"_")),
        false => end,
    }
}
