//! Validates changes of the member set before they are proposed.
//!
//! The frontend sends a `Reconfigure` through three actors. The network actor adds the connected
//! members and the time of each connection. On a leader, consensus adds the log progress of each
//! member. The applier then checks the change against the applied member set with `validate`.
//! All of this happens in one step, so the state does not change in between.
//!
//! The strict check and the limit of learners depend on local state and settings, so they cannot be
//! repeated when the change is applied. The other checks are repeated then.
//!
//! Invariant: a change is appended only to the voters and learners against which it was validated.
//! The leader validates its own changes again after a wait, and drops outdated forwarded ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fated_proto::{
    etcdserverpb::{
        MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
    },
    fated::command::{ConfChangeCommand, conf_change_command::Kind},
};
use prost::Message;

use super::NodeConfig;
use crate::{
    kernel::{
        ApiError, CallId, ConfState, Digest, Instant, LogIndex, MemberId, Request, WallTime, limits,
    },
    membership::{Cluster, Member, member_id, parse_urls},
    mutant,
    raft::{EntryKind, Raft},
};

/// Minimum share of the leader's log that a learner must have to be promoted, in percent.
const READY_PERCENT: u64 = 90;
/// Bytes of the peer URLs of all members. A starting member receives the member list in one frame,
/// which also needs room for its encoding and for the names and client URLs.
const PEER_URLS_BYTES_MAX: usize = limits::FRAME_BYTES_MAX / 4;

/// Member change requested by a client.
#[derive(Clone, PartialEq, Debug)]
pub enum MembershipChange {
    Add(MemberAddRequest),
    Remove(MemberRemoveRequest),
    Update(MemberUpdateRequest),
    Promote(MemberPromoteRequest),
}

impl MembershipChange {
    /// Returns the member change in a request.
    pub fn from_request(request: Request) -> Self {
        match request {
            Request::MemberAdd(request) => Self::Add(request),
            Request::MemberRemove(request) => Self::Remove(request),
            Request::MemberUpdate(request) => Self::Update(request),
            Request::MemberPromote(request) => Self::Promote(request),
            other => unreachable!("not a member change: {other:?}"),
        }
    }

    /// Returns the request for a proposed change, or `None` if no client can request it.
    pub fn request_of(command: ConfChangeCommand) -> Option<Request> {
        let (id, peer_ur_ls) = (command.member_id, command.peer_urls);
        match Kind::try_from(command.kind).ok()? {
            kind @ (Kind::AddVoter | Kind::AddLearner) => {
                Some(Request::MemberAdd(MemberAddRequest {
                    peer_ur_ls,
                    is_learner: kind == Kind::AddLearner,
                }))
            }
            Kind::Remove => Some(Request::MemberRemove(MemberRemoveRequest { id })),
            Kind::Update => {
                let request = MemberUpdateRequest { id, peer_ur_ls };
                Some(Request::MemberUpdate(request))
            }
            Kind::Promote => Some(Request::MemberPromote(MemberPromoteRequest { id })),
            Kind::ForceNewCluster => None,
        }
    }
}

/// A member change that is being validated, with the data collected so far.
#[derive(Clone, PartialEq, Debug)]
pub struct Reconfigure {
    /// Call that requested the change.
    pub call: CallId,
    /// Requested change.
    pub change: MembershipChange,
    /// Connected members that have this history, with the time of each connection.
    pub connected: BTreeMap<MemberId, Instant>,
    /// Members that have reported that they lack data.
    pub(crate) catching_up: BTreeSet<MemberId>,
    /// On a leader, the learners whose log it has to probe or replace.
    pub(crate) probed_learners: BTreeSet<MemberId>,
    /// On a leader, the last durable log index of each member.
    pub matched: Option<BTreeMap<MemberId, LogIndex>>,
}

impl Reconfigure {
    /// Creates the state without collected data.
    pub fn new(call: CallId, change: MembershipChange) -> Self {
        Self {
            call,
            change,
            connected: BTreeMap::new(),
            catching_up: BTreeSet::new(),
            probed_learners: BTreeSet::new(),
            matched: None,
        }
    }

    /// Returns the connected members that can take part in a quorum with `own`.
    fn available(&self, own: MemberId) -> BTreeMap<MemberId, Instant> {
        let matched = |id| self.matched.as_ref().and_then(|matched| matched.get(&id));
        let is_exempt = |id: MemberId| match &self.change {
            // The quorum may depend on the member that is removed.
            MembershipChange::Remove(request) => request.id == id.get(),
            // The end of the catch-up may be in transit. `READY_PERCENT` does not show it, because
            // a tenth of a long log is days of writes.
            MembershipChange::Promote(request) => {
                request.id == id.get() && matched(id) >= matched(own)
            }
            MembershipChange::Add(_) | MembershipChange::Update(_) => false,
        };
        let mut available = self.connected.clone();
        available.retain(|id, _| !self.catching_up.contains(id) || is_exempt(*id));
        // A learner may have lost its disk since its last acknowledgment.
        available.retain(|id, _| !self.probed_learners.contains(id));
        available
    }
}

