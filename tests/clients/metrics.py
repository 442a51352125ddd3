#!/usr/bin/env python3
"""Compares /metrics of a running cluster of three members with what dashboards and alerts need.

Prometheus's own text parser reads the pages of all members, which must pass three checks:
- All series that the standard dashboard and alert rules select exist, with their labels.
- The values that must change under load do, and no others.
- Every metric family of a real etcd exists with the same type, labels and bucket bounds.
The exit code is 1 if a check fails.
"""
import argparse
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request

from launcher import CLIENTS, ROOT, Member, form_cluster

PYTHON = CLIENTS / "venv" / "bin" / "python"
if PYTHON.exists() and pathlib.Path(sys.prefix).resolve() != (CLIENTS / "venv").resolve():
    os.execv(PYTHON, [str(PYTHON), __file__, *sys.argv[1:]])

from ports import free_port
from prometheus_client.parser import text_string_to_metric_families

# Families that the dashboard and alert rules of etcd's contrib/mixin select, with the labels that
# they filter or group by.
DASHBOARD = {
    "etcd_server_has_leader": set(),
    "etcd_server_leader_changes_seen_total": set(),
    "etcd_server_proposals_committed_total": set(),
    "etcd_server_proposals_applied_total": set(),
    "etcd_server_proposals_pending": set(),
    "etcd_server_proposals_failed_total": set(),
    "grpc_server_started_total": {"grpc_type", "grpc_service", "grpc_method"},
    "grpc_server_handled_total": {"grpc_type", "grpc_service", "grpc_method", "grpc_code"},
    "grpc_server_handling_seconds": {"grpc_type", "grpc_service", "grpc_method"},
    "etcd_mvcc_db_total_size_in_bytes": set(),
    "etcd_mvcc_db_total_size_in_use_in_bytes": set(),
    "etcd_server_quota_backend_bytes": set(),
    "etcd_disk_wal_fsync_duration_seconds": set(),
    "etcd_disk_backend_commit_duration_seconds": set(),
    "etcd_network_client_grpc_received_bytes_total": set(),
    "etcd_network_client_grpc_sent_bytes_total": set(),
    "etcd_network_peer_received_bytes_total": {"From"},
    "etcd_network_peer_sent_bytes_total": {"To"},
    "etcd_network_peer_sent_failures_total": {"To"},
    "etcd_network_peer_round_trip_time_seconds": {"To"},
    "process_resident_memory_bytes": set(),
}

