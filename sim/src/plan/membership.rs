//! Membership changes of a plan: additions, removals, replacements and moves, with their times.
//! About half of the seeds have them, drawn from a separate random stream.
//!
//! A step refers to members by a number, which is taken modulo the number of candidates at that
//! time.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use crate::plan::{ClockPlan, ClusterPlan, draw};

/// Maximum number of machines in a cluster.
pub const SLOTS_MAX: usize = 9;

/// Membership changes of a run.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub struct MembershipPlan {
    /// Clocks of the additional machines, which are unused at first.
    pub clocks: Vec<ClockPlan>,
    /// Whether members reject changes that could lose the quorum.
    pub strict: bool,
    /// Whether changes of the voters use joint consensus.
    pub joint: bool,
    /// Maximum number of learners at a time.
    pub learners_max: usize,
    /// Time in milliseconds for which a member must be connected to count as healthy.
    pub health_ms: u64,
    /// The leader crashes or has to transfer leadership during one in this many uncommitted
    /// membership changes; 0 for never.
    #[serde(default)]
    pub strikes_one_in: u64,
    /// Steps of the operator, in order of time.
    pub steps: Vec<MemberStep>,
    /// Loss of all members but one at the end of the run, if planned.
    #[serde(rename = "forced", default, skip_serializing_if = "Option::is_none")]
    pub force_new_cluster: Option<ForceNewCluster>,
}

/// All members lose power at once, and all but one lose their disks. The remaining one is restarted
/// with `--force-new-cluster`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ForceNewCluster {
    /// Number of the remaining voter.
    pub nth: usize,
    /// Number of writes in flight at that time.
    pub writes: u64,
    /// Time in microseconds since these writes were sent.
    pub in_flight_us: u64,
    /// Time in microseconds after which the member crashes again during the restart, and whether it
    /// loses power. `None` if it does not crash.
    pub dies: Option<(u64, bool)>,
}

/// One step of the operator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberStep {
    /// Start in milliseconds after the cluster began to serve.
    pub at_ms: u64,
    /// Change to make.
    pub what: MemberChange,
}

/// Invalid membership change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum InvalidChange {
    /// Adds a member with the peer URL of another one, preferably of a learner.
    TakenUrl,
    /// Removes the only voter of a cluster that has learners.
    LastVoter,
    /// Promotes a member that already votes.
    Voter,
    /// Removes a member that never existed.
    Nobody,
}

/// Membership change by the operator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MemberChange {
    /// A change that the cluster must reject.
    Wrong { what: InvalidChange, nth: usize },
    /// Adds a member as a voter or as a learner.
    Add { learner: bool },
    /// A new member joins by itself: it is added as a learner and requests its own promotion.
    Join,
    /// Promotes a learner, with retries until it is ready.
    Promote { nth: usize },
    /// Removes a member.
    Remove { nth: usize },
    /// Removes the current leader.
    RemoveLeader,
    /// Removes a member with a NOSPACE alarm, or any other member if there is none.
    RemoveFull { nth: usize },
    /// A member loses its disk. It is removed, and a new member with an empty disk takes its place.
    Replace { nth: usize, learner: bool },
    /// Changes the peer URL of a member and restarts it there.
    Move { nth: usize },
    /// Restarts a removed member with its old disk.
    Zombie { nth: usize },
    /// A member crashes right after it applies the next membership change, before the change is in
    /// its backend.
    CrashAtChange { nth: usize, power: bool },
}

