//! Planted bugs of the node that need code of their own: lost or changed mail, and hooks in the
//! actors. In regular builds, a hook does nothing, or returns `None` or its argument.

use std::collections::VecDeque;

use bytes::Bytes;
use fated_proto::{
    etcdserverpb::{
        Compare, TxnRequest,
        compare::{self, CompareResult, CompareTarget},
    },
    fated::command::command::Body,
};

use super::{
    Node,
    mail::{ConsensusInput, FrontendInput, Mail, PeersInput},
};
use crate::{
    apply::txn,
    backend::Backend,
    kernel::{Context, DiskOp, Effect, LogIndex, MemberId, Request, RequestId, Response},
    lease::Checkpoints,
    mutant,
    raft::{Entry, EntryKind, ProgressView, Raft, Role},
};

impl<B: Backend> Node<B> {
    /// Returns the mail to deliver, or `None` if an injected fault drops it.
    #[inline(always)]
    pub(super) fn inject_mail_fault(&mut self, mut mail: Mail) -> Option<Mail> {
        if mutant!("later-leader-settles-nothing")
            && matches!(
                mail,
                Mail::Consensus(ConsensusInput::UnacknowledgedRemoval { .. })
            )
            && self.consensus.raft().role() != Role::Leader
        {
            return None;
        }
        if mutant!("hashes-compared-among-old-voters")
            && matches!(
                mail,
                Mail::Integrity(super::mail::IntegrityInput::Voters(_))
            )
        {
            return None;
        }
        if let Mail::Frontend(FrontendInput::Load {
            overlay_bytes,
            live_bytes,
            ..
        }) = &mut mail
            && mutant!("space-on-its-way-not-counted")
        {
            *live_bytes -= *overlay_bytes as u64;
        }
        if let Mail::Peers(PeersInput::Members { members, .. }) = &mut mail
            && mutant!("moved-peer-looked-for-where-it-was")
        {
            for (id, urls) in members {
                match self.boot_peers.iter().find(|(peer, _)| peer == id) {
                    Some((_, old)) => urls.clone_from(old),
                    None => self.boot_peers.push((*id, urls.clone())),
                }
            }
        }
        if let Mail::Frontend(FrontendInput::Call { request, .. }) = &mut mail
            && mutant!("compare-at-propose")
            && let Request::Txn(txn) = request
            && !txn::is_read_only(txn)
        {
            self.evaluate_compares(txn);
        }
        Some(mail)
    }

    /// Evaluates the compares of a transaction before it is proposed, which is the injected fault.
    fn evaluate_compares(&self, txn: &mut TxnRequest) {
        let compares = TxnRequest {
            compare: std::mem::take(&mut txn.compare),
            ..TxnRequest::default()
        };
        let answer = self.applier.machine().read_txn(&compares);
        let holds = matches!(answer, Ok(Response::Txn(answer)) if answer.succeeded);
        // Versions are never negative, so `Greater` always holds and `Less` never does.
        let result = match holds {
            true => CompareResult::Greater,
            false => CompareResult::Less,
        };
        txn.compare.push(Compare {
            result: result as i32,
            target: CompareTarget::Version as i32,
            key: Bytes::from_static(b"k"),
            target_union: Some(compare::TargetUnion::Version(-1)),
            ..Compare::default()
        });
    }
}

/// Clears the sync flag of all log writes of a step except the last one.
pub(super) fn unsync_earlier_writes(effects: &mut [Effect]) {
    if !mutant!("first-write-of-a-round-unsynced") {
        return;
    }
    let mut last: Option<&mut bool> = None;
    for effect in effects {
        if let Effect::Disk {
            op: DiskOp::WalWrite { sync, .. },
            ..
        } = effect
            && let Some(earlier) = last.replace(sync)
        {
            *earlier = false;
        }
    }
}