# Further families in common use, with their labels. They are listed here because the reference etcd
# may lack them or their labels.
WIDELY_USED = {
    "etcd_server_is_leader": set(),
    "etcd_server_is_learner": set(),
    "etcd_server_id": {"server_id"},
    "etcd_server_version": {"server_version"},
    "etcd_server_slow_apply_total": set(),
    "etcd_server_slow_read_indexes_total": set(),
    "etcd_server_read_indexes_failed_total": set(),
    "etcd_server_heartbeat_send_failures_total": set(),
    "etcd_server_healthcheck": {"type", "name"},
    "etcd_server_healthchecks_total": {"type", "name", "status"},
    "etcd_server_health_success": set(),
    "etcd_server_health_failures": set(),
    "etcd_server_apply_duration_seconds": {"version", "op", "success"},
    "etcd_server_range_duration_seconds": {"success"},
    "etcd_server_request_duration_seconds": {"type", "success"},
    "etcd_server_client_requests_total": {"type", "client_api_version"},
    "etcd_server_feature_enabled": {"name", "stage"},
    "etcd_server_learner_promote_successes": set(),
    "etcd_server_snapshot_apply_in_progress_total": set(),
    "etcd_cluster_version": {"cluster_version"},
    "etcd_disk_defrag_inflight": set(),
    "etcd_disk_backend_defrag_duration_seconds": set(),
    "etcd_disk_backend_snapshot_duration_seconds": set(),
    "etcd_disk_wal_write_bytes_total": set(),
    "etcd_disk_wal_write_duration_seconds": set(),
    "etcd_network_active_peers": {"Local", "Remote"},
    "etcd_network_known_peers": {"Local", "Remote"},
    "etcd_network_server_stream_failures_total": {"Type", "API"},
    "etcd_snap_fsync_duration_seconds": set(),
    "etcd_snap_db_fsync_duration_seconds": set(),
    "etcd_snap_db_save_total_duration_seconds": set(),
    "etcd_mvcc_put_total": set(),
    "etcd_mvcc_delete_total": set(),
    "etcd_mvcc_txn_total": set(),
    "etcd_mvcc_range_total": set(),
    "etcd_debugging_mvcc_keys_total": set(),
    "etcd_debugging_mvcc_current_revision": set(),
    "etcd_debugging_mvcc_compact_revision": set(),
    "etcd_debugging_mvcc_events_total": set(),
    "etcd_debugging_mvcc_pending_events_total": set(),
    "etcd_debugging_mvcc_slow_watcher_total": set(),
    "etcd_debugging_mvcc_watcher_total": set(),
    "etcd_debugging_mvcc_watch_stream_total": set(),
    "etcd_debugging_mvcc_db_compaction_keys_total": set(),
    "etcd_debugging_mvcc_db_compaction_last": set(),
    "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds": set(),
    "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds": set(),
    "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds": set(),
    "etcd_debugging_mvcc_total_put_size_in_bytes": set(),
    "etcd_debugging_lease_granted_total": set(),
    "etcd_debugging_lease_revoked_total": set(),
    "etcd_debugging_lease_renewed_total": set(),
    "etcd_debugging_lease_ttl_total": set(),
    "etcd_debugging_server_lease_expired_total": set(),
    "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds": set(),
    "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds": set(),
    "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds": set(),
    "etcd_debugging_server_watch_send_loop_progress_duration_seconds": set(),
    "etcd_debugging_auth_revision": set(),
    "os_fd_used": set(),
    "os_fd_limit": set(),
}

# Families that only etcd has, with the reason. A trailing star matches any suffix.
NOT_HERE = {
    "go_*": "there is no Go runtime",
    "promhttp_*": "counts the library that serves the page",
    "etcd_server_go_version": "there is no Go runtime",
    "etcd_debugging_store_*": "counts the store of the v2 API",
    "etcd_debugging_disk_backend_commit_*": "phases of a bbolt commit",
    "etcd_debugging_snap_*": "files of the v2 store",
    "process_virtual_memory_max_bytes": "the process library does not tell it",
    "process_network_*": "the process library does not tell it",
    "etcd_grpc_proxy_*": "there is no proxy",
    "etcd_debugging_mvcc_range_total": "only an etcd before 3.7 has it, beside etcd_mvcc_range_total",
}

# Labeled families that have no series until a certain event.
ON_EVENT = {
    "etcd_debugging_server_alarms",
    "etcd_server_learner_promote_failures",
    "etcd_network_snapshot_send_success",
    "etcd_network_snapshot_send_failures",
    "etcd_network_snapshot_send_inflights_total",
    "etcd_network_snapshot_send_total_duration_seconds",
    "etcd_network_snapshot_receive_success",
    "etcd_network_snapshot_receive_failures",
    "etcd_network_snapshot_receive_inflights_total",
    "etcd_network_snapshot_receive_total_duration_seconds",
    "etcd_network_peer_received_failures_total",
}

# Metrics that the test load must change on the member that receives it.
MOVES = [
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_applied_total",
    "etcd_mvcc_put_total",
    "etcd_mvcc_delete_total",
    "etcd_mvcc_txn_total",
    "etcd_mvcc_range_total",
    "etcd_debugging_mvcc_keys_total",
    "etcd_debugging_mvcc_current_revision",
    "etcd_debugging_mvcc_compact_revision",
    "etcd_debugging_mvcc_events_total",
    "etcd_debugging_mvcc_total_put_size_in_bytes",
    "etcd_debugging_mvcc_db_compaction_keys_total",
    "etcd_debugging_mvcc_db_compaction_last",
    "etcd_debugging_lease_granted_total",
    "etcd_debugging_lease_revoked_total",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_disk_wal_write_bytes_total",
    "etcd_server_health_success",
]
MOVES_COUNT = [
    "etcd_disk_wal_fsync_duration_seconds",
    "etcd_disk_wal_write_duration_seconds",
    "etcd_disk_backend_commit_duration_seconds",
    "etcd_disk_backend_defrag_duration_seconds",
    "etcd_disk_backend_snapshot_duration_seconds",
    "etcd_server_apply_duration_seconds",
    "etcd_server_range_duration_seconds",
    "etcd_server_request_duration_seconds",
    "etcd_network_peer_round_trip_time_seconds",
    "etcd_mvcc_hash_rev_duration_seconds",
    "etcd_debugging_lease_ttl_total",
    "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
    "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
    "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
    "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
    "grpc_server_handling_seconds",
]
PUTS = 200


