//! Plans in which clients only run the recipes of `examples/`, with the original code.
//!
//! They are derived from regular plans, which do not change. The `--recipes` flag selects them.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use crate::plan::{
    Plan, draw,
    script::{ClientAction, ClientStep},
};

/// One process that runs a recipe.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecipeStep {
    /// Recipe and role of the process.
    pub role: RecipeRole,
    /// Number of the lock, queue, service or key.
    pub name: u64,
    /// TTL of its lease in seconds.
    pub ttl: i64,
    /// Number of repetitions.
    pub times: u64,
    /// Pause between two repetitions, in microseconds.
    pub pause_us: u64,
    /// Time in milliseconds after which the process is killed, at any point of its work.
    pub lives_ms: u64,
    /// Time in milliseconds for which the process stops right before an important request.
    pub stalls_ms: u64,
}

/// Role of a process in a recipe.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RecipeRole {
    /// Holds a lock and writes under it.
    Locker,
    /// Campaigns in an election and leads.
    Candidate,
    /// Observes the leader of an election.
    Monitor,
    /// Adds items to a queue.
    Producer,
    /// Takes items from a queue and processes them.
    Consumer,
    /// Creates a barrier and removes it.
    Barrier,
    /// Publishes configuration.
    Publisher,
    /// Follows published configuration.
    Subscriber,
    /// Registers an instance of a service.
    Instance,
    /// Looks up the instances of a service.
    Finder,
    /// Maintains a table of the instances.
    Balancer,
    /// Reports the progress of a task.
    Worker,
    /// Follows the progress of a task.
    Overseer,
    /// Tries to write its name to a key.
    Claimant,
}

impl RecipeRole {
    /// All roles.
    pub const ALL: [Self; 14] = [
        Self::Locker,
        Self::Candidate,
        Self::Monitor,
        Self::Producer,
        Self::Consumer,
        Self::Barrier,
        Self::Publisher,
        Self::Subscriber,
        Self::Instance,
        Self::Finder,
        Self::Balancer,
        Self::Worker,
        Self::Overseer,
        Self::Claimant,
    ];
}

/// Draws the plan of a seed and replaces the steps of its clients by recipes.
pub fn draw(seed: u64) -> Plan {
    let mut plan = Plan::draw_base(seed);
    with_roles(&mut plan, &RecipeRole::ALL);
    plan
}

/// Replaces the steps of all clients by recipes with the given roles.
pub fn with_roles(plan: &mut Plan, roles: &[RecipeRole]) {
    let mut entropy = Entropy::from_seed(plan.seed).fork("recipes");
    let clients = entropy.between(4, 8);
    let few = entropy.between(1, 3);
    let ttl_max = entropy.between(2, 8);
    let script = |_| {
        let mut script = Vec::new();
        let mut at_ms = 0;
        while at_ms < plan.faults_ms {
            let step = step(few, ttl_max, roles, &mut entropy);
            // Most processes finish long before they are killed.
            at_ms += step.lives_ms / 4;
            script.push(ClientStep {
                wait_us: entropy.below(500_000),
                what: ClientAction::Recipe(step),
            });
        }
        script
    };
    plan.clients = (0..clients).map(script).collect();
    // The checks for plans without faults rely on the requests of regular clients.
    (plan.overload.calm, plan.overload.movers) = (false, 0);
    plan.operations_min = 0;
}

fn step(few: u64, ttl_max: u64, roles: &[RecipeRole], entropy: &mut Entropy) -> RecipeStep {
    let stalls = entropy.one_in(4);
    let stalls_ms = draw::log_uniform(1000, 12_000, entropy);
    RecipeStep {
        role: roles[draw::index(roles.len(), entropy)],
        name: entropy.below(few),
        ttl: entropy.between(1, ttl_max).cast_signed(),
        times: entropy.between(1, 6),
        pause_us: draw::log_uniform(100, 2_000_000, entropy),
        lives_ms: draw::log_uniform(1000, 40_000, entropy),
        stalls_ms: if stalls { stalls_ms } else { 0 },
    }
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::RecipeRole as Role;

#[cfg(test)]
mod tests {
    use super::{RecipeRole, draw};
    use crate::plan::{Plan, script::ClientAction};

    /// Goal: plans with recipes can be saved and loaded, contain every role, and have the same
    /// faults as the regular plan of the seed.
    #[test]
    fn recipe_plans_are_serializable() {
        let mut roles = Vec::new();
        for seed in 0..50 {
            let plan = draw(seed);
            let text = serde_json::to_string(&plan).unwrap();
            assert_eq!(serde_json::from_str::<Plan>(&text).unwrap(), plan);
            assert_eq!(plan.faults, Plan::draw_base(seed).faults);
            for step in plan.clients.iter().flatten() {
                let ClientAction::Recipe(step) = step.what else {
                    panic!("{step:?}");
                };
                roles.push(step.role);
            }
        }
        assert!(RecipeRole::ALL.iter().all(|role| roles.contains(role)));
    }
}
