//! Planted bugs that need code of their own. Without the feature `planted` they have no effect.

use super::Outline;
use crate::{kernel::LogIndex, mutant};

/// Returns `bound`. The bug removes segments that no snapshot covers.
#[inline]
pub(super) fn removal_bound(bound: LogIndex, outline: &Outline) -> LogIndex {
    match mutant!("segments-removed-early") {
        true => outline.last().index,
        false => bound,
    }
}

/// Returns false. The bug ignores an entry that overwrites an earlier one.
#[inline]
pub(super) fn skips_overwrite(index: LogIndex, outline: &Outline) -> bool {
    mutant!("first-write-of-an-index-wins") && index <= outline.last().index
}
