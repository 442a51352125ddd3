//! Starts the background tasks of a member's API layer, and reports what the layer holds.

use fated_core::node::NodeConfig;

use super::{Handle, dispatch_v2_events, expire_v2_nodes, http::recent::MetricHistory};

impl Handle {
    /// Takes the settings of the node, and starts the tasks of the optional parts.
    #[doc(hidden)]
    pub fn start_tasks(&self, node: &NodeConfig) {
        self.set_compacts_by_size(node.size_compaction_keep.is_some());
        if self.limits().ui {
            tokio::spawn(MetricHistory::record(self.clone()));
        }
        if self.limits().v2 {
            tokio::spawn(expire_v2_nodes(self.clone()));
            tokio::spawn(dispatch_v2_events(self.clone()));
        }
    }

    /// Returns the level of each budget that clients share. Without clients, all are as they were
    /// after the start.
    #[doc(hidden)]
    pub fn budget_levels(&self) -> [(&'static str, usize); 9] {
        let large_reads = self.large_reads();
        let permits = large_reads.ranges().free() + large_reads.wide_txns().free();
        [
            ("open calls and streams", self.open_count()),
            ("unsent bytes", large_reads.unsent().bytes()),
            ("free range and transaction permits", permits),
            ("free snapshot permits", large_reads.snapshots().free()),
            ("free scan permits", self.internal().free_scans()),
            ("free renewal permits", self.renewal_permits().free()),
            ("holds that delay a stop", self.drain().hold_count()),
            ("bytes of connections", self.client_memory().bytes()),
            ("v2 waits", self.v2().waiter_count()),
        ]
    }
}