/// Settings of this member for member changes. They affect only its proposals, not the application
/// of entries.
#[derive(Clone, Debug)]
pub struct ReconfigureRules {
    member: MemberId,
    strict: bool,
    learners_max: usize,
    health_interval: Duration,
    joint: bool,
}

impl ReconfigureRules {
    /// Returns the rules from a configuration.
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            member: config.member,
            strict: config.strict_reconfig,
            learners_max: config.learners_max,
            health_interval: config.health_interval,
            joint: config.joint_changes,
        }
    }

    /// Returns the command to propose for a change, or the reason to reject it. The checks run in
    /// etcd's order.
    pub fn validate(
        &self,
        validation: Reconfigure,
        cluster: &Cluster,
        now: Instant,
        wall: WallTime,
    ) -> Result<ConfChangeCommand, ApiError> {
        let connected = validation.available(self.member);
        let Reconfigure {
            change, matched, ..
        } = validation;
        let command = match change {
            MembershipChange::Add(request) => self.add(&request, cluster, &connected, now, wall),
            MembershipChange::Remove(request) => self.remove(&request, cluster, &connected, now),
            MembershipChange::Update(request) => update(&request, cluster),
            MembershipChange::Promote(request) => {
                self.promote(&request, cluster, &connected, matched.as_ref())
            }
        }?;
        check_urls_size(&command, cluster)?;
        Ok(ConfChangeCommand {
            members_digest: members_digest(&cluster.conf_state()),
            ..command
        })
    }

    fn add(
        &self,
        request: &MemberAddRequest,
        cluster: &Cluster,
        connected: &BTreeMap<MemberId, Instant>,
        now: Instant,
        wall: WallTime,
    ) -> Result<ConfChangeCommand, ApiError> {
        let urls = parse_urls(&request.peer_ur_ls).map_err(|_| ApiError::MemberBadUrls)?;
        let member = Member {
            id: unused_member_id(&urls, cluster, wall),
            peer_urls: urls,
            learner: request.is_learner,
            ..Member::default()
        };
        if self.strict {
            cluster.strict_add(&member)?;
            let voters = self.voters(cluster);
            // The new member is part of the quorum but is not running yet.
            let quorum = voters.len().div_ceil(2) + 1;
            let single = voters.len() == 1;
            if !single && self.healthy_count(&voters, connected, now) < quorum {
                return Err(ApiError::Unhealthy);
            }
        }
        cluster.validate_add(&member, self.learners_max)?;
        Ok(ConfChangeCommand {
            kind: match member.learner {
                true => Kind::AddLearner,
                false => Kind::AddVoter,
            } as i32,
            member_id: member.id.get(),
            peer_urls: member.peer_urls,
            joint: self.joint && !member.learner,
            ..ConfChangeCommand::default()
        })
    }

    fn remove(
        &self,
        request: &MemberRemoveRequest,
        cluster: &Cluster,
        connected: &BTreeMap<MemberId, Instant>,
        now: Instant,
    ) -> Result<ConfChangeCommand, ApiError> {
        let id = MemberId::new(request.id);
        if self.strict {
            cluster.strict_remove(id)?;
            let is_voter = cluster.get(id).is_some_and(|member| !member.learner);
            // The removal of a disconnected member does not reduce the number of healthy ones.
            let is_up = id == self.member || connected.contains_key(&id);
            let voters = self.voters(cluster);
            let remaining = self
                .healthy_count(&voters, connected, now)
                .saturating_sub(1);
            if is_voter && is_up && remaining < 1 + (voters.len() - 1) / 2 {
                return Err(ApiError::Unhealthy);
            }
        }
        cluster.validate_remove(id)?;
        Ok(command(Kind::Remove, id))
    }

    fn promote(
        &self,
        request: &MemberPromoteRequest,
        cluster: &Cluster,
        connected: &BTreeMap<MemberId, Instant>,
        matched: Option<&BTreeMap<MemberId, LogIndex>>,
    ) -> Result<ConfChangeCommand, ApiError> {
        let id = MemberId::new(request.id);
        let matched = matched.ok_or(ApiError::NotLeader)?;
        let index = |id| matched.get(&id).map(|index| index.get());
        let leader_index = index(self.member).ok_or(ApiError::NotLeader)?;
        let learner_index = index(id).ok_or(ApiError::MemberNotFound)?;
        if u128::from(learner_index) * 100 < u128::from(leader_index) * u128::from(READY_PERCENT) {
            return Err(ApiError::LearnerNotReady);
        }
        if self.strict {
            cluster.strict_promote()?;
        }
        cluster.validate_promote(id)?;
        // A learner that has stopped keeps its index, and its promotion may raise the quorum.
        let voters = self.voters(cluster);
        let up = 1 + voters
            .iter()
            .chain([&id])
            .filter(|id| connected.contains_key(id))
            .count();
        if self.strict && up < voters.len().div_ceil(2) + 1 {
            return Err(ApiError::LearnerNotReady);
        }
        Ok(ConfChangeCommand {
            joint: self.joint,
            ..command(Kind::Promote, id)
        })
    }

    fn voters(&self, cluster: &Cluster) -> Vec<MemberId> {
        let voters = cluster.members().filter(|member| !member.learner);
        voters.map(|member| member.id).collect()
    }

    /// Returns the number of healthy members: this one, and those connected for at least
    /// `health_interval`.
    fn healthy_count(
        &self,
        members: &[MemberId],
        connected: &BTreeMap<MemberId, Instant>,
        now: Instant,
    ) -> usize {
        let is_stable = |since: &Instant| {
            since.after(self.health_interval) < now && !mutant!("healthy-members-not-counted")
        };
        let is_healthy =
            |id: &&MemberId| **id == self.member || connected.get(id).is_some_and(is_stable);
        members.iter().filter(is_healthy).count()
    }
}

