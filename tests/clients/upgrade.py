#!/usr/bin/env python3
"""Upgrades the members of a cluster one by one, from an earlier version to this one, while clients
write. No acknowledged write may be lost, and features that the earlier version does not support are
rejected until all members are upgraded. With `--downgrade`, the cluster also returns to the earlier
version and is upgraded again."""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

from launcher import CLIENTS, ROOT, Broken, Cluster, Member, reap_all

ETCDCTL = os.environ.get("TEST_ETCDCTL", os.path.join(CLIENTS, "etcd", "etcdctl"))
REFUSED = "etcdserver: not capable"


def ctl(cluster, *words, user=None, at=None):
    endpoints = at.client if at else cluster.endpoints()
    argv = [ETCDCTL, "--endpoints", endpoints, "--command-timeout", "10s"]
    if user:
        argv += ["--user", user]
    return subprocess.run([*argv, *words], capture_output=True, text=True, timeout=30, check=False)


def must(cluster, *words, user=None):
    end = time.monotonic() + 30
    while True:
        done = ctl(cluster, *words, user=user)
        if done.returncode == 0:
            return done.stdout
        if time.monotonic() > end:
            raise Broken(f"{' '.join(words)}: {done.stderr}")
        time.sleep(0.2)


class Writer(threading.Thread):
    """Writes each key once and records which writes were acknowledged."""

    def __init__(self, cluster):
        super().__init__()
        self.cluster = cluster
        self.ends = threading.Event()
        self.acknowledged = []

    def run(self):
        number = 0
        while not self.ends.is_set():
            number += 1
            if ctl(self.cluster, "put", f"load/{number:06}", str(number)).returncode == 0:
                self.acknowledged.append(f"load/{number:06}")


def wait_for_writes(cluster, writer):
    before = len(writer.acknowledged)
    end = time.monotonic() + 30
    while len(writer.acknowledged) < before + 10:
        if time.monotonic() > end:
            raise Broken("nothing can be written")
        time.sleep(0.1)
    if cluster.dead():
        raise Broken(f"ended by themselves: {cluster.dead()}")


