//! Converts the operations of a run to the history format of the checkers.

use std::collections::{BTreeMap, BTreeSet};

use fated_core::{
    kernel::{ApiError, Request},
    raft::{Entry, EntryKind},
};
use fated_proto::fated::command::{Command, LeaseRevoke, command};
use fated_record::convert::{delete, put, request, response, txn};
use prost::Message;

use crate::{
    check::{history as h, model::Refusal, users::is_auth_error},
    counters::Counters,
    world::{
        operation::{CallOutcome, ClientOperation},
        work::requests::NEVER_PREFIX,
    },
};

mod hash;
mod replica;
mod space;
mod written;

pub use replica::{AutomaticCompaction, ExpectedState};
use space::AlarmModel;

/// Client number for automatic compactions.
const AUTO_COMPACTION_CLIENT: u64 = 1 << 32;

/// Converts the committed log to commits and assigns each one to the operation that caused it. Also
/// returns the number of entries rejected because of a NOSPACE alarm.
///
/// Most writes contain a unique tag. Compactions, lease grants and revocations do not. If such an
/// entry had an effect, it is assigned to a matching successful operation, and otherwise to a
/// rejected one. If there is none, it is assigned to one of unknown outcome. `work::leases` ensures
/// that this assignment is unambiguous.
pub fn commits(
    log: &[(u64, Entry)],
    operations: &[h::Operation],
    automatic: &BTreeMap<u64, u64>,
) -> (Vec<h::Commit>, u64) {
    let mut matcher = EntryMatcher::new(operations);
    let mut alarms = AlarmModel::default();
    let mut refused = 0;
    let mut leases = ActiveLeases::default();
    let mut compacted = 0;
    let mut commits = Vec::new();
    let denied = ExpectedState::denied_entries(log);
    let has_effect = |entry: &Entry| is_command(entry) && !denied.contains(&entry.id.index);
    for (time, entry) in log.iter().filter(|(_, entry)| has_effect(entry)) {
        let mut command = Command::decode(entry.data.clone()).expect("members propose commands");
        let Some(body) = command.body.take() else {
            continue;
        };
        alarms.on_entry(command.request_id, &body);
        if alarms.rejects(&body) {
            refused += 1;
            continue;
        }
        let mut push = |op, request| {
            commits.push(h::Commit {
                index: entry.id.index.get(),
                op,
                time: Some(*time),
                request,
            });
        };
        if let command::Body::LeaseRevoke(revoke) = &body {
            for id in leases.ended_by(revoke) {
                let has_effect = leases.end(id);
                let request = h::Request::LeaseRevoke(h::LeaseRequest { id });
                let op = match revoke.expired {
                    true => None,
                    false => matcher.take(&request, has_effect, *time),
                };
                push(op, request);
            }
            continue;
        }
        let Some(request) = self::body(body) else {
            continue;
        };
        let has_effect = match &request {
            h::Request::Compact(compact) => {
                let has_effect = compact.revision > compacted;
                compacted = compacted.max(compact.revision);
                has_effect
            }
            h::Request::LeaseGrant(grant) => leases.begin(grant.id, entry.id.index.get()),
            _ => true,
        };
        let op = match automatic.get(&entry.id.index.get()) {
            Some(automatic) => Some(*automatic),
            None => matcher.take(&request, has_effect, *time),
        };
        push(op, request);
    }
    (commits, refused)
}

/// Adds an operation of unknown outcome for each automatic compaction, so that the checkers can
/// assign the entry. Returns the operation ID by log index.
pub fn automatic_compactions<'a>(
    log: impl Iterator<Item = &'a (u64, Entry)>,
    operations: &mut Vec<h::Operation>,
) -> BTreeMap<u64, u64> {
    let mut automatic = BTreeMap::new();
    for (time, entry) in log.filter(|(_, entry)| is_command(entry)) {
        let command = Command::decode(entry.data.clone()).expect("members propose commands");
        let Some(command::Body::Compact(compact)) = command.body else {
            continue;
        };
        if command.request_id != 0 {
            continue;
        }
        let id = operations.iter().map(|op| op.id).max().unwrap_or(0) + 1;
        automatic.insert(entry.id.index.get(), id);
        operations.push(h::Operation {
            id,
            client: AUTO_COMPACTION_CLIENT,
            process: 0,
            call: time.saturating_sub(1),
            ret: None,
            endpoint: "members".to_owned(),
            request: h::Request::Compact(h::CompactRequest {
                revision: compact.revision,
                physical: false,
            }),
            outcome: h::Outcome::Unknown,
        });
    }
    automatic
}

