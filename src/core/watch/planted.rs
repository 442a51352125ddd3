//! Planted bugs that need code of their own. Without the feature `planted` they have no effect.

use super::stream::ControlResponse;
use crate::{kernel::WatchId, mutant};

/// Returns `limit`. The bug sends each event in a separate response.
#[inline]
pub(super) fn fragment_limit(limit: usize, base_bytes: usize) -> usize {
    match mutant!("watch-splits-a-revision") {
        true => base_bytes,
        false => limit,
    }
}

/// Returns `next`. The bug silently skips compacted revisions.
#[inline]
pub(super) fn next_revision(next: i64, compacted: i64) -> i64 {
    match mutant!("compacted-watch-not-told") {
        true => next.max(compacted),
        false => next,
    }
}

/// Returns a progress response for a stream whose watches may be behind.
#[inline]
pub(super) fn unchecked_progress(revision: i64) -> ControlResponse {
    let id = WatchId::STREAM;
    ControlResponse::Progress { id, revision }
}

/// Returns `start`. The bug starts one revision earlier.
#[inline]
pub(super) fn start_revision(start: i64, compacted: i64) -> i64 {
    match mutant!("watch-resumes-one-early") {
        true => (start - 1).max(1).max(compacted),
        false => start,
    }
}
