//! Numbers, encodes and proposes the requests of this member, and queues those that raft rejects.
//!
//! The state machine skips a write whose id is in a gap that its duplicate filter has closed. The
//! write is proposed again under a new id if no earlier occurrence can have taken effect.
//!
//! Invariants: each request id is used for one proposal. A proposal without an envelope is passed
//! to raft again only if raft rejected it without appending it, so that nothing is applied twice.

use std::time::Duration;

use bytes::Bytes;
use fated_proto::fated::command::{ConfChangeCommand, command::Body};

use super::resends::Resends;
use crate::{
    apply::envelope::{self, ENVELOPE_BYTES, EntryChunks},
    kernel::{ApiError, Context, Identity, Instant, LogIndex, MemberId, RequestId, Term},
    mutant,
    node::{
        NodeConfig,
        mail::{ConsensusInput, Mail, encode_change, entry_kind, with_header},
        writers::WriterTracking,
    },
    raft::EntryKind,
};

/// Interval at which rejected proposals are retried.
const PROPOSAL_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Owns the request ids and the proposals that wait for a retry.
#[derive(Debug)]
pub(super) struct Proposer {
    member: MemberId,
    next_request: RequestId,
    /// Highest request id of this run that the state machine has not skipped.
    last_applied: RequestId,
    /// Lowest request id whose entries cannot be part of a received snapshot. This member gets the
    /// result of each occurrence of this id and of later ones.
    first_after_snapshot: RequestId,
    request_bytes_max: usize,
    writers: WriterTracking,
    chunks: EntryChunks,
    /// Proposals that raft rejected. They are retried until the deadline of their calls.
    rejected: Vec<Proposal>,
    retry_at: Option<Instant>,
    /// Log index of this run's publication. Writes before it are not resent.
    session: Option<LogIndex>,
    /// Whether all members currently accept resent writes.
    resends_allowed: bool,
    pub resends: Resends,
}

/// An encoded command with its request id.
#[derive(Clone, Debug)]
pub(super) struct Proposal {
    pub request: RequestId,
    pub data: Bytes,
    pub kind: EntryKind,
}

/// Request id and encoded size of a proposal that was passed to raft.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProposalReceipt {
    pub request: RequestId,
    pub bytes: usize,
}

impl Proposer {
    pub fn new(config: &NodeConfig, first_request: RequestId) -> Self {
        Self {
            member: config.member,
            next_request: first_request,
            last_applied: RequestId::ZERO,
            first_after_snapshot: first_request,
            request_bytes_max: config.request_bytes_max,
            writers: WriterTracking::default(),
            chunks: EntryChunks::default(),
            rejected: Vec::new(),
            retry_at: None,
            session: None,
            resends_allowed: false,
            resends: Resends::default(),
        }
    }

    pub fn set_writers(&mut self, writers: WriterTracking) {
        self.writers = writers;
    }

    pub fn allow_resends(&mut self, allowed: bool) {
        self.resends_allowed = allowed;
    }

    /// Starts the session of this run, at the index of its first applied publication.
    pub fn start_session(&mut self, index: LogIndex) {
        self.session.get_or_insert(index);
    }

    /// Proposes the write of a client, unless it exceeds the size limit.
    pub fn propose_write(
        &mut self,
        identity: &Identity,
        body: Body,
        cx: &mut Context<'_, Mail>,
    ) -> Result<ProposalReceipt, ApiError> {
        let session = self.session.filter(|_| self.resends_allowed);
        let proposal = self.encode(identity, self.writers.written_at(cx.wall), session, body);
        self.check_size(proposal.data.len() - session.map_or(0, |_| ENVELOPE_BYTES))?;
        if session.is_some() {
            self.resends.insert(proposal.clone());
        }
        Ok(self.propose(proposal, cx))
    }

    /// Proposes a member change, unless it exceeds the size limit.
    pub fn propose_change(
        &mut self,
        change: ConfChangeCommand,
        cx: &mut Context<'_, Mail>,
    ) -> Result<ProposalReceipt, ApiError> {
        let proposal = Proposal {
            request: self.next_request,
            data: encode_change(self.next_request, self.member, change),
            kind: EntryKind::ConfChange,
        };
        self.check_size(proposal.data.len())?;
        Ok(self.propose(proposal, cx))
    }

    /// Proposes a command that this member created. It has no size limit and no time of writing.
    pub fn propose_command(
        &mut self,
        identity: &Identity,
        body: Body,
        cx: &mut Context<'_, Mail>,
    ) -> ProposalReceipt {
        let proposal = self.encode(identity, 0, None, body);
        self.propose(proposal, cx)
    }

    /// Records that a command of this member was applied and not skipped.
    pub fn on_applied(&mut self, request: RequestId) {
        self.resends.remove(request);
        // The ids of an earlier run can be higher than all of this one.
        if request < self.next_request {
            self.last_applied = self.last_applied.max(request);
        }
    }

