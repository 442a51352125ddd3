//! Final phase of some runs: a majority of the members is restored from a backup, while the others
//! continue with the old log. The restored cluster must keep the state of the backup, and its
//! writes must not reach the old members.
//!
//! The restored members have a separate log and therefore a separate observer. The checked client
//! history ends before this phase.

use fated_core::{
    backend::ReadSnapshot,
    kernel::{Request, Response},
};
use fated_proto::etcdserverpb as rpc;

use super::{CallResult, Runner};
use crate::{
    plan::restoring::RestoreMajority,
    world::{World, work::requests},
};

const GUARANTEE: &str = "a restored cluster keeps the state of its backup";
/// Prefix of all keys written in this phase.
const PREFIX: &str = "restored/";
const BEFORE: &str = "restored/before";
/// Number of election timeouts for which old and restored members run at the same time.
const ELECTIONS: u64 = 10;

impl Runner {
    /// Saves a backup, writes more, and restores a majority.
    pub(super) async fn restore_majority(&self, plan: &RestoreMajority) {
        self.shared.world().end_history();
        let Some(leader) = self.leader() else { return };
        if !self.write(leader, BEFORE.to_owned()).await {
            return;
        }
        let is_stored = move |world: &World| {
            let member = &world.hosts[leader];
            let stored = member.store.contents().consistent();
            stored.is_ok_and(|stored| stored.index == member.view.applied)
        };
        if !self.run_until(self.timeout(), is_stored).await {
            return;
        }
        let backup = self.shared.world().hosts[leader].store.contents();
        for number in 0..plan.writes {
            self.write(leader, format!("{PREFIX}later {number}")).await;
        }
        let (restored, old) = self.shared.world().restore_majority(plan.nth, &backup);
        self.check_restored(&restored, &old).await;
    }

    /// Writes a key through a member. Returns false if that failed.
    pub(super) async fn write(&self, at: usize, key: String) -> bool {
        let put = requests::put_value(key, "");
        matches!(self.request_from(at, &Request::Put(put)).await, Some(Ok(_)))
    }

    async fn check_restored(&self, restored: &[usize], old: &[usize]) {
        let serve = |world: &World| restored.iter().all(|at| world.hosts[*at].serving);
        if !self.run_until(self.timeout(), serve).await {
            return self.fail(GUARANTEE, format!("no service: {}", self.cluster_summary()));
        }
        let overlap_nanos = ELECTIONS * 1_000_000 * self.plan.cluster.election_ms;
        self.run_until(overlap_nanos, |_| false).await;
        let first = restored[0];
        let timeout = self.timeout();
        let limit = self.shared.world().env.now() + timeout;
        while !self.write(first, format!("{PREFIX}new")).await {
            if self.is_over(limit) {
                return self.fail(GUARANTEE, format!("no write: {}", self.cluster_summary()));
            }
            self.run_until(100_000_000, |_| false).await;
        }
        let expected = vec![BEFORE.to_owned(), format!("{PREFIX}new")];
        for (members, serializable) in [(restored, false), (old, true)] {
            let range = rpc::RangeRequest {
                serializable,
                ..requests::range(PREFIX, "restored0".into())
            };
            let responses = self
                .request_from_each(members, &Request::Range(range))
                .await;
            let found: Vec<_> = responses.iter().flatten().map(keys).collect();
            let is_valid = |keys: &Option<Vec<String>>| match (keys, serializable) {
                (Some(keys), false) => *keys == expected,
                (Some(keys), true) => !keys.contains(&expected[1]),
                (None, _) => false,
            };
            if found.len() != members.len() || !found.iter().all(is_valid) {
                let message = format!(
                    "members {members:?} hold {found:?}: {}",
                    self.cluster_summary()
                );
                return self.fail(GUARANTEE, message);
            }
        }
        let mut world = self.shared.world();
        let name = "members: majority restored beside an old member";
        world.env.counters.add(name, u64::from(!old.is_empty()));
    }
}

/// Returns the keys of a successful range.
pub(super) fn keys(response: &CallResult) -> Option<Vec<String>> {
    let Ok(Response::Range(range)) = response else {
        return None;
    };
    let keys = range.kvs.iter();
    let keys = keys.map(|kv| String::from_utf8_lossy(&kv.key).into_owned());
    Some(keys.collect())
}
