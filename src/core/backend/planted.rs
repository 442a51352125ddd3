//! Injected bugs for the backend's view. Not compiled into normal builds.

use super::{Bucket, WriteBatch};
use crate::kernel::Writes;

/// Moves the last write of the batch to the next one, so that the consistent index is committed
/// before all writes of its entry.
pub(super) fn keep_last_write(batch: &mut WriteBatch, open: &mut WriteBatch) {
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
