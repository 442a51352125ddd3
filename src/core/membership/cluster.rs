//! The member set: its stored form, the rules for changes, and their application.
//!
//! Each change is validated twice: by `validate_*` before the proposal, so that the client gets an
//! error immediately, and by `apply_*` when the entry is applied, because another change may have
//! been applied in between. An `apply_*` that returns an error has changed nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use bytes::Bytes;
use fated_proto::fated::peer;
use prost::Message;

use super::{
    Member,
    member::{decode_id, encode_id},
    version::Version,
};
use crate::{
    backend::{Backend, Bucket, View},
    kernel::{ApiError, ClusterId, ConfState, DiskError, DiskErrorKind, LogIndex, MemberId},
    mutant,
};

/// Key of the cluster id in bucket `Cluster`: 8 bytes, big-endian.
pub const CLUSTER_ID: &[u8] = b"clusterId";
const CLUSTER_VERSION: &[u8] = b"clusterVersion";
const JOINT: &[u8] = b"joint";
const DOWNGRADE: &[u8] = b"downgrade";

/// Member set and cluster settings as of the last applied entry.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Cluster {
    id: ClusterId,
    members: BTreeMap<MemberId, Member>,
    removed: BTreeSet<MemberId>,
    /// Removed members, with the log index of the removal, until a majority of the remaining
    /// members is known to have stored its commit.
    unacknowledged: BTreeMap<MemberId, LogIndex>,
    version: Option<Version>,
    downgrade: Option<Version>,
    joint: JointState,
}

/// State of a joint configuration that the members' own flags do not contain.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
struct JointState {
    voters_outgoing: BTreeSet<MemberId>,
    /// Invariant: all have the learner flag.
    learners_next: BTreeSet<MemberId>,
    auto_leave: bool,
}

impl Cluster {
    /// Loads the member set. Empty before `bootstrap`.
    pub fn load<B: Backend>(view: &View<B>) -> Result<Self, DiskError> {
        let mut members = BTreeMap::new();
        scan(view, Bucket::Members, |key, value| {
            let mut member = Member::decode(key, value)?;
            member.learner &= !mutant!("learner-flag-lost-by-a-restart");
            members.insert(member.id, member);
            Some(())
        })?;
        let mut removed = BTreeSet::new();
        let mut unacknowledged = BTreeMap::new();
        scan(view, Bucket::MembersRemoved, |key, value| {
            let id = decode_id(key)?;
            removed.insert(id);
            if !value.is_empty() {
                let index = u64::from_be_bytes(value.try_into().ok()?);
                unacknowledged.insert(id, LogIndex::new(index));
            }
            Some(())
        })?;
        let cluster = Self {
            id: setting(view, CLUSTER_ID, decode_cluster_id)?.unwrap_or_default(),
            version: setting(view, CLUSTER_VERSION, decode_version)?,
            downgrade: setting(view, DOWNGRADE, decode_version)?,
            joint: setting(view, JOINT, JointState::decode)?.unwrap_or_default(),
            members,
            removed,
            unacknowledged,
        };
        match cluster.contradiction() {
            Some(text) => Err(DiskError::new(DiskErrorKind::Corrupt, text)),
            None => Ok(cluster),
        }
    }

    /// Writes the members of a new cluster, or those that a joining member received from its peers.
    /// Writes nothing and returns a description if they are inconsistent.
    pub fn bootstrap<B: Backend>(
        &mut self,
        view: &mut View<B>,
        id: ClusterId,
        members: Vec<Member>,
    ) -> Result<(), String> {
        assert!(*self == Self::default(), "the cluster has members already");
        let count = members.len();
        let bootstrapped = Self {
            id,
            members: members
                .into_iter()
                .map(|member| (member.id, member))
                .collect(),
            ..Self::default()
        };
        if bootstrapped.members.is_empty() || bootstrapped.members.len() != count {
            return Err("the cluster has no members, or two of the same id".into());
        }
        if let Some(text) = bootstrapped.contradiction() {
            return Err(text);
        }
        let raw = Bytes::copy_from_slice(&id.get().to_be_bytes());
        view.put(Bucket::Cluster, Bytes::from_static(CLUSTER_ID), raw);
        bootstrapped
            .members()
            .for_each(|member| store(view, member));
        *self = bootstrapped;
        Ok(())
    }

