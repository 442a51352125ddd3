//! Members, their attributes and the cluster version as replicated commands.

use std::collections::BTreeSet;

use bytes::Bytes;
use fated_proto::{
    etcdserverpb::{
        DowngradeResponse, MemberAddResponse, MemberListResponse, MemberPromoteResponse,
        MemberRemoveResponse, MemberUpdateResponse, ResponseHeader,
    },
    fated::command::{ConfChangeCommand, DowngradeSet, MemberPublish, conf_change_command::Kind},
};
use prost::Message;

use super::{AppliedEntry, ApplyError, Notice, Origin, StateMachine, decode_command, kv::header};
use crate::{
    backend::{Backend, Bucket},
    kernel::{
        ApiError, ClusterId, Digest, EntryId, Fault, LogIndex, MemberId, RequestId, Response,
    },
    membership::{Cluster, Member, version::Version},
    raft::{ChangeKind, ConfChange, Entry, LEAVE_JOINT, Transition},
};

/// Member of the initial cluster configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InitialMember {
    /// Id, computed from the peer URLs and the cluster token.
    pub id: MemberId,
    /// Name in this member's `--initial-cluster`. Shown until the member publishes its own name,
    /// never stored.
    pub name: String,
    /// Peer URLs.
    pub peer_urls: Vec<String>,
}

/// Returns true if a change may be applied in a joint configuration: it leaves the voters as they
/// are, or needs no quorum.
fn is_allowed_in_joint(kind: Kind) -> bool {
    match kind {
        Kind::Update | Kind::ForceNewCluster => true,
        Kind::AddVoter | Kind::AddLearner | Kind::Remove | Kind::Promote => false,
    }
}

/// Folds the member set into a state hash. Returns the size of its names and URLs.
pub(super) fn fold(hash: &mut Digest, cluster: &Cluster) -> usize {
    let mut bytes = 0;
    for member in cluster.members() {
        hash.number(member.id.get());
        hash.bytes(member.name.as_bytes());
        bytes += member.name.len();
        hash.number(u64::from(member.learner));
        for url in member.peer_urls.iter().chain(&member.client_urls) {
            hash.bytes(url.as_bytes());
            bytes += url.len();
        }
    }
    cluster.removed().for_each(|id| hash.number(id.get()));
    let conf = cluster.conf_state();
    for id in conf.voters_outgoing.iter().chain(&conf.learners_next) {
        hash.number(id.get());
    }
    if let Some(version) = cluster.cluster_version() {
        hash.bytes(version.to_string().as_bytes());
    }
    if let Some(target) = cluster.downgrade() {
        hash.bytes(target.to_string().as_bytes());
    }
    bytes
}

impl<B: Backend> StateMachine<B> {
    /// Writes the members of a new cluster. Accepts matching members left by an interrupted start.
    ///
    /// Stores no names: each initial member is certain only of its own, and all must begin with the
    /// same state.
    pub fn bootstrap(
        &mut self,
        cluster: ClusterId,
        local: MemberId,
        members: &[InitialMember],
    ) -> Result<(), Fault> {
        assert_eq!(
            self.applied,
            EntryId::ZERO,
            "only an empty cluster is bootstrapped"
        );
        assert!(
            members.iter().any(|member| member.id == local),
            "the initial cluster must contain the local member"
        );
        if self.cluster.members().next().is_some() {
            return if self.cluster.id() == cluster && self.cluster.get(local).is_some() {
                Ok(())
            } else {
                Err(Fault::State(
                    "the data directory was initialized for another cluster; start with the \
                     original flags, or move it away"
                        .to_owned(),
                ))
            };
        }
        let members = members
            .iter()
            .map(|member| Member {
                id: member.id,
                peer_urls: member.peer_urls.clone(),
                ..Member::default()
            })
            .collect();
        self.cluster
            .bootstrap(&mut self.view, cluster, members)
            .map_err(|error| Fault::State(error.to_string()))
    }

