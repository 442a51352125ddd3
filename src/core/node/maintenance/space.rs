//! Decides when the NOSPACE alarm is raised and cleared.
//!
//! The limit applies to the used space, not to the size of the file, because free pages are reused.
//! A member raises its own alarm if a client request does not fit, or if the used space alone
//! reaches the quota. It clears the alarm once the used space has been low enough for
//! `ALARM_CLEAR_DELAY`. The required free space covers the largest rejected request and a share of
//! the quota, so that the alarm is not raised again at once.
//!
//! No alarm is raised while compactions by size may free space. None is raised during a
//! compaction either, or before the member has caught up after its start: the other members may
//! have freed that space long ago, and the alarm would block their writes. A rejected request
//! raises it afterwards if it still does not fit.
//!
//! The leader clears the alarm of a member that was removed or is permanently unreachable, based on
//! the size of its own store.
//!
//! After the alarm of a full store was cleared, only a request that does not fit raises it again,
//! as in etcd. This includes a put or a grant that another member has admitted.
//!
//! Invariant: alarms that were raised by a client call are never cleared automatically.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use fated_proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};

use super::REPROPOSE_INTERVAL;
use crate::{
    apply::Alarms,
    kernel::{Instant, MemberId},
    membership::Cluster,
    mutant,
    node::NodeConfig,
};

/// Time for which the used space must be low enough before the alarm is cleared.
const ALARM_CLEAR_DELAY: Duration = Duration::from_secs(2);
/// Divisor for the share of the quota that must be free before the alarm is cleared.
const FREE_SHARE: u64 = 20;
/// Divisor for the share of the quota that a rejected request can require to be free. Limited
/// because a request that never fits must not keep the alarm raised forever.
const REJECTED_SHARE: u64 = 4;
/// Number of election timeouts without a response after which a member counts as gone.
const SILENT_ELECTION_TIMEOUTS: u32 = 10;

/// State of the space check.
#[derive(Debug)]
pub struct SpaceMonitor {
    member: MemberId,
    /// Quota in bytes. Values below one mean no quota.
    quota_bytes: i64,
    auto_clear: bool,
    silence_timeout: Duration,
    /// Whether the alarm has to be raised and is not active yet.
    must_raise: bool,
    /// Cost in bytes of the largest rejected request.
    rejected_bytes: u64,
    low_since: Option<Instant>,
    /// Whether the alarm of this member was active at the last check.
    was_active: bool,
    /// Whether the alarm was cleared while the store was full, and nothing was added since.
    is_tolerated: bool,
    /// Value of `SpaceStatus::additions` at the last check.
    additions: u64,
    /// Last proposed action, and the earliest time to repeat it.
    last_proposal: Option<(AlarmAction, Instant)>,
    /// On a leader, the time since which each silent member has not responded.
    silent_since: BTreeMap<MemberId, Instant>,
}

/// Input of a space check.
#[derive(Debug)]
pub struct SpaceStatus<'a> {
    /// Current time.
    pub now: Instant,
    /// Used space of this member in bytes.
    pub live_bytes: u64,
    /// Whether the member is still catching up after its start, or a compaction is running.
    pub is_size_outdated: bool,
    /// Number of puts and lease grants that this member has applied.
    pub additions: u64,
    /// Whether compactions by size may free space.
    pub can_free_space: bool,
    /// Active alarms.
    pub alarms: &'a Alarms,
    /// Members of the cluster.
    pub cluster: &'a Cluster,
    /// Whether this member is the leader.
    pub is_leader: bool,
}