    // Queries.

    /// Returns the id of the cluster. Zero before `bootstrap`.
    pub fn id(&self) -> ClusterId {
        self.id
    }

    /// Returns all members in the order of their ids.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Returns a member.
    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Returns the member with this name unless its id is `except`. A starting member should refuse
    /// a name that another member already has.
    pub fn by_name(&self, name: &str, except: MemberId) -> Option<&Member> {
        self.members()
            .find(|member| member.name == name && member.id != except)
    }

    /// Returns true if a member with this id was removed.
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id)
    }

    /// Returns the ids of removed members.
    pub fn removed(&self) -> impl Iterator<Item = MemberId> {
        self.removed.iter().copied()
    }

    /// Returns the ids of removed members whose removal a quorum has acknowledged. No failure can
    /// make the remaining members need them again.
    pub fn acknowledged(&self) -> impl Iterator<Item = MemberId> {
        let acknowledged = |id: &MemberId| !self.unacknowledged.contains_key(id);
        self.removed().filter(acknowledged)
    }

    /// Returns the index of the latest removal that no quorum has acknowledged yet.
    pub fn unacknowledged(&self) -> Option<LogIndex> {
        self.unacknowledged.values().max().copied()
    }

    /// Returns the voters and the learners.
    pub fn conf_state(&self) -> ConfState {
        let ids = |learner| {
            self.members()
                .filter(move |member| member.learner == learner)
                .map(|member| member.id)
        };
        let learners: BTreeSet<MemberId> = ids(true).collect();
        ConfState {
            voters: ids(false).collect(),
            voters_outgoing: self.joint.voters_outgoing.clone(),
            learners: &learners - &self.joint.learners_next,
            learners_next: self.joint.learners_next.clone(),
            auto_leave: self.joint.auto_leave,
        }
    }

    /// Returns the cluster version, or `None` until it is set.
    pub fn cluster_version(&self) -> Option<Version> {
        self.version
    }

    // Checks before a change is proposed.

    /// Returns an error if this member cannot be added. `learners_max` comes from the local
    /// configuration, so it is checked only here and not on apply.
    pub fn validate_add(&self, member: &Member, learners_max: usize) -> Result<(), ApiError> {
        self.may_add(member)?;
        let learners = self.members().filter(|member| member.learner).count();
        if member.learner && learners >= learners_max {
            return Err(ApiError::TooManyLearners);
        }
        Ok(())
    }

    /// Returns an error if this member cannot be removed. The last voter must stay.
    pub fn validate_remove(&self, id: MemberId) -> Result<(), ApiError> {
        let member = self.get(id).ok_or(ApiError::MemberNotFound)?;
        if !member.learner && self.voters().count() == 1 {
            return Err(ApiError::MemberNotEnoughStarted);
        }
        Ok(())
    }

    /// Returns an error if this member cannot have these peer URLs.
    pub fn validate_update(&self, id: MemberId, peer_urls: &[String]) -> Result<(), ApiError> {
        if self.get(id).is_none() {
            return Err(ApiError::MemberNotFound);
        }
        if peer_urls.is_empty() {
            return Err(ApiError::MemberBadUrls);
        }
        self.check_urls_unused(peer_urls, Some(id))
    }

    /// Returns an error if this member cannot become a voter. Does not check the progress of its
    /// log.
    pub fn validate_promote(&self, id: MemberId) -> Result<(), ApiError> {
        let member = self.get(id).ok_or(ApiError::MemberNotFound)?;
        match member.learner {
            true => Ok(()),
            false => Err(ApiError::MemberNotLearner),
        }
    }

    /// Strict reconfiguration: returns an error if the started voters would not form a quorum after
    /// adding another voter, which is not started yet. A second voter may always be added.
    pub fn strict_add(&self, member: &Member) -> Result<(), ApiError> {
        if member.learner {
            return Ok(());
        }
        let started = self.voters().filter(|member| member.started()).count();
        let voters = self.voters().count() + 1;
        if started == 1 && voters == 2 {
            return Ok(());
        }
        check_started_quorum(started, voters)
    }

    /// Strict reconfiguration: returns an error if the remaining started voters would not form a
    /// quorum.
    pub fn strict_remove(&self, id: MemberId) -> Result<(), ApiError> {
        if self.get(id).is_some_and(|member| member.learner) {
            return Ok(());
        }
        let staying = || self.voters().filter(|member| member.id != id);
        let started = staying().filter(|member| member.started()).count();
        check_started_quorum(started, staying().count())
    }

    /// Strict reconfiguration: returns an error if the started voters, including the promoted
    /// learner, would not form a quorum.
    pub fn strict_promote(&self) -> Result<(), ApiError> {
        let started = self.voters().filter(|member| member.started()).count() + 1;
        check_started_quorum(started, self.voters().count() + 1)
    }

    // Changes from the log.

    /// Applies the addition of a member.
    pub fn apply_add<B: Backend>(
        &mut self,
        view: &mut View<B>,
        member: Member,
    ) -> Result<(), ApiError> {
        self.may_add(&member)?;
        store(view, &member);
        self.members.insert(member.id, member);
        Ok(())
    }

    /// Applies the removal of a member. Its id is never used again.
    pub fn apply_remove<B: Backend>(
        &mut self,
        view: &mut View<B>,
        id: MemberId,
    ) -> Result<(), ApiError> {
        self.validate_remove(id)?;
        self.members.remove(&id);
        let fresh = self.removed.insert(id);
        assert!(fresh, "a removed member was a member");
        view.delete(Bucket::Members, encode_id(id));
        view.put(Bucket::MembersRemoved, encode_id(id), Bytes::new());
        Ok(())
    }

    /// Records the removal index of all removed members that are not in `before`.
    pub fn record_removals<B: Backend>(
        &mut self,
        view: &mut View<B>,
        before: &BTreeSet<MemberId>,
        index: LogIndex,
    ) {
        for id in self.removed.difference(before) {
            let raw = Bytes::copy_from_slice(&index.get().to_be_bytes());
            view.put(Bucket::MembersRemoved, encode_id(*id), raw);
            self.unacknowledged.insert(*id, index);
        }
    }

    /// Marks the removals up to an index as acknowledged by a quorum.
    pub fn acknowledge<B: Backend>(&mut self, view: &mut View<B>, up_to: LogIndex) {
        self.unacknowledged.retain(|id, index| {
            let open = *index > up_to;
            if !open {
                view.put(Bucket::MembersRemoved, encode_id(*id), Bytes::new());
            }
            open
        });
    }

    /// Applies a forced new cluster: removes all other members and makes the remaining one a voter.
    pub fn apply_force_new_cluster<B: Backend>(
        &mut self,
        view: &mut View<B>,
        id: MemberId,
    ) -> Result<(), ApiError> {
        if self.get(id).is_none() {
            return Err(ApiError::MemberNotFound);
        }
        self.change(view, id, |member| member.learner = false)?;
        let others: Vec<MemberId> = self.members.keys().copied().collect();
        for other in others.into_iter().filter(|other| *other != id) {
            self.apply_remove(view, other)?;
        }
        Ok(())
    }

    /// Applies new peer URLs. All other fields stay, including the learner flag.
    pub fn apply_update<B: Backend>(
        &mut self,
        view: &mut View<B>,
        id: MemberId,
        peer_urls: Vec<String>,
    ) -> Result<(), ApiError> {
        self.validate_update(id, &peer_urls)?;
        self.change(view, id, |member| member.peer_urls = peer_urls)
    }

    /// Applies a promotion of a learner to a voter.
    pub fn apply_promote<B: Backend>(
        &mut self,
        view: &mut View<B>,
        id: MemberId,
    ) -> Result<(), ApiError> {
        self.validate_promote(id)?;
        self.change(view, id, |member| member.learner = false)
    }

    /// Applies the name and the client URLs that a member published. Returns `MemberNotFound` if it
    /// was removed in the meantime.
    pub fn publish<B: Backend>(
        &mut self,
        view: &mut View<B>,
        id: MemberId,
        name: String,
        client_urls: Vec<String>,
    ) -> Result<(), ApiError> {
        self.change(view, id, |member| {
            member.name = name;
            member.client_urls = client_urls;
        })
    }

    /// Stores raft's configuration after a change. Only a joint configuration is stored. Otherwise
    /// it must match the members' flags, which is asserted.
    pub fn set_conf_state<B: Backend>(&mut self, view: &mut View<B>, conf: &ConfState) {
        let joint = JointState {
            voters_outgoing: conf.voters_outgoing.clone(),
            learners_next: conf.learners_next.clone(),
            auto_leave: conf.auto_leave,
        };
        if joint != self.joint {
            let name = Bytes::from_static(JOINT);
            match joint == JointState::default() {
                true => view.delete(Bucket::Cluster, name),
                false => view.put(Bucket::Cluster, name, joint.encode()),
            }
            self.joint = joint;
        }
        assert_eq!(self.conf_state(), *conf, "raft and the member set disagree");
    }

    /// Applies a new cluster version.
    pub fn set_cluster_version<B: Backend>(&mut self, view: &mut View<B>, version: Version) {
        let version = version.cluster();
        let name = Bytes::from_static(CLUSTER_VERSION);
        view.put(Bucket::Cluster, name, version.to_string().into());
        self.version = Some(version);
    }

    /// Returns the target version of a running downgrade.
    pub fn downgrade(&self) -> Option<Version> {
        self.downgrade
    }

    /// Returns an error if the cluster cannot be downgraded to this version now. Makes the checks
    /// in etcd's order.
    pub fn validate_downgrade(&self, target: Version) -> Result<(), ApiError> {
        let version = self.version.ok_or(ApiError::ClusterVersionUnavailable)?;
        if version.one_below() != Some(target.cluster()) {
            return Err(ApiError::InvalidDowngradeTargetVersion);
        }
        match self.downgrade {
            Some(_) => Err(ApiError::DowngradeInProcess),
            None => Ok(()),
        }
    }

    /// Stores the target version of a downgrade, or cancels the downgrade with `None`.
    pub fn set_downgrade<B: Backend>(&mut self, view: &mut View<B>, target: Option<Version>) {
        let target = target.map(Version::cluster);
        let name = Bytes::from_static(DOWNGRADE);
        match target {
            Some(version) => view.put(Bucket::Cluster, name, version.to_string().into()),
            None => view.delete(Bucket::Cluster, name),
        }
        self.downgrade = target;
    }

    /// Asserts the invariants of the member set.
    pub fn check(&self) {
        if let Some(text) = self.contradiction() {
            panic!("{text}");
        }
    }

    /// Returns the first inconsistency of this member set, which may come from a damaged disk.
    fn contradiction(&self) -> Option<String> {
        if self.members.is_empty() {
            let blank = *self == Self::default();
            return (!blank).then(|| "the cluster has no members".into());
        }
        if self.id.is_zero() {
            return Some("the cluster has no id".into());
        }
        if self.voters().next().is_none() {
            return Some("the cluster has no voter".into());
        }
        let mut urls = BTreeMap::new();
        for member in self.members() {
            if member.id.is_zero() || member.peer_urls.is_empty() {
                return Some(format!("member {:?} has no id or no peer URL", member.name));
            }
            if self.removed.contains(&member.id) {
                return Some(format!("removed member {:x} is a member", member.id.get()));
            }
            for url in &member.peer_urls {
                if urls
                    .insert(url, member.id)
                    .is_some_and(|id| id != member.id)
                {
                    return Some(format!("two members have the peer URL {url}"));
                }
            }
        }
        let is_learner = |id: &MemberId| self.get(*id).is_some_and(|member| member.learner);
        match self.joint.learners_next.iter().all(is_learner) {
            true => None,
            false => Some("a demoted voter lacks the learner flag".into()),
        }
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members().filter(|member| !member.learner)
    }

    fn may_add(&self, member: &Member) -> Result<(), ApiError> {
        if member.id.is_zero() || self.is_removed(member.id) {
            return Err(ApiError::MemberNotFound);
        }
        if self.members.contains_key(&member.id) {
            return Err(ApiError::MemberExist);
        }
        if member.peer_urls.is_empty() {
            return Err(ApiError::MemberBadUrls);
        }
        self.check_urls_unused(&member.peer_urls, None)
    }

    fn check_urls_unused(&self, urls: &[String], except: Option<MemberId>) -> Result<(), ApiError> {
        let urls: BTreeSet<&String> = urls.iter().collect();
        let taken = self
            .members()
            .filter(|member| Some(member.id) != except)
            .filter(|member| !(member.learner && mutant!("url-of-a-learner-counts-as-free")))
            .any(|member| member.peer_urls.iter().any(|url| urls.contains(url)));
        match taken {
            true => Err(ApiError::PeerUrlExist),
            false => Ok(()),
        }
    }

    fn change<B: Backend>(
        &mut self,
        view: &mut View<B>,
        id: MemberId,
        change: impl FnOnce(&mut Member),
    ) -> Result<(), ApiError> {
        let member = self.members.get_mut(&id).ok_or(ApiError::MemberNotFound)?;
        change(member);
        assert_eq!(member.id, id, "a member changed its id");
        store(view, member);
        Ok(())
    }
}

