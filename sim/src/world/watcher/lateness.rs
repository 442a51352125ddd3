//! Checks that watchers of an idle cluster have received everything.

use super::{SimWatch, Watchers};
use crate::{
    check::model::KeyRange,
    observe::{Violation, guarantees::NOTHING_WAITS},
    world::{
        api::carries_watcher, env::Environment, hosts::Hosts, proxies::is_watcher_proxied,
        record::ExpectedState,
    },
};

impl Watchers {
    /// Checks the streams that have no item in transit, while nothing is in flight in the cluster.
    pub fn check_idle(&mut self, env: &mut Environment, hosts: &Hosts, expected: &ExpectedState) {
        for number in self.open.values() {
            let watcher = &mut self.watchers[*number];
            let member = &hosts[watcher.member];
            let is_connected = member.boot == watcher.boot && hosts.is_active(watcher.member);
            if !is_connected
                || watcher.last_arrival >= env.now()
                || is_watcher_proxied(&env.plan, *number)
                || carries_watcher(&env.plan, *number)
            {
                continue;
            }
            env.counters.hit("lateness: idle stream checked");
            let missing =
                |watch: &mut SimWatch| watch.first_missing(expected, member.view.revision);
            let message = if let Some(watch) = watcher.pending_creates.front() {
                format!("watcher {number} has no response to {watch:?}")
            } else if let Some(id) = watcher
                .pending_cancels
                .iter()
                .find(|id| watcher.watches.contains_key(id))
            {
                format!("watcher {number} has no response to the cancellation of {id}")
            } else if let Some(revision) = watcher.watches.values_mut().find_map(missing) {
                format!("watcher {number} has not received revision {revision}")
            } else {
                continue;
            };
            return env.fail(Violation::new(NOTHING_WAITS, message));
        }
    }
}

impl SimWatch {
    /// Returns the first revision up to `last` with an event that the watch has not received.
    fn first_missing(&mut self, expected: &ExpectedState, last: i64) -> Option<i64> {
        let request = &self.request;
        let range = (self.next <= last).then(|| KeyRange::new(&request.key, &request.range_end))?;
        let matches = |(key, is_deletion): (&[u8], bool)| {
            let is_filtered = if is_deletion {
                request.no_delete
            } else {
                request.no_put
            };
            !is_filtered && range.has(&key.to_vec().into())
        };
        let missing = (self.next..=last).find(|at| expected.changed_keys(*at).any(matches));
        self.next = missing.unwrap_or(last + 1);
        missing
    }
}
