//! The read barrier: determines the log index that must be applied before a linearizable read.
//!
//! Invariants: at most one barrier is in progress, and reads that arrive meanwhile wait for the
//! next one. A retried barrier keeps its id, because each attempt began after all its reads
//! arrived.

use super::RETRY_INTERVAL;
use crate::{
    kernel::{CallId, Context, Identity, Instant, LogIndex, ReadId, Request},
    node::{
        mail::{ApplierInput, ConsensusInput, FrontendInput, LocalRead, Mail},
        pending::PendingCalls,
    },
};

/// Reads that wait for a barrier, and the barrier in progress.
#[derive(Default, Debug)]
pub(super) struct ReadBarrier {
    /// Reads that wait for the next barrier.
    waiting: Vec<(CallId, BarrierAction)>,
    /// The barrier in progress.
    round: Option<BarrierRound>,
    /// Number of barriers retried since boot.
    retries: u64,
    /// Number of barriers that were not confirmed before all their calls ended.
    failures: u64,
    /// Id of the latest barrier.
    last_id: ReadId,
}

/// One barrier and the calls that wait for it.
#[derive(Debug)]
struct BarrierRound {
    id: ReadId,
    calls: Vec<(CallId, BarrierAction)>,
    retry: Instant,
}

/// Action to take once the read barrier is passed.
#[derive(Debug)]
pub(super) enum BarrierAction {
    Read(Request),
    Publish,
}

impl ReadBarrier {
    /// Adds a call that waits for the next barrier.
    #[inline(always)]
    pub fn push(&mut self, call: CallId, action: BarrierAction) {
        self.waiting.push((call, action));
    }

    /// Removes and returns all matching reads. Drops the barrier in progress if no calls are left.
    pub fn extract(
        &mut self,
        matches: impl Fn(&BarrierAction) -> bool,
    ) -> Vec<(CallId, BarrierAction)> {
        let predicate = |(_, action): &mut (CallId, BarrierAction)| matches(action);
        let mut extracted: Vec<_> = self.waiting.extract_if(.., predicate).collect();
        if let Some(round) = &mut self.round {
            extracted.extend(round.calls.extract_if(.., predicate));
        }
        self.round.take_if(|round| round.calls.is_empty());
        extracted
    }

    /// Returns the number of reads, including those whose calls have ended.
    pub fn len(&self) -> usize {
        self.waiting.len() + self.round.as_ref().map_or(0, |round| round.calls.len())
    }

    /// Returns the number of entries for the publication, which belong to no call.
    pub fn publications(&self) -> usize {
        let in_progress = self.round.iter().flat_map(|round| &round.calls);
        let all = self.waiting.iter().chain(in_progress);
        all.filter(|(_, action)| matches!(action, BarrierAction::Publish))
            .count()
    }

    /// Drops the reads whose calls have ended, and the barrier in progress if it has no others.
    pub fn drop_ended(&mut self, pending: &PendingCalls) {
        self.waiting.retain(|read| is_pending(read, pending));
        if let Some(round) = &mut self.round {
            round.calls.retain(|read| is_pending(read, pending));
        }
        let dropped = self.round.take_if(|round| round.calls.is_empty());
        self.failures += u64::from(dropped.is_some());
    }

    /// Starts a barrier for the waiting reads. Called when the mailbox is empty. Returns true if it
    /// started one.
    pub fn flush(&mut self, cx: &mut Context<'_, Mail>) -> bool {
        if self.round.is_some() || self.waiting.is_empty() {
            return false;
        }
        let calls = std::mem::take(&mut self.waiting);
        self.last_id = self.last_id.next();
        self.request_read_index(calls, cx);
        true
    }

    /// Requests the read index for these calls, under the id of the current barrier.
    fn request_read_index(
        &mut self,
        calls: Vec<(CallId, BarrierAction)>,
        cx: &mut Context<'_, Mail>,
    ) {
        let id = self.last_id;
        self.round = Some(BarrierRound {
            id,
            calls,
            retry: cx.now.after(RETRY_INTERVAL),
        });
        cx.send(Mail::Consensus(ConsensusInput::ReadIndex { id }));
    }

    /// Retries the barrier under the same id. If a confirmation takes longer than the retry
    /// interval, that of an earlier attempt is valid too, because it also began after all these
    /// reads arrived.
    pub fn retry(&mut self, pending: &PendingCalls, cx: &mut Context<'_, Mail>) {
        let Some(round) = self.round.take() else {
            return;
        };
        let mut calls = round.calls;
        calls.retain(|read| is_pending(read, pending));
        if calls.is_empty() {
            self.failures += 1;
        } else {
            self.retries += 1;
            self.last_id = round.id;
            self.request_read_index(calls, cx);
        }
    }

    /// Passes the reads of a confirmed barrier to the applier, unless their calls have ended.
    pub fn on_read_state(
        &mut self,
        id: ReadId,
        index: LogIndex,
        pending: &PendingCalls,
        cx: &mut Context<'_, Mail>,
    ) {
        let Some(round) = self.round.take_if(|round| round.id == id) else {
            return;
        };
        let (mut reads, mut ended) = (Vec::with_capacity(round.calls.len()), Vec::new());
        for (call, action) in round.calls {
            match action {
                BarrierAction::Read(request) => {
                    let identity = match pending.caller(call) {
                        Some(identity) => identity,
                        // A renewal that has arrived in time still takes effect.
                        None if matches!(request, Request::LeaseKeepAlive(_)) => {
                            ended.push(call);
                            Identity::Anonymous
                        }
                        None => continue,
                    };
                    reads.push(LocalRead {
                        call,
                        identity,
                        request,
                    });
                }
                BarrierAction::Publish => cx.send(Mail::Frontend(FrontendInput::Published)),
            }
        }
        if !reads.is_empty() {
            cx.send(Mail::Applier(ApplierInput::Read {
                index,
                calls: reads,
            }));
        }
        for call in ended {
            cx.send(Mail::Applier(ApplierInput::CallEnded { call }));
        }
    }

    /// Schedules a retry of the read barrier. A new leader triggers it earlier.
    pub fn on_read_rejected(&mut self, id: ReadId, now: Instant) {
        if let Some(round) = self.round.as_mut().filter(|round| round.id == id) {
            round.retry = now.after(RETRY_INTERVAL);
        }
    }

    /// Returns the ids of the latest barrier that has started and of the latest that has ended.
    pub fn progress(&self) -> (u64, u64) {
        let started = self.last_id.get();
        (started, started - u64::from(self.round.is_some()))
    }

    pub fn retries(&self) -> u64 {
        self.retries
    }

    pub fn failures(&self) -> u64 {
        self.failures
    }

    /// Returns the time at which the barrier in progress is retried.
    pub fn deadline(&self) -> Option<Instant> {
        self.round.as_ref().map(|round| round.retry)
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        assert!(
            self.round
                .as_ref()
                .is_none_or(|round| !round.calls.is_empty()),
            "a read barrier is in progress without calls"
        );
    }
}

fn is_pending((call, action): &(CallId, BarrierAction), pending: &PendingCalls) -> bool {
    matches!(action, BarrierAction::Publish) || pending.contains(*call)
}
