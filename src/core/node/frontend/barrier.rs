//! The read barrier: determines the log index that must be applied before a linearizable read.
//!
//! Invariants: at most one barrier is in progress, and reads that arrive meanwhile wait for the
//! next one. A retried barrier keeps its id, because each attempt began after all its reads
//! arrived.

use super::{Frontend, RETRY, route::Behind};
use crate::{
    kernel::{CallId, Context, Instant, LogIndex, ReadId},
    mutant,
    node::mail::{ApplierInput, ConsensusInput, FrontendInput, Mail},
    raft::Role,
};

/// Reads that wait for a barrier, and the barrier in progress.
#[derive(Default, Debug)]
pub(super) struct ReadBarrier {
    /// Reads that wait for the next barrier.
    pub waiting: Vec<(CallId, Behind)>,
    /// The barrier in progress.
    pub round: Option<Round>,
    /// Number of barriers retried since boot.
    pub repeated: u64,
    /// Id of the latest barrier.
    pub last_id: ReadId,
}

/// One barrier and the calls that wait for it.
#[derive(Debug)]
pub(super) struct Round {
    pub id: ReadId,
    pub calls: Vec<(CallId, Behind)>,
    pub retry: Instant,
}

impl ReadBarrier {
    /// Removes and returns all matching reads. Drops the barrier in progress if no calls are left.
    pub fn extract(&mut self, matches: impl Fn(&Behind) -> bool) -> Vec<(CallId, Behind)> {
        let wanted = |(_, behind): &mut (CallId, Behind)| matches(behind);
        let mut taken: Vec<_> = self.waiting.extract_if(.., wanted).collect();
        if let Some(round) = &mut self.round {
            taken.extend(round.calls.extract_if(.., wanted));
        }
        self.round.take_if(|round| round.calls.is_empty());
        taken
    }
}

impl Frontend {
    /// Starts a barrier for the waiting reads. Called when the mailbox is empty. Returns true if it
    /// started one.
    pub fn flush(&mut self, cx: &mut Context<'_, Mail>) -> bool {
        if self.barrier.round.is_some() || self.barrier.waiting.is_empty() {
            return false;
        }
        let calls = std::mem::take(&mut self.barrier.waiting);
        self.start_round(calls, cx);
        if mutant!("leader-reads-without-a-round") && self.role.role == Role::Leader {
            self.on_read_state(self.barrier.last_id, LogIndex::ZERO, cx);
        }
        true
    }

    fn start_round(&mut self, calls: Vec<(CallId, Behind)>, cx: &mut Context<'_, Mail>) {
        self.barrier.last_id = self.barrier.last_id.next();
        self.request_read_index(calls, cx);
    }

    /// Requests the read index for these calls, under the id of the current barrier.
    fn request_read_index(&mut self, calls: Vec<(CallId, Behind)>, cx: &mut Context<'_, Mail>) {
        let id = self.barrier.last_id;
        self.barrier.round = Some(Round {
            id,
            calls,
            retry: cx.now.after(RETRY),
        });
        cx.tell(Mail::Consensus(ConsensusInput::ReadIndex { id }));
    }

    /// Returns the number of barriers retried since boot.
    pub fn barriers_repeated(&self) -> u64 {
        self.barrier.repeated
    }

    /// Retries the barrier under the same id. If a confirmation takes longer than the retry
    /// interval, that of an earlier attempt is valid too, because it also began after all these
    /// reads arrived.
    pub(super) fn retry_round(&mut self, cx: &mut Context<'_, Mail>) {
        let Some(round) = self.barrier.round.take() else {
            return;
        };
        let pending = &self.pending;
        let alive = |(call, behind): &(CallId, Behind)| {
            matches!(behind, Behind::Publish) || pending.contains(*call)
        };
        let calls: Vec<_> = round.calls.into_iter().filter(alive).collect();
        if calls.is_empty() {
            self.metrics.barriers_failed += 1;
        } else {
            self.barrier.repeated += 1;
            match mutant!("late-confirmation-ignored") {
                true => self.start_round(calls, cx),
                false => self.request_read_index(calls, cx),
            }
        }
    }

    pub(super) fn on_read_state(
        &mut self,
        id: ReadId,
        index: LogIndex,
        cx: &mut Context<'_, Mail>,
    ) {
        let Some(round) = self.barrier.round.take_if(|round| round.id == id) else {
            return;
        };
        let mut reads = Vec::with_capacity(round.calls.len());
        for (call, behind) in round.calls {
            match behind {
                Behind::Read(request) => reads.push(self.asked(call, request)),
                Behind::Publish => cx.tell(Mail::Frontend(FrontendInput::Published)),
            }
        }
        if !reads.is_empty() {
            cx.tell(Mail::Applier(ApplierInput::Read {
                index,
                calls: reads,
            }));
        }
    }
}
