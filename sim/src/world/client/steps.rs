//! Builds the requests of single steps, records what clients learn from responses, and classifies
//! errors.

use std::collections::BTreeMap;

use fated_core::{
    check,
    kernel::{ApiError, Request, Response, limits},
};
use fated_proto::etcdserverpb as rpc;

use super::{Script, SimClient};
use crate::{
    counters::Counters,
    plan::{circumstances::rolling::LEVEL_USERS, script::ClientAction},
    world::work::requests::{
        WriteId, compare, delete, key_number, name, range, read, relative_revision, revision_of,
        txn, unique_range_end, write,
    },
    world::{
        env::Environment,
        hosts::member::SimMember,
        operation::{CallOutcome, ClientOperation},
    },
};

/// Validates a request like the production API layer, before it reaches the core.
pub(super) fn validate_like_api(request: &Request, member: &SimMember) -> Result<(), ApiError> {
    match request {
        Request::Auth(_) if member.level < LEVEL_USERS => Err(ApiError::NotCapable),
        Request::Range(range) => check::range(range),
        Request::Put(put) => check::put(put),
        Request::DeleteRange(delete) => check::delete_range(delete),
        Request::Txn(txn) => check::txn(txn, limits::TXN_OPS_MAX),
        _ => Ok(()),
    }
}

/// Returns the counter for the branch that a transaction took, if both branches have operations.
pub(super) fn branch_counter(request: &Request, response: &Response) -> Option<&'static str> {
    let (Request::Txn(request), Response::Txn(response)) = (request, response) else {
        return None;
    };
    let both = !request.success.is_empty() && !request.failure.is_empty();
    both.then_some(match response.succeeded {
        true => "work: txn took its first branch of two",
        false => "work: txn took its second branch of two",
    })
}

/// Counts the code paths that a response reveals.
pub(super) fn count_response(
    operation: &ClientOperation,
    elected_at: u64,
    counters: &mut Counters,
) {
    match (&operation.request, &operation.outcome) {
        (_, CallOutcome::Ok(Response::Txn(txn))) => counters.hit(match txn.succeeded {
            true => "client: txn took its first branch",
            false => "client: txn took its second branch",
        }),
        (Request::Range(range), CallOutcome::Ok(_))
            if !range.serializable && elected_at > operation.call_at =>
        {
            counters.hit("read: served after a change of leader");
        }
        (_, _) => {}
    }
}

/// Returns the nanoseconds until clients may begin steps again, if the plan forbids that now.
pub(super) fn remaining_silence(env: &mut Environment) -> Option<u64> {
    let now_ms = env.fault_phase_ms().filter(|_| !env.faults_ended())?;
    let mut silences = env.plan.circumstances.silences.iter();
    let (_, end_ms) = *silences.find(|(from, end)| (*from..*end).contains(&now_ms))?;
    env.counters
        .hit("quiet: client waited for the end of a silence");
    Some((end_ms - now_ms) * 1_000_000)
}

impl SimClient {
    pub(super) fn new(script: Script, member: usize) -> Self {
        Self {
            script,
            member,
            failed_over: false,
            open: None,
            job: None,
            user: None,
            sent_at: 0,
            failed_at: None,
            serial: 0,
            revision: 0,
            seen: BTreeMap::new(),
        }
    }

    /// Returns the pause before its next step, in nanoseconds.
    pub(super) fn next_wait(&self) -> u64 {
        match &self.script {
            Script::Steps { steps, next } => steps.get(*next).map_or(0, |step| step.wait_us * 1000),
            Script::Probe { .. } => 0,
        }
    }

    pub(super) fn request(&self, write_id: WriteId, what: &ClientAction) -> Request {
        let range_end = |key: u64| unique_range_end(&name(key), write_id);
        match what {
            ClientAction::Put { key, bytes } => write(name(*key), write_id, *bytes),
            ClientAction::Get { key, serializable } => Request::Range(rpc::RangeRequest {
                serializable: *serializable,
                ..range(name(*key), Vec::new())
            }),
            ClientAction::Range { from, to, back } => Request::Range(rpc::RangeRequest {
                revision: relative_revision(self.revision, *back),
                ..range(name(*from), name(*to).into())
            }),
            ClientAction::Delete { key } => delete(name(*key), range_end(*key)),
            ClientAction::DeleteRange { from, to } => {
                delete(name(*from), range_end(to.saturating_sub(1).max(*from)))
            }
            ClientAction::Swap { key } => {
                let known = self.seen.get(key).copied().unwrap_or_default();
                let compare = compare(name(*key), rpc::compare::TargetUnion::ModRevision(known));
                let success = vec![write(name(*key), write_id, 1)];
                let failure = vec![read(name(*key), Vec::new())];
                txn(compare, success, failure)
            }
            ClientAction::Txn { keys } => {
                let compare = compare(name(keys[0]), rpc::compare::TargetUnion::Version(0));
                let put = |key: &u64| write(name(*key), write_id, 1 + *key);
                let success = keys.iter().map(put).collect();
                let mut failure = vec![delete(name(keys[0]), Vec::new())];
                let rest = keys[1..].iter();
                failure.extend(rest.map(|key| read(name(*key), Vec::new())));
                txn(compare, success, failure)
            }
            ClientAction::Compact { back } => Request::Compact(rpc::CompactionRequest {
                revision: (self.revision - back).max(1),
                // Some clients wait until the compaction has removed all old revisions.
                physical: self.serial.is_multiple_of(3),
            }),
            ClientAction::Look(_)
            | ClientAction::Wide(_)
            | ClientAction::Lease(_)
            | ClientAction::Lock(_)
            | ClientAction::Queue(_)
            | ClientAction::Kube(_)
            | ClientAction::Maintenance(_)
            | ClientAction::User(_)
            | ClientAction::Recipe(_)
            | ClientAction::V2(_) => unreachable!("this step is executed by a job"),
        }
    }

    /// Stores the revisions that a response contains.
    pub(super) fn record_response(&mut self, request: &Request, response: &Response) {
        match (request, response) {
            (Request::Range(_), Response::Range(response)) => {
                self.record_revision(response.header.as_ref());
                self.record_pair_revisions(&response.kvs);
            }
            (Request::Put(put), Response::Put(response)) => {
                self.record_revision(response.header.as_ref());
                if let Some(key) = key_number(&put.key) {
                    let revision = revision_of(response.header.as_ref());
                    self.seen.insert(key, revision);
                }
            }
            (_, Response::Txn(response)) => {
                self.record_revision(response.header.as_ref());
                for op in &response.responses {
                    if let Some(rpc::response_op::Response::ResponseRange(range)) = &op.response {
                        self.record_pair_revisions(&range.kvs);
                    }
                }
            }
            (_, Response::DeleteRange(response)) => self.record_revision(response.header.as_ref()),
            (_, _) => {}
        }
    }

    fn record_revision(&mut self, header: Option<&rpc::ResponseHeader>) {
        self.revision = self.revision.max(revision_of(header));
    }

    fn record_pair_revisions(&mut self, pairs: &[fated_proto::mvccpb::KeyValue]) {
        for pair in pairs {
            if let Some(key) = key_number(&pair.key) {
                self.seen.insert(key, pair.mod_revision);
            }
        }
    }
}
