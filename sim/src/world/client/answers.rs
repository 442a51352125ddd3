//! Checks properties that all responses share: the member and term in the header, hashes and
//! backups that match the committed log, and that a healthy cluster responds at all.

use std::collections::BTreeMap;

use bytes::Bytes;
use fated_core::{
    backend::Backend,
    kernel::{ApiError, CallId, LogIndex, MemberId, Request, Response},
    node::Node,
};
use fated_proto::{etcdserverpb as rpc, fated::audit::RevisionResponse};

use crate::{
    device::store::Store,
    observe::Violation,
    plan::overload::OverloadPlan,
    world::{World, record::ByTheClock, work::V2_PREFIX},
};

const HEADER: &str = "an answer names its member and its term";
const HASH: &str = "HashKV is the hash of what the log says";
const REVISIONS_NAME_THEIR_WRITER: &str = "a revision says who wrote it";
const BACKUP: &str = "a backup holds what the log says";
const TTL: &str = "a lease is as long as it was asked for and may be";
const HEALTHY_CLUSTER_RESPONDS: &str = "a healthy cluster answers";
/// Maximum duration of a backup, in nanoseconds.
const BACKUP_NANOS_MAX: u64 = 15_000_000_000;
/// Failure text for a request without a response.
pub(super) const UNANSWERED: &str = "no answer in time";

/// Terms and states that members reported in the current turn, and their actual state after the
/// previous one.
#[derive(Default, Debug)]
pub(super) struct Terms {
    told: Vec<(usize, u64)>,
    statuses: Vec<(usize, rpc::StatusResponse)>,
    /// Physical compactions that were answered as complete, by member and revision.
    physical: Vec<(usize, i64)>,
    before: BTreeMap<usize, Before>,
    /// Members that reject backups: run, time of the first rejection, and number of rejections.
    refused: BTreeMap<usize, (u64, u64, u32)>,
    /// Whether there has been a leader.
    led: bool,
}

#[derive(Clone, Copy, Default, Debug)]
struct Before {
    boot: u64,
    term: u64,
    leader: Option<MemberId>,
    applied: u64,
    is_learner: bool,
}

impl Terms {
    /// Returns the applied index of a member after its last turn.
    pub(super) fn applied(&self, at: usize) -> LogIndex {
        let before = self.before.get(&at);
        before.map_or(LogIndex::ZERO, |before| LogIndex::new(before.applied))
    }
}

/// Completely read backup.
#[derive(Clone, Debug)]
pub struct Backup {
    /// Index of the last log entry it contains.
    pub index: u64,
    /// Records of the key bucket.
    pub records: Vec<(Bytes, Bytes)>,
}

/// Drains the reported items and returns those of member `at`. Items of a member that crashed
/// within its turn are dropped.
fn drain_items_of_member<T>(
    at: usize,
    said: &mut Vec<(usize, T)>,
) -> impl Iterator<Item = T> + use<T> {
    let said = std::mem::take(said).into_iter();
    said.filter_map(move |(who, it)| (who == at).then_some(it))
}

impl World {
    /// Checks a response before it is sent to the client.
    pub(super) fn check_answer(
        &mut self,
        at: usize,
        call: CallId,
        result: &Result<Response, ApiError>,
    ) {
        // A rejection because of the general call limit does not concern backups.
        if let Some(Request::SnapshotOpen) = self.asked(call)
            && !self.arrived_at_read_limit(at, call)
        {
            self.check_backup_refused(at, result);
        }
        let Ok(response) = result else { return };
        if let Response::Status(status) = response {
            self.clients.terms.statuses.push((at, status.clone()));
        }
        if let Response::LeaseGrant(lease) = response {
            self.check_ttl(at, call, lease.ttl);
        }
        if let Response::Defragment(_) = response {
            self.check_defragmented(at, call);
        }
        if let Some(Request::Compact(compact)) = self.asked(call)
            && compact.physical
        {
            let done = (at, compact.revision);
            self.clients.terms.physical.push(done);
        }
        if let Some(header) = header(response) {
            self.check_header(at, header);
        }
        if let Response::HashKv(hash) = response {
            self.check_hash(at, hash);
        }
        if let Response::Revision(told) = response {
            self.check_written(at, told);
        }
    }

