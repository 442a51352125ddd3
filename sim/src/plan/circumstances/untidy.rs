//! Clients that use the API in legal but unusual ways.

use fated_core::kernel::Entropy;

use crate::plan::{
    Plan, draw,
    script::{ClientAction, ClientStep, LargeTxnStep, LeaseIdSource, LeaseStep, TxnStepOp},
};

/// Adds a client that sends `count` steps, spread over the fault phase.
fn add_client(
    plan: &mut Plan,
    count: u64,
    entropy: &mut Entropy,
    what: impl Fn(&mut Entropy) -> ClientAction,
) {
    let step = |_| ClientStep {
        wait_us: entropy.below(plan.faults_ms * 2000 / count),
        what: what(entropy),
    };
    let steps = (0..count).map(step).collect();
    plan.clients.push(steps);
}

/// Adds a client whose read-only transactions have serializable reads and one linearizable read,
/// which may be in either branch or nested. The whole transaction is then linearizable.
pub fn add_mixed_reads(plan: &mut Plan, entropy: &mut Entropy) {
    add_client(plan, 100, entropy, |entropy| {
        let reads = |entropy: &mut Entropy| {
            let count = entropy.between(1, 2);
            let read = |_| TxnStepOp::SerializableRead {
                key: entropy.below(4),
            };
            (0..count).map(read).collect::<Vec<_>>()
        };
        let mut step = LargeTxnStep {
            compare: Vec::new(),
            success: reads(entropy),
            failure: reads(entropy),
        };
        let mut linearizable = TxnStepOp::Read {
            from: 0,
            to: 20,
            back: 0,
            limit: 3,
        };
        if entropy.one_in(3) {
            linearizable = TxnStepOp::Txn(LargeTxnStep {
                compare: Vec::new(),
                success: vec![linearizable],
                failure: Vec::new(),
            });
        }
        let branch = match entropy.one_in(3) {
            true => &mut step.failure,
            false => &mut step.success,
        };
        branch.insert(draw::index(branch.len() + 1, entropy), linearizable);
        ClientAction::Wide(step)
    });
}

/// Adds a client that takes the lease ids that its member is about to generate.
pub fn add_colliding_lease_ids(plan: &mut Plan, entropy: &mut Entropy) {
    add_client(plan, 8, entropy, |entropy| {
        ClientAction::Lease(LeaseStep::Grant {
            ttl: entropy.between(2, 4).cast_signed(),
            naming: LeaseIdSource::Predicted,
        })
    });
}

/// Lets watchers choose small ids for every second watch, which the ids generated for the others
/// then reach.
pub fn mix_watch_ids(plan: &mut Plan, _: &mut Entropy) {
    for watcher in &mut plan.watchers {
        watcher.mixes_ids = true;
    }
}

/// Adds a client of the proxy that repeats its reads, so that the cache serves them.
pub fn add_cached_reads(plan: &mut Plan, entropy: &mut Entropy) {
    if plan.proxy.clients == 0 || plan.clients.len() >= 64 {
        return;
    }
    plan.proxy.clients |= 1 << plan.clients.len();
    let (key, serializable) = (entropy.below(8), true);
    add_client(plan, 160, entropy, |entropy| match entropy.below(16) {
        0 => ClientAction::Put { key, bytes: 8 },
        1 => ClientAction::Delete { key },
        2 => ClientAction::Txn { keys: vec![key] },
        3 => ClientAction::Txn {
            keys: vec![key + 1, key],
        },
        _ => ClientAction::Get { key, serializable },
    });
}
