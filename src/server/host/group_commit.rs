//! Lets a few clients that write in a loop share one log write.
//!
//! After a common response, the fastest of such clients starts a log write alone. The others wait
//! for it and then for their own, so each round takes two syncs. The host therefore delays the step
//! of the first writes until every client that has just received a response has sent its next one.
//!
//! The host does not identify clients. It counts responses to writes, and subtracts new writes. A
//! *round* ends when this count returns to zero, and shows that all writers would wait for the log
//! at the same time anyway.
//!
//! Invariants: steps are delayed only while most rounds have no late and no additional write.
//! Any event other than a write or a credit ends the delay, and so does a timer of the core.

use std::time::Duration;

use fated_core::kernel::{Effect, Event, Request, Response};
use tokio::time::Instant;

/// Largest number of expected writers. More of them fill each log write without a delay.
const WRITERS_MAX: usize = 16;
/// Largest number of delayed events: a write and a credit of a watch for each writer.
pub(super) const DELAYED_EVENTS_MAX: usize = 2 * WRITERS_MAX;
/// Time from the first response of a round within which all writers must return. Equals the
/// resolution of the timer, so a writer that ends delays the others once, by up to twice this time.
const ROUND_DURATION_MAX: Duration = Duration::from_millis(1);
/// Score from which steps are delayed, and its loss if a round fails then. Each round that ends in
/// time adds one, so fewer than 1 % of all delays are useless.
const SCORE_MIN: u32 = 128;
/// Highest score, which outlasts a few stalls of the clients.
const SCORE_MAX: u32 = 4 * SCORE_MIN;
/// Loss for a failed round below `SCORE_MIN`. The score rises only if over two thirds end in time.
const FAILURE_LOSS: u32 = 2;

/// Predicts the next writes from the recent responses.
#[derive(Debug, Default)]
pub(super) struct WriterGroup {
    /// Number of responses to writes that no new write has followed yet.
    expected: usize,
    /// Time by which these writes must arrive.
    round_end: Option<Instant>,
    /// Whether the last round has failed. The count may then miss writers until a round ends.
    has_failed: bool,
    score: u32,
}

impl WriterGroup {
    /// Records an effect of the step that has begun at `now`.
    pub(super) fn on_effect(&mut self, effect: &Effect, now: Instant) {
        if let Effect::Reply { result, .. } = effect
            && let Ok(Response::Put(_) | Response::DeleteRange(_) | Response::Txn(_)) = result
        {
            self.expected += 1;
            self.round_end.get_or_insert(now + ROUND_DURATION_MAX);
        }
    }

    /// Records new events, which may be none.
    pub(super) fn on_events(&mut self, events: &[Event], now: Instant) {
        let is_late = self.round_end.is_some_and(|end| end <= now);
        let writes = events.iter().filter(|event| is_write(event)).count();
        if is_late || self.expected > WRITERS_MAX || writes > self.expected {
            let loss = match self.score {
                _ if self.has_failed => 0,
                SCORE_MIN.. => SCORE_MIN,
                _ => FAILURE_LOSS,
            };
            self.score = self.score.saturating_sub(loss);
            (self.expected, self.round_end, self.has_failed) = (0, None, true);
            return;
        }
        self.expected -= writes;
        if writes > 0 && self.expected == 0 {
            self.score = SCORE_MAX.min(self.score + 1);
            (self.round_end, self.has_failed) = (None, false);
        }
    }

    /// Returns the time until which the step for these recorded events waits for further writes.
    pub(super) fn delay(&self, events: &[Event]) -> Option<Instant> {
        self.round_end.filter(|_| self.is_group(events))
    }

    /// Returns true if no writer would send a request during the log write of these events.
    pub(super) fn is_complete(&self, events: &[Event]) -> bool {
        self.expected == 0 && self.is_group(events)
    }

    fn is_group(&self, events: &[Event]) -> bool {
        let may_wait = |it: &Event| matches!(it, Event::StreamCredit { .. }) || is_write(it);
        self.score >= SCORE_MIN
            && !self.has_failed
            && events.len() <= DELAYED_EVENTS_MAX
            && events.iter().all(may_wait)
            && events.iter().any(is_write)
    }
}

