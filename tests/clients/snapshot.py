#!/usr/bin/env python3
"""Moves a store by snapshot from fated to a real etcd and back, and from an old etcd to fated. etcdctl
saves the snapshots, and the tool of each side restores them. Keys, history, revisions, hashes, leases,
users and roles must be equal, and both tools must report the same status of each file."""

import argparse
import base64
import http.client
import json
import os
import subprocess
import sys
import tempfile

from launcher import ROOT, Broken, Cluster, reap_all
from upgrade import ETCDCTL, ctl, must

TOOLS = os.path.dirname(ETCDCTL)
# Debian's etcd, which is the oldest version still in wide use.
OLD_ETCD = "/usr/bin/etcd"
USER = "root:secret"


def put(key, value):
    """Returns a put operation for a transaction of the gateway."""
    key, value = (base64.b64encode(text.encode()).decode() for text in (key, value))
    return {"request_put": {"key": key, "value": value}}


def fill(cluster, keys):
    """Writes keys with some history, compacts part of it, and creates a lease and users. Returns a
    revision in the middle of the history, and the lease."""
    lease = must(cluster, "lease", "grant", "6000").split()[1]
    must(cluster, "put", "leased", "1", "--lease", lease)
    host, port = cluster.members[0].client.split(":")
    gateway = http.client.HTTPConnection(host, int(port), timeout=30)
    for step in range(3):
        for first in range(0, keys, 100):
            puts = [put(f"k{n:06}", f"{step}{'x' * (n % 300)}") for n in range(first, first + 100)]
            gateway.request("POST", "/v3/kv/txn", json.dumps({"success": puts}))
            answer = gateway.getresponse()
            if answer.status != 200:
                raise Broken(answer.read().decode())
            answer.read()
        must(cluster, "put", "large", str(step) * 100_000)
        if step == 1:
            must(cluster, "del", "k000100", "k000200")
            must(cluster, "compaction", str(revision(cluster)))
    middle = revision(cluster)
    must(cluster, "del", "--prefix", "k0002")
    must(cluster, "role", "add", "app")
    must(cluster, "role", "grant-permission", "app", "readwrite", "--prefix", "app/")
    for name in ["root", "ann"]:
        must(cluster, "user", "add", f"{name}:secret")
    must(cluster, "user", "grant-role", "root", "root")
    must(cluster, "user", "grant-role", "ann", "app")
    must(cluster, "auth", "enable")
    return middle, lease


def revision(cluster, user=None):
    status = json.loads(must(cluster, "endpoint", "status", "-w", "json", user=user))
    return status[0]["Status"]["header"]["revision"]


def told(cluster, middle, lease):
    """Returns the responses that must be equal on both sides."""

    def ask(*words):
        answer = json.loads(must(cluster, *words, "-w", "json", user=USER))
        whole = answer[0] if isinstance(answer, list) else answer
        for part in [whole, *whole.values()]:
            if isinstance(part, dict):
                part.pop("header", None)
        # These differ between clusters, or change with time.
        for name in ["Endpoint", "cluster_id", "member_id", "raft_term", "ttl"]:
            whole.pop(name, None)
        return whole

    return {
        "keys": ask("get", "--prefix", ""),
        "keys before": ask("get", "--prefix", "", "--rev", str(middle)),
        "hash": ask("endpoint", "hashkv")["HashKV"]["hash"],
        "hash before": ask("endpoint", "hashkv", "--rev", str(middle))["HashKV"]["hash"],
        "lease": ask("lease", "timetolive", lease, "--keys"),
        "leases": ask("lease", "list"),
        "users": ask("user", "list"),
        "ann": ask("user", "get", "ann"),
        "app": ask("role", "get", "app"),
        "revision": revision(cluster, USER),
        "ann logs in": must(cluster, "put", "app/a", "1", user="ann:secret"),
    }


def utl(tool, *words):
    done = subprocess.run([tool, *words], capture_output=True, text=True, timeout=120, check=False)
    if done.returncode != 0:
        raise Broken(f"{tool} {' '.join(words)}: {done.stderr}")
    return done.stdout


def saved(cluster, tools, file):
    """Saves a snapshot, and checks that both tools report the same and correct status."""
    done = ctl(cluster, "snapshot", "save", file, user=USER, at=cluster.members[0])
    if done.returncode != 0:
        raise Broken(done.stderr)
    for form in ["simple", "json", "fields", "table"]:
        one, two = (utl(tool, "snapshot", "status", file, "-w", form) for tool in tools)
        if one != two:
            raise Broken(f"as {form} the tools say\n{one}\n{two}")
    status = json.loads(utl(tools[0], "snapshot", "status", file, "-w", "json"))
    if status["revision"] != revision(cluster, USER):
        raise Broken(f"the tools read {status}, and the revision is {revision(cluster, USER)}")
    print(f"ok  the tools read {status}")


def restored(side, binary, tool, file, workdir, size=1, flags=()):
    """Starts a new cluster from a snapshot."""
    cluster = Cluster(side, binary, size, workdir)
    for member in cluster.members:
        utl(tool, "snapshot", "restore", file, *member.restore_flags(), *flags)
    cluster.start()
    return cluster


def compare(ours, theirs):
    for name, answer in ours.items():
        if answer != theirs[name]:
            raise Broken(f"{name}:\n{str(answer)[:500]}\nand after the restore\n{str(theirs[name])[:500]}")
    print(f"ok  the same of {', '.join(ours)}")


def go(route, keys, workdir):
    """Fills the first cluster of a route and moves its store from each to the next."""
    (side, binary, tool, size), *rest = route
    cluster = Cluster(side, binary, size, workdir)
    cluster.start()
    middle, lease = fill(cluster, keys)
    tools = [os.path.join(TOOLS, "etcdutl"), next(tool for _, _, tool, _ in route if "fatedutl" in tool)]
    for side, binary, tool, size in rest:
        file = os.path.join(workdir, f"to-{side}.db")
        saved(cluster, tools, file)
        other = restored(side, binary, tool, file, workdir, size)
        compare(told(cluster, middle, lease), told(other, middle, lease))
        cluster = other


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--subject", default=os.path.join(ROOT, "target", "debug", "fated"))
    parser.add_argument("--reference", default=os.path.join(TOOLS, "etcd"))
    parser.add_argument("--old", metavar="ETCD", action="append", help="older etcd whose snapshot fated takes")
    parser.add_argument("--keys", type=int, default=3000, help="keys, of three versions each (3000)")
    parser.add_argument("--members", type=int, default=1, help="members of each cluster of fated (1)")
    options = parser.parse_args()
    ours = os.path.abspath(options.subject)
    ours = (ours, os.path.join(os.path.dirname(ours), "fatedutl"), options.members)
    theirs = (os.path.abspath(options.reference), os.path.join(TOOLS, "etcdutl"), 1)
    routes = [[("fated", *ours), ("etcd", *theirs), ("home", *ours)]]
    for number, old in enumerate(options.old or [OLD_ETCD]):
        routes.append([(f"old{number}", os.path.abspath(old), "", 1), ("new", *ours)])
    try:
        for route in routes:
            with tempfile.TemporaryDirectory() as workdir:
                try:
                    go(route, options.keys, workdir)
                finally:
                    # A running member would create files during the removal of its directory.
                    reap_all()
    except Broken as error:
        print(f"FAILED  {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
