//! Confirms the reason of each error that a member returns.
//!
//! The reason must have existed at some time between the arrival of the call and its rejection.
//! Other checks confirm the errors that depend on keys and leases (the history checkers), on users
//! (`client::users`), on space (`client::space`) and on load (`hosts::admission`).

use fated_core::{
    apply::is_counted,
    kernel::{ApiError, Identity, MemberId, Request},
    membership::{Cluster, Member},
    node::Node,
    requests,
};
use fated_proto::etcdserverpb::alarm_request::AlarmAction;

use super::{
    calls::{CallMonitor, MemberCondition, ReceivedCall},
    entries::EntryMonitor,
};
use crate::{
    check::users::is_auth_error,
    device::store::Store,
    observe::guarantees::{REJECTIONS_HAVE_A_REASON, WRITES_AWAIT_THEIR_DEADLINE},
    plan::circumstances::rolling::LEVEL_USERS,
    world::{env::Environment, hosts::Hosts},
};

/// Maximum size of a log entry without its request, in bytes.
const ENTRY_OVERHEAD_BYTES_MAX: usize = 128;
/// Length of the log from which on a learner that receives it has nine tenths of it.
const READY_ENTRIES_MIN: u64 = 500;

/// State of the world after the turn in which a member rejected a call.
pub(super) struct RejectionContext<'a> {
    pub hosts: &'a Hosts,
    pub at: usize,
    pub node: &'a Node<Store>,
    pub calls: &'a CallMonitor,
    pub entries: &'a EntryMonitor,
    /// Time since which the cluster is settled and all followers receive the log.
    pub replicating_since: Option<u64>,
}