class Failures(list):
    def expect(self, holds, message):
        if not holds:
            self.append(message)
            print(f"FAILED {message}", flush=True)


class Cluster:
    """A cluster of three members of one binary, with separate ports for metrics."""

    def __init__(self, binary, home):
        self.figures = [free_port() for _ in range(3)]
        flags = ["--initial-cluster-token=metrics", "--metrics=extensive"]
        self.members = [Member(binary, home, f"m{n}", [*flags, f"--listen-metrics-urls=http://127.0.0.1:{port}"])
                        for n, port in enumerate(self.figures)]
        self.clients = [member.port for member in self.members]
        form_cluster(self.members)

    def start(self):
        for member in self.members:
            member.start()
        for port in self.clients:
            wait(lambda port=port: get(port, "/health")[0] == 200, "a member is not healthy in time")


def wait(holds, message, seconds=60):
    end = time.monotonic() + seconds
    while True:
        if holds():
            return
        if time.monotonic() > end:
            raise SystemExit(message)
        time.sleep(0.1)


def get(port, path):
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as answer:
            return answer.status, answer.read().decode(), answer.headers
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode(), error.headers
    except OSError:
        return 0, "", {}


def parse(text):
    """Returns the families by their original names: the parser removes `_total` from the names of
    counters."""
    types = {}
    for line in text.splitlines():
        if line.startswith("# TYPE "):
            _, _, name, kind = line.split(" ")
            if name in types:
                raise ValueError(f"{name} stands twice")
            types[name] = kind
    families = {}
    for family in text_string_to_metric_families(text):
        name = family.name
        if family.type == "counter" and f"{name}_total" in types:
            name += "_total"
        if family.type != types[name]:
            raise ValueError(f"{name} is a {family.type} and said to be a {types[name]}")
        families[name] = family
    if set(types) != set(families):
        raise ValueError(f"not read: {set(types) ^ set(families)}")
    return families


def scrape(port):
    code, text, headers = get(port, "/metrics")
    if code != 200:
        raise SystemExit(f"/metrics answers {code}")
    if not headers["content-type"].startswith("text/plain; version=0.0.4"):
        raise SystemExit(f"/metrics is of type {headers['content-type']}")
    return parse(text)


def labels(family):
    """Returns the sets of label names, without the bucket label."""
    return {frozenset(set(sample.labels) - {"le"}) for sample in family.samples}


def bounds(family):
    found = {}
    for sample in family.samples:
        if sample.name.endswith("_bucket"):
            key = tuple(sorted((k, v) for k, v in sample.labels.items() if k != "le"))
            found.setdefault(key, []).append(float(sample.labels["le"]))
    return {tuple(of) for of in found.values()}


def total(families, name):
    if name not in families:
        return 0
    # The parser adds `_total` to counters without that suffix.
    own = {name, f"{name}_total"}
    return sum(sample.value for sample in families[name].samples if sample.name in own)


def count(families, name):
    if name not in families:
        return 0
    return sum(s.value for s in families[name].samples if s.name == f"{name}_count")


