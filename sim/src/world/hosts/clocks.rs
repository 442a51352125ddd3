//! Checks the clock differences that members report.

use fated_core::kernel::effect::LogLine;

use super::Hosts;
use crate::{
    plan::faults::{
        Fault,
        FaultKind::{ClockJump, WallJump},
    },
    world::env::Environment,
};

/// Prefix of the log message that reports a clock difference.
const REPORT: &str = "prober found high clock drift";
/// Minimum clock difference at the time of the report, in nanoseconds. Members report differences
/// above one second, which may shrink slightly before the check because clock rates differ.
const CLOCK_DIFFERENCE_NANOS_MIN: u64 = 950_000_000;

impl Hosts {
    /// Checks that a reported peer clock really differs from the member's own, regardless of
    /// network latency.
    pub fn check_clock_report(&self, env: &mut Environment, at: usize, line: &LogLine) {
        if !line.message.starts_with(REPORT) {
            return;
        }
        env.counters.hit("clock: difference reported");
        let clock_jumps = |fault: &Fault| matches!(fault.kind, ClockJump { .. } | WallJump { .. });
        let mut fields = line.fields.iter();
        let peer = fields.find(|(name, _)| *name == "remote-peer-id");
        let peer = peer.and_then(|(_, id)| u64::from_str_radix(id, 16).ok());
        let peer = (self.members.iter()).position(|member| Some(member.id.get()) == peer);
        let Some(peer) = peer.filter(|_| !env.plan.faults.iter().any(clock_jumps)) else {
            return;
        };
        let wall = |at: usize| self.members[at].clock.wall(env.now()).as_nanos();
        let difference = wall(at).abs_diff(wall(peer));
        if difference < CLOCK_DIFFERENCE_NANOS_MIN {
            let message = format!("m{at} reports m{peer}, whose clock differs by {difference} ns");
            env.fail_guarantee("only clocks that differ are reported", message);
        }
    }
}
