#!/usr/bin/env python3
"""Measures blocked writes and failed calls in a cluster of three members of fated or etcd.

With `--signal kill`, each round kills the leader while a client writes through the other members.
With `--signal term`, each round restarts all members in turn, and the client has all endpoints.
The exit status is 1 if a write is lost or takes effect twice."""

import argparse
import collections
import json
import os
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import time

from launcher import ROOT, Broken, Cluster, reap, reap_all, spawn
from upgrade import ETCDCTL, must

WRITER = os.path.abspath(os.path.join(ETCDCTL, "..", "..", "failover-writer"))
# Seconds between two restarts. The Go client reconnects to a member after about one second.
RESTART_PAUSE = 3


def find_leader(cluster):
    """Returns the leader once all members report the same one."""
    for _ in range(300):
        rows = json.loads(must(cluster, "endpoint", "status", "-w", "json"))
        leaders = {row["Status"].get("leader") for row in rows}
        for row in rows:
            if leaders == {row["Status"]["header"]["member_id"]}:
                return next(m for m in cluster.members if m.client == row["Endpoint"])
        time.sleep(0.1)
    raise Broken("the members report no common leader")


def start_writer(members):
    argv = [WRITER, *(member.client for member in members)]
    writer = spawn(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    if not select.select([writer.stdout], [], [], 60)[0] or writer.stdout.readline() != "ready\n":
        raise Broken("the writer completed no write")
    time.sleep(0.5)
    return writer


def finish_writer(writer):
    output, _ = writer.communicate("", timeout=90)
    if reap(writer):
        raise Broken("the verification of the writes failed")
    return json.loads(output)


def kill_leader(cluster):
    leader = find_leader(cluster)
    writer = start_writer([member for member in cluster.members if member is not leader])
    cluster.stop([leader], signal.SIGKILL)
    figures = finish_writer(writer)
    cluster.start([leader])
    return figures


def restart_members(cluster):
    find_leader(cluster)
    writer = start_writer(cluster.members)
    for member in cluster.members:
        cluster.stop([member])
        cluster.start([member])
        time.sleep(RESTART_PAUSE)
    return finish_writer(writer)


def measure(cluster, options):
    cluster.start()
    rounds = []
    for number in range(1, options.rounds + 1):
        figures = kill_leader(cluster) if options.signal == "kill" else restart_members(cluster)
        rounds.append(figures)
        print(f"round {number}: gap {figures['Gap']:.3f} s, "
              f"{len(figures['Errors'])} failed calls", flush=True)
    gaps = [figures["Gap"] for figures in rounds]
    errors = collections.Counter(error for figures in rounds for error in figures["Errors"])
    print(f"gap between writes: median {statistics.median(gaps):.3f} s, worst {max(gaps):.3f} s")
    print(f"longest call: {max(figures['Longest'] for figures in rounds):.3f} s")
    print(f"failed calls: {errors.total()}")
    for error, count in errors.most_common():
        print(f"  {count} times: {error}")
    print(f"{sum(f['Acknowledged'] for f in rounds)} acknowledged writes took effect once each")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--subject", default=os.path.join(ROOT, "target", "debug", "fated"))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--signal", choices=("kill", "term"), default="kill")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    with tempfile.TemporaryDirectory() as workdir:
        try:
            build = ["go", "build", "-gcflags=all=-dwarf=false", "-ldflags=-s -w", "-o", WRITER]
            subprocess.run(build, cwd=ROOT / "tests/clients/suites/go/failover", check=True)
            measure(Cluster("failover", os.path.abspath(options.subject), 3, workdir), options)
        except (Broken, OSError, subprocess.SubprocessError) as error:
            print(f"FAILED  {error}", file=sys.stderr)
            return 1
        finally:
            reap_all()
    return 0


if __name__ == "__main__":
    sys.exit(main())
