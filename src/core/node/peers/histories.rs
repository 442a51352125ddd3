//! Separates members that have the same cluster id but different histories.
//!
//! Members with empty directories found a new cluster if the only member with data stays away. Its
//! ids are those of the earlier cluster, and its log has the same terms and indexes, so Raft would
//! join the two logs. Each ping therefore names the history of its sender.
//!
//! Two different ids are evidence even before the publication of this member is applied. The state
//! may get its id from the log after the pings have arrived, so the last pings are compared again.
//!
//! A cluster that an earlier version has founded has no id. Its member is foreign to a history with
//! an id if that lacks the publication of the member.
//!
//! The only voter of a cluster needs no reports of others before it serves. If it has started from
//! an empty or old directory after the cluster had grown, only a ping of a later member shows that.
//! It then halts. After `--force-new-cluster`, that member is foreign instead, because its leader
//! would replace the data of the new cluster.
//!
//! Invariant: apart from pings and pongs, no message is sent to or accepted from a foreign member.

use std::collections::{BTreeMap, BTreeSet};

use fated_proto::fated::peer::Ping;

use super::{Peers, log};
use crate::{
    apply::StateMachine,
    backend::Backend,
    kernel::{Context, Effect, Fault, MemberId, effect::LogLevel},
    membership::Cluster,
    node::mail::Mail,
    raft::ConfState,
};

/// Start of the text of the fault of a single voter whose cluster has continued without it.
pub const OUTDATED_PREFIX: &str = "the data of this member are outdated";
/// Value of `Ping::history` while the state of the sender lacks its own publication.
const NOT_PUBLISHED: u64 = 0;
/// Value of `Ping::history` for a history without an id. All ids are greater.
const WITHOUT_ID: u64 = 1;

/// The history of this member, and the members that have another one.
#[derive(Default, Debug)]
pub(super) struct Histories {
    /// Value of `Ping::history`.
    pub own: u64,
    /// Id of the history in the state, also while `own` is `NOT_PUBLISHED`.
    pub id: Option<u64>,
    /// Value of `Ping::history` in the last ping of each member.
    reported: BTreeMap<MemberId, u64>,
    /// Members whose publication is in the state of this member.
    pub published: BTreeSet<MemberId>,
    pub foreign: BTreeSet<MemberId>,
    /// Sender of a ping of this step that is no peer, and has the publication of this member.
    unlisted: Option<MemberId>,
    /// Whether `--force-new-cluster` was used, which leaves members that the state does not list.
    has_lost_members: bool,
    /// Whether this member is Raft's only voter, so that no member is added without it.
    is_only_voter: bool,
}

impl Histories {
    fn is_foreign(&self, from: MemberId, ping: &Ping) -> bool {
        match (self.own, ping.history) {
            (NOT_PUBLISHED, other) => self.is_other_id(other),
            (_, NOT_PUBLISHED) | (WITHOUT_ID, WITHOUT_ID) => false,
            (WITHOUT_ID, _) => !ping.has_seen_receiver,
            (_, WITHOUT_ID) => !self.published.contains(&from),
            (own, other) => own != other,
        }
    }

    /// Returns true if both the state and a value of `Ping::history` have an id, and they differ.
    pub fn is_other_id(&self, history: u64) -> bool {
        history > WITHOUT_ID && self.id.is_some_and(|id| id != history)
    }
}

impl Peers {
    /// Returns true if exactly the members with client URLs count as published.
    pub(crate) fn has_publications(&self, cluster: &Cluster) -> bool {
        let published = cluster.members().filter(|it| !it.client_urls.is_empty());
        published.map(|it| &it.id).eq(&self.histories.published)
    }