def load(etcdctl, ports, home):
    """Sends requests of every kind, through the first member unless one needs another member."""

    def run(*arguments, port=ports[0], stdin=None):
        command = [etcdctl, "--endpoints", f"127.0.0.1:{port}", *arguments]
        done = subprocess.run(
            command, input=stdin, text=True, capture_output=True, timeout=60, check=False
        )
        if done.returncode != 0:
            raise SystemExit(f"{' '.join(arguments)}: {done.stderr}")
        return done.stdout

    watch = [etcdctl, "--endpoints", f"127.0.0.1:{ports[0]}", "watch", "--prefix", "k"]
    watching = subprocess.Popen(watch, stdout=subprocess.PIPE, text=True)
    # The metric shows when the watch has been registered.
    wait(
        lambda: total(scrape(ports[0]), "etcd_debugging_mvcc_watcher_total") == 1,
        "the watch is not counted",
    )
    # A transaction is limited to few operations, but one process for each put would be slow.
    for first in range(0, PUTS, 100):
        puts = "".join(f"put k{n} v{n}\n" for n in range(first, first + 100))
        run("txn", stdin=f'ver("k{first}") = "0"\n\n{puts}\n\n')
    run("put", "k0", "other")
    run("get", "--prefix", "k")
    run("get", "k1", "--consistency", "s")
    run("del", "k1")
    run("txn", stdin='ver("k2") = "1"\n\nput k2 w\nget k3\n\n\n')
    lease = run("lease", "grant", "60").split()[1]
    run("lease", "keep-alive", "--once", lease)
    run("lease", "revoke", lease)
    revision = int(total(scrape(ports[0]), "etcd_debugging_mvcc_current_revision"))
    run("compaction", "--physical", str(revision))
    run("endpoint", "hashkv")
    for port in ports[1:]:
        run("endpoint", "status", port=port)
    run("snapshot", "save", str(home / "backup"))
    run("defrag")
    return watching, run


def check_presence(failures, pages):
    for number, families in enumerate(pages):
        for name, needed in {**DASHBOARD, **WIDELY_USED}.items():
            found = families.get(name)
            failures.expect(found is not None, f"member {number} has no {name}")
            if found is None:
                continue
            message = f"{name} of member {number} has labels {labels(found)} and not {needed}"
            failures.expect(labels(found) == {frozenset(needed)}, message)


def check_series(failures, families):
    handled = families["grpc_server_handled_total"].samples
    codes = {s.labels["grpc_code"] for s in handled if s.labels["grpc_method"] == "Put"}
    wanted = {"OK", "Unknown", "FailedPrecondition", "ResourceExhausted", "Internal",
              "Unavailable", "DataLoss", "DeadlineExceeded"}
    failures.expect(wanted <= codes, f"codes of Put that alerts ask for: {wanted - codes}")
    shapes = {
        (s.labels["grpc_service"], s.labels["grpc_type"])
        for s in families["grpc_server_started_total"].samples
    }
    for service in ["etcdserverpb.Watch", "etcdserverpb.Lease"]:
        there = (service, "bidi_stream") in shapes
        failures.expect(there, f"{service} has no bidi_stream")


def check_moves(failures, before, after):
    for name in MOVES:
        one, two = total(before, name), total(after, name)
        failures.expect(two > one, f"{name} stays at {one}")
    for name in MOVES_COUNT:
        one, two = count(before, name), count(after, name)
        failures.expect(two > one, f"{name} has counted nothing since {one}")
    puts = total(after, "etcd_mvcc_put_total") - total(before, "etcd_mvcc_put_total")
    failures.expect(puts == PUTS + 2, f"{puts} puts are counted and {PUTS + 2} were made")
    keys = total(after, "etcd_debugging_mvcc_keys_total")
    failures.expect(keys == PUTS - 1, f"{keys} keys are counted and {PUTS - 1} are there")


def check_cluster(failures, pages):
    leaders = [total(page, "etcd_server_is_leader") for page in pages]
    failures.expect(sorted(leaders) == [0, 0, 1], f"leaders: {leaders}")
    for page in pages:
        failures.expect(total(page, "etcd_server_has_leader") == 1, "a member has no leader")
        seen = total(page, "etcd_server_leader_changes_seen_total")
        failures.expect(seen >= 1, "a member has seen no leader come")
        # In etcd, the known peers include the member itself.
        for name, wanted in [("etcd_network_known_peers", 3), ("etcd_network_active_peers", 2)]:
            found = total(page, name)
            failures.expect(found == wanted, f"{name}: {found} and not {wanted}")
        for name in ["peer_sent_bytes_total", "peer_received_bytes_total"]:
            samples = page[f"etcd_network_{name}"].samples
            moved = len([s for s in samples if s.value > 0])
            failures.expect(moved == 2, f"{name} counts {moved} of two peers")