    pub(super) fn apply_conf_change(
        &mut self,
        data: &Bytes,
        applied: &mut AppliedEntry,
    ) -> Result<(), Fault> {
        applied.notices.push(Notice::Members);
        if data[..] == *LEAVE_JOINT {
            applied.conf_change = Some(ConfChange::leave_joint());
            return Ok(());
        }
        let command = ConfChangeCommand::decode(data.clone()).map_err(|error| {
            Fault::State(format!(
                "entry {} of the log cannot be decoded ({error}); it was written by a newer \
                 version: start that version again, or restore a backup",
                applied.id.index
            ))
        })?;
        applied.origin = Some(Origin {
            proposer: MemberId::new(command.proposer),
            request: RequestId::new(command.request_id),
        });
        // In a joint configuration raft rejects further changes, so the member set rejects them
        // too.
        let outcome = match self.conf_state().is_joint() && !is_allowed_in_joint(command.kind()) {
            true => Err(ApiError::Unhealthy),
            false => self.change_member(&command, applied.id.index),
        };
        applied.result = outcome.map(|change| {
            applied.conf_change = change;
            self.conf_change_response(&command)
        });
        Ok(())
    }

    /// Returns the response to the request that proposed the change.
    fn conf_change_response(&self, command: &ConfChangeCommand) -> Response {
        let (header, members) = (header(0), self.member_list().members);
        match command.kind() {
            Kind::AddVoter | Kind::AddLearner => {
                let added = self.cluster.get(MemberId::new(command.member_id));
                Response::MemberAdd(MemberAddResponse {
                    header,
                    member: added.map(Member::to_wire),
                    members,
                })
            }
            Kind::Remove => Response::MemberRemove(MemberRemoveResponse { header, members }),
            Kind::Promote => Response::MemberPromote(MemberPromoteResponse { header, members }),
            Kind::Update => Response::MemberUpdate(MemberUpdateResponse { header, members }),
            // No client waits for this response.
            Kind::ForceNewCluster => Response::Health,
        }
    }

    fn change_member(
        &mut self,
        command: &ConfChangeCommand,
        index: LogIndex,
    ) -> Result<Option<ConfChange>, ApiError> {
        let before: BTreeSet<MemberId> = self.cluster.removed().collect();
        let change = self.change_set(command)?;
        self.cluster.record_removals(&mut self.view, &before, index);
        Ok(change)
    }

    fn change_set(&mut self, command: &ConfChangeCommand) -> Result<Option<ConfChange>, ApiError> {
        let id = MemberId::new(command.member_id);
        let member = |learner| Member {
            id,
            name: command.name.clone(),
            peer_urls: command.peer_urls.clone(),
            client_urls: command.client_urls.clone(),
            learner,
        };
        let voter = |id| ConfChange {
            changes: vec![(ChangeKind::AddVoter, id)],
            transition: match command.joint {
                true => Transition::JointImplicit,
                false => Transition::Auto,
            },
        };
        let view = &mut self.view;
        Ok(match command.kind() {
            Kind::AddVoter => {
                self.cluster.apply_add(view, member(false))?;
                Some(voter(id))
            }
            Kind::AddLearner => {
                self.cluster.apply_add(view, member(true))?;
                Some(ConfChange::single(ChangeKind::AddLearner, id))
            }
            Kind::Remove => {
                self.cluster.apply_remove(view, id)?;
                Some(ConfChange::single(ChangeKind::Remove, id))
            }
            Kind::Promote => {
                self.cluster.apply_promote(view, id)?;
                Some(voter(id))
            }
            Kind::ForceNewCluster => {
                self.cluster.apply_force_new_cluster(view, id)?;
                Some(ConfChange::single(ChangeKind::ForceNewCluster, id))
            }
            Kind::Update => {
                self.cluster
                    .apply_update(view, id, command.peer_urls.clone())?;
                None
            }
        })
    }