impl JointState {
    fn encode(&self) -> Bytes {
        let raw = |ids: &BTreeSet<MemberId>| ids.iter().map(|id| id.get()).collect();
        let message = peer::ConfState {
            voters: Vec::new(),
            voters_outgoing: raw(&self.voters_outgoing),
            learners: Vec::new(),
            learners_next: raw(&self.learners_next),
            auto_leave: self.auto_leave,
        };
        message.encode_to_vec().into()
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let message = peer::ConfState::decode(value).ok()?;
        let ids = |raw: Vec<u64>| raw.into_iter().map(MemberId::new).collect();
        Some(Self {
            voters_outgoing: ids(message.voters_outgoing),
            learners_next: ids(message.learners_next),
            auto_leave: message.auto_leave,
        })
    }
}

fn check_started_quorum(started: usize, voters: usize) -> Result<(), ApiError> {
    let quorum = voters / 2 + 1;
    match started >= quorum {
        true => Ok(()),
        false => Err(ApiError::MemberNotEnoughStarted),
    }
}

fn store<B: Backend>(view: &mut View<B>, member: &Member) {
    assert!(!member.id.is_zero(), "a member has an id");
    assert!(!member.peer_urls.is_empty(), "a member has a peer URL");
    view.put(Bucket::Members, encode_id(member.id), member.encode());
}

