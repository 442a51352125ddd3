//! Checks that the NOSPACE alarm does not flutter: a member clears its alarm only after it has had
//! room for a while, also for the requests that it has rejected.

use fated_core::{
    kernel::{Instant, Request, effect::LogLine},
    node::Node,
};
use fated_proto::etcdserverpb::AlarmType;

use crate::{
    device::store::Store,
    observe::{Violation, guarantees::ALARMS_DO_NOT_FLUTTER},
    world::{env::Environment, hosts::member::SimMember, quota},
};

/// Minimum time with enough room before an alarm is cleared, by the member's clock.
const ROOM_NANOS_MIN: u64 = 1_500_000_000;

/// Space of one run of a member.
#[derive(Default)]
pub(super) struct AlarmMonitor {
    /// Highest cost of a request that did not fit, since the alarm was last cleared.
    rejected_bytes: u64,
    /// Costs of the requests that were rejected in this turn.
    rejected_now: Vec<u64>,
    /// Size of the committed data after the last turn, if nothing else was pending.
    live_bytes: Option<u64>,
    was_raised: bool,
    full_since: Option<Instant>,
    /// Last time at which the member had lacked room for long enough to notice it.
    full_at: Instant,
}

impl AlarmMonitor {
    pub fn on_no_space(&mut self, request: &Request) {
        self.rejected_now.extend(quota::cost(request));
    }

    pub fn on_turn(&mut self, env: &Environment, member: &SimMember, node: &Node<Store>) {
        let quota = env.plan.cluster.maintenance.quota_bytes.cast_unsigned();
        if quota == 0 {
            return;
        }
        let view = node.machine().view();
        let is_exact = view.in_flight() == 0 && view.overlay_bytes() == 0;
        let live = is_exact.then_some(member.space.1);
        let before = std::mem::replace(&mut self.live_bytes, live);
        let is_raised = node
            .machine()
            .alarms()
            .is_raised(member.id, AlarmType::Nospace);
        if std::mem::replace(&mut self.was_raised, is_raised) && !is_raised {
            (self.rejected_bytes, self.full_since) = (0, None);
        }
        // Without an applied entry in this turn, the member has rejected the request at its arrival.
        let unchanged = live
            .filter(|live| before == Some(*live) && member.view.applied == member.applied_before);
        for cost in std::mem::take(&mut self.rejected_now) {
            if unchanged.is_some_and(|live| live + cost > quota) {
                self.rejected_bytes = self.rejected_bytes.max(cost);
            }
        }
        let margin = (quota / 20).max(self.rejected_bytes.min(quota / 4));
        let now = member.clock.now(env.now());
        self.full_since = match live.is_some_and(|live| live + margin > quota) {
            true => self.full_since.or(Some(now)),
            false => None,
        };
        // A member samples its size at each heartbeat.
        if let Some(since) = self.full_since
            && since.after(2 * member.config.heartbeat) <= now
        {
            let sampled = now.as_nanos() - 2 * env.plan.cluster.heartbeat_ms * 1_000_000;
            self.full_at = Instant::from_nanos(sampled);
        }
    }

    pub fn on_log(&self, env: &mut Environment, member: &SimMember, line: &LogLine) {
        let is_own = |(_, id): &(_, String)| *id == format!("{:x}", member.id.get());
        if line.message != "clearing alarm" || !line.fields.iter().any(is_own) {
            return;
        }
        env.counters
            .hit("space: own alarm cleared after a time with room");
        let now = member.clock.now(env.now());
        if now.as_nanos() < self.full_at.as_nanos() + ROOM_NANOS_MIN {
            let message = format!(
                "{:x?} clears its alarm at {now:?}, but had no room for {} bytes at {:?}",
                member.id, self.rejected_bytes, self.full_at
            );
            env.fail(Violation::new(ALARMS_DO_NOT_FLUTTER, message));
        }
    }
}
