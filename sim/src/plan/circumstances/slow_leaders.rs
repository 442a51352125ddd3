//! Leaders whose disk works, but is too slow to keep up with the commits of their followers.

use fated_core::kernel::Entropy;

use crate::plan::{
    Plan,
    faults::{Fault, FaultKind, Target},
    script::{ClientAction, ClientStep},
};

/// Number of times that the disk of the current leader becomes slow.
const PERIODS: u64 = 3;
/// Duration of one period, in election timeouts.
const PERIOD_TIMEOUTS: u64 = 4;
/// Number of writes of each client in an election timeout.
const WRITES_PER_TIMEOUT: u64 = 20;

/// Slows the disks of successive leaders down while clients write without a pause.
pub fn add_slow_leaders(plan: &mut Plan, entropy: &mut Entropy) {
    let election_ms = plan.cluster.election_ms;
    let for_ms = PERIOD_TIMEOUTS * election_ms;
    // The followers must form a quorum without the leader.
    if plan.cluster.members < 3 || PERIODS * for_ms >= plan.faults_ms {
        return;
    }
    let start_ms = entropy.below(plan.faults_ms - PERIODS * for_ms);
    // A disk takes up to eight times its nominal time. A write that takes a whole election timeout
    // would count as a stall.
    let times = (election_ms * 100 / (plan.disks.write_us + plan.disks.sync_us)).max(2);
    plan.faults.extend((0..PERIODS).map(|period| Fault {
        at_ms: start_ms + period * for_ms,
        for_ms,
        kind: FaultKind::SlowDisk {
            target: Target::Leader,
            times,
        },
    }));
    let put = |wait_us| ClientStep {
        wait_us,
        what: ClientAction::Put { key: 1, bytes: 8 },
    };
    // A client does not wait before its first step.
    let mut steps = vec![put(0), put(start_ms * 1000)];
    let writes = 0..PERIODS * PERIOD_TIMEOUTS * WRITES_PER_TIMEOUT;
    steps.extend(writes.map(|_| put(election_ms * 1000 / WRITES_PER_TIMEOUT)));
    // Two clients start at different members, so one of them does not wait for the slow disk.
    plan.clients.extend([steps.clone(), steps]);
}
