//! Planted bugs that need code of their own. Without the feature `planted` they have no effect.

use super::{Bucket, WriteBatch};
use crate::{kernel::Writes, mutant};

/// Moves the last write of the batch to the next one, so that the consistent index is committed
/// before all writes of its entry.
pub(super) fn keep_last_write(batch: &mut WriteBatch, open: &mut WriteBatch) {
    if !mutant!("applied-index-apart") {
        return;
    }
    let keys = batch.writes.get_mut(&Bucket::Key);
    if let Some((key, write)) = keys.and_then(Writes::pop_last) {
        open.writes
            .entry(Bucket::Key)
            .or_default()
            .insert(key, write);
        open.consistent = batch.consistent;
        open.state_hash = batch.state_hash;
    }
}

/// Returns false. The bug skips the removal of a record that is already committed.
#[inline]
pub(super) fn skips_removal<'a>(
    mut layers: impl Iterator<Item = &'a WriteBatch>,
    bucket: Bucket,
    key: &[u8],
) -> bool {
    mutant!("removal-of-a-committed-record-forgotten")
        && bucket == Bucket::Key
        && layers.all(|batch| batch.get(bucket, key).is_none())
}
