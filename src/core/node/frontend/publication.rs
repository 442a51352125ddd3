//! Publishes a member's name and client URLs to the cluster. The member is ready once that entry is
//! applied, together with everything that was committed by then.
//!
//! Invariant: a member that is ready stays ready, and starts no further publication.

use std::time::Duration;

use fated_proto::fated::command::{MemberPublish, command::Body};

use super::proposer::Proposer;
use crate::{
    kernel::{Context, Identity, Instant, RequestId},
    node::{NodeConfig, mail::Mail},
};

/// Number of times that the retry interval doubles, starting from one election timeout.
const TIMEOUT_DOUBLINGS: u32 = 4;

/// Publication state of this member.
#[derive(Debug)]
pub(super) struct Publication {
    attributes: MemberPublish,
    election: Duration,
    in_flight: Option<PublicationAttempts>,
    /// Set until the log entry that forces a new cluster is applied. The member does not serve
    /// before.
    paused: bool,
    complete: bool,
}

/// Proposals of one publication.
#[derive(Default, Debug)]
struct PublicationAttempts {
    /// Request ids of all attempts. If a commit takes long, an earlier attempt may be applied
    /// first.
    requests: Vec<RequestId>,
    /// Number of attempts since the last new leader or snapshot.
    count: u32,
    retry_at: Instant,
}

impl Publication {
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            attributes: MemberPublish {
                id: config.member.get(),
                name: config.name.clone(),
                client_urls: config.client_urls.clone(),
            },
            election: config.election,
            in_flight: None,
            paused: false,
            complete: false,
        }
    }

    pub fn pause(&mut self) {
        self.paused = true;
    }

    pub fn resume(&mut self) {
        self.paused = false;
    }

    /// Starts the publication, unless it is complete, paused or in progress. Needs a leader.
    pub fn maybe_start(&mut self, proposer: &mut Proposer, cx: &mut Context<'_, Mail>) {
        if !self.complete && !self.paused && self.in_flight.is_none() {
            self.propose(proposer, cx);
        }
    }

    /// Starts or repeats the publication under a new leader.
    pub fn on_new_leader(&mut self, proposer: &mut Proposer, cx: &mut Context<'_, Mail>) {
        self.repeat(proposer, cx);
        self.maybe_start(proposer, cx);
    }

    /// Repeats a publication in progress, because its proposals may be lost with a leader, or be
    /// part of a snapshot, which reports no results. Resets the retry interval, since the delay so
    /// far is irrelevant.
    pub fn repeat(&mut self, proposer: &mut Proposer, cx: &mut Context<'_, Mail>) {
        if let Some(attempts) = &mut self.in_flight {
            attempts.count = 0;
            self.propose(proposer, cx);
        }
    }

    /// Proposes this member's name and client URLs.
    pub fn propose(&mut self, proposer: &mut Proposer, cx: &mut Context<'_, Mail>) {
        let body = Body::MemberPublish(self.attributes.clone());
        let receipt = proposer.propose_command(&Identity::Anonymous, body, cx);
        let attempts = self.in_flight.get_or_insert_default();
        // The interval grows so that members of a slow cluster do not fill its log.
        let factor = 1 << attempts.count.min(TIMEOUT_DOUBLINGS);
        attempts.requests.push(receipt.request);
        attempts.count += 1;
        attempts.retry_at = cx.now.after(self.election.saturating_mul(factor));
    }

    /// Ends the retries if `request` is one of the attempts. Returns true in that case.
    pub fn on_applied(&mut self, request: RequestId) -> bool {
        self.in_flight
            .take_if(|attempts| attempts.requests.contains(&request))
            .is_some()
    }

    /// Marks the member as ready. Returns false if it was ready before.
    pub fn complete(&mut self) -> bool {
        !std::mem::replace(&mut self.complete, true)
    }

    pub fn is_complete(&self) -> bool {
        self.complete
    }

    /// Returns the time of the next attempt.
    pub fn deadline(&self) -> Option<Instant> {
        self.in_flight.as_ref().map(|attempts| attempts.retry_at)
    }
}
