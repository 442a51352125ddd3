//! Classes of client steps, and how the steps of each class are drawn.

use fated_core::kernel::Entropy;

use super::{
    ClientAction, Condition, ConditionTarget, FilteredReadStep, KubeStep, LargeTxnStep,
    LeaseIdSource, LeaseStep, LockStep, MaintenanceStep, QueueStep, TxnStepOp,
};
use crate::plan::draw;

/// Class of client steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StepClass {
    /// Single reads, writes and compactions.
    Plain,
    /// Reads with filters, and transactions with many operations.
    Wide,
    Leases,
    Locks,
    Queues,
    Kube,
    Maintenance,
}

/// Minimum number of keys in plans with many keys.
const KEYS_MANY: u64 = 70;
/// Maximum number of keys that one deletion removes, so that most keys continue to exist.
const KEYS_DELETED_MAX: u64 = 20;

const CLASSES: [StepClass; 7] = [
    StepClass::Plain,
    StepClass::Wide,
    StepClass::Leases,
    StepClass::Locks,
    StepClass::Queues,
    StepClass::Kube,
    StepClass::Maintenance,
];

/// Parameters from which the steps of one plan are drawn.
#[derive(Clone, Debug)]
pub(super) struct WorkloadMix {
    members: usize,
    keys: u64,
    bytes_max: u64,
    /// Number of locks and queues, and number of Kubernetes objects.
    lock_count: u64,
    objects: u64,
    ttl_max: i64,
    /// Maximum number of operations in one branch of a transaction.
    width: u64,
    /// Weights of the classes in `CLASSES`. Disabled classes have weight 0.
    weights: Vec<u64>,
    plain: Vec<u64>,
}

impl WorkloadMix {
    /// Draws the parameters. Plain steps are enabled in three of four plans, because all guarantees
    /// depend on them. Each other class is enabled in half of the plans.
    pub(super) fn draw(members: usize, entropy: &mut Entropy) -> Self {
        let plain = (0..8).map(|_| draw::log_uniform(1, 64, entropy)).collect();
        let mut classes = entropy.fork("classes");
        let mut weights: Vec<u64> = CLASSES
            .iter()
            .map(|class| {
                let on = match class {
                    StepClass::Plain => !classes.one_in(4),
                    StepClass::Wide
                    | StepClass::Leases
                    | StepClass::Locks
                    | StepClass::Queues
                    | StepClass::Kube
                    | StepClass::Maintenance => classes.one_in(2),
                };
                let weight = draw::log_uniform(1, 64, &mut classes);
                if on { weight * class.share() } else { 0 }
            })
            .collect();
        if weights.iter().all(|weight| *weight == 0) {
            weights[draw::index(CLASSES.len(), &mut classes)] = 1;
        }
        // Maintenance must not displace other steps.
        let others: u64 = weights[..6].iter().sum();
        if others > 0 {
            weights[6] = weights[6].min(others.div_ceil(8));
        }
        let keys = draw::log_uniform(1, 20, entropy);
        let mut many = entropy.fork("many keys");
        Self {
            members,
            // One of eight plans has more keys than fit on a page of any index.
            keys: match many.one_in(8) {
                true => many.between(KEYS_MANY, 4 * KEYS_MANY),
                false => keys,
            },
            bytes_max: draw::log_uniform(1, 2000, entropy),
            lock_count: classes.between(1, 3),
            objects: draw::log_uniform(2, 40, &mut classes),
            ttl_max: draw::log_uniform(1, 12, &mut classes).cast_signed(),
            width: draw::log_uniform(1, 40, &mut classes),
            weights,
            plain,
        }
    }

    /// Draws one step.
    pub(super) fn draw_step(&mut self, entropy: &mut Entropy) -> ClientAction {
        match CLASSES[pick(&self.weights, entropy)] {
            StepClass::Plain => self.plain(entropy),
            StepClass::Wide if entropy.one_in(2) => ClientAction::Look(self.filtered_read(entropy)),
            StepClass::Wide if entropy.one_in(4) => ClientAction::Wide(self.list_txn(entropy)),
            StepClass::Wide => ClientAction::Wide(self.wide(2, entropy)),
            StepClass::Leases => ClientAction::Lease(self.lease(entropy)),
            StepClass::Locks => ClientAction::Lock(self.lock(entropy)),
            StepClass::Queues => {
                let queue = entropy.below(self.lock_count);
                ClientAction::Queue(match entropy.one_in(2) {
                    true => QueueStep::Enqueue { queue },
                    false => QueueStep::Dequeue { queue },
                })
            }
            StepClass::Kube => ClientAction::Kube(self.kube(entropy)),
            StepClass::Maintenance => ClientAction::Maintenance(self.maintenance(entropy)),
        }
    }