    /// Records that a snapshot may contain any of the proposals so far.
    pub fn on_snapshot(&mut self) {
        self.first_after_snapshot = self.next_request;
    }

    /// Proposes a write under a new id, after the first result of its old id was a skip. The
    /// duplicate filter never admits that id again. Returns `None` if the write may have taken
    /// effect in a snapshot, or if a new id would be skipped, too.
    pub fn renumber(
        &mut self,
        skipped: &Proposal,
        cx: &mut Context<'_, Mail>,
    ) -> Option<ProposalReceipt> {
        // Only later ids close a gap. Without them, the cause is the removal of this member or a
        // later session.
        let is_in_gap = (self.first_after_snapshot..self.last_applied).contains(&skipped.request);
        if !is_in_gap || mutant!("skipped-write-fails") {
            return None;
        }
        let (mut command, session) = envelope::decode_command(&skipped.data).ok()?;
        command.request_id = self.next_request.get();
        let session = session.and(self.session).filter(|_| self.resends_allowed);
        let data = envelope::encode(&command, session);
        let proposal = Proposal::new(self.next_request, data, skipped.kind);
        if session.is_some() {
            self.resends.insert(proposal.clone());
        }
        Some(self.propose(proposal, cx))
    }

    /// Starts a new session at `index` if only a later one explains the skip there. After a
    /// rollback of a majority, the log can get entries of another run of this member.
    pub fn replace_session(&mut self, skipped: &Proposal, index: LogIndex) {
        let is_newest = skipped.request >= self.first_after_snapshot.max(self.last_applied);
        let decoded = envelope::decode_command(&skipped.data);
        if is_newest && decoded.is_ok_and(|(_, session)| session == self.session) {
            self.session = Some(index);
        }
    }

    /// Queues a proposal that raft rejected without appending it.
    pub fn on_rejected(&mut self, proposal: Proposal, now: Instant) {
        self.resends.on_rejected(proposal.request);
        self.rejected.push(proposal);
        self.schedule_retry(now);
    }

    /// Starts the retry timer unless it is running. Calls that wait for a leader share this timer.
    pub fn schedule_retry(&mut self, now: Instant) {
        self.retry_at
            .get_or_insert(now.after(PROPOSAL_RETRY_INTERVAL));
    }

    /// Stops the retry timer and returns the rejected proposals, oldest first.
    pub fn take_rejected(&mut self) -> Vec<Proposal> {
        self.retry_at = None;
        std::mem::take(&mut self.rejected)
    }

    /// Passes a rejected proposal to raft again.
    pub fn retry(&mut self, proposal: Proposal, cx: &mut Context<'_, Mail>) {
        self.resends.on_retry(proposal.request);
        proposal.send(cx);
    }

    /// Resends the proposals that an earlier leader did not commit.
    pub fn on_term_applied(&mut self, term: Term, cx: &mut Context<'_, Mail>) {
        let lost = self.resends.take_before_term(term);
        self.resend(lost, cx);
    }

    /// Resends the proposals that may have been lost with a link, if that is due.
    pub fn resend_due(&mut self, cx: &mut Context<'_, Mail>) {
        let lost = self.resends.take_due(cx.now);
        self.resend(lost, cx);
    }

    fn resend(&self, proposals: Vec<Proposal>, cx: &mut Context<'_, Mail>) {
        if self.resends_allowed {
            proposals.into_iter().for_each(|proposal| proposal.send(cx));
        }
    }

    /// Returns the time of the next retry.
    pub fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    fn encode(
        &mut self,
        identity: &Identity,
        written_at: i64,
        session: Option<LogIndex>,
        body: Body,
    ) -> Proposal {
        let kind = entry_kind(&body);
        let command = with_header(self.next_request, self.member, identity, written_at, body);
        Proposal {
            request: self.next_request,
            kind,
            data: envelope::encode_in(&mut self.chunks, &command, session),
        }
    }

    fn check_size(&self, bytes: usize) -> Result<(), ApiError> {
        match bytes > self.request_bytes_max {
            true => Err(ApiError::RequestTooLarge),
            false => Ok(()),
        }
    }

    /// Consumes the request id of a new proposal and passes the proposal to raft.
    fn propose(&mut self, proposal: Proposal, cx: &mut Context<'_, Mail>) -> ProposalReceipt {
        let (request, bytes) = (proposal.request, proposal.data.len());
        self.next_request = request.next();
        proposal.send(cx);
        ProposalReceipt { request, bytes }
    }
}

impl Proposal {
    pub fn new(request: RequestId, data: Bytes, kind: EntryKind) -> Self {
        Self {
            request,
            data,
            kind,
        }
    }

    /// Passes the proposal to raft.
    fn send(self, cx: &mut Context<'_, Mail>) {
        cx.send(Mail::Consensus(ConsensusInput::Propose {
            request: self.request,
            data: self.data,
            kind: self.kind,
        }));
    }
}