/// Ignores the entries from before a restart in the size of the log.
#[inline(always)]
pub(super) fn log_start(applied: LogIndex) -> Option<LogIndex> {
    mutant!("start-counts-the-log-anew").then_some(applied)
}

/// Gives all members the same request ids.
#[inline(always)]
pub(super) fn first_request() -> Option<u64> {
    mutant!("request-ids-shared-by-members").then_some(1)
}

/// Reuses the numbers of forwarded calls after a restart.
#[inline(always)]
pub(super) fn first_forward() -> Option<u64> {
    mutant!("forwards-numbered-from-one").then_some(1)
}

/// Shortens the minimum TTL by one second.
#[inline(always)]
pub(super) fn round_ttl_down(seconds: i64) -> i64 {
    match mutant!("shortest-lease-rounded-down") {
        true => (seconds - 1).max(1),
        false => seconds,
    }
}

/// Counts the entries sent to a learner as written.
#[inline(always)]
pub(super) fn learner_progress(view: &ProgressView) -> Option<LogIndex> {
    (view.learner && mutant!("learner-ready-by-what-was-sent")).then_some(view.next)
}

/// Sends the last deferred mail before the log write that it waits for.
#[inline(always)]
pub(super) fn send_early(enabled: bool, deferred: &mut Vec<Mail>, cx: &mut Context<'_, Mail>) {
    if enabled && let Some(mail) = deferred.pop() {
        cx.send(mail);
    }
}

/// Chooses the other voter with the shortest log as the transferee.
#[inline(always)]
pub(super) fn slowest_voter(raft: &Raft) -> Option<(MemberId, ProgressView)> {
    if !mutant!("leadership-to-a-stalled-disk") {
        return None;
    }
    raft.progress()
        .filter(|(id, _)| *id != raft.id() && raft.conf_state().voters.contains(id))
        .min_by_key(|(_, view)| view.matched)
}

/// Drops the entries behind the stored commit index.
#[inline(always)]
pub(super) fn drop_uncommitted(entries: &mut Vec<Entry>, committed: LogIndex) {
    if mutant!("forced-drops-the-tail") {
        entries.retain(|entry| entry.id.index <= committed);
    }
}

/// Records lease checkpoints regardless of the configuration.
#[inline(always)]
pub(super) fn checkpoints() -> Option<Checkpoints> {
    mutant!("checkpoints-without-their-gate").then_some(Checkpoints::Recorded)
}

/// Proposes a change of leases even if this member is no longer the leader.
#[inline(always)]
pub(super) fn ignore_term(input: ConsensusInput) -> ConsensusInput {
    if mutant!("deposed-leader-ends-leases")
        && let ConsensusInput::ProposeAsLeader { data, .. } = input
    {
        return ConsensusInput::Propose {
            request: RequestId::ZERO,
            data,
            kind: EntryKind::Normal,
        };
    }
    input
}

/// Turns a change of another member's alarm into a query.
#[inline(always)]
pub(super) fn ignore_foreign_alarm(body: &mut Body, proposer: MemberId) {
    if let Body::Alarm(alarm) = body
        && mutant!("alarm-outlives-its-member")
        && alarm.member_id != proposer.get()
    {
        alarm.action = 0;
    }
}

/// Compacts to the newest sample instead of the oldest.
#[inline(always)]
pub(super) fn newest_sample(samples: &VecDeque<i64>) -> Option<i64> {
    samples
        .back()
        .copied()
        .filter(|_| mutant!("clock-compacts-the-newest-sample"))
}

/// Reports the member as ready before it has replayed its log.
#[inline(always)]
pub(super) fn report_ready_early(cx: &mut Context<'_, Mail>) {
    if mutant!("reads-before-the-replay-ends") {
        cx.emit(Effect::Ready);
    }
}

/// Reports the previous term in a response header.
#[inline(always)]
pub(super) fn lower_term(term: u64) -> u64 {
    match mutant!("header-of-the-term-before") {
        true => term.saturating_sub(1),
        false => term,
    }
}
