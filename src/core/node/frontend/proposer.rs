//! Numbers, encodes and proposes the requests of this member, and queues those that raft rejects.
//!
//! Invariants: each request id is used for one proposal. A proposal is passed to raft again only if
//! raft rejected it without appending it, so that nothing is applied twice.

use std::time::Duration;

use bytes::Bytes;
use fated_proto::fated::command::{ConfChangeCommand, command::Body};

use super::planted;
use crate::{
    kernel::{ApiError, Context, Identity, Instant, MemberId, RequestId},
    node::{
        NodeConfig,
        mail::{ConsensusInput, Mail, encode_change, encode_request, entry_kind},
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
    request_bytes_max: usize,
    writers: WriterTracking,
    /// Proposals that raft rejected. They are retried until the deadline of their calls.
    rejected: Vec<Proposal>,
    retry_at: Option<Instant>,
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
            request_bytes_max: config.request_bytes_max,
            writers: WriterTracking::default(),
            rejected: Vec::new(),
            retry_at: None,
        }
    }

    pub fn set_writers(&mut self, writers: WriterTracking) {
        self.writers = writers;
    }

    /// Proposes the write of a client, unless it exceeds the size limit.
    pub fn propose_write(
        &mut self,
        identity: &Identity,
        body: Body,
        cx: &mut Context<'_, Mail>,
    ) -> Result<ProposalReceipt, ApiError> {
        let proposal = self.encode(identity, self.writers.written_at(cx.wall), body);
        self.check_size(&proposal)?;
        planted::queue_duplicate(&mut self.rejected, &proposal);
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
        self.check_size(&proposal)?;
        Ok(self.propose(proposal, cx))
    }

    /// Proposes a command that this member created. It has no size limit and no time of writing.
    pub fn propose_command(
        &mut self,
        identity: &Identity,
        body: Body,
        cx: &mut Context<'_, Mail>,
    ) -> ProposalReceipt {
        self.propose(self.encode(identity, 0, body), cx)
    }

    /// Queues a proposal that raft rejected without appending it.
    pub fn on_rejected(&mut self, proposal: Proposal, now: Instant) {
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

    /// Returns the time of the next retry.
    pub fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    fn encode(&self, identity: &Identity, written_at: i64, body: Body) -> Proposal {
        Proposal {
            request: self.next_request,
            kind: entry_kind(&body),
            data: encode_request(self.next_request, self.member, identity, written_at, body),
        }
    }

    fn check_size(&self, proposal: &Proposal) -> Result<(), ApiError> {
        match proposal.data.len() > self.request_bytes_max {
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
    pub fn send(self, cx: &mut Context<'_, Mail>) {
        cx.send(Mail::Consensus(ConsensusInput::Propose {
            request: self.request,
            data: self.data,
            kind: self.kind,
        }));
    }
}