/// Counts how many writes of unknown outcome were applied.
pub fn count_unknown(history: &h::History, counters: &mut Counters) {
    let commits = history.commits.iter();
    let applied: BTreeSet<u64> = commits.filter_map(|commit| commit.op).collect();
    for op in &history.ops {
        let writes = matches!(op.request, h::Request::Compact(_)) || tag(&op.request).is_some();
        if writes && op.outcome == h::Outcome::Unknown {
            counters.hit(match applied.contains(&op.id) {
                true => "client: unknown outcome was applied",
                false => "client: unknown outcome was not applied",
            });
        }
    }
}

/// Active leases with the log index of their grants.
#[derive(Debug, Default)]
struct ActiveLeases(BTreeMap<i64, u64>);

impl ActiveLeases {
    /// Adds a lease. Returns false if it already exists.
    pub fn begin(&mut self, id: i64, grant_index: u64) -> bool {
        if self.0.contains_key(&id) {
            return false;
        }
        self.0.insert(id, grant_index);
        true
    }

    /// Removes a lease. Returns false if it does not exist.
    pub fn end(&mut self, id: i64) -> bool {
        self.0.remove(&id).is_some()
    }

    /// Returns the log index of the grant of an active lease.
    pub fn grant_index(&self, id: i64) -> Option<u64> {
        self.0.get(&id).copied()
    }

    /// Returns the leases that a revocation ends. If the leader revokes expired leases, those that
    /// no longer exist or were granted again since are skipped.
    pub fn ended_by(&self, revoke: &LeaseRevoke) -> Vec<i64> {
        if !revoke.expired {
            return revoke.ids.clone();
        }
        let both = revoke.ids.iter().zip(&revoke.grant_indexes);
        let matching = both.filter(|(id, grant_index)| self.0.get(id) == Some(grant_index));
        matching.map(|(id, _)| *id).collect()
    }
}

/// Assigns log entries to operations.
#[derive(Default)]
struct EntryMatcher<'a> {
    tagged: BTreeMap<h::Text, u64>,
    equivalent: BTreeMap<Equivalence, Candidates<'a>>,
    /// Grants whose lease ID was chosen by the cluster, which may reuse an ID after the lease has
    /// ended.
    chosen: BTreeMap<i64, Candidates<'a>>,
}

/// Key by which entries without a tag are matched to operations.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Equivalence {
    Compact(i64, bool),
    Grant(i64),
    Revoke(i64),
}

impl Equivalence {
    fn for_request(request: &h::Request) -> Option<Self> {
        match request {
            h::Request::Compact(compact) => Some(Self::Compact(compact.revision, compact.physical)),
            h::Request::LeaseGrant(grant) => Some(Self::Grant(grant.id)),
            h::Request::LeaseRevoke(revoke) => Some(Self::Revoke(revoke.id)),
            h::Request::Range(_)
            | h::Request::Put(_)
            | h::Request::DeleteRange(_)
            | h::Request::Txn(_)
            | h::Request::LeaseKeepAlive(_)
            | h::Request::LeaseTimeToLive(_)
            | h::Request::LeaseLeases => None,
        }
    }
}

impl<'a> EntryMatcher<'a> {
    fn new(operations: &'a [h::Operation]) -> Self {
        let mut matcher = Self::default();
        for op in operations
            .iter()
            .filter(|op| op.client != AUTO_COMPACTION_CLIENT)
        {
            if let h::Request::LeaseGrant(h::LeaseGrantRequest { id: 0, .. }) = &op.request {
                if let h::Outcome::Ok(response) = &op.outcome
                    && let h::Reply::LeaseGrant(lease) = &response.reply
                {
                    matcher.chosen.entry(lease.id).or_default().done.push(op);
                }
            } else if let Some(equivalent) = Equivalence::for_request(&op.request) {
                let same = matcher.equivalent.entry(equivalent).or_default();
                match &op.outcome {
                    h::Outcome::Ok(_) => same.done.push(op),
                    h::Outcome::Unknown => same.unknown.push(op),
                    // Other errors mean that no entry of the request reached the store.
                    h::Outcome::Failed(failure) if Refusal::of(failure).is_none() => {}
                    h::Outcome::Failed(_) => same.refused.push(op),
                }
            } else if let Some(tag) = tag(&op.request) {
                matcher.tagged.insert(tag, op.id);
            }
        }
        matcher
    }

    fn take(&mut self, request: &h::Request, has_effect: bool, time: u64) -> Option<u64> {
        let Some(equivalent) = Equivalence::for_request(request) else {
            return tag(request).and_then(|tag| self.tagged.get(&tag).copied());
        };
        if let Equivalence::Grant(id) = equivalent
            && let Some(same) = self.chosen.get_mut(&id)
            && let Some(op) = same.take(has_effect, time)
        {
            return Some(op);
        }
        self.equivalent.get_mut(&equivalent)?.take(has_effect, time)
    }
}

fn is_command(entry: &Entry) -> bool {
    entry.kind != EntryKind::ConfChange && !entry.data.is_empty()
}