def wait_for_resends(members, value):
    """Waits until the gauge `fated_server_resends_writes` has this value on the members."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    line, end = f"fated_server_resends_writes {value}", time.monotonic() + 30
    for member in members:
        while True:
            with opener.open(f"http://{member.client}/metrics", timeout=30) as response:
                if line in response.read().decode().splitlines():
                    break
            if time.monotonic() > end:
                raise Broken(f"{member.name} does not report {line}")
            time.sleep(0.1)


def rewrite(member, tool):
    """Converts the store of a stopped member to data format 1."""
    argv = [tool, "rewrite", "--data-dir", member.settings["data-dir"], "--data-format", "1"]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
    if done.returncode != 0:
        raise Broken(f"fatedutl rewrite: {done.stderr}")


def must_refuse(member, former, reason):
    """Starts the earlier version, which must exit for this reason. Returns its message."""
    member.binary = former
    member.start()
    try:
        status = member.process.wait(30)
    except subprocess.TimeoutExpired:
        raise Broken(f"the earlier version did not stop with {reason!r}") from None
    message = member.output().splitlines()[-1]
    if status != 1 or reason not in message:
        raise Broken(f"the earlier version ended with status {status}: {message}")
    return message


def exchange(cluster, binary, writer, flags=(), users=True, tool=None):
    """Restarts one member after the other. `users` is whether the replaced binary has users. `tool`
    is the `fatedutl` that converts each store to data format 1."""
    cluster.binary, cluster.flags = binary, flags
    for member in cluster.members:
        cluster.stop([member])
        if tool:
            rewrite(member, tool)
        cluster.start([member])
        wait_for_writes(cluster, writer)
        if not users and member is not cluster.members[-1]:
            refused = ctl(cluster, "user", "add", "root:secret", at=member)
            if REFUSED not in refused.stderr:
                raise Broken(f"users before all members know them: {refused.stdout}{refused.stderr}")
            print(f"ok  {member.name} is exchanged; users are refused")


def downgrade_unprepared(cluster, former, writer, tool):
    """Checks that the earlier version stops at an envelope, and that this version recovers."""
    member = cluster.members[0]
    wait_for_resends(cluster.members, 1)
    wait_for_writes(cluster, writer)
    cluster.stop([member], signal.SIGKILL)
    wait_for_writes(cluster, writer)
    rewrite(member, tool)
    message = must_refuse(member, former, "written by a newer version")
    cluster.stop([member])
    cluster.start([member])
    print(f"ok  an unprepared downgrade stops, and this version recovers: {message}")


def downgrade(cluster, former, writer):
    tool = os.path.join(os.path.dirname(cluster.binary), "fatedutl")
    if "--auto-repair" in subprocess.check_output([former, "--help"], text=True):
        # The earlier version supports data format 2.
        tool = None
    else:
        member = cluster.members[0]
        cluster.stop([member])
        must_refuse(member, former, "its state record is damaged")
        cluster.stop([member])
        cluster.start([member])
        print("ok  the earlier version refuses data format 2, and this version still starts")
    if "--resend-writes" in subprocess.check_output([former, "--help"], text=True):
        # The earlier version supports log format 4: it needs no preparation, and replays the log
        # that this version leaves in a crash.
        wait_for_resends(cluster.members, 1)
        wait_for_writes(cluster, writer)
        cluster.stop(cluster.members[:1], signal.SIGKILL)
        exchange(cluster, former, writer, tool=tool)
        wait_for_resends(cluster.members, 1)
    else:
        downgrade_unprepared(cluster, former, writer, tool)
        exchange(cluster, cluster.binary, writer, ["--resend-writes=false"])
        wait_for_resends(cluster.members, 0)
        exchange(cluster, former, writer, tool=tool)
    print("ok  all members run the earlier version again")


def join_and_leave(cluster, binary):
    """Adds a voter of this version, to which an earlier version may send no reports."""
    member = Member(binary, cluster.workdir, "added")
    url = member.settings["initial-advertise-peer-urls"]
    member_id = must(cluster, "member", "add", member.name, "--peer-urls", url).split()[1]
    member.settings["initial-cluster"] += "," + cluster.members[0].settings["initial-cluster"]
    member.flags = ["--initial-cluster-state=existing", "--founding-timeout=1h"]
    member.start().wait_ready()
    if ctl(cluster, "get", "before", "--print-value-only", at=member).stdout != "1\n":
        raise Broken("the added member lacks the data")
    member.end(signal.SIGTERM)
    must(cluster, "member", "remove", member_id)
    print("ok  a member of this version joins the earlier ones")


def run(former, subject, workdir, downgrades):
    cluster = Cluster("upgrade", former, 3, workdir)
    cluster.start()
    must(cluster, "put", "before", "1")
    lease = must(cluster, "lease", "grant", "600").split()[1]
    must(cluster, "put", "leased", "1", "--lease", lease)
    join_and_leave(cluster, subject)
    users = ctl(cluster, "user", "list").returncode == 0
    writer = Writer(cluster)
    writer.start()
    try:
        exchange(cluster, subject, writer, users=users)
        if downgrades:
            downgrade(cluster, former, writer)
            exchange(cluster, subject, writer, users=users)
        wait_for_resends(cluster.members, 1)
    finally:
        writer.ends.set()
        writer.join()
    must(cluster, "user", "add", "root:secret")
    must(cluster, "user", "grant-role", "root", "root")
    must(cluster, "auth", "enable")
    print("ok  all are exchanged; users work")
    user = "root:secret"
    kept = set(must(cluster, "get", "--prefix", "load/", "--keys-only", user=user).split())
    missing = [key for key in writer.acknowledged if key not in kept]
    if missing:
        raise Broken(f"{len(missing)} acknowledged writes are missing, {missing[0]} first")
    if must(cluster, "get", "before", "--print-value-only", user=user) != "1\n":
        raise Broken("what was there before is gone")
    if "leased" not in must(cluster, "lease", "timetolive", lease, "--keys", user=user):
        raise Broken("a lease has lost its key")
    print(f"ok  all of {len(writer.acknowledged)} acknowledged writes are there")
    cluster.stop()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("former", help="the binary of the earlier version")
    parser.add_argument("--subject", default=os.path.join(ROOT, "target", "debug", "fated"))
    parser.add_argument("--downgrade", action="store_true", help="also test the way back")
    options = parser.parse_args()
    try:
        with tempfile.TemporaryDirectory() as workdir:
            former, subject = os.path.abspath(options.former), os.path.abspath(options.subject)
            try:
                run(former, subject, workdir, options.downgrade)
            finally:
                reap_all()
    except Broken as error:
        print(f"FAILED  {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
