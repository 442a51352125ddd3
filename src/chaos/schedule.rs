//! The kinds of faults, and the schedule that assigns them to requests.
//!
//! Requests are counted over all members, separately for each [`Trigger`]. A fault starts at an
//! ordinal and not at a time, so that a short run has faults too and a sequential client has the
//! same ones in each run. The gaps grow, so that faults do not dominate a long run.
//!
//! Invariant: the schedule depends only on the seed, the kinds and the rate.

use std::{collections::BTreeSet, fmt, time::Duration};

use fated_core::kernel::Entropy;

/// Number of members.
pub(crate) const MEMBERS: usize = 3;
/// Number of faults of one trigger after which the mean gap has grown by its initial length.
const GAP_GROWTH_FAULTS: f64 = 10.0;

/// Defines the kinds, one row for each: variant, group, name, weight for each trigger, range of the
/// duration in milliseconds, and description.
macro_rules! fault_kinds {
    ($($kind:ident $group:literal $name:literal $weights:tt $millis:tt $text:literal)*) => {
        /// A behavior that clients of a correct etcd may observe.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub(crate) enum FaultKind { $($kind,)* }

        impl FaultKind {
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            pub fn group(self) -> &'static str {
                match self { $(Self::$kind => $group,)* }
            }

            pub fn name(self) -> &'static str {
                match self { $(Self::$kind => $name,)* }
            }

            pub fn description(self) -> &'static str {
                match self { $(Self::$kind => $text,)* }
            }

            fn weights(self) -> [usize; Trigger::ALL.len()] {
                match self { $(Self::$kind => $weights,)* }
            }

            pub fn millis(self) -> (u64, u64) {
                match self { $(Self::$kind => $millis,)* }
            }
        }
    };
}

// Renewals also start faults of the leader, because an idle client sends nothing else. Pauses,
// partitions and stalls last longer than the election timeout of one second. Kinds without a
// weight are only aimed, never drawn.
fault_kinds! {
    LeaderKill "leader" "leader-kill" [2, 0, 1, 0] (300, 1500)
        "the leader ends abruptly and restarts"
    LeaderPause "leader" "leader-pause" [1, 0, 1, 0] (2000, 3000)
        "the leader freezes, with open connections"
    LeaderIsolate "leader" "leader-isolate" [1, 0, 1, 0] (2000, 4000)
        "the leader reaches clients, but no other member"
    DiskSlow "disk" "disk-slow" [1, 0, 0, 0] (500, 2000)
        "each log write of each member takes 100 ms longer"
    DiskStall "disk" "disk-stall" [1, 0, 0, 0] (1500, 3000)
        "the log writes of the leader hang"
    LostResponse "timeout" "lost-response" [0, 4, 0, 0] (50, 300)
        "a write is applied, and times out"
    LostRequest "timeout" "lost-request" [0, 1, 0, 0] (50, 300)
        "a write is not applied, and times out"
    RequestDelay "timeout" "request-delay" [0, 0, 0, 0] (1000, 1000)
        "a request arrives late"
    ConnectionReset "connection" "connection-reset" [3, 0, 0, 0] (0, 0)
        "a call is executed, and its connection is reset"
    LeaseExpire "lease" "lease-expire" [0, 0, 12, 0] (0, 0)
        "renewals of a lease are delayed until it has expired"
    ClientPause "lease" "client-pause" [0, 0, 0, 0] (1000, 1000)
        "a call and the renewals of its client wait until its lease has expired"
    ClientSuspend "lease" "client-suspend" [0, 0, 0, 0] (1000, 1000)
        "the same for a client whose clock stops, so its lease ends at once"
    WatchCancel "watch" "watch-cancel" [0, 0, 0, 1] (0, 0)
        "a watch stream ends with an error before an event"
    WatchCompact "watch" "watch-compact" [0, 0, 0, 1] (1000, 2000)
        "a watch lags, and a compaction cancels it if writes follow"
    TooManyRequests "error" "too-many-requests" [0, 2, 0, 0] (0, 0)
        "a write is rejected with `too many requests`"
    NoLeader "error" "no-leader" [2, 0, 0, 0] (0, 0)
        "`no leader` if the call requires a leader, else a timeout"
    Unavailable "error" "unavailable" [2, 0, 0, 0] (0, 0)
        "`leader changed` for a read, `server stopped` for a write"
    MemberReplace "member" "member-replace" [1, 0, 0, 0] (300, 1000)
        "a new member replaces one, at the same client URL"
}

/// A class of requests or responses that are counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Trigger {
    /// Writes and linearizable reads of keys and leases.
    Call,
    /// The writes among the calls.
    Write,
    /// Lease renewals. Timers send them, so they would shift the ordinals of the calls.
    Renewal,
    /// Watch responses with events.
    Delivery,
}

impl Trigger {
    const ALL: [Self; 4] = [Self::Call, Self::Write, Self::Renewal, Self::Delivery];