    /// Reads the history of this member from its state. Called when the members have changed.
    /// `conf` is the configuration of Raft, which precedes the state during a forced start.
    pub(crate) fn update_history<B: Backend>(
        &mut self,
        machine: &StateMachine<B>,
        conf: &ConfState,
        cx: &mut Context<'_, Mail>,
    ) {
        let members = machine.cluster().members();
        let published = members.filter(|member| !member.client_urls.is_empty());
        self.histories.published = published.map(|member| member.id).collect();
        self.histories.is_only_voter = conf.voters.iter().eq([&self.member]);
        self.histories.id = machine.history_id().map(|id| id.max(WITHOUT_ID + 1));
        self.histories.own = match self.histories.published.contains(&self.member) {
            true => self.histories.id.unwrap_or(WITHOUT_ID),
            false => NOT_PUBLISHED,
        };
        // Only ids are compared, because the publications may have changed since a ping.
        for (from, history) in self.histories.reported.clone() {
            if self.histories.is_other_id(history) {
                self.mark_foreign(from, cx);
            }
        }
    }

    /// Disables [`Self::halt_if_outdated`].
    pub(crate) fn ignore_lost_members(&mut self) {
        self.histories.has_lost_members = true;
    }

    /// Returns true if the last dial of a peer has reached a member of another cluster.
    pub(crate) fn reaches_other_cluster(&self) -> bool {
        let mut peers = self.peers.values();
        peers.any(|peer| !peer.is_up() && peer.last_error.contains("cluster ID mismatch"))
    }

    /// Halts the only voter if a member that it has never added belongs to its cluster.
    /// `is_published` shows that the state has all entries of its log.
    pub(crate) fn halt_if_outdated(
        &mut self,
        cluster: &Cluster,
        is_published: bool,
        cx: &mut Context<'_, Mail>,
    ) {
        let Some(other) = self.histories.unlisted.take().filter(|_| is_published) else {
            return;
        };
        let mut voters = cluster.members().filter(|member| !member.learner);
        // Removed members may also come from a force that an earlier version has not recorded.
        if voters.all(|voter| voter.id == self.member)
            && !self.histories.has_lost_members
            && cluster.removed().next().is_none()
            && cluster.get(other).is_none()
        {
            cx.emit(Effect::Halt(Fault::State(format!(
                "{OUTDATED_PREFIX}: it is their only voter, but member {:x} has joined its cluster \
                 since. It has started from an empty or old directory, and the cluster lacks its \
                 writes since then. To keep the data of the others, move the directory away and \
                 start this member with --join; if all others are learners, first restart one of \
                 them with --force-new-cluster. To keep its own data, stop the others permanently \
                 and start it once with --force-new-cluster",
                other.get()
            ))));
        }
    }

    /// Compares the history in a ping with that of this member. Returns true if they differ.
    pub(super) fn check_history(
        &mut self,
        from: MemberId,
        ping: &Ping,
        cx: &mut Context<'_, Mail>,
    ) -> bool {
        let histories = &mut self.histories;
        let is_unlisted = ping.has_seen_receiver && !self.peers.contains_key(&from);
        if is_unlisted {
            histories.unlisted = Some(from);
        }
        histories.reported.insert(from, ping.history);
        // A member with amnesia may have lost the entry that has added the sender.
        let is_former = is_unlisted
            && !self.has_amnesia
            && histories.has_lost_members
            && (histories.is_only_voter || histories.foreign.contains(&from));
        if !is_former && !histories.is_foreign(from, ping) {
            histories.foreign.remove(&from);
            return false;
        }
        self.mark_foreign(from, cx);
        true
    }

    pub(super) fn mark_foreign(&mut self, from: MemberId, cx: &mut Context<'_, Mail>) {
        if self.histories.foreign.insert(from) {
            let message = "ignoring a member with another history, because members with empty \
                           directories have founded this cluster again, or after \
                           --force-new-cluster; to keep the data of one side, stop all members of \
                           the other, move their data directories away and start them again, with \
                           --join if their flags name no member of the remaining side";
            log(cx, LogLevel::Error, message, from, "");
        }
    }
}

#[cfg(test)]
mod tests {
    use fated_proto::fated::command::{MemberPublish, command::Body};

