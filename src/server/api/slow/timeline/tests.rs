//! Tests the division of a call's time with scripted steps.

use super::*;

const WRITE: CallPath = CallPath {
    barrier: CallBarrier::Commit,
    work: WaitKind::Apply,
    is_long: false,
};
const READ: CallPath = CallPath {
    barrier: CallBarrier::ReadIndex,
    work: WaitKind::Read,
    is_long: false,
};

/// A member whose first step ends at time zero. Its calls start one millisecond later.
struct Script {
    timeline: Timeline,
    zero: Instant,
    state: StepRecord,
}

impl Script {
    fn new(is_leader: bool) -> Self {
        let zero = Instant::now();
        let state = StepRecord {
            start: zero,
            end: zero,
            term: 2,
            is_leader,
            awaited: Some(MemberId::new(0xb)),
            last: 5,
            durable: 5,
            committed: 5,
            applied: 5,
            barriers_started: 0,
            barriers_ended: 0,
            is_full: false,
            starved: Duration::ZERO,
        };
        let timeline = Timeline::default();
        timeline.push(state);
        Self {
            timeline,
            zero,
            state,
        }
    }

    fn at(&self, millis: u64) -> Instant {
        self.zero + Duration::from_millis(millis)
    }

    fn step(self, interval: (u64, u64), change: impl Fn(&mut StepRecord)) -> Self {
        self.slice(interval, |state| {
            change(state);
            state.applied = state.committed.min(state.durable);
        })
    }

    /// Adds a step that completes no entry.
    fn slice(mut self, (start, end): (u64, u64), change: impl Fn(&mut StepRecord)) -> Self {
        (self.state.start, self.state.end) = (self.at(start), self.at(end));
        change(&mut self.state);
        self.timeline.push(self.state);
        self
    }

    fn waits(&self, end: u64, path: CallPath, is_answered: bool) -> String {
        let interval = (self.at(1), self.at(end));
        let waits = self.timeline.waits(interval, path, is_answered);
        let total: Duration = waits.iter().map(|(_, time)| time).sum();
        assert_eq!(total, interval.1 - interval.0);
        let text = |(kind, time): (WaitKind, Duration)| {
            format!("{} {:.0}", kind.name(), time.as_secs_f64() * 1000.0)
        };
        let parts = waits.iter().map(text).chain(waits.slowest_member());
        parts.collect::<Vec<_>>().join(", ")
    }
}

fn appended(is_leader: bool) -> Script {
    Script::new(is_leader).step((1, 1), |it| it.last += u64::from(is_leader))
}

#[test]
fn a_write_waits_for_the_later_one_of_disk_and_quorum() {
    let quorum = appended(true).step((11, 11), |it| it.durable = 6);
    assert_eq!(quorum.waits(99, WRITE, false), "log-write 10, quorum 88, b");
    let quorum = quorum.step((401, 403), |it| it.committed = 6);
    let expected = "log-write 10, quorum 390, queue 1, apply 2, b";
    assert_eq!(quorum.waits(404, WRITE, true), expected);
    let disk = appended(true).step((11, 11), |it| it.committed = 6);
    let disk = disk.step((401, 402), |it| it.durable = 6);
    assert_eq!(disk.waits(402, WRITE, true), "log-write 400, apply 1");
    let follower = appended(false).step((5, 5), |it| it.last = 6);
    let follower = follower.step((9, 9), |it| (it.last, it.committed) = (9, 9));
    let follower = follower.step((305, 306), |it| it.durable = 9);
    let expected = "log-write 300, quorum 4, apply 1";
    assert_eq!(follower.waits(306, WRITE, true), expected);
}

#[test]
fn a_compaction_does_not_wait_for_later_entries() {
    let compaction = CallPath {
        barrier: CallBarrier::FirstCommit,
        is_long: true,
        ..WRITE
    };
    let commit = |index: u64| {
        move |it: &mut StepRecord| (it.last, it.durable, it.committed) = (index, index, index)
    };
    for (is_leader, wait) in [(true, "log-write"), (false, "quorum")] {
        let script = appended(is_leader).step((11, 11), commit(6));
        let script = script.step((500, 500), commit(7));
        for is_answered in [true, false] {
            let expected = format!("{wait} 10, apply 540");
            assert_eq!(script.waits(551, compaction, is_answered), expected);
        }
    }
    let uncommitted = appended(false).waits(551, compaction, false);
    assert_eq!(uncommitted, "quorum 550, b");
}

#[test]
fn a_wait_across_terms_is_an_election() {
    let script = appended(false).step((900, 900), |it| it.awaited = None);
    assert_eq!(script.waits(951, WRITE, false), "election 950");
    assert_eq!(script.waits(951, READ, false), "election 950");
}