    fn name(self) -> &'static str {
        match self {
            Self::Call => "call",
            Self::Write => "write",
            Self::Renewal => "renewal",
            Self::Delivery => "watch response",
        }
    }

    /// Returns the factor for the rate. Renewals are rare, and writes are counted twice.
    fn rate_factor(self) -> f64 {
        match self {
            Self::Call | Self::Delivery => 1.0,
            Self::Write => 0.75,
            Self::Renewal => 2.0,
        }
    }
}

/// One entry of the schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ScheduledFault {
    pub trigger: Trigger,
    /// Count of the trigger at which the fault starts, from 1.
    pub ordinal: u64,
    pub kind: FaultKind,
    pub duration: Duration,
    /// Index of the target, for a fault that depends on neither a role nor a call.
    pub member: usize,
}

impl fmt::Display for ScheduledFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (trigger, name) = (self.trigger.name(), self.kind.name());
        write!(f, "{trigger} {}: {name}", self.ordinal)?;
        match self.duration.as_millis() {
            0 => Ok(()),
            millis => write!(f, " ({millis} ms)"),
        }
    }
}

/// The endless sequence of faults of a run, and the position in it.
pub(crate) struct FaultSchedule {
    sequences: [std::iter::Peekable<TriggerSequence>; Trigger::ALL.len()],
    counts: [u64; Trigger::ALL.len()],
}

impl FaultSchedule {
    /// Creates the schedule. `rate` is a positive percentage.
    pub fn new(seed: u64, kinds: &BTreeSet<FaultKind>, rate: f64) -> Self {
        let sequences = Trigger::ALL.map(|trigger| {
            let copies = |kind: &FaultKind| vec![*kind; kind.weights()[trigger as usize]];
            let sequence = TriggerSequence {
                trigger,
                entropy: Entropy::from_seed(seed).fork(trigger.name()),
                pool: kinds.iter().flat_map(copies).collect(),
                initial_gap: 100.0 / (rate * trigger.rate_factor()),
                drawn: 0,
                ordinal: 0,
            };
            sequence.peekable()
        });
        let counts = Default::default();
        Self { sequences, counts }
    }

    /// Counts one occurrence of a trigger, and returns the fault that starts with it.
    pub fn advance(&mut self, trigger: Trigger) -> Option<ScheduledFault> {
        let count = &mut self.counts[trigger as usize];
        *count += 1;
        self.sequences[trigger as usize].next_if(|fault| fault.ordinal == *count)
    }

    /// Returns the faults with the lowest ordinals.
    pub fn first(self, count: usize) -> Vec<ScheduledFault> {
        let sequences = self.sequences.into_iter();
        let mut faults = Vec::from_iter(sequences.flat_map(|sequence| sequence.take(count)));
        faults.sort_by_key(|fault| fault.ordinal);
        faults.truncate(count);
        faults
    }
}

/// Draws the faults of one trigger, with ascending ordinals.
struct TriggerSequence {
    trigger: Trigger,
    entropy: Entropy,
    /// Enabled kinds, each as often as its weight.
    pool: Vec<FaultKind>,
    initial_gap: f64,
    drawn: u32,
    ordinal: u64,
}

impl Iterator for TriggerSequence {
    type Item = ScheduledFault;

    fn next(&mut self) -> Option<ScheduledFault> {
        if self.pool.is_empty() {
            return None;
        }
        let mean_gap = self.initial_gap * (1.0 + f64::from(self.drawn) / GAP_GROWTH_FAULTS);
        let gap_max = (2.0 * mean_gap - 1.0).max(1.0) as u64;
        self.drawn += 1;
        self.ordinal += self.entropy.between(1, gap_max);
        let kind = self.pool[self.entropy.below(self.pool.len() as u64) as usize];
        let (low, high) = kind.millis();
        Some(ScheduledFault {
            trigger: self.trigger,
            ordinal: self.ordinal,
            kind,
            duration: Duration::from_millis(self.entropy.between(low, high)),
            member: self.entropy.below(MEMBERS as u64) as usize,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(seed: u64) -> FaultSchedule {
        FaultSchedule::new(seed, &FaultKind::ALL.iter().copied().collect(), 10.0)
    }

    #[test]
    fn the_seed_determines_the_schedule() {
        let faults = schedule(7).first(1000);
        assert_eq!(faults, schedule(7).first(1000));
        assert_ne!(faults, schedule(8).first(1000));
        let kinds = BTreeSet::from_iter(faults.iter().map(|fault| fault.kind));
        let drawn = FaultKind::ALL
            .iter()
            .filter(|kind| kind.weights() != [0; 4]);
        assert_eq!(kinds, drawn.copied().collect());
    }

    /// Goal: a run has the printed faults, however many renewals arrive between its calls.
    #[test]
    fn renewals_do_not_shift_the_faults_of_calls() {
        let mut printed = schedule(3).first(1000);
        printed.retain(|fault| fault.trigger == Trigger::Call && fault.ordinal <= 200);
        assert!(printed.len() > 5);
        for renewals in 0..3 {
            let mut running = schedule(3);
            let started = (0..200).filter_map(|_| {
                for _ in 0..renewals {
                    running.advance(Trigger::Renewal);
                }
                running.advance(Trigger::Call)
            });
            assert_eq!(Vec::from_iter(started), printed);
        }
    }
}