impl RejectionContext<'_> {
    pub fn check(&self, env: &mut Environment, call: &ReceivedCall, error: ApiError) {
        let is_checked_elsewhere = match error {
            ApiError::NoSpace | ApiError::TooManyRequests => true,
            ApiError::Compacted | ApiError::FutureRev => {
                matches!(
                    call.request,
                    Request::Range(_) | Request::Txn(_) | Request::Compact(_)
                )
            }
            ApiError::KeyNotFound | ApiError::LeaseNotFound | ApiError::LeaseExist => {
                matches!(call.request, requests!(Kv | Lease))
            }
            _ if call.credentials.identity != Identity::Anonymous => is_auth_error(error),
            _ => {
                is_auth_error(error)
                    && matches!(call.request, Request::Auth(_) | Request::Status(_))
            }
        };
        if is_checked_elsewhere {
            return;
        }
        env.counters.hit(match call.request {
            _ if error == ApiError::ResponseTooLarge => "rejection: response too large",
            _ if error == ApiError::ResponseDropped => "rejection: response of a write dropped",
            requests!(Cluster) => "rejection: reason of a member change confirmed",
            _ => "rejection: reason of another call confirmed",
        });
        if !self.has_reason(env, call, error) {
            let message = format!("m{} returns {error:?} for {call}", self.at);
            let guarantee = match error == ApiError::Timeout && is_write(&call.request) {
                true => WRITES_AWAIT_THEIR_DEADLINE,
                false => REJECTIONS_HAVE_A_REASON,
            };
            env.fail_guarantee(guarantee, message);
        }
    }

    fn has_reason(&self, env: &Environment, call: &ReceivedCall, error: ApiError) -> bool {
        let held = |condition| self.calls.has_held(condition, call.arrived_at);
        let store = self.node.machine().store();
        match (error, &call.request) {
            (_, Request::Invalid(expected, _)) if error == *expected => true,
            (ApiError::NoLeader, _) => {
                call.credentials.require_leader && held(MemberCondition::Leaderless)
            }
            (ApiError::NotLeader, Request::MoveLeader(_)) => held(MemberCondition::NotLeader),
            (ApiError::NotSupportedForLearner, request) => {
                let is_served = matches!(request, Request::Range(range) if range.serializable)
                    || matches!(request, Request::Status(_) | requests!(Snapshot));
                held(MemberCondition::Learner) && !is_served
            }
            (ApiError::UserEmpty, _) => self.node.machine().auth().is_used(),
            (ApiError::Stopped, _) => held(MemberCondition::Stopping),
            (
                ApiError::RequestTooLarge,
                Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_),
            ) => {
                let bytes_max = self.hosts[self.at].config.request_bytes_max;
                call.request.payload_bytes() + ENTRY_OVERHEAD_BYTES_MAX > bytes_max
            }
            (ApiError::ResponseTooLarge | ApiError::ResponseDropped, request) => {
                let is_low = |name| env.plan.overload.bounds.contains_key(name);
                // Other writes can add keys between the estimate and the entry.
                let has_grown =
                    error == ApiError::ResponseDropped && store.revision() > call.revision + 1;
                is_counted(request)
                    && (is_low("TXN_READ_BYTES_MAX") || (has_grown && is_low("TXN_KEYS_MAX")))
            }
            (ApiError::TooManyKeys, request) => {
                is_counted(request) && env.plan.overload.bounds.contains_key("TXN_KEYS_MAX")
            }
            (ApiError::NotCapable, Request::Auth(_)) => {
                // Until members are connected, their versions are unknown.
                let is_old = self.hosts.iter().any(|member| member.level < LEVEL_USERS);
                is_old || !self.was_healthy(call, 0)
            }
            (ApiError::Timeout | ApiError::TimeoutDueToLeaderFail, _) => {
                self.may_time_out(env, call, error)
            }
            (ApiError::LeaderChanged, _) => !self.was_healthy(call, 0),
            (ApiError::Canceled, Request::SnapshotRead { id, .. }) => !self.calls.is_pinned(*id),
            (ApiError::Compacted, request) => {
                revision_of(request, call).is_some_and(|at| at <= store.compact_revision())
            }
            (ApiError::FutureRev, request) => {
                revision_of(request, call).is_some_and(|at| at > call.revision)
            }
            (_, Request::Downgrade(request)) => {
                // Members apply several of these entries in one turn, which is not observed.
                self.entries.version_entries_after(call.applied) > 1
                    || self.in_any_cluster(call, |cluster| {
                        rejects_downgrade(cluster, &request.version, error)
                    })
            }
            // The member list must not be older than the call. A promotion uses the leader's.
            (ApiError::MemberNotFound | ApiError::PeerUrlExist | ApiError::TooManyLearners, _)
                if self.node.machine().applied_index() < call.committed
                    && !matches!(call.request, Request::MemberPromote(_)) =>
            {
                false
            }
            (_, Request::MoveLeader(_) | requests!(Cluster)) => {
                self.in_any_cluster(call, |cluster| self.rejects_change(cluster, call, error))
            }
            (_, _) => false,
        }
    }

    /// Returns true if the cluster had been healthy for `nanos` when the call arrived, and still is.
    fn was_healthy(&self, call: &ReceivedCall, nanos: u64) -> bool {
        let since = self.replicating_since;
        since.is_some_and(|since| since + nanos < call.arrived_at)
    }

    fn may_time_out(&self, env: &Environment, call: &ReceivedCall, error: ApiError) -> bool {
        let member = &self.hosts[self.at];
        let waited = member.clock.now(env.now()).since(call.arrived_local);
        let held = |condition| self.calls.has_held(condition, call.arrived_at);
        let (limit, has_own_timer) = match call.request {
            Request::MoveLeader(_) => (2 * member.config.election, true),
            Request::Range(_) | Request::RangeChunk(_) => (member.config.call_time_to_live(), true),
            // A write that the duplicate filter skips is proposed again, unless it may be part of a
            // snapshot or its member is removed.
            _ if is_write(&call.request) => (
                member.config.call_time_to_live(),
                !held(MemberCondition::InstallsSnapshot) && !held(MemberCondition::Stopping),
            ),
            // Other calls can also time out at the leader.
            _ => (member.config.call_time_to_live(), false),
        };
        // Calls of users can wait for the read barrier of an earlier call.
        let has_own_timer = has_own_timer && !self.node.machine().auth().is_used();
        let is_exact = error == ApiError::Timeout || held(MemberCondition::Leaderless);
        (waited >= limit && (is_exact || !has_own_timer))
            || (!has_own_timer && !self.was_healthy(call, 0))
    }

    /// Returns true if a member list that may have decided the call has the property.
    fn in_any_cluster(&self, call: &ReceivedCall, property: impl Fn(&Cluster) -> bool) -> bool {
        let mut clusters = self.hosts.observer().roster.since(call.applied);
        // A member that joins has an empty list until it receives a snapshot.
        let is_empty = call.applied.is_zero() && property(&Cluster::default());
        is_empty || property(self.node.machine().cluster()) || clusters.any(property)
    }

    fn rejects_change(&self, cluster: &Cluster, call: &ReceivedCall, error: ApiError) -> bool {
        let (id, urls) = match &call.request {
            Request::MemberAdd(add) => (0, &add.peer_ur_ls[..]),
            Request::MemberUpdate(update) => (update.id, &update.peer_ur_ls[..]),
            Request::MemberRemove(remove) => (remove.id, &[][..]),
            Request::MemberPromote(promote) => (promote.id, &[][..]),
            Request::MoveLeader(transfer) => (transfer.target_id, &[][..]),
            _ => return false,
        };
        let (id, config) = (MemberId::new(id), &self.hosts[self.at].config);
        let is_voter = cluster.get(id).is_some_and(|member| !member.learner);
        let count = |has: fn(&Member) -> bool| cluster.members().filter(|one| has(one)).count();
        let voters = count(|member| !member.learner);
        match error {
            ApiError::MemberNotFound => {
                !matches!(call.request, Request::MemberAdd(_)) && cluster.get(id).is_none()
            }
            ApiError::MemberBadUrls => urls.iter().any(|url| url.contains("bad")),
            ApiError::MemberNotLearner => is_voter,
            ApiError::BadLeaderTransferee => !is_voter,
            ApiError::PeerUrlExist | ApiError::MemberExist => {
                let others = cluster.members().filter(|member| member.id != id);
                others
                    .flat_map(|member| &member.peer_urls)
                    .any(|url| urls.contains(url))
            }
            ApiError::TooManyLearners => count(|member| member.learner) >= config.learners_max,
            ApiError::MemberNotEnoughStarted => {
                let unstarted = count(|member| !member.learner && member.name.is_empty());
                voters == 0
                    || (is_voter && voters == 1)
                    || (config.strict_reconfig && unstarted > 0)
            }
            ApiError::Unhealthy => {
                let health_nanos = config.health_interval.as_millis() as u64 * 1_100_000;
                // A change that waits for another one until its deadline has the same error.
                !self.was_healthy(call, health_nanos * u64::from(config.strict_reconfig))
            }
            ApiError::LearnerNotReady => {
                !self.was_healthy(call, 0) || call.applied.get() < READY_ENTRIES_MIN
            }
            _ => false,
        }
    }
}

