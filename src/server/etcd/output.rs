//! Builds the files with which etcd continues as a member that fated has run.
//!
//! The member keeps its ids, its term and its vote. Committed entries are in the store. Each later
//! entry becomes one entry of etcd with the same term, index and effect. Raft's guarantees
//! thus hold across the change, and etcd's election decides which entries are committed.

use std::{collections::BTreeSet, path::PathBuf};

use fated_core::{
    apply::{StateMachine, decode_command, export::ClusterRecords},
    auth::ROOT,
    backend::Backend,
    kernel::{ApiError, Instant, LeaseId, Response},
    membership::Version,
    raft::{Entry, EntryKind},
    wal::RecoveredLog,
};
use fated_proto::{
    etcdserverpb::{self as rpc, alarm_request::AlarmAction, request_op::Request},
    fated::{auth::auth_command::Action, command::command::Body},
    mvccpb::{Event, event::EventType},
};
use prost::Message;
use serde_json::json;

use super::{
    EtcdError, EtcdPaths,
    directory::STORED_MEMBERS_VERSION,
    log::{EntryRecord, EtcdPosition, IdsRecord, REQUEST_ENTRY, SegmentEncoder, StateRecord},
    members::{EtcdMember, EtcdMembers},
    request::{EtcdAction, EtcdCaller, EtcdRequest},
};

/// Content of a data directory of etcd, except for keys, leases, users and roles.
#[derive(Debug)]
pub struct EtcdOutput {
    /// Further records of the store, by bucket.
    pub records: ClusterRecords,
    /// Number of entries that the member does not know to be committed.
    pub open_entries: usize,
    applied: EtcdPosition,
    snapshot: Vec<u8>,
    segment: Vec<u8>,
}

impl EtcdOutput {
    /// Builds the files from the state after the committed entries, and from the log. The later
    /// entries are applied only in memory, to find their effects.
    pub fn new<B: Backend>(
        mut machine: StateMachine<B>,
        log: &RecoveredLog,
        version: Version,
    ) -> Result<Self, EtcdError> {
        if machine.conf_state().is_joint() {
            return Err(unsettled("a change of the members is in progress"));
        }
        let applied = EtcdPosition {
            term: machine.applied().term.get(),
            index: machine.applied().index.get(),
        };
        let members = machine.members().map(EtcdMember::from_member);
        let members = EtcdMembers {
            members: members.map(|member| (member.id, member)).collect(),
            removed: machine.cluster().removed().map(|id| id.get()).collect(),
            version: version.cluster().to_string(),
            has_v2_keys: false,
        };
        let mut records = store_records(&members, applied, version);
        let alarms = machine.alarms().list(0).into_iter();
        let alarms = alarms.map(|alarm| (alarm.encode_to_vec(), Vec::new()));
        records.insert("alarm", alarms.collect());
        let (cluster, member) = (log.header.0.get(), log.header.1.get());
        let mut segment = SegmentEncoder::new(IdsRecord { member, cluster });
        segment.add_snapshot(applied, members.roles());
        let is_open = |entry: &&Entry| entry.id.index.get() > applied.index;
        let open: Vec<&Entry> = log.entries.iter().filter(is_open).collect();
        for entry in &open {
            segment.add_entry(&translate(&mut machine, entry)?);
        }
        segment.add_state(StateRecord {
            term: log.hard_state.term.get(),
            vote: log.hard_state.vote.map_or(0, |id| id.get()),
            commit: applied.index,
        });
        Ok(Self {
            records,
            open_entries: open.len(),
            applied,
            snapshot: members.to_snapshot(applied),
            segment: segment.bytes,
        })
    }

    /// Returns the snapshot file and the log, each with its path.
    pub fn files(&self, paths: &EtcdPaths) -> [(PathBuf, &[u8]); 2] {
        let EtcdPosition { term, index } = self.applied;
        let snapshot = format!("{term:016x}-{index:016x}.snap");
        [
            (paths.snap_dir.join(snapshot), &self.snapshot),
            (paths.wal_dir.join(SegmentEncoder::NAME), &self.segment),
        ]
    }
}

fn unsettled(cause: &str) -> EtcdError {
    EtcdError::Conversion(format!(
        "{cause}; start the member, let it catch up with its cluster, stop it and try again. If \
         etcd already accepts writes without this member, give --drop-open-entries"
    ))
}

/// Returns the records that describe a store and its cluster.
pub(super) fn store_records(
    members: &EtcdMembers,
    applied: EtcdPosition,
    version: Version,
) -> ClusterRecords {
    let mut records = ClusterRecords::new();
    let mut put = |bucket, key: &str, value: &[u8]| {
        let bucket = records.entry(bucket).or_default();
        bucket.insert(key.into(), value.to_vec());
    };
    put("meta", "consistent_index", &applied.index.to_be_bytes());
    if version >= Version::new(3, 5, 0) {
        let roles = json!(members.roles()).to_string();
        put("meta", "term", &applied.term.to_be_bytes());
        put("meta", "confState", roles.as_bytes());
    }
    if version >= STORED_MEMBERS_VERSION {
        put("meta", "storageVersion", members.version.as_bytes());
    }
    put("cluster", "clusterVersion", members.version.as_bytes());
    for (id, member) in &members.members {
        let member = json!(member).to_string();
        put("members", &format!("{id:x}"), member.as_bytes());
    }
    for id in &members.removed {
        put("members_removed", &format!("{id:x}"), b"removed");
    }
    records
}

