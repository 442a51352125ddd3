//! Final check of the recipes: no keys of ended processes remain, and no queue item is lost.

use fated_core::kernel::Response;

use super::{Runner, SERVES};
use crate::world::{World, work::requests};

impl Runner {
    /// Checks the remaining keys. Must be called after all leases have expired.
    pub(super) async fn check_recipes(&self) {
        let is_used = |world: &World| world.workload.clients.shared.recipes.has_run_recipes();
        let Some(leader) = self.leader().filter(|_| is_used(&self.shared.world())) else {
            return;
        };
        let all_keys = requests::read("\0".to_owned(), vec![0]);
        let Some(Ok(Response::Range(range))) = self.request_from(leader, &all_keys).await else {
            return self.fail(SERVES, format!("m{leader} does not list the keys"));
        };
        let mut world = self.shared.world();
        let left = (world.workload.clients.shared.recipes).check_remaining_keys(&range.kvs);
        if let Some((guarantee, message)) = left {
            world.env.fail_guarantee(guarantee, message);
        } else {
            world.env.counters.hit("recipe: compared what is left");
        }
    }
}
