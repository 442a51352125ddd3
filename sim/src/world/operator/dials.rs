//! Checks the addresses that members dial, and crashes leaders during membership changes.

use std::collections::BTreeMap;

use fated_core::{
    kernel::{EntryId, MemberId, Request, Term},
    node::Node,
    raft::Role,
};
use fated_proto::etcdserverpb as rpc;

use crate::{
    device::store::Store,
    observe::Violation,
    plan::draw,
    world::{Item, World},
};

/// Maximum time for which a member may dial an outdated address, in nanoseconds.
const OLD_NANOS: u64 = 2_000_000_000;
/// Maximum downtime of a leader that was killed, in nanoseconds.
const AWAY_NANOS: u64 = 1_000_000_000;

/// Outdated addresses that members dial, by dialling slot and peer: the run of the dialling member,
/// the address, and the time of the first such dial.
#[derive(Default, Debug)]
pub(super) struct OutdatedDials(BTreeMap<(usize, MemberId), (u64, String, u64)>);

impl World {
    /// Checks that a member stops dialling an old address of a peer after it has applied the change
    /// of the peer's URLs.
    pub fn check_dial(&mut self, from: usize, peer: MemberId, url: &str) {
        let (id, boot) = (self.members[from].id, self.members[from].boot);
        let known = self.observer.roster.known_to(id);
        let listed = known.and_then(|cluster| cluster.get(peer));
        let Some(listed) =
            listed.filter(|listed| !listed.peer_urls.iter().any(|known| known == url))
        else {
            self.operator.misdialled.0.remove(&(from, peer));
            return;
        };
        let lives_at = listed.peer_urls.clone();
        let now = self.now;
        let entry = self.operator.misdialled.0.entry((from, peer));
        let first = (boot, url.to_owned(), now);
        let first = entry.or_insert_with(|| first.clone());
        if first.0 != boot || first.1 != url {
            *first = (boot, url.to_owned(), now);
        }
        if now > first.2 + OLD_NANOS {
            let message = format!(
                "{id:x?} looks for {peer:x?} at {url} since {}, and knows that it is at {lives_at:?}",
                first.2
            );
            self.fail(Violation::new(
                "a peer is dialled where it listens",
                message,
            ));
        }
    }

    /// Sometimes schedules a strike against a leader that has an uncommitted membership change, or
    /// a removal that no quorum has acknowledged.
    pub fn maybe_disrupt_change(&mut self, at: usize, node: &Node<Store>) {
        let one_in = self.plan.membership.strikes_one_in;
        if one_in == 0 || self.nemesis.over || node.raft().role() != Role::Leader {
            return;
        }
        let unacknowledged = || {
            let index = node.machine().cluster().unacknowledged()?;
            let term = Term::new(0);
            Some(EntryId { term, index })
        };
        let under_way = self.observer.uncommitted_conf_change(node);
        let Some(change) = under_way.or_else(unacknowledged) else {
            return;
        };
        if std::mem::replace(&mut self.operator.struck, change) == change
            || !self.operator.entropy.one_in(one_in)
        {
            return;
        }
        let soon = draw::log_uniform(1, 20_000_000, &mut self.operator.entropy);
        let number = self.plan.membership.steps.len() + at;
        self.after(soon, Item::Change(number));
    }

    /// Kills a leader during a membership change, or transfers its leadership.
    pub(super) fn disrupt_leader(&mut self, at: usize) {
        if !self.members[at].up || !self.members[at].is_leader {
            return;
        }
        self.counters.hit("members: leader struck amid a change");
        if self.operator.entropy.one_in(2) {
            let voters = self.voters();
            let others: Vec<usize> = voters.into_iter().filter(|other| *other != at).collect();
            if others.is_empty() {
                return;
            }
            let to = others[draw::index(others.len(), &mut self.operator.entropy)];
            let target_id = self.members[to].id.get();
            let request = Request::MoveLeader(rpc::MoveLeaderRequest { target_id });
            self.own_call(at, request);
            return;
        }
        self.kill(at);
        let pause = self.operator.entropy.below(AWAY_NANOS);
        self.after(pause, Item::Boot { at });
    }
}