/// Goal: busy steps count only if the awaited event was queued behind them.
#[test]
fn only_the_last_step_before_an_event_delays_it() {
    let done = |it: &mut StepRecord| (it.durable, it.committed) = (6, 6);
    let behind = appended(true).step((3, 503), |_| {}).step((503, 504), done);
    assert_eq!(
        behind.waits(504, WRITE, true),
        "log-write 2, queue 500, apply 1"
    );
    let mut busy = appended(true);
    for start in (1..501).step_by(10) {
        busy = busy.step((start, start + 10), |_| {});
    }
    let busy = busy.step((501, 502), done);
    assert_eq!(
        busy.waits(502, WRITE, true),
        "log-write 490, queue 10, apply 1"
    );
}

#[test]
fn a_read_waits_for_the_next_barrier_and_the_log() {
    let script = Script::new(false).step((0, 0), |it| it.barriers_started = 1);
    let script = script.step((1, 1), |_| {});
    let script = script.step((21, 21), |it| {
        (it.barriers_started, it.barriers_ended) = (2, 1);
    });
    let script = script.step((41, 41), |it| (it.barriers_ended, it.committed) = (2, 6));
    let script = script.step((51, 53), |it| it.durable = 6);
    let expected = "log-write 10, read-index 40, queue 2, b";
    assert_eq!(script.waits(53, READ, true), expected);
    let is_long = true;
    assert_eq!(
        script.waits(551, CallPath { is_long, ..READ }, true),
        "log-write 10, read-index 40, read 500"
    );
}

#[test]
fn the_slices_of_a_deletion_are_its_work_and_the_queue_of_reads() {
    let done = |it: &mut StepRecord| (it.durable, it.committed, it.barriers_ended) = (6, 6, 1);
    let script = appended(true).slice((3, 13), done).slice((13, 23), |_| {});
    let script = script.step((23, 33), |_| {});
    assert_eq!(script.waits(33, WRITE, true), "log-write 2, apply 30");
    assert_eq!(script.waits(33, READ, true), "read-index 2, queue 30");

    let list = CallPath {
        barrier: CallBarrier::None,
        is_long: true,
        ..READ
    };
    let script = Script::new(true).slice((1, 11), done);
    let script = script.step((11, 12), |_| {});
    assert_eq!(script.waits(15, list, true), "queue 10, read 4");
}

#[test]
fn time_without_a_processor_is_taken_from_the_work() {
    let starved = Duration::from_millis(300);
    let done = |it: &mut StepRecord| (it.durable, it.committed, it.starved) = (6, 6, starved);
    let slow_step = appended(true).step((1, 401), done);
    assert_eq!(
        slow_step.waits(401, WRITE, true),
        "apply 100, processor 300"
    );
    let paused = appended(true).step((310, 310), |it| it.starved = starved);
    let paused = paused.step((311, 311), done);
    assert_eq!(
        paused.waits(312, WRITE, true),
        "log-write 10, queue 1, processor 300"
    );
}

#[test]
fn a_call_is_queued_until_a_step_has_room() {
    let full = Script::new(true).step((2, 300), |it| it.is_full = true);
    assert_eq!(full.waits(301, WRITE, false), "queue 300");
}

/// Goal: many later steps neither grow the timeline nor move an earlier event by much.
#[test]
fn thinning_keeps_the_waits_of_a_long_call() {
    let mut script = appended(true);
    for millis in 2..20_000 {
        script = script.step((millis, millis), |it| {
            it.durable = 5 + u64::from(millis > 5000)
        });
    }
    assert!(script.timeline.steps().len() <= STEPS_MAX);
    let interval = (script.at(1), script.at(20_000));
    let waits = script.timeline.waits(interval, WRITE, false);
    assert!(waits[WaitKind::LogWrite].as_millis().abs_diff(5000) < 20_000 / u128::from(RESOLUTION));
    assert_eq!(waits.cause(), WaitKind::Quorum);
}

/// Goal: a pause of the member is not attributed to the other members if it also lacks a processor
/// while it receives their replies.
#[test]
fn a_pause_counts_although_the_member_catches_up_slowly() {
    let starved = Duration::from_millis;
    let script = appended(true).step((10, 10), |it| it.durable = 6);
    let script = script.step((2010, 2010), |it| it.starved = starved(2000));
    let script = script.step((2160, 2160), |it| {
        (it.committed, it.starved) = (6, starved(2150));
    });
    let waits = script.waits(2161, WRITE, true);
    assert_eq!(waits, "log-write 9, queue 1, processor 2150");
}