    /// Checks that a granted lease has the requested TTL, or the minimum TTL if that is longer.
    fn check_ttl(&mut self, at: usize, call: CallId, ttl: i64) {
        let least = self.plan.cluster.lease_ttl_min();
        let Some(Request::LeaseGrant(asked)) = self.asked(call) else {
            return;
        };
        let right = asked.ttl.max(least);
        if ttl != right {
            let message = format!("m{at} grants {ttl} seconds, and {right} is right");
            self.fail(Violation::new(TTL, message));
        }
    }

    /// Checks that the file is not much larger than its used data after a defragmentation. A
    /// compaction may free more space before the response.
    fn check_defragmented(&mut self, at: usize, call: CallId) {
        let operation = self.clients.open.get(&call);
        let asked_at = operation.map_or(0, |operation| self.clients.history[*operation].call_at);
        let member = &self.members[at];
        let rewritten = member.rewritten.filter(|(when, _)| *when >= asked_at);
        let now = || member.store.size().ok();
        let Some(size) = rewritten.map(|(_, size)| size).or_else(now) else {
            return;
        };
        let most = size.used_bytes + size.used_bytes / 2 + (32 << 10);
        if size.file_bytes > most {
            let message = format!("m{at} has rewritten its store: {size:?}");
            let guarantee = "a defragmentation gives back what is free";
            self.fail(Violation::new(guarantee, message));
        }
    }

    /// Checks that backups are rejected only while others are in progress, which is bounded unless
    /// the disk is stalled.
    fn check_backup_refused(&mut self, at: usize, result: &Result<Response, ApiError>) {
        let boot = self.members[at].boot;
        let refused = &mut self.clients.terms.refused;
        let mut io_queues = self.members[at].io_queues.values();
        let is_held = io_queues.any(|queue| queue.is_held(self.now));
        if *result != Err(ApiError::TooManyRequests) || is_held {
            refused.remove(&at);
            return;
        }
        let (incarnation, since, times) = refused.entry(at).or_insert((boot, self.now, 0));
        if *incarnation != boot {
            (*incarnation, *since, *times) = (boot, self.now, 0);
        }
        *times += 1;
        if self.now > *since + BACKUP_NANOS_MAX && *times > 2 {
            let message = format!("m{at} takes no backup since {since}");
            self.fail(Violation::new(
                "a backup is refused only while others are made",
                message,
            ));
        }
    }

    fn asked(&self, call: CallId) -> Option<&Request> {
        let operation = self.clients.open.get(&call)?;
        Some(&self.clients.history[*operation].request)
    }

    /// Checks the header of a response or stream item.
    pub(crate) fn check_header(&mut self, at: usize, header: &rpc::ResponseHeader) {
        let id = self.members[at].id;
        let named = (header.cluster_id, MemberId::new(header.member_id));
        if named != (self.cluster_of(at).get(), id) {
            let message = format!("{id:x?} answers as {named:x?}");
            return self.fail(Violation::new(HEADER, message));
        }
        self.clients.terms.told.push((at, header.raft_term));
    }

    /// Checks after a turn that the reported terms and states match those the member went through.
    pub(super) fn check_reported_status(&mut self, at: usize, node: &Node<Store>) {
        let term = node.raft().term().get();
        let now = Before {
            boot: self.members[at].boot,
            term,
            leader: node.raft().leader(),
            applied: node.machine().applied_index().get(),
            is_learner: node.raft().is_learner(),
        };
        let terms = &mut self.clients.terms;
        let before = terms.before.insert(at, now);
        let before = before.filter(|before| before.boot == now.boot);
        let before = before.unwrap_or(Before {
            is_learner: now.is_learner,
            ..Before::default()
        });
        let least = before.term;
        let mut told = drain_items_of_member(at, &mut terms.told);
        let mut statuses = drain_items_of_member(at, &mut terms.statuses);
        let mut physical = drain_items_of_member(at, &mut terms.physical);
        if let Some(status) = statuses.find(|it| !is_true(it, before, now)) {
            let message = format!("m{at} went from {before:?} to {now:?} and says {status:?}");
            self.fail(Violation::new("a status tells the truth", message));
        }
        self.check_leader(at, before, now);
        let finished = node.machine().store().compaction_finished();
        if let Some(revision) = physical.find(|revision| *revision > finished) {
            let message =
                format!("m{at} is done with {revision}, and has removed up to {finished}");
            let guarantee = "a compaction that is to be physical is done when it is answered";
            self.fail(Violation::new(guarantee, message));
        }
        if let Some(told) = told.find(|told| !(least..=term).contains(told)) {
            let message = format!("m{at} answers in term {told}, and went from {least} to {term}");
            self.fail(Violation::new(HEADER, message));
        }
    }