impl SpaceMonitor {
    /// Creates the state without a rejected request.
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            member: config.member,
            quota_bytes: config.quota_bytes,
            auto_clear: config.quota_alarm_clears,
            silence_timeout: config.election.saturating_mul(SILENT_ELECTION_TIMEOUTS),
            must_raise: false,
            rejected_bytes: 0,
            low_since: None,
            was_active: false,
            is_tolerated: false,
            additions: 0,
            last_proposal: None,
            silent_since: BTreeMap::new(),
        }
    }

    /// Records a rejected request. `cost` is its size in bytes.
    pub fn on_rejected(&mut self, cost: u64) {
        self.must_raise = true;
        self.rejected_bytes = self.rejected_bytes.max(cost);
    }

    /// Returns the share of the quota in percent that the used space and a request that was just
    /// rejected need. A rejected request also counts while it keeps the alarm raised, so that
    /// compactions by size continue until the alarm can be cleared. Returns zero without a quota.
    pub fn used_percent(&self, live_bytes: u64) -> u64 {
        let quota = u64::try_from(self.quota_bytes).unwrap_or(0);
        let is_counted = self.must_raise || (self.was_active && self.low_since.is_none());
        let needed = live_bytes.saturating_add(self.rejected_bytes * u64::from(is_counted));
        needed.saturating_mul(100).checked_div(quota).unwrap_or(0)
    }

    /// Updates the set of members that have not responded to the leader recently.
    pub fn update_silent_members(&mut self, silent: &BTreeSet<MemberId>, now: Instant) {
        self.silent_since.retain(|id, _| silent.contains(id));
        for id in silent {
            self.silent_since.entry(*id).or_insert(now);
        }
    }

    /// Clears the set of silent members. Called at each change of leadership.
    pub fn clear_silent_members(&mut self) {
        self.silent_since.clear();
    }

    /// Returns the change of an alarm to propose now, if any.
    pub fn poll(&mut self, status: SpaceStatus<'_>) -> Option<AlarmRequest> {
        let quota = u64::try_from(self.quota_bytes).unwrap_or(0);
        let live = status.live_bytes;
        let is_active = status.alarms.is_raised(self.member, AlarmType::Nospace);
        let is_low = quota == 0 || live.saturating_add(self.margin(quota)) < quota;
        let was_active = mem::replace(&mut self.was_active, is_active);
        let has_grown = mem::replace(&mut self.additions, status.additions) != status.additions;
        let was_cleared = !is_active && (was_active || self.is_tolerated);
        self.is_tolerated = was_cleared && !is_low && !has_grown;
        let is_full = quota > 0 && live >= quota && !status.is_size_outdated;
        self.must_raise |= is_full && !self.is_tolerated;
        let has_room = live.saturating_add(self.rejected_bytes) < quota;
        if is_active || quota == 0 || status.can_free_space || has_room {
            self.must_raise = false;
        } else if !self.must_raise {
            self.rejected_bytes = 0;
        }
        let low_since = is_low.then(|| self.low_since.unwrap_or(status.now));
        self.low_since = low_since;
        let has_lasted = |since: Instant| since.after(ALARM_CLEAR_DELAY) <= status.now;
        let request = match low_since {
            _ if self.must_raise && !status.is_size_outdated => {
                Some(self.request(AlarmAction::Activate, self.member))
            }
            Some(since) if self.auto_clear && has_lasted(since) => self
                .member_with_clearable_alarm(&status)
                .map(|id| self.request(AlarmAction::Deactivate, id)),
            Some(_) | None => None,
        };
        let action = request.as_ref()?.action();
        let is_throttled =
            |(last, retry_at): (AlarmAction, Instant)| last == action && status.now < retry_at;
        if self.last_proposal.is_some_and(is_throttled) {
            return None;
        }
        self.last_proposal = Some((action, status.now.after(REPROPOSE_INTERVAL)));
        request
    }

    /// Asserts every invariant that holds after `poll`.
    pub fn check(&self) {
        assert!(
            !self.must_raise || (self.quota_bytes > 0 && !self.was_active),
            "an alarm is due although it is active or there is no quota"
        );
        assert!(
            !self.is_tolerated || (self.low_since.is_none() && !self.was_active),
            "a full store is tolerated although it has room or an alarm"
        );
    }

    /// Returns the number of bytes that must be free below the quota before the alarm is cleared.
    fn margin(&self, quota: u64) -> u64 {
        let rejected_bytes = self.rejected_bytes.min(quota / REJECTED_SHARE);
        (quota / FREE_SHARE).max(rejected_bytes)
    }

    /// Returns a member whose alarm may be cleared by this member.
    fn member_with_clearable_alarm(&self, status: &SpaceStatus<'_>) -> Option<MemberId> {
        let is_lost = |id: &MemberId| {
            let silent = self.silent_since.get(id);
            status.cluster.get(*id).is_none()
                || silent.is_some_and(|since| since.after(self.silence_timeout) <= status.now)
        };
        let raised = status.alarms.by_members(AlarmType::Nospace);
        let own = |id: &MemberId| *id == self.member && !mutant!("alarm-never-cleared");
        raised
            .into_iter()
            .find(|id| own(id) || (status.is_leader && is_lost(id)))
    }

    fn request(&self, action: AlarmAction, member: MemberId) -> AlarmRequest {
        AlarmRequest {
            action: action as i32,
            member_id: member.get(),
            alarm: AlarmType::Nospace as i32,
        }
    }
}