    pub(super) fn member_publish(
        &mut self,
        request: &MemberPublish,
        request_id: RequestId,
        notices: &mut Vec<Notice>,
    ) -> Result<(), ApplyError> {
        let id = MemberId::new(request.id);
        let urls = request.client_urls.clone();
        self.has_restart = (self.cluster.get(id)).is_some_and(|it| !it.client_urls.is_empty());
        let is_first = (self.cluster.members()).all(|member| member.client_urls.is_empty());
        self.cluster
            .publish(&mut self.view, id, request.name.clone(), urls)?;
        if is_first && self.history_id.is_none() {
            let record = request_id.get().to_be_bytes().to_vec();
            (self.view).put(Bucket::Meta, Bucket::HISTORY_KEY.into(), record.into());
            self.history_id = Some(request_id.get());
        }
        let record = [self.applied.index.next().get(), request_id.get()];
        let record = record.map(u64::to_be_bytes).concat();
        (self.view).put(Bucket::Meta, Bucket::PUBLICATION_KEY.into(), record.into());
        notices.push(Notice::Members);
        Ok(())
    }

    /// Rejects a log that has another entry at the index of the last applied publication. Two runs
    /// from the same copy of a member have equal terms, but each publishes with a random id.
    #[doc(hidden)]
    pub fn check_log(&self, entries: &[Entry]) -> Result<(), Fault> {
        let record = self.view.get(Bucket::Meta, Bucket::PUBLICATION_KEY)?;
        let record = record.as_deref().unwrap_or_default();
        let (Some(index), Some(request)) = (record.first_chunk::<8>(), record.last_chunk::<8>())
        else {
            return Ok(());
        };
        let (index, request) = (u64::from_be_bytes(*index), u64::from_be_bytes(*request));
        let Some(entry) = entries.iter().find(|entry| entry.id.index.get() == index) else {
            return Ok(());
        };
        if decode_command(&entry.data).is_ok_and(|(command, _)| command.request_id == request) {
            return Ok(());
        }
        Err(Fault::Log(format!(
            "the store and the log are from different runs of this member, which differ in entry \
             {index}; use a data directory and a --wal-dir that were copied together"
        )))
    }

    pub(super) fn set_cluster_version(
        &mut self,
        version: &str,
        notices: &mut Vec<Notice>,
    ) -> Result<(), ApplyError> {
        let version: Version = version.parse().map_err(|_| ApiError::NotCapable)?;
        self.cluster.set_cluster_version(&mut self.view, version);
        notices.push(Notice::Members);
        Ok(())
    }

    pub(super) fn downgrade(
        &mut self,
        request: &DowngradeSet,
        notices: &mut Vec<Notice>,
    ) -> Result<DowngradeResponse, ApplyError> {
        // Validated again, because another change may have been applied after the check before the
        // proposal.
        let target = match request.enabled {
            true => Some(self.validate_downgrade(&request.version)?),
            false => None,
        };
        self.cluster.set_downgrade(&mut self.view, target);
        notices.push(Notice::Members);
        Ok(self.downgrade_response())
    }

    /// Returns the parsed version if the cluster may be downgraded to it now.
    pub fn validate_downgrade(&self, version: &str) -> Result<Version, ApiError> {
        let target = Version::parse_target(version);
        let target = target.map_err(|_| ApiError::WrongDowngradeVersionFormat)?;
        self.cluster.validate_downgrade(target)?;
        Ok(target)
    }

    /// Returns the response to a Downgrade call, which holds the cluster version.
    pub fn downgrade_response(&self) -> DowngradeResponse {
        let version = self.cluster.cluster_version();
        DowngradeResponse {
            header: header(self.store.revision()),
            version: version.map_or(String::new(), Version::short),
        }
    }

    /// Returns the members in the order of their ids.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.cluster.members()
    }

    /// Returns the peer URLs of every member.
    pub fn addresses(&self) -> Vec<(MemberId, Vec<String>)> {
        self.cluster
            .members()
            .map(|member| (member.id, member.peer_urls.clone()))
            .collect()
    }

    /// Returns the member list for clients. Responses of the Cluster service carry no revision.
    pub fn member_list(&self) -> MemberListResponse {
        MemberListResponse {
            header: Some(ResponseHeader::default()),
            members: self.cluster.members().map(Member::to_wire).collect(),
        }
    }
}
