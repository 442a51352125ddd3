//! Restores members from a backup of the cluster.

use std::ops::ControlFlow;

use bytes::Bytes;
use fated_core::{
    apply::import::Import,
    backend::{Backend, Bucket, Contents, ReadSnapshot, WriteBatch},
    kernel::DiskError,
    membership::{self, restored_cluster_id},
};

use super::{CLUSTER, Hosts};
use crate::world::{env::Environment, event::WorldEvent};

impl Hosts {
    /// Replaces the data of a stopped member with a backup and starts it.
    pub fn restore(&mut self, env: &mut Environment, at: usize, backup: &Contents) {
        let member = &mut self.members[at];
        member.wipe();
        let saved = import(&member.store, backup).expect("the backup can be imported");
        member.restored = Some(restored_cluster_id(CLUSTER, &saved));
        env.schedule_after(0, WorldEvent::Boot { at });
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