impl MembershipPlan {
    /// Draws the membership changes of a plan.
    pub fn draw(cluster: &ClusterPlan, span_ms: u64, entropy: &mut Entropy) -> Self {
        if !entropy.one_in(2) {
            return Self::default();
        }
        let mut clocks = entropy.fork("clocks");
        let skewed = clocks.one_in(2);
        let more = SLOTS_MAX - cluster.members;
        let clocks = (0..more).map(|_| ClockPlan::draw(skewed, &mut clocks));
        let clocks = clocks.collect();
        let strict = !entropy.one_in(4);
        let joint = entropy.one_in(3);
        let learners_max = draw::usize(entropy.between(1, 3));
        let health_ms = draw::log_uniform(50, 5_000, entropy);
        let mean_ms = draw::log_uniform(1_000, 8_000, entropy);
        let mut steps = Vec::new();
        let mut at_ms = entropy.below(2 * mean_ms);
        while at_ms < span_ms {
            let what = MemberChange::draw(entropy);
            steps.push(MemberStep { at_ms, what });
            at_ms += 1 + entropy.below(2 * mean_ms);
        }
        if steps.is_empty() {
            return Self::default();
        }
        let mut joining = entropy.fork("joining");
        for step in &mut steps {
            if step.what == (MemberChange::Add { learner: true }) && joining.one_in(2) {
                step.what = MemberChange::Join;
            }
        }
        let mut full = entropy.fork("full");
        for step in &mut steps {
            if let MemberChange::Remove { nth } = step.what
                && full.one_in(2)
            {
                step.what = MemberChange::RemoveFull { nth };
            }
        }
        let mut wrong = entropy.fork("wrong");
        if wrong.one_in(2) {
            // A learner rarely exists at a random time.
            for step in steps.clone() {
                if step.what == (MemberChange::Add { learner: true }) {
                    let (at_ms, what) = (step.at_ms + 500, InvalidChange::TakenUrl);
                    let what = MemberChange::Wrong { what, nth: 0 };
                    steps.push(MemberStep { at_ms, what });
                }
            }
            for _ in 0..wrong.between(1, 12) {
                let what = match wrong.below(6) {
                    0..=2 => InvalidChange::TakenUrl,
                    3 => InvalidChange::LastVoter,
                    4 => InvalidChange::Voter,
                    _ => InvalidChange::Nobody,
                };
                let nth = draw::usize(wrong.below(64));
                let what = MemberChange::Wrong { what, nth };
                let at_ms = wrong.below(span_ms);
                steps.push(MemberStep { at_ms, what });
            }
            steps.sort_by_key(|step| step.at_ms);
        }
        let mut strikes = entropy.fork("strikes");
        let strikes_one_in = match strikes.one_in(2) {
            true => strikes.between(1, 4),
            false => 0,
        };
        let mut force = entropy.fork("forced");
        let force = force.one_in(2).then(|| ForceNewCluster::draw(&mut force));
        Self {
            clocks,
            strict,
            joint,
            learners_max,
            health_ms,
            strikes_one_in,
            steps,
            force_new_cluster: force,
        }
    }

    /// Returns true if the members do not change.
    pub fn has_fixed_members(&self) -> bool {
        self.steps.is_empty()
    }

    /// Returns true if all values are defaults, so that a saved plan can omit this part.
    pub fn is_nothing(&self) -> bool {
        *self == Self::default()
    }
}

impl ForceNewCluster {
    /// Draws the parameters of the loss and of the restart.
    pub fn draw(entropy: &mut Entropy) -> Self {
        Self {
            nth: draw::usize(entropy.below(64)),
            writes: entropy.below(24),
            in_flight_us: draw::log_uniform(100, 60_000, entropy),
            dies: entropy
                .one_in(2)
                .then(|| (draw::log_uniform(10, 400_000, entropy), entropy.one_in(2))),
        }
    }
}

impl MemberChange {
    fn draw(entropy: &mut Entropy) -> Self {
        let class = entropy.below(14);
        let nth = draw::usize(entropy.below(64));
        let flag = entropy.one_in(2);
        match class {
            0 | 1 => Self::Add { learner: true },
            2 => Self::Add { learner: false },
            3 | 4 => Self::Promote { nth },
            5 | 6 => Self::Remove { nth },
            7 => Self::RemoveLeader,
            8 | 9 => Self::Replace { nth, learner: flag },
            10 => Self::Move { nth },
            11 => Self::Zombie { nth },
            _ => Self::CrashAtChange { nth, power: flag },
        }
    }
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::InvalidChange as WrongChange;
