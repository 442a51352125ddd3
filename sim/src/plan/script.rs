//! Steps of the clients. They are drawn before the run, so that a plan can be shrunk.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

mod classes;
mod steps;

use super::recipes::RecipeStep;
pub use steps::*;

/// One step of a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClientStep {
    /// Pause before the step, in microseconds.
    pub wait_us: u64,
    /// Action of the step.
    pub what: ClientAction,
}

/// Action of a client. Keys are small numbers. Values are made unique when they are sent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClientAction {
    Put {
        key: u64,
        bytes: u64,
    },
    Get {
        key: u64,
        serializable: bool,
    },
    /// Reads a range of keys, at the latest revision or `back` revisions earlier.
    Range {
        from: u64,
        to: u64,
        back: i64,
    },
    Delete {
        key: u64,
    },
    DeleteRange {
        from: u64,
        to: u64,
    },
    /// Writes the key if it has not changed since this client last read it, otherwise reads it.
    Swap {
        key: u64,
    },
    /// Writes several keys at once if the first does not exist, otherwise deletes it and reads the
    /// others.
    Txn {
        keys: Vec<u64>,
    },
    /// Compacts up to `back` revisions before the last one this client observed.
    Compact {
        back: i64,
    },
    /// Reads with filters, sort order and limit.
    Look(FilteredReadStep),
    /// Executes a transaction with many operations.
    Wide(LargeTxnStep),
    Lease(LeaseStep),
    Lock(LockStep),
    Queue(QueueStep),
    Kube(KubeStep),
    #[serde(rename = "Upkeep")]
    Maintenance(MaintenanceStep),
    User(UserStep),
    Recipe(RecipeStep),
    V2(V2Step),
}

/// Minimum number of steps in all scripts of a plan. Each step sends at least one request.
pub const STEPS_MIN: u64 = 1050;
const STEPS_MAX: u64 = 1500;

/// Draws scripts that keep the clients busy for about `span_ms` milliseconds.
pub fn draw(span_ms: u64, members: usize, entropy: &mut Entropy) -> Vec<Vec<ClientStep>> {
    let clients = entropy.between(1, 8);
    let total = entropy.between(STEPS_MIN, STEPS_MAX);
    let each = total.div_ceil(clients);
    let mean_us = (span_ms * 1000 / each).max(2);
    let mut mix = classes::WorkloadMix::draw(members, entropy);
    let mut users = entropy.fork("users");
    let users_on = users.one_in(8);
    // A separate stream keeps the rest of existing plans unchanged.
    let mut trees = entropy.fork("v2");
    let trees_on = trees.one_in(6);
    let script = |_| {
        let step = |_| ClientStep {
            wait_us: entropy.below(mean_us),
            what: mix.draw_step(entropy),
        };
        let mut steps: Vec<ClientStep> = (0..each).map(step).collect();
        for step in &mut steps {
            if users_on && users.one_in(4) {
                step.what = ClientAction::User(draw_user(&mut users));
            }
            if trees_on && trees.one_in(3) {
                step.what = ClientAction::V2(draw_v2(&mut trees));
            }
        }
        steps
    };
    (0..clients).map(script).collect()
}

/// Draws a step that uses authentication. There are few users, so that changes of users affect
/// their later requests.
pub fn draw_user(entropy: &mut Entropy) -> UserStep {
    let (user, from) = (entropy.below(3), entropy.below(12));
    match entropy.below(40) {
        0..2 => UserStep::Enable,
        2 if entropy.one_in(3) => UserStep::Disable,
        2..10 => draw_change(0..16, entropy),
        15..19 => UserStep::As {
            user,
            proof: entropy.below(6),
            what: Box::new(ClientAction::User(draw_change(17..22, entropy))),
        },
        19..21 => draw_change(17..22, entropy),
        10..15 => UserStep::LogIn { user },
        _ => UserStep::Act {
            user,
            proof: entropy.below(10) % 6,
            kind: entropy.below(8),
            from,
            to: from + 1 + entropy.below(4),
        },
    }
}

/// Draws a change or a lookup of one of these kinds. Some concern `root`, no name or no key.
fn draw_change(kinds: std::ops::Range<u64>, entropy: &mut Entropy) -> UserStep {
    let draw_account = |entropy: &mut Entropy| entropy.below(8) % 5;
    let from = entropy.below(12);
    UserStep::Change {
        kind: entropy.between(kinds.start, kinds.end - 1),
        user: draw_account(entropy),
        role: draw_account(entropy),
        from,
        to: (!entropy.one_in(3)).then(|| from + entropy.below(9)),
    }
}

/// Draws a step that uses the v2 API.
pub fn draw_v2(entropy: &mut Entropy) -> V2Step {
    let node = entropy.below(12);
    match entropy.below(20) {
        0..=3 => V2Step::Read {
            node,
            recursive: entropy.one_in(2),
            quorum: entropy.one_in(2),
        },
        4 | 5 => V2Step::Wait {
            node,
            recursive: entropy.one_in(2),
            back: entropy.below(50),
        },
        6 | 7 => V2Step::Expire,
        way => V2Step::Write {
            node,
            way: match way {
                8..=11 => V2WriteKind::Set {
                    dir: entropy.one_in(6),
                },
                12 => V2WriteKind::Create {
                    dir: entropy.one_in(3),
                },
                13 => V2WriteKind::InOrder,
                14 => V2WriteKind::Update,
                15 => V2WriteKind::Swap,
                16 | 17 => V2WriteKind::Delete {
                    recursive: !entropy.one_in(3),
                },
                _ => V2WriteKind::DeleteIf,
            },
            ttl_ms: entropy.one_in(3).then(|| entropy.below(5000)),
            refresh: entropy.one_in(6),
            more: match entropy.one_in(3) {
                true => entropy.below(8),
                false => 0,
            },
        },
    }
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::{ClientAction as What, ClientStep as Step};

#[cfg(test)]
mod tests {
    use fated_core::kernel::Entropy;

    use super::{ClientAction, STEPS_MIN, draw};

    /// Goal: every class of steps occurs in about half of the plans, no plan is empty, and none is
    /// too short. Method: counts the classes in many plans.
    #[test]
    fn each_step_class_is_in_half_of_the_plans() {
        let mut with = [0_u32; 9];
        for seed in 0..400 {
            let scripts = draw(60_000, 3, &mut Entropy::from_seed(seed));
            let steps: Vec<_> = scripts.iter().flatten().collect();
            assert!(steps.len() as u64 >= STEPS_MIN);
            let mut found = [false; 9];
            for step in steps {
                let class = match step.what {
                    ClientAction::Look(_) | ClientAction::Wide(_) => 1,
                    ClientAction::Lease(_) => 2,
                    ClientAction::Lock(_) => 3,
                    ClientAction::Queue(_) => 4,
                    ClientAction::Kube(_) => 5,
                    ClientAction::Maintenance(_) => 6,
                    ClientAction::User(_) => 7,
                    ClientAction::Recipe(_) => unreachable!("plans of their own have recipes"),
                    ClientAction::V2(_) => 8,
                    _ => 0,
                };
                found[class] = true;
            }
            for (class, found) in found.into_iter().enumerate() {
                with[class] += u32::from(found);
            }
        }
        for count in with {
            assert!((30..400).contains(&count), "{with:?}");
        }
    }
}