/// Applies an entry, and returns the entry of etcd with the same effect.
pub(super) fn translate<B: Backend>(
    machine: &mut StateMachine<B>,
    entry: &Entry,
) -> Result<EntryRecord, EtcdError> {
    let (term, index) = (entry.id.term.get(), entry.id.index.get());
    let no_form = || {
        unsettled(&format!(
            "entry {index} is open and has no form in etcd's log"
        ))
    };
    if entry.kind == EntryKind::ConfChange {
        return Err(no_form());
    }
    let body = decode_command(&entry.data).ok();
    let mut body = body.and_then(|(command, _)| command.body);
    if let Some(Body::LeaseRevoke(revoke)) = &mut body {
        (revoke.ids).retain(|id| machine.lessor().exists(LeaseId::new(*id)));
    }
    let applied = machine.apply(entry, Instant::ZERO);
    let applied = applied.map_err(EtcdError::conversion)?;
    if let Some(Body::Txn(txn)) = &mut body {
        clear_ignore_flags(txn, &created_keys(&applied.revisions));
    }
    let actions = match (body, applied.result) {
        (Some(body), Ok(response)) => to_actions(body, Some(response), machine),
        (Some(body), Err(ApiError::ResponseDropped)) => to_actions(body, None, machine),
        (None, _) | (_, Err(_)) => Some(Vec::new()),
    };
    let mut actions = actions.filter(|all| all.len() <= 1).ok_or_else(no_form)?;
    // The permissions of the caller were checked above.
    let request = actions.pop().map(|action| EtcdRequest {
        caller: Some(EtcdCaller {
            request_id: index,
            user: ROOT.to_owned(),
            auth_revision: machine.auth().revision(),
        }),
        action: Some(action),
    });
    Ok(EntryRecord {
        kind: REQUEST_ENTRY,
        term,
        index,
        data: request.unwrap_or_default().encode_to_vec().into(),
    })
}

/// Returns the keys that did not exist at the time of their put.
fn created_keys(revisions: &[(i64, Vec<Event>)]) -> BTreeSet<&[u8]> {
    let events = revisions.iter().flat_map(|(_, events)| events);
    let puts = events.filter(|event| event.r#type == EventType::Put as i32);
    let records = puts.filter_map(|event| event.kv.as_ref());
    let created = records.filter(|record| record.version == 1);
    created.map(|record| &record.key[..]).collect()
}

/// Clears `ignore_value` and `ignore_lease` in the puts of created keys. The flags have no effect
/// if the transaction has deleted the key before, but etcd panics at them, also after a restart.
fn clear_ignore_flags(txn: &mut rpc::TxnRequest, created: &BTreeSet<&[u8]>) {
    for operation in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut operation.request {
            Some(Request::RequestPut(put)) if created.contains(&put.key[..]) => {
                (put.ignore_value, put.ignore_lease) = (false, false);
            }
            Some(Request::RequestTxn(nested)) => clear_ignore_flags(nested, created),
            _ => {}
        }
    }
}

/// Returns the requests with the effect of an applied command, or `None` if not all versions of
/// etcd have them.
fn to_actions<B: Backend>(
    body: Body,
    response: Option<Response>,
    machine: &StateMachine<B>,
) -> Option<Vec<EtcdAction>> {
    let lessor = machine.lessor();
    Some(match body {
        Body::Put(request) => vec![EtcdAction::Put(request)],
        Body::DeleteRange(request) => vec![EtcdAction::DeleteRange(request)],
        Body::Txn(request) => vec![EtcdAction::Txn(request)],
        Body::Compact(request) => vec![EtcdAction::Compact(request)],
        Body::LeaseGrant(request) => vec![EtcdAction::LeaseGrant(request)],
        Body::LeaseRevoke(request) => {
            let ids = request.ids.into_iter();
            let revoked = ids.filter(|id| !lessor.exists(LeaseId::new(*id)));
            let revoke = |id| EtcdAction::LeaseRevoke(rpc::LeaseRevokeRequest { id });
            revoked.map(revoke).collect()
        }
        // The store has no checkpoints either; see `Export::with_checkpoints`.
        Body::LeaseCheckpoint(_) => Vec::new(),
        Body::Alarm(request) if request.action() == AlarmAction::Get => Vec::new(),
        Body::Alarm(request) => {
            let Some(Response::Alarm(changed)) = response else {
                return None;
            };
            let action = |alarm: rpc::AlarmMember| {
                let member_id = alarm.member_id;
                EtcdAction::Alarm(rpc::AlarmRequest {
                    member_id,
                    ..request
                })
            };
            changed.alarms.into_iter().map(action).collect()
        }
        Body::Auth(command) => match command.action {
            Some(Action::Login(_) | Action::TokensUsed(_) | Action::TokensEnded(_)) => Vec::new(),
            _ => return None,
        },
        // Each member of etcd publishes its attributes when it starts.
        Body::MemberPublish(_)
        | Body::ClusterVersion(_)
        | Body::MembersSettled(_)
        | Body::Downgrade(_) => Vec::new(),
    })
}
