//! Restores members from a backup of the cluster.

use std::ops::ControlFlow;

use bytes::Bytes;
use fated_core::{
    apply::import::Import,
    backend::{Backend, Bucket, Contents, ReadSnapshot, WriteBatch},
    kernel::DiskError,
    membership::{self, restored_cluster_id},
};

use crate::world::{CLUSTER, Item, World};

impl World {
    /// Restores a majority of the members from a backup, beginning with slot `nth`, and starts
    /// them. Returns the slots of the restored members and of the old members that are still
    /// running.
    pub fn restore_majority(&mut self, nth: usize, backup: &Contents) -> (Vec<usize>, Vec<usize>) {
        let count = self.members.len();
        let mut slots = (0..count).map(|step| (nth + step) % count);
        let restored: Vec<usize> = slots.by_ref().take(count / 2 + 1).collect();
        for at in &restored {
            self.power_cut(*at);
        }
        for at in &restored {
            let member = &mut self.members[*at];
            member.wipe();
            let saved = import(&member.store, backup).expect("a whole store can be restored");
            member.restored = Some(restored_cluster_id(CLUSTER, &saved));
            self.after(0, Item::Boot { at: *at });
        }
        let old = slots.filter(|at| self.members[*at].up);
        (restored, old.collect())
    }
}

/// Imports a backup into an empty store, like the restore tool.
fn import<B: Backend>(store: &B, backup: &Contents) -> Result<membership::Backup, DiskError> {
    let mut import = Import::new(store);
    for bucket in Bucket::ALL {
        let mut batch = WriteBatch::default();
        backup.range(bucket, &[], None, &mut |key, value| {
            let [key, value] = [key, value].map(Bytes::copy_from_slice);
            batch.put(bucket, key, value);
            ControlFlow::Continue(())
        })?;
        import.add(&batch)?;
    }
    import.finish(0)
}