/// Returns true if a member proposes the request at once, and resends it if it may be lost.
fn is_write(request: &Request) -> bool {
    match request {
        Request::Put(_) | Request::DeleteRange(_) => true,
        Request::Alarm(alarm) => alarm.action() != AlarmAction::Get,
        _ => false,
    }
}

fn rejects_downgrade(cluster: &Cluster, target: &str, error: ApiError) -> bool {
    let below = cluster
        .cluster_version()
        .and_then(|version| version.one_below());
    match error {
        ApiError::ClusterVersionUnavailable => cluster.cluster_version().is_none(),
        ApiError::InvalidDowngradeTargetVersion => below != target.parse().ok(),
        ApiError::DowngradeInProcess => cluster.downgrade().is_some(),
        ApiError::NoInflightDowngrade => cluster.downgrade().is_none(),
        _ => false,
    }
}

/// Returns the revision that may fail a request. For the newest one, it is the earliest possible.
fn revision_of(request: &Request, call: &ReceivedCall) -> Option<i64> {
    let revision = match request {
        // It selects the newest revision when it begins, and then delays compactions.
        Request::HashKv(hash) if hash.revision == 0 => return None,
        Request::HashKv(hash) => hash.revision,
        Request::RangeChunk(chunk) => chunk.request.revision,
        Request::Revision(request) => request.revision,
        _ => return None,
    };
    Some(if revision > 0 {
        revision
    } else {
        call.revision
    })
}