    fn plain(&self, entropy: &mut Entropy) -> ClientAction {
        let key = entropy.below(self.keys);
        let to = key + 1 + entropy.below(self.keys);
        let bounded_end = to.min(key + KEYS_DELETED_MAX);
        match pick(&self.plain, entropy) {
            0 => self.put(key, entropy),
            1 => ClientAction::Get {
                key,
                serializable: entropy.one_in(8),
            },
            2 => ClientAction::Range {
                from: key,
                to,
                back: revision_lag(2, 50, entropy),
            },
            3 => ClientAction::Delete { key },
            4 => ClientAction::DeleteRange {
                from: key,
                to: bounded_end,
            },
            5 | 6 if entropy.one_in(3) => {
                let count = draw::usize(self.keys.min(4));
                let size = 1 + draw::index(count, entropy);
                let keys = draw::subset(draw::usize(self.keys), size, entropy);
                ClientAction::Txn {
                    keys: keys.into_iter().map(|key| key as u64).collect(),
                }
            }
            5 | 6 => ClientAction::Swap { key },
            // Compactions are rare, so that old revisions remain readable.
            _ if entropy.one_in(5) => ClientAction::Compact {
                back: entropy.below(30).cast_signed(),
            },
            _ => self.put(key, entropy),
        }
    }

    fn put(&self, key: u64, entropy: &mut Entropy) -> ClientAction {
        ClientAction::Put {
            key,
            bytes: 1 + entropy.below(self.bytes_max),
        }
    }

    fn filtered_read(&self, entropy: &mut Entropy) -> FilteredReadStep {
        let from = entropy.below(self.keys);
        let sorts = !entropy.one_in(3);
        let mut number =
            |of: u64| i32::try_from(entropy.below(of)).expect("the number is in range");
        let (order, target) = (number(3), number(5));
        let limits = entropy.one_in(2);
        FilteredReadStep {
            from,
            to: from + entropy.below(self.keys),
            back: revision_lag(2, 40, entropy),
            limit: if limits {
                entropy.below(6).cast_signed()
            } else {
                0
            },
            sort_order: if sorts { order } else { 0 },
            sort_target: if sorts { target } else { 0 },
            serializable: entropy.one_in(8),
            keys_only: entropy.one_in(4),
            count_only: entropy.one_in(6),
            mod_from: revision_lag(4, 60, entropy),
            mod_to: revision_lag(4, 60, entropy),
            create_from: revision_lag(4, 60, entropy),
            create_to: revision_lag(4, 60, entropy),
            streamed: entropy.one_in(5),
        }
    }

    /// Draws a transaction. The keys of a branch are mostly distinct, because a transaction that
    /// writes a key twice is rejected.
    fn wide(&self, depth: u64, entropy: &mut Entropy) -> LargeTxnStep {
        let conditions = entropy.below(3);
        LargeTxnStep {
            compare: (0..conditions).map(|_| self.condition(entropy)).collect(),
            success: self.parts(depth, entropy),
            failure: self.parts(depth, entropy),
        }
    }

    /// Draws a transaction with only lists, which read workers may serve.
    fn list_txn(&self, entropy: &mut Entropy) -> LargeTxnStep {
        let [success, failure] = [0, entropy.below(self.keys)].map(|from| {
            let count = draw::log_uniform(1, 4, entropy);
            (0..count).map(|_| self.txn_read(from, entropy)).collect()
        });
        LargeTxnStep {
            compare: vec![self.condition(entropy)],
            success,
            failure,
        }
    }

    fn condition(&self, entropy: &mut Entropy) -> Condition {
        let key = entropy.below(self.keys);
        Condition {
            key,
            to: entropy
                .one_in(4)
                .then(|| key + 1 + entropy.below(self.keys)),
            result: i32::try_from(entropy.below(4)).expect("the number is in range"),
            of: match entropy.below(6) {
                0 => ConditionTarget::Version(entropy.below(4).cast_signed()),
                1 => ConditionTarget::Create(entropy.below(40).cast_signed()),
                2 => ConditionTarget::Lease(entropy.below(8)),
                3 => ConditionTarget::Value,
                _ => ConditionTarget::Seen,
            },
        }
    }

    fn parts(&self, depth: u64, entropy: &mut Entropy) -> Vec<TxnStepOp> {
        let most = self.width.min(self.keys);
        let size = draw::usize(entropy.below(most + 1));
        let keys = draw::subset(draw::usize(self.keys), size, entropy);
        let mut parts: Vec<TxnStepOp> = keys
            .into_iter()
            .map(|key| self.part(key as u64, entropy))
            .collect();
        if depth > 0 && entropy.one_in(3) {
            let inner = TxnStepOp::Txn(self.wide(depth - 1, entropy));
            parts.insert(draw::index(parts.len() + 1, entropy), inner);
        }
        parts
    }