/// Returns true if a proposal is a member change whose validation has not seen the effect of the
/// latest change.
pub(super) fn is_outdated_change(kind: EntryKind, data: &[u8], raft: &Raft) -> bool {
    if kind != EntryKind::ConfChange {
        return false;
    }
    let digest = ConfChangeCommand::decode(data).map_or(0, |command| command.members_digest);
    // During a leadership transfer, raft could hold the proposal until a pending change is applied.
    raft.is_changing() || (digest != 0 && digest != members_digest(raft.conf_state()))
}

/// Returns the value for `ConfChangeCommand::members_digest`. Members of different versions compare
/// it, so its computation must not change.
pub fn members_digest(conf: &ConfState) -> u64 {
    let mut digest = Digest::EMPTY;
    digest.number(conf.voters.len() as u64);
    for id in conf.voters.iter().chain(&conf.learners) {
        digest.number(id.get());
    }
    digest.value()
}

fn update(request: &MemberUpdateRequest, cluster: &Cluster) -> Result<ConfChangeCommand, ApiError> {
    let id = MemberId::new(request.id);
    if cluster.get(id).is_none() {
        return Err(ApiError::MemberNotFound);
    }
    let urls = parse_urls(&request.peer_ur_ls).map_err(|_| ApiError::MemberBadUrls)?;
    cluster.validate_update(id, &urls)?;
    Ok(ConfChangeCommand {
        peer_urls: urls,
        ..command(Kind::Update, id)
    })
}

/// Rejects a change that enlarges the peer URLs of all members beyond their limit.
fn check_urls_size(change: &ConfChangeCommand, cluster: &Cluster) -> Result<(), ApiError> {
    let size = |urls: &[String]| urls.iter().map(String::len).sum::<usize>();
    let stored = |member: &Member| size(&member.peer_urls);
    let total: usize = cluster.members().map(stored).sum();
    let replaced = cluster.get(MemberId::new(change.member_id));
    let growth = size(&change.peer_urls).saturating_sub(replaced.map_or(0, stored));
    match growth > 0 && total + growth > PEER_URLS_BYTES_MAX {
        true => Err(ApiError::RequestTooLarge),
        false => Ok(()),
    }
}

/// Returns a new member id, derived from the URLs and the time in seconds. Ids are never reused. If
/// the id belongs to a removed member, the next second is tried.
fn unused_member_id(urls: &[String], cluster: &Cluster, wall: WallTime) -> MemberId {
    let mut seconds = wall.as_nanos() / 1_000_000_000;
    loop {
        let id = member_id(urls, "", Some(seconds));
        if !id.is_zero() && !cluster.is_removed(id) {
            return id;
        }
        seconds += 1;
    }
}

fn command(kind: Kind, id: MemberId) -> ConfChangeCommand {
    ConfChangeCommand {
        kind: kind as i32,
        member_id: id.get(),
        ..ConfChangeCommand::default()
    }
}

#[cfg(test)]
mod tests;