def excused(name):
    return any(
        name == known or (known.endswith("*") and name.startswith(known[:-1]))
        for known in NOT_HERE
    )


def check_like_etcd(failures, own, reference):
    """Checks that every family of a real etcd exists with its type, labels and bounds."""
    compared = 0
    for name, theirs in reference.items():
        if excused(name):
            continue
        ours = own.get(name)
        if ours is None:
            failures.expect(name in ON_EVENT, f"etcd has {name}")
            continue
        compared += 1
        failures.expect(
            ours.type == theirs.type, f"{name} is a {theirs.type} and not a {ours.type}"
        )
        for of in labels(theirs) - labels(ours):
            failures.expect(False, f"{name} has labels {set(of)} at etcd")
        if bounds(theirs) and bounds(ours):
            same = bounds(theirs) == bounds(ours)
            failures.expect(same, f"{name} has bounds {bounds(theirs)} at etcd")
    print(f"compared {compared} families with those of etcd")


def check_health(failures, cluster):
    for port in cluster.clients + cluster.figures:
        for path in ["/livez", "/readyz", "/readyz/linearizable_read"]:
            code, text, _ = get(port, path)
            failures.expect((code, text) == (200, "ok\n"), f"{path} answers {code} {text!r}")
        code, text, _ = get(port, "/health")
        failures.expect(
            (code, text) == (200, '{"health":"true","reason":""}'), f"/health: {code} {text!r}"
        )
    for port in cluster.figures:
        code, text, _ = get(port, "/version")
        failures.expect(
            (code, text) == (404, "404 page not found\n"), f"/version there: {code} {text!r}"
        )


def run_cluster(binary, etcdctl, failures, check):
    home = pathlib.Path(tempfile.mkdtemp(prefix="metrics-"))
    cluster = Cluster(binary, home)
    watching = None
    try:
        cluster.start()
        before = scrape(cluster.clients[0])
        watching, run = load(etcdctl, cluster.clients, home)
        # etcdctl cannot request the Hash call, so this is sent as a client does.
        check(cluster, before, run)
    finally:
        if watching:
            watching.kill()
            watching.wait()
            watching.stdout.close()
        for member in cluster.members:
            member.end(signal.SIGKILL)
        shutil.rmtree(home, ignore_errors=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--subject", default=str(ROOT / "target" / "debug" / "fated"))
    parser.add_argument("--reference", default=str(CLIENTS / "etcd" / "etcd"), help="a real etcd")
    parser.add_argument("--etcdctl", default=str(CLIENTS / "etcd" / "etcdctl"))
    arguments = parser.parse_args()
    failures = Failures()
    pages = {}

    def check(cluster, before, _run):
        # Round trips are measured every few seconds, so the next measurement may come after the
        # load. All other metrics have already changed.
        rtt = "etcd_network_peer_round_trip_time_seconds"
        least = max(2, count(before, rtt) + 1)
        for port in cluster.clients:
            wait(lambda port=port: count(scrape(port), rtt) >= least, "no round trip is measured")
        # The last watch event may not have arrived yet, and one hash is requested below.
        wait(
            lambda: total(scrape(cluster.clients[0]), "etcd_debugging_mvcc_events_total")
            >= PUTS + 3,
            "events are not counted",
        )
        check_health(failures, cluster)
        after = scrape(cluster.clients[0])
        all_pages = [scrape(port) for port in cluster.figures]
        check_presence(failures, all_pages)
        check_series(failures, after)
        check_moves(failures, before, after)
        check_cluster(failures, all_pages)
        pages["own"] = after

    run_cluster(arguments.subject, arguments.etcdctl, failures, check)

    def keep(cluster, _before, _run):
        pages["reference"] = scrape(cluster.clients[0])

    run_cluster(arguments.reference, arguments.etcdctl, failures, keep)
    check_like_etcd(failures, pages["own"], pages["reference"])
    names = len(DASHBOARD) + len(WIDELY_USED)
    print(f"{names} names and {len(MOVES) + len(MOVES_COUNT)} movements: {len(failures)} failed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