    /// Compares the store of a member with the committed log after a turn.
    pub(super) fn check_state(&mut self, at: usize, node: &Node<Store>) {
        let boot = self.members[at].boot;
        if !self.clients.replica.is_due(boot, node) {
            return;
        }
        self.clients.replica.advance(&self.observer.log);
        self.counters.hit("check: a store compared with the log");
        if let Err(violation) = self.clients.replica.compare(node) {
            self.fail(violation);
        }
        for compaction in self.clients.replica.take_automatic_compactions() {
            self.check_retained_history(compaction);
        }
    }

    /// Checks that automatic compaction keeps the configured amount of history.
    fn check_retained_history(&mut self, compaction: ByTheClock) {
        let plan = &self.plan.cluster.maintenance;
        let shared = &self.clients.shared;
        let ByTheClock {
            time,
            revision,
            compacted,
        } = compaction;
        let newest = if plan.keep_ms > 0 {
            // Fast or jumping clocks shorten the retention time.
            let kept = plan.keep_ms * (1_000_000 - shared.drift_ppm.min(1_000_000));
            let jumps: u64 = shared.jumps.iter().map(|(_, by)| *by).sum();
            let kept = kept.saturating_sub(jumps);
            self.clients.replica.revision_at(time.saturating_sub(kept))
        } else {
            revision - plan.keep_revisions
        };
        if compacted > newest {
            let message = format!("{compaction:?} goes beyond {newest}, of {plan:?}");
            self.fail(Violation::new(
                "history is kept as long as it was asked for",
                message,
            ));
        }
    }

    /// Compares the v2 tree computed from the log with the responses of the clients.
    pub(crate) fn check_trees(&mut self) {
        if !self.clients.shared.has_trees() || self.plan.membership.force_new_cluster.is_some() {
            return;
        }
        self.clients.replica.advance(&self.observer.log);
        let changes = self.clients.replica.changes_below(V2_PREFIX);
        self.counters
            .add("check: v2 transactions replayed", changes.len() as u64);
        self.clients.shared.check_trees(&changes);
    }

    /// Returns the members with a NOSPACE alarm, according to the log.
    pub(crate) fn members_without_space(&mut self) -> Vec<u64> {
        self.clients.replica.advance(&self.observer.log);
        self.clients.replica.members_without_space()
    }

    /// Checks that, without faults, leadership changes only by requested transfers after the first
    /// election.
    fn check_leader(&mut self, at: usize, before: Before, now: Before) {
        let own = Some(self.members[at].id);
        if self.plan.overload.movers == 0 || now.leader != own || before.leader == own {
            return;
        }
        let first = !std::mem::replace(&mut self.clients.terms.led, true);
        if !first && !self.nemesis.over && !self.clients.shared.transferees.contains(&at) {
            let message = format!("m{at} leads in term {}, and nobody wanted that", now.term);
            let guarantee = "a healthy cluster is led by who is asked to lead";
            self.fail(Violation::new(guarantee, message));
        }
    }

    fn check_written(&mut self, at: usize, told: &RevisionResponse) {
        self.clients.replica.advance(&self.observer.log);
        if told.writer.is_some() {
            self.counters.hit("check: who wrote a revision");
        }
        if let Some(fault) = self.clients.replica.fault_of(told) {
            let message = format!("m{at} says of revision {}: {fault}", told.revision);
            self.fail(Violation::new(REVISIONS_NAME_THEIR_WRITER, message));
        }
    }

    fn check_hash(&mut self, at: usize, hash: &rpc::HashKvResponse) {
        let (revision, compacted) = (hash.hash_revision, hash.compact_revision);
        self.clients.replica.advance(&self.observer.log);
        let Some(right) = self.clients.replica.hash(revision, compacted) else {
            return;
        };
        self.counters.hit("check: hash worked out from the log");
        if right != hash.hash {
            let message = format!(
                "m{at} says {:08x} up to {revision}, compacted at {compacted}, and {right:08x} is \
                 right",
                hash.hash
            );
            self.fail(Violation::new(HASH, message));
        }
    }

