//! Final check of the recipes: no keys of ended processes remain, and no queue item is lost.

use fated_core::kernel::Response;

use super::Runner;
use crate::{
    observe::Violation,
    world::{World, work::requests},
};

impl Runner {
    /// Checks the remaining keys. Must be called after all leases have expired.
    pub(super) async fn check_recipes(&self) {
        let call = {
            let mut world = self.shared.world();
            let Some(leader) = world.hosts.leader() else {
                return;
            };
            if !world.workload.clients.shared.recipes.has_run_recipes() {
                return;
            }
            // All keys.
            let everything = requests::read("\0".to_owned(), vec![0]);
            world.send_call(leader, everything)
        };
        let answered = |world: &World| world.hosts.has_response(call);
        self.run_until(self.timeout(), answered).await;
        let mut world = self.shared.world();
        let Some(Ok(Response::Range(range))) = world.hosts.response(call).cloned() else {
            return;
        };
        let left = world
            .workload
            .clients
            .shared
            .recipes
            .check_remaining_keys(&range.kvs);
        if let Some((guarantee, message)) = left {
            world.env.fail(Violation::new(guarantee, message));
        } else {
            world.env.counters.hit("recipe: compared what is left");
        }
    }
}