/// Returns the id of the cluster if this record of bucket `Cluster` holds it.
pub fn recorded_id(key: &[u8], value: &[u8]) -> Option<ClusterId> {
    (key == CLUSTER_ID).then(|| decode_cluster_id(value))?
}

fn decode_cluster_id(value: &[u8]) -> Option<ClusterId> {
    decode_id(value).map(|id| ClusterId::new(id.get()))
}

fn decode_version(value: &[u8]) -> Option<Version> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Returns a named value of bucket `Cluster`.
fn setting<B: Backend, T>(
    view: &View<B>,
    name: &[u8],
    decode: impl Fn(&[u8]) -> Option<T>,
) -> Result<Option<T>, DiskError> {
    let Some(value) = view.get(Bucket::Cluster, name)? else {
        return Ok(None);
    };
    match decode(&value) {
        Some(value) => Ok(Some(value)),
        None => Err(damaged(Bucket::Cluster, name, &value)),
    }
}

/// Visits every record of a bucket. Returns an error if `take` cannot decode a record.
fn scan<B: Backend>(
    view: &View<B>,
    bucket: Bucket,
    mut take: impl FnMut(&[u8], &[u8]) -> Option<()>,
) -> Result<(), DiskError> {
    let mut error = None;
    view.range(bucket, &[], None, &mut |key, value| {
        if take(key, value).is_none() {
            error = Some(damaged(bucket, key, value));
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    })?;
    error.map_or(Ok(()), Err)
}

fn damaged(bucket: Bucket, key: &[u8], value: &[u8]) -> DiskError {
    let detail = format!("{} record {key:02x?} holds {value:02x?}", bucket.name());
    DiskError::new(DiskErrorKind::Corrupt, detail)
}
