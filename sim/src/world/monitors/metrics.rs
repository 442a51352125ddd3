//! Compares the metrics of a member with its state, with the committed log, and with its effects.

use std::collections::BTreeMap;

use fated_core::{
    kernel::{Effect, Response, metric::MetricValue},
    node::Node,
};

use crate::{
    device::store::Store,
    observe::guarantees::METRICS_ARE_TRUE,
    world::{client::Clients, env::Environment, hosts::Hosts},
};

const POLL_NANOS: u64 = 3_000_000_000;
const REQUESTS: &str = "server_request_duration_seconds";
const APPLIES: &str = "server_apply_duration_seconds";
const GRANTED: &str = "debugging_lease_granted_total";
const REVOKED: &str = "debugging_lease_revoked_total";

/// Counts of one run of a member. Names of metrics lack the prefix `etcd_`.
#[derive(Default)]
pub(super) struct MetricMonitor {
    poll_at: u64,
    /// Lowest value that the effects so far imply for each metric.
    minimums: BTreeMap<&'static str, u64>,
    /// Revision and metrics at the last poll, unless a snapshot was installed since.
    last: Option<(i64, BTreeMap<&'static str, u64>)>,
}

impl MetricMonitor {
    pub fn on_effect(&mut self, effect: &Effect) {
        let names: &[_] = match effect {
            Effect::Reply { result: Ok(it), .. } => match it {
                Response::Put(_) => &[REQUESTS, APPLIES],
                Response::Range(_) | Response::EncodedRange(_) => &[
                    REQUESTS,
                    "mvcc_range_total",
                    "server_range_duration_seconds",
                ],
                Response::DeleteRange(_) => &[REQUESTS, APPLIES, "mvcc_delete_total"],
                Response::Txn(_) | Response::EncodedTxn(_) => &[REQUESTS, "mvcc_txn_total"],
                Response::LeaseGrant(_) => &[GRANTED, "debugging_lease_ttl_total"],
                Response::LeaseRevoke(_) => &[REVOKED],
                Response::Hash(_) => &["mvcc_hash_duration_seconds"],
                Response::HashKv(_) => &["mvcc_hash_rev_duration_seconds"],
                _ => &[],
            },
            Effect::Log(line) => match &*line.message {
                "sent database snapshot" => &[
                    "network_snapshot_send_success",
                    "network_snapshot_send_total_duration_seconds",
                ],
                "finished scheduled compaction" => &[
                    "debugging_mvcc_db_compaction_total_duration_milliseconds",
                    "debugging_mvcc_db_compaction_pause_duration_milliseconds",
                ],
                "applied snapshot" => {
                    self.last = None;
                    &[]
                }
                _ => &[],
            },
            _ => &[],
        };
        (names.iter()).for_each(|name| *self.minimums.entry(name).or_default() += 1);
    }

    pub fn on_turn(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        clients: &mut Clients,
        at: usize,
        node: &Node<Store>,
    ) {
        let (member, machine, store) = (&hosts[at], node.machine(), node.machine().store());
        if env.now() < self.poll_at || machine.has_unfinished_entry() {
            return;
        }
        self.poll_at = env.now() + POLL_NANOS;
        // These two have no series while there is no version and no alarm.
        let mut values = BTreeMap::from([("cluster_version", 0), ("debugging_server_alarms", 0)]);
        for metric in node.metrics() {
            *values
                .entry(metric.name.trim_start_matches("etcd_"))
                .or_default() += match metric.value {
                MetricValue::Gauge(value) | MetricValue::Counter(value) => value,
                MetricValue::Histogram(values) => values.counts().iter().sum(),
            };
        }
        let (number, revision) = (|it: i64| it.max(0).cast_unsigned(), store.revision());
        let mut exact = vec![
            ("server_id", 1),
            ("server_has_leader", member.leader.is_some().into()),
            ("server_is_leader", member.is_leader.into()),
            ("server_is_learner", node.raft().is_learner().into()),
            ("server_proposals_committed_total", member.view.commit.get()),
            ("server_proposals_applied_total", member.view.applied.get()),
            (
                "server_quota_backend_bytes",
                number(member.config.quota_bytes),
            ),
            (
                "cluster_version",
                machine.cluster().cluster_version().is_some().into(),
            ),
            (
                "debugging_server_alarms",
                machine.alarms().list(0).len() as u64,
            ),
            ("debugging_auth_revision", machine.auth().revision()),
            ("debugging_mvcc_current_revision", number(revision)),
            (
                "debugging_mvcc_compact_revision",
                number(store.compact_revision()),
            ),
            (
                "debugging_mvcc_keys_total",
                store.count(b"\0", b"\0", 0).unwrap_or(0),
            ),
            (
                "debugging_mvcc_watch_stream_total",
                node.watch_counters().streams as u64,
            ),
            (
                "fated_member_refilling",
                node.raft().amnesia().is_some().into(),
            ),
        ];
        exact.extend((node.inflight_load().calls == 0).then_some(("server_proposals_pending", 0)));
        // An installation ends with a completed disk operation.
        let is_idle = member.io_queues.values().all(|queue| !queue.is_busy());
        exact.extend(is_idle.then_some(("server_snapshot_apply_in_progress_total", 0)));
        values.insert("leases", member.leases as u64);
        if let Some((before, last)) = &self.last {
            let ever_held = |it: &BTreeMap<&str, u64>| it["leases"] + it[REVOKED];
            let (puts, bytes) = clients.expected_state(hosts).puts(*before, revision);
            let added = [
                ("mvcc_put_total", puts),
                (GRANTED, ever_held(&values) - ever_held(last)),
                ("debugging_mvcc_total_put_size_in_bytes", bytes),
            ];
            exact.extend(added.map(|(name, count)| (name, last.get(name).unwrap_or(&0) + count)));
        }
        let value = |name: &str| values.get(name).copied();
        let wrong = exact.into_iter().find(|it| value(it.0) != Some(it.1));
        let mut minimums = self.minimums.iter().map(|(name, least)| (*name, *least));
        let low = minimums.find(|(name, least)| value(name) < Some(*least));
        if let Some((name, expected)) = wrong.or(low) {
            let message = format!("m{at} has {:?} for {name}, not {expected}", value(name));
            env.fail_guarantee(METRICS_ARE_TRUE, message);
        }
        self.last = Some((revision, values));
    }
}