    use super::*;
    use crate::{
        apply::InitialMember,
        backend::Memory,
        kernel::{ClusterId, EntryId, Instant, LogIndex, Outbox, RequestId, Term},
        node::mail::encode_command,
        raft::{Entry, EntryKind},
    };

    #[test]
    fn only_a_history_that_cannot_be_shared_is_foreign() {
        let peer = MemberId::new(2);
        // Own history, that of the peer, whether each has the other's publication, the result.
        for (own, history, has_seen, is_foreign) in [
            (7, 7, false, false),
            (7, 8, true, true),
            (NOT_PUBLISHED, 8, false, false),
            (7, NOT_PUBLISHED, false, false),
            (WITHOUT_ID, WITHOUT_ID, false, false),
            (WITHOUT_ID, 8, false, true),
            (WITHOUT_ID, 8, true, false),
            (7, WITHOUT_ID, false, true),
            (7, WITHOUT_ID, true, false),
        ] {
            let histories = Histories {
                own,
                published: has_seen.then_some(peer).into_iter().collect(),
                ..Histories::default()
            };
            let ping = Ping {
                history,
                has_seen_receiver: has_seen,
                ..Ping::default()
            };
            assert_eq!(
                histories.is_foreign(peer, &ping),
                is_foreign,
                "{own}, {ping:?}"
            );
        }
    }

    /// Goal: a member that was once forced accepts the unlisted members that must refill it.
    #[test]
    fn only_an_intact_single_voter_ignores_unlisted_members() {
        let machine = StateMachine::load(Memory::default(), 1).unwrap();
        let ping = Ping {
            has_seen_receiver: true,
            ..Ping::default()
        };
        for (voters, has_amnesia) in [(0, false), (1, false), (1, true), (2, false)] {
            let conf = ConfState::of_voters((1..=voters).map(MemberId::new));
            let mut peers = Peers::new(MemberId::new(1));
            peers.ignore_lost_members();
            peers.has_amnesia = has_amnesia;
            Outbox::of(Instant::ZERO, |cx| {
                peers.update_history(&machine, &conf, cx);
                let is_foreign = peers.check_history(MemberId::new(3), &ping, cx);
                assert_eq!(is_foreign, voters == 1 && !has_amnesia, "{conf:?}");
            });
        }
    }

    /// Goal: another id is detected as soon as the state has one, without a further ping and
    /// without the publication of this member.
    #[test]
    fn ids_are_compared_in_either_order_of_ping_and_first_publication() {
        let (own, peer) = (MemberId::new(1), MemberId::new(2));
        let members = [own, peer].map(|id| InitialMember {
            id,
            name: String::new(),
            peer_urls: vec![format!("http://127.0.0.1:{}", id.get())],
        });
        let mut machine = StateMachine::load(Memory::default(), 1).unwrap();
        machine
            .bootstrap(ClusterId::new(77), own, &members)
            .unwrap();
        let publication = Body::MemberPublish(MemberPublish {
            id: peer.get(),
            name: "peer".to_owned(),
            client_urls: vec!["http://127.0.0.1:2379".to_owned()],
        });
        let entry = Entry {
            id: EntryId::new(Term::new(1), LogIndex::new(1)),
            kind: EntryKind::Normal,
            data: encode_command(RequestId::new(7), peer, publication),
        };
        machine.apply(&entry, Instant::ZERO).unwrap();
        for history in [NOT_PUBLISHED, WITHOUT_ID, 7, 8] {
            let mut peers = Peers::new(own);
            let ping = Ping {
                history,
                ..Ping::default()
            };
            Outbox::of(Instant::ZERO, |cx| {
                assert!(!peers.check_history(peer, &ping, cx));
                peers.update_history(&machine, &machine.conf_state(), cx);
                assert_eq!(peers.histories.foreign.contains(&peer), history == 8);
                assert_eq!(peers.check_history(peer, &ping, cx), history == 8);
            });
        }
    }
}