    /// Compares completely read backups with the log.
    pub(super) fn check_backups(&mut self) {
        for backup in std::mem::take(&mut self.clients.shared.backups) {
            self.clients.replica.advance(&self.observer.log);
            match self.clients.replica.check_backup(&backup) {
                Ok(true) => self.counters.hit("check: backup compared with the log"),
                Ok(false) => {}
                Err(message) => self.fail(Violation::new(BACKUP, message)),
            }
        }
    }

    /// Checks that requests fail or time out only if faults explain it.
    pub(super) fn check_failure_is_explained(&mut self, call: CallId, what: &str) {
        // During a transfer the leader accepts no proposals, and forwarded ones are lost. With such
        // transfers, only the transfer requests themselves must succeed.
        let moves = matches!(self.asked(call), Some(Request::MoveLeader(_)));
        // With low call limits members fall behind, and after a snapshot the outcome of a proposal
        // is unknown.
        let roomy = self.plan.overload.calls_max == OverloadPlan::default().calls_max;
        let calm = self.plan.overload.calm && roomy;
        let healthy = calm || (moves && self.plan.overload.movers > 0);
        if !healthy || self.nemesis.over {
            return;
        }
        // A later transfer may abort an earlier one, which then returns an error.
        if matches!(self.asked(call), Some(Request::MoveLeader(_))) && what != UNANSWERED {
            return;
        }
        // A physical compaction is answered only after all earlier compactions have finished.
        if matches!(self.asked(call), Some(Request::Compact(compact)) if compact.physical) {
            return;
        }
        if let Some(operation) = self.clients.open.get(&call) {
            let operation = &self.clients.history[*operation];
            let message = format!("m{} and {:?}: {what}", operation.member, operation.request);
            let message = message.chars().take(400).collect::<String>();
            self.fail(Violation::new(HEALTHY_CLUSTER_RESPONDS, message));
        }
    }
}

/// Returns true if a status response matches the member's state before or after the turn.
fn is_true(status: &rpc::StatusResponse, before: Before, now: Before) -> bool {
    let leaders = [before.leader, now.leader].map(|id| id.map_or(0, MemberId::get));
    // There is no leader between two leaders, and intermediate terms within a turn are not
    // observed.
    let changes = before.leader != now.leader && status.leader == 0;
    let passes = before.term < status.raft_term && status.raft_term < now.term;
    (changes || passes || leaders.contains(&status.leader))
        && (before.term..=now.term).contains(&status.raft_term)
        && (before.applied..=now.applied).contains(&status.raft_applied_index)
        && status.raft_index >= status.raft_applied_index
        && [before.is_learner, now.is_learner].contains(&status.is_learner)
}

fn header(response: &Response) -> Option<&rpc::ResponseHeader> {
    match response {
        Response::Range(response) => response.header.as_ref(),
        Response::RangeChunk(chunk) => chunk.response.header.as_ref(),
        Response::Put(response) => response.header.as_ref(),
        Response::DeleteRange(response) => response.header.as_ref(),
        Response::Txn(response) => response.header.as_ref(),
        Response::Compact(response) => response.header.as_ref(),
        Response::LeaseGrant(response) => response.header.as_ref(),
        Response::LeaseRevoke(response) => response.header.as_ref(),
        Response::LeaseKeepAlive(response) => response.header.as_ref(),
        Response::LeaseTimeToLive(response) => response.header.as_ref(),
        Response::LeaseLeases(response) => response.header.as_ref(),
        Response::MemberList(response) => response.header.as_ref(),
        Response::MemberAdd(response) => response.header.as_ref(),
        Response::MemberRemove(response) => response.header.as_ref(),
        Response::MemberUpdate(response) => response.header.as_ref(),
        Response::MemberPromote(response) => response.header.as_ref(),
        Response::Alarm(response) => response.header.as_ref(),
        Response::Status(response) => response.header.as_ref(),
        Response::Hash(response) => response.header.as_ref(),
        Response::Revision(response) => response.header.as_ref(),
        Response::Prefixes(response) => response.header.as_ref(),
        Response::HashKv(response) => response.header.as_ref(),
        Response::Downgrade(response) => response.header.as_ref(),
        Response::Auth(_) => None,
        Response::EncodedRange(_)
        | Response::EncodedTxn(_)
        | Response::Defragment(_)
        | Response::MoveLeader(_)
        | Response::SnapshotOpened { .. }
        | Response::SnapshotChunk { .. }
        | Response::SnapshotClosed
        | Response::Health
        | Response::Metrics(_) => None,
    }
}
