//! Planted bugs that need code of their own. Without the feature `planted` they have no effect.

use super::KeyMeta;
use crate::mutant;

/// Returns `plain`. The bug also hashes the writer.
#[inline]
pub(super) fn hash_input<'a>(plain: &'a [u8], record: &'a [u8]) -> &'a [u8] {
    match mutant!("hash-counts-who-wrote") {
        true => record,
        false => plain,
    }
}

/// Makes a key that is created again inherit from its last put. Tombstones have version 0.
#[inline]
pub(super) fn continue_generation(
    created: &mut i64,
    version: &mut i64,
    last_put: impl Fn() -> Option<KeyMeta>,
) {
    if *version == 0 {
        return;
    }
    if mutant!("version-goes-on-after-delete")
        && let Some(last) = last_put()
    {
        *version = last.version + 1;
    }
    if mutant!("created-before-the-delete")
        && let Some(last) = last_put()
    {
        *created = last.create;
    }
}

/// Returns false. The bugs remove the change at the compact revision, the first of `remaining`.
#[inline]
pub(super) fn drops_target_change(tombstone: bool, remaining: usize) -> bool {
    match tombstone {
        true => {
            mutant!("compaction-drops-the-tombstone")
                || mutant!("revision-falls-to-the-last-record")
        }
        false => remaining == 1 && mutant!("compaction-drops-the-last-put"),
    }
}

/// Returns `requested`. The bug counts at the current revision.
#[inline]
pub(super) fn count_revision(requested: i64, current: i64) -> i64 {
    match mutant!("count-of-now") {
        true => current,
        false => requested,
    }
}

/// Returns `compacted`. The bug serves reads until the compaction has finished.
#[inline]
pub(super) fn oldest_readable(compacted: i64, finished: i64) -> i64 {
    match mutant!("answers-by-how-far-compaction-got") {
        true => finished,
        false => compacted,
    }
}

/// Returns `compacted`. The bug lowers it to the revision of the last record.
#[inline]
pub(super) fn loaded_compaction(compacted: i64, last: i64) -> i64 {
    match mutant!("revision-falls-to-the-last-record") {
        true => compacted.min(last.max(1)),
        false => compacted,
    }
}

/// Returns `at`. The bug reads writes that were made after the start of the walk.
#[inline]
pub(super) fn walk_revision(at: i64, start: i64, latest: i64) -> i64 {
    match at == start && latest > at && mutant!("large-range-sees-later-writes") {
        true => latest,
        false => at,
    }
}