fn is_write(event: &Event) -> bool {
    let Event::Call { request, .. } = event else {
        return false;
    };
    matches!(request, Request::Put(_) | Request::DeleteRange(_))
        || matches!(request, Request::Txn(txn) if !fated_core::apply::is_read_only(txn))
}

#[cfg(test)]
pub(super) mod tests {
    use fated_core::kernel::{CallId, Credentials};

    use super::*;

    pub fn call(request: Request) -> Event {
        Event::Call {
            call: CallId::new(1),
            credentials: Credentials::default(),
            request,
        }
    }

    pub fn puts(count: usize) -> Vec<Event> {
        vec![call(Request::Put(Default::default())); count]
    }

    pub fn reply() -> Effect {
        Effect::Reply {
            call: CallId::new(1),
            result: Ok(Response::Put(Default::default())),
        }
    }

    /// Returns a group that has seen this many rounds, and expects the writers again.
    pub fn after_rounds(rounds: u32, writers: usize, now: Instant) -> WriterGroup {
        let mut group = WriterGroup::default();
        for _ in 0..=rounds {
            group.on_events(&puts(writers), now);
            (0..writers).for_each(|_| group.on_effect(&reply(), now));
        }
        group
    }

    /// Returns true if the step for the first write of a round is delayed.
    fn delays(group: &mut WriterGroup, now: Instant) -> bool {
        group.on_events(&puts(1), now);
        group.delay(&puts(1)).is_some()
    }

    #[test]
    fn only_a_small_and_steady_group_is_awaited() {
        let now = Instant::now();
        assert!(delays(&mut after_rounds(SCORE_MIN, 2, now), now));
        assert!(delays(&mut after_rounds(SCORE_MIN, WRITERS_MAX, now), now));
        assert!(!delays(&mut after_rounds(SCORE_MIN - 1, 2, now), now));
        assert!(!delays(&mut after_rounds(SCORE_MIN, 1, now), now));
        let mut large = after_rounds(SCORE_MIN, WRITERS_MAX + 1, now);
        assert!(!delays(&mut large, now));
    }

    #[test]
    fn the_last_writer_or_another_event_ends_the_delay() {
        let now = Instant::now();
        let mut group = after_rounds(SCORE_MIN, 3, now);
        group.on_events(&puts(2), now);
        assert_eq!(group.delay(&puts(2)), Some(now + ROUND_DURATION_MAX));
        assert!(!group.is_complete(&puts(2)));
        for read in [Request::Health, Request::Txn(Default::default())] {
            assert_eq!(group.delay(&[puts(2), vec![call(read)]].concat()), None);
        }
        group.on_events(&puts(1), now);
        assert_eq!(group.delay(&puts(3)), None);
        assert!(group.is_complete(&puts(3)));
    }

    #[test]
    fn a_long_prediction_outlasts_one_failed_round() {
        let now = Instant::now();
        for (rounds, outlasts) in [(2 * SCORE_MIN - 2, false), (2 * SCORE_MIN - 1, true)] {
            let mut group = after_rounds(rounds, 2, now);
            // Two additional writes fail one round.
            group.on_events(&puts(3), now);
            for writes in [1, 2] {
                group.on_events(&puts(writes), now);
                (0..2).for_each(|_| group.on_effect(&reply(), now));
            }
            assert_eq!(delays(&mut group, now), outlasts);
        }
    }

    #[test]
    fn a_late_or_additional_write_ends_the_prediction() {
        let now = Instant::now();
        for (writes, at) in [(3, now + ROUND_DURATION_MAX), (4, now)] {
            let mut group = after_rounds(SCORE_MIN, 3, now);
            group.on_events(&puts(writes), at);
            assert!(!group.is_complete(&puts(writes)));
            (0..3).for_each(|_| group.on_effect(&reply(), at));
            assert!(!delays(&mut group, at));
        }
    }
}