/// Operations with equivalent requests, by outcome.
#[derive(Default)]
struct Candidates<'a> {
    done: Vec<&'a h::Operation>,
    refused: Vec<&'a h::Operation>,
    unknown: Vec<&'a h::Operation>,
}

impl Candidates<'_> {
    /// Removes and returns an operation that was pending when the entry was committed.
    fn take(&mut self, has_effect: bool, time: u64) -> Option<u64> {
        let fits = |op: &&h::Operation| op.call < time && op.ret.is_none_or(|ret| ret >= time);
        let known = match has_effect {
            true => &mut self.done,
            false => &mut self.refused,
        };
        [known, &mut self.unknown].into_iter().find_map(|list| {
            let position = list.iter().position(fits)?;
            Some(list.remove(position).id)
        })
    }
}

/// Returns the unique part of a write: its value, range end or comparison key.
fn tag(request: &h::Request) -> Option<h::Text> {
    let text = match request {
        h::Request::Put(put) => put.value.clone(),
        h::Request::DeleteRange(delete) => delete.range_end.clone(),
        h::Request::Txn(txn) => {
            let never = |one: &&h::Compare| one.key.bytes().starts_with(NEVER_PREFIX.as_bytes());
            return match txn.compare.iter().find(never) {
                Some(compare) => Some(compare.key.clone()),
                None => txn.success.iter().chain(&txn.failure).find_map(tag),
            };
        }
        h::Request::Range(_)
        | h::Request::Compact(_)
        | h::Request::LeaseGrant(_)
        | h::Request::LeaseRevoke(_)
        | h::Request::LeaseKeepAlive(_)
        | h::Request::LeaseTimeToLive(_)
        | h::Request::LeaseLeases => return None,
    };
    (!text.is_empty()).then_some(text)
}

/// Converts a command to a request of the history, if it belongs to the client API.
fn body(body: command::Body) -> Option<h::Request> {
    use command::Body;
    Some(match body {
        Body::Put(message) => h::Request::Put(put(&message)),
        Body::DeleteRange(message) => h::Request::DeleteRange(delete(&message)),
        Body::Txn(message) => h::Request::Txn(txn(&message)?),
        Body::Compact(message) => h::Request::Compact(h::CompactRequest {
            revision: message.revision,
            physical: message.physical,
        }),
        Body::LeaseGrant(message) => h::Request::LeaseGrant(h::LeaseGrantRequest {
            ttl: message.ttl,
            id: message.id,
        }),
        // The callers split revocations, which may end several leases.
        Body::LeaseRevoke(_)
        | Body::LeaseCheckpoint(_)
        | Body::Alarm(_)
        | Body::MemberPublish(_)
        | Body::ClusterVersion(_)
        | Body::MembersSettled(_)
        | Body::Downgrade(_)
        | Body::Auth(_) => return None,
    })
}

/// Builds the history of a run. Omits requests that reached no member.
pub fn history(operations: &[ClientOperation], watches: &[h::WatchRecord]) -> h::History {
    let ops = operations.iter().enumerate();
    let ops = ops.filter_map(|(id, operation)| op(id as u64 + 1, operation));
    h::History {
        ops: ops.collect(),
        watches: watches.to_vec(),
        ..h::History::default()
    }
}

fn op(id: u64, operation: &ClientOperation) -> Option<h::Operation> {
    // `work::streams` checks the chunks of a stream together.
    if matches!(operation.request, Request::RangeChunk(_)) {
        return None;
    }
    let outcome = match (&operation.outcome, &operation.request) {
        (CallOutcome::Open | CallOutcome::Unknown, _) => h::Outcome::Unknown,
        (CallOutcome::Refused, _) => return None,
        // Like in etcd, the API layer converts this error to a response with TTL 0.
        (CallOutcome::Failed(ApiError::LeaseNotFound), Request::LeaseKeepAlive(renewal)) => {
            h::Outcome::Ok(h::Response {
                header: h::Header::default(),
                reply: h::Reply::LeaseKeepAlive(h::LeaseReply {
                    id: renewal.id,
                    ttl: 0,
                }),
            })
        }
        // Permission errors are checked in `client::users`, where the identity is available.
        (CallOutcome::Failed(error), _) if is_auth_error(*error) => return None,
        (CallOutcome::Failed(error), _) => h::Outcome::Failed(h::Failure {
            code: error.code() as u32,
            text: error.text().to_owned(),
        }),
        (CallOutcome::Ok(answer), _) => h::Outcome::Ok(response(answer)?),
    };
    Some(h::Operation {
        id,
        client: operation.client as u64,
        process: 0,
        call: operation.call_at,
        ret: operation.return_at,
        endpoint: format!("m{}", operation.member),
        request: request(&operation.request)?,
        outcome,
    })
}
