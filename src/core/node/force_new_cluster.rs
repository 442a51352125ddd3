//! Implements `--force-new-cluster`: one member forms a new cluster with its data after the other
//! members are permanently lost.
//!
//! Raft starts with this member as the only voter. The member becomes leader and commits its entire
//! log, so every acknowledged write that reached its disk is kept, even if its commit index was
//! lost. Its first proposal removes all other members from the state. Once this entry is applied,
//! the stored member list matches raft's configuration, and the member starts to serve.
//!
//! Until then, messages of other members are ignored. After a crash in between, the operation can
//! be repeated.
//!
//! Invariant: configuration changes that remain in the log are applied to the state, but raft's
//! configuration contains only this member.

use bytes::Bytes;
use fated_proto::fated::command::{ConfChangeCommand, conf_change_command::Kind};
use prost::Message;

use super::NodeConfig;
use crate::{
    apply::StateMachine,
    backend::Backend,
    kernel::{Fault, LogIndex, MemberId, RequestId},
    node::mail::encode_change,
    raft::{Entry, EntryKind, Raft},
    wal::RecoveredLog,
};

/// Returns true if this member has to force a new cluster. Truncates the log before the removal of
/// this member, unless the removal is known to be committed.
pub(super) fn prepare<B: Backend>(
    config: &NodeConfig,
    log: Option<&mut RecoveredLog>,
    machine: &StateMachine<B>,
) -> Result<bool, Fault> {
    let Some(log) = log.filter(|_| config.force_new_cluster) else {
        return Ok(false);
    };
    let cluster = machine.cluster();
    let applied = machine.applied_index();
    let committed = log.hard_state.commit.max(applied);
    let own_id = config.member;
    let ahead = |entry: &Entry| entry.id.index > applied && removes(entry, own_id);
    let removal = log.entries.iter().position(ahead);
    let is_removed = removal.is_some_and(|at| log.entries[at].id.index <= committed);
    if cluster.is_removed(own_id) || is_removed {
        return Err(Fault::State(
            "--force-new-cluster: this member was removed from its cluster, so later writes are \
             not in its data; force a member that was not removed, or restore a backup"
                .to_owned(),
        ));
    }
    if cluster.get(own_id).is_none() {
        return Err(Fault::State(
            "--force-new-cluster: this member has no data of its cluster yet; force one that has, \
             or restore a backup"
                .to_owned(),
        ));
    }
    if let Some(at) = removal {
        log.entries.truncate(at);
    }
    let is_single = cluster.members().count() == 1;
    let is_alone = is_single && !cluster.conf_state().learners.contains(&own_id);
    Ok(!is_alone || has_changes(&log.entries, applied))
}

/// Encodes the first proposal of the new cluster.
pub(super) fn proposal(own_id: MemberId) -> Bytes {
    let change = ConfChangeCommand {
        kind: Kind::ForceNewCluster as i32,
        member_id: own_id.get(),
        ..ConfChangeCommand::default()
    };
    encode_change(RequestId::ZERO, own_id, change)
}

/// Treats all other members as removed while the force is pending. The entries before it can list
/// them again, and their leader would keep this member from being elected.
pub(super) fn exclude_others(
    raft: &Raft,
    members: &mut Vec<(MemberId, Vec<String>)>,
    removed: &mut Vec<MemberId>,
) {
    if raft.is_forced() {
        let ids = members.iter().map(|(id, _)| *id);
        removed.extend(ids.filter(|id| *id != raft.id()));
        members.retain(|(id, _)| *id == raft.id());
    }
}

fn removes(entry: &Entry, own_id: MemberId) -> bool {
    let change = match entry.kind {
        EntryKind::ConfChange => ConfChangeCommand::decode(entry.data.clone()).ok(),
        EntryKind::Normal | EntryKind::Auth => None,
    };
    change.is_some_and(|change| change.kind() == Kind::Remove && change.member_id == own_id.get())
}

fn has_changes(entries: &[Entry], applied: LogIndex) -> bool {
    let mut ahead = entries.iter().filter(|entry| entry.id.index > applied);
    ahead.any(|entry| entry.kind == EntryKind::ConfChange)
}
