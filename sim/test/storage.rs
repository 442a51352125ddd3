//! The log directory and the store of one member. Both outlast its process.

use std::error::Error;

use fated_core::{
    host::executor::Executor,
    kernel::{DiskError, DiskOp, DiskOutcome, Entropy, SegmentId},
    node::{Node, NodeConfig, boot::recover},
    wal::{self, LogFiles, SECTOR_BYTES, parse_segment_name, segment_name},
};
use fated_sim_engine::{counters::Counters, disk::Disk, draw, store::Store};

type BootError = Box<dyn Error>;

/// Persistent state of one member.
pub(crate) struct Storage {
    log: Disk,
    executor: Executor<Store>,
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            log: Disk::default(),
            executor: Executor::new(Store::default()),
        }
    }
}

impl Storage {
    /// Recovers a node from the state that the last process has left.
    pub fn boot(
        &mut self,
        config: &NodeConfig,
        entropy: Entropy,
    ) -> Result<Node<Store>, BootError> {
        let store = self.executor.backend().after_crash();
        self.executor = Executor::new(store.clone());
        wal::remove_unfinished(self)?;
        let log = recover(self, &store)?;
        Node::boot(config, log, store, entropy).map_err(|fault| fault.to_string().into())
    }

    /// Starts an operation. A log write reaches the page cache, where a power cut can tear it.
    pub fn start(&mut self, op: &DiskOp) {
        if let DiskOp::WalWrite {
            segment,
            offset,
            bytes,
            ..
        } = op
        {
            let written = self.log.write(&segment_name(*segment), *offset, bytes);
            written.expect("the journal writes only to prepared segments");
        }
    }

    /// Completes an operation that [`Self::start`] has started.
    pub fn complete(&mut self, op: &DiskOp) -> Result<DiskOutcome, DiskError> {
        match op {
            DiskOp::WalWrite { sync: false, .. } => {}
            DiskOp::WalWrite { segment, .. } => self.log.sync(&segment_name(*segment))?,
            DiskOp::WalPrepare { segment, bytes } => {
                let name = segment_name(*segment);
                self.log.create(&name);
                self.log.write(&name, 0, &vec![0; draw::usize(*bytes)])?;
                self.log.sync(&name)?;
                self.log.sync_names();
            }
            DiskOp::WalRemove { before } => {
                for name in self.log.names() {
                    if parse_segment_name(&name).is_some_and(|segment| segment < *before) {
                        self.log.unlink(&name)?;
                    }
                }
                self.log.sync_names();
            }
            of_backend => return self.executor.execute(of_backend),
        }
        Ok(DiskOutcome::Done)
    }

    /// Drops a random part of the log writes that are not synced.
    pub fn power_cut(&mut self, entropy: &mut Entropy) {
        self.log.power_cut(entropy, &mut Counters::default());
    }
}

impl LogFiles for Storage {
    type Stop = BootError;

    fn names(&mut self) -> Result<Vec<String>, BootError> {
        Ok(self.log.names())
    }

    fn remove(&mut self, name: &str) -> Result<(), BootError> {
        Ok(self.log.unlink(name)?)
    }

    fn sync_names(&mut self) -> Result<(), BootError> {
        self.log.sync_names();
        Ok(())
    }

    fn is_begun(&mut self, segment: SegmentId) -> Result<bool, BootError> {
        let content = self.read(segment)?;
        Ok(content
            .iter()
            .take(draw::usize(SECTOR_BYTES))
            .any(|byte| *byte != 0))
    }

    fn read_durable(&mut self, segment: SegmentId) -> Result<Vec<u8>, BootError> {
        self.read(segment)
    }

    fn read(&mut self, segment: SegmentId) -> Result<Vec<u8>, BootError> {
        Ok(self.log.read(&segment_name(segment))?)
    }

    fn write(&mut self, segment: SegmentId, content: &[u8]) -> Result<(), BootError> {
        Ok(self.log.write(&segment_name(segment), 0, content)?)
    }

    fn sync(&mut self, segment: SegmentId) -> Result<(), BootError> {
        Ok(self.log.sync(&segment_name(segment))?)
    }
}