    fn part(&self, key: u64, entropy: &mut Entropy) -> TxnStepOp {
        match entropy.below(8) {
            0..=2 => TxnStepOp::Put {
                key,
                prev_kv: entropy.one_in(2),
                lease: entropy.one_in(8).then(|| entropy.below(8)),
            },
            3 => TxnStepOp::Delete { key },
            4 if entropy.one_in(3) => TxnStepOp::Touch { key },
            _ => self.txn_read(key, entropy),
        }
    }

    fn txn_read(&self, from: u64, entropy: &mut Entropy) -> TxnStepOp {
        TxnStepOp::Read {
            from,
            to: from + entropy.below(self.keys),
            back: revision_lag(2, 40, entropy),
            limit: entropy.below(4).cast_signed(),
        }
    }

    fn lease(&self, entropy: &mut Entropy) -> LeaseStep {
        let pick = entropy.below(8);
        match entropy.below(12) {
            0..=2 => LeaseStep::Grant {
                ttl: self.ttl(entropy),
                naming: match entropy.below(6) {
                    0 | 1 => LeaseIdSource::Cluster,
                    2 => LeaseIdSource::Again { pick },
                    3 => LeaseIdSource::Ending { pick },
                    _ => LeaseIdSource::Fresh,
                },
            },
            3..=5 => LeaseStep::KeepAlive { pick },
            6 => LeaseStep::Revoke { pick },
            7 => LeaseStep::TimeToLive {
                pick,
                keys: !entropy.one_in(3),
            },
            8 => LeaseStep::List,
            _ => LeaseStep::Put {
                key: entropy.below(self.keys),
                pick: pick + 8 * entropy.below(6),
                bytes: 1 + entropy.below(self.bytes_max),
            },
        }
    }

    fn ttl(&self, entropy: &mut Entropy) -> i64 {
        1 + entropy.below(self.ttl_max.cast_unsigned()).cast_signed()
    }

    fn lock(&self, entropy: &mut Entropy) -> LockStep {
        LockStep {
            lock: entropy.below(self.lock_count),
            ttl: self.ttl(entropy),
            election: entropy.one_in(3),
            writes: entropy.below(5),
            pause_us: draw::log_uniform(1, 2_000_000, entropy),
            gives_back: !entropy.one_in(5),
        }
    }

    fn kube(&self, entropy: &mut Entropy) -> KubeStep {
        let object = entropy.below(self.objects);
        match entropy.below(16) {
            0..=3 => KubeStep::Create {
                object,
                event: entropy.one_in(4),
            },
            4..=9 => KubeStep::Update { object },
            10 | 11 => KubeStep::Delete { object },
            12..=14 => KubeStep::List {
                page: draw::log_uniform(1, 20, entropy).cast_signed(),
            },
            _ => KubeStep::Compact,
        }
    }

    fn maintenance(&self, entropy: &mut Entropy) -> MaintenanceStep {
        let member = draw::index(self.members, entropy);
        match entropy.below(10) {
            0 | 1 => MaintenanceStep::Defragment { member },
            2 | 3 => MaintenanceStep::Snapshot { member },
            4 | 5 => MaintenanceStep::Hash {
                back: revision_lag(4, 30, entropy),
            },
            6 => MaintenanceStep::Status { member },
            kind @ (7 | 8) => MaintenanceStep::Downgrade {
                member,
                begins: kind == 7,
            },
            _ => MaintenanceStep::Alarms,
        }
    }
}

impl StepClass {
    /// Returns a factor for the weight of the class. Classes whose steps send many requests have a
    /// lower one.
    fn share(self) -> u64 {
        match self {
            Self::Plain | Self::Wide | Self::Leases | Self::Kube => 4,
            Self::Queues | Self::Maintenance => 2,
            Self::Locks => 1,
        }
    }
}

/// Returns a number of revisions to go back. It is not 0 in one of `one_in` draws.
fn revision_lag(one_in: u64, most: u64, entropy: &mut Entropy) -> i64 {
    if entropy.one_in(one_in) {
        1 + entropy.below(most).cast_signed()
    } else {
        0
    }
}

/// Draws an index according to the weights.
fn pick(weights: &[u64], entropy: &mut Entropy) -> usize {
    let mut left = entropy.below(weights.iter().sum());
    let found = weights.iter().position(|weight| {
        let is_selected = left < *weight;
        left = left.saturating_sub(*weight);
        is_selected
    });
    found.expect("the sample is less than the sum of weights")
}
