//! Checks that the NOSPACE alarm does not flutter: a member clears its alarm only after it has had
//! room for a while, also for the requests that it has rejected. With compactions by size, it
//! raises the alarm only after the old history is compacted.

use fated_core::{
    kernel::{Instant, Request, effect::LogLine},
    node::Node,
};
use fated_proto::etcdserverpb::AlarmType;

use crate::{
    device::store::Store,
    observe::guarantees::{ALARMS_DO_NOT_FLUTTER, NOTHING_WAITS},
    world::{env::Environment, hosts::member::SimMember, quota},
};

/// Minimum time with enough room before an alarm is cleared, by the member's clock.
const ROOM_NANOS_MIN: u64 = 1_500_000_000;

/// Time from a rejection to the alarm. Covers a lost proposal.
const RAISE_NANOS_MAX: u64 = 3_000_000_000;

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
    /// Time of a rejection for which the alarm is not yet raised, and no room was freed.
    due_since: Option<u64>,
    full_since: Option<Instant>,
    /// Last time at which the member had lacked room for long enough to notice it.
    full_at: Instant,
    /// Whether the member has proposed its alarm in this turn.
    is_raising: bool,
    /// Whether a compaction was running after the last turn.
    was_compacting: bool,
    /// A revision of the member with its time, and the time by which the member has sampled it.
    aging: Option<(i64, Instant, Option<Instant>)>,
    /// Revision that the member must regard as older than the minimum retention.
    old_revision: i64,
    /// Times at which the member has announced a compaction by size since the last compaction.
    announced_at: Vec<u64>,
    compacted: i64,
}

impl AlarmMonitor {
    pub fn on_no_space(&mut self, request: &Request) {
        self.rejected_now.extend(quota::cost(request));
    }

    /// Checks that the member raises no alarm while it has history that is old enough.
    fn check_old_history(&mut self, env: &mut Environment, member: &SimMember, node: &Node<Store>) {
        let Some(keep) = member.config.size_compaction_keep else {
            return;
        };
        let (store, now) = (node.machine().store(), member.clock.now(env.now()));
        let compacted = store.compact_revision();
        if std::mem::replace(&mut self.compacted, compacted) != compacted {
            self.announced_at.clear();
        }
        let is_compacting = store.compaction_running();
        let was_compacting = std::mem::replace(&mut self.was_compacting, is_compacting);
        let has_history = (was_compacting && is_compacting) || compacted.max(1) < self.old_revision;
        if std::mem::take(&mut self.is_raising) && has_history {
            let (id, old) = (member.id, self.old_revision);
            let message =
                format!("{id:x?} raises its alarm at {compacted}, but {old} is old or it compacts");
            env.fail_guarantee("old history raises no alarm", message);
        }
        let (revision, since, sampled) = self.aging.get_or_insert((store.revision(), now, None));
        // Samples are taken at heartbeats.
        if since.after(keep / 10 + 2 * member.config.heartbeat) < now {
            sampled.get_or_insert(now);
        }
        if sampled.is_some_and(|sampled| sampled.after(keep) <= now) {
            (self.old_revision, self.aging) = (*revision, None);
        }
    }

    pub fn on_turn(&mut self, env: &mut Environment, member: &SimMember, node: &Node<Store>) {
        // With compactions by size, a rejected request may wait for them and cause no alarm.
        let is_for_alarm = member.config.size_compaction_keep.is_none() || self.was_raised;
        self.check_old_history(env, member, node);
        let quota = env.plan.cluster.maintenance.quota_bytes.cast_unsigned();
        if quota == 0 {
            return;
        }
        let live = super::calls::is_stored(node).then_some(member.space.1);
        let before = std::mem::replace(&mut self.live_bytes, live);
        let is_raised = node
            .machine()
            .alarms()
            .is_raised(member.id, AlarmType::Nospace);
        let was_raised = std::mem::replace(&mut self.was_raised, is_raised);
        if was_raised && !is_raised {
            (self.rejected_bytes, self.full_since) = (0, None);
        }
        // Without an applied entry in this turn, the member has rejected the request at its arrival.
        let unchanged = live
            .filter(|live| before == Some(*live) && member.view.applied == member.applied_before);
        for cost in std::mem::take(&mut self.rejected_now) {
            if is_for_alarm && unchanged.is_some_and(|live| live + cost > quota) {
                self.rejected_bytes = self.rejected_bytes.max(cost);
                self.due_since.get_or_insert(env.now());
            }
        }
        if self
            .due_since
            .take_if(|_| is_raised || was_raised)
            .is_some()
        {
            env.counters.hit("space: alarm followed a rejection");
        }
        let has_room = member.space.1 + self.rejected_bytes < quota;
        self.due_since.take_if(|_| has_room);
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

    /// Checks that a rejection raises the alarm in a cluster that is settled from `since` on.
    pub fn check_raised(&self, env: &mut Environment, at: usize, since: Option<u64>) {
        if let Some((due, since)) = self.due_since.zip(since)
            && env.now() > due.max(since) + RAISE_NANOS_MAX
        {
            let message = format!("m{at} had no space at {due}, and has no alarm");
            env.fail_guarantee(NOTHING_WAITS, message);
        }
        // Single proposals may be lost.
        if let Some((announced, since)) = self.announced_at.iter().nth_back(3).zip(since)
            && *announced > since
        {
            let message = format!("m{at} has announced compactions since {announced}");
            env.fail_guarantee(NOTHING_WAITS, message);
        }
    }

    pub fn on_log(&mut self, env: &mut Environment, member: &SimMember, line: &LogLine) {
        let is_own = |(_, id): &(_, String)| *id == format!("{:x}", member.id.get());
        let announces = line.message.starts_with("proposing a compaction, because");
        self.announced_at.extend(announces.then(|| env.now()));
        self.is_raising |= line.message == "raising alarm" && line.fields.iter().any(is_own);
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
            env.fail_guarantee(ALARMS_DO_NOT_FLUTTER, message);
        }
    }
}
