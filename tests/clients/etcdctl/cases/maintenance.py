"""Cases for `compaction`, `member`, `endpoint`, `snapshot`, `defrag`, `alarm` and `move-leader`."""

import hashlib
import os
import pathlib
import signal

from etcdctl.cases.keys import people
from etcdctl.registry import BRIEF, PLAIN, STATUS_FORMATS, case
from launcher import derived_cluster_id, derived_member_id


# compaction

@case("compaction/results and errors")
def _(t):
    people(t)
    t.ctl("del", "p/e")
    t.ctl("compaction", t.R + 3)
    t.ctl("compaction", t.R + 3)
    t.ctl("compaction", t.R + 2)
    t.ctl("compaction", t.R + 5, "--physical")
    t.ctl("compaction", t.R + 5, "--physical")
    t.ctl("compaction", t.R + 13)
    t.ctl("compaction", 999999, "--physical")
    t.ctl("compaction", 0)
    t.ctl("compaction", "--", -1)
    t.ctl("compaction", "x")
    t.ctl("compaction")
    t.ctl("compaction", 1, 2)
    t.ctl("compaction", t.R + 6, "-w", "json")
    t.ctl("compaction", t.R + 12)
    t.ctl("get", "", "--from-key", "-w", "json")


@case("compaction/reads around it")
def _(t):
    people(t)
    t.ctl("compaction", t.R + 7)
    for rev in (t.R + 1, t.R + 6, t.R + 7, t.R + 8, t.R + 11, t.R + 12):
        t.each(BRIEF, "get", "p/", "--prefix", f"--rev={rev}")
    t.ctl("get", "p/", "--prefix", "--count-only", f"--rev={t.R + 6}")
    t.ctl("get", "p/", "--prefix", "--consistency=s", f"--rev={t.R + 6}")
    t.ctl("get", "absent", f"--rev={t.R + 6}")
    t.txn([], [f"get p/a --rev={t.R + 6}"])
    t.txn([], [f"get p/a --rev={t.R + 7}"])
    t.txn([], [f"get p/a --rev={t.R + 99}"])


@case("compaction/deleted keys")
def _(t):
    t.ctl("put", "a", "1")
    t.ctl("put", "b", "1")
    t.ctl("del", "a")
    t.ctl("put", "c", "1")
    t.ctl("compaction", t.R + 4, "--physical")
    t.ctl("get", "", "--from-key", "-w", "json")
    t.ctl("put", "a", "2")
    t.ctl("get", "a", "-w", "json")


# cluster, endpoint, maintenance

@case("member/list")
def _(t):
    t.each(STATUS_FORMATS, "member", "list")
    t.ctl("member", "list", "--hex", "-w", "json")
    t.ctl("member", "list", "extra")


@case("member/ids", fresh=True, once=True)
def _(t):
    # Both sides must derive ids as etcd does, so that equal flags give equal ids.
    t.note("member id is SHA-1 of peer URLs and token",
           [c.members[0].id == derived_member_id(f"http://{c.members[0].peer}") for c in t.clusters])
    t.note("cluster id is SHA-1 of the member ids",
           [c.cluster_id == derived_cluster_id([m.id for m in c.members]) for c in t.clusters])


@case("member/learner", fresh=True)
def _(t):
    by_time = [r"(?m)^[0-9a-f]{13,16}(?=, unstarted)"]
    # The list is sorted by id, and the id of the new member depends on the time.
    initial = [r'(?m)(?<=^ETCD_INITIAL_CLUSTER=").*(?="$)']
    t.ctl("member", "add", "l1", "--learner", "--peer-urls=http://127.0.0.1:1", hide=initial,
          save={"NEW": r"Member +([0-9a-f]+) added"})
    t.ctl("member", "list", sort=True, hide=by_time)
    t.ctl("member", "add", "l2", "--learner", "--peer-urls=http://127.0.0.1:2")
    t.sleep(1.1)  # ids depend on the time in seconds: the same URL in the same second has the same id
    t.ctl("member", "add", "l2", "--peer-urls=http://127.0.0.1:1")
    t.ctl("member", "promote", "{NEW}")
    t.ctl("member", "update", "{NEW}", "--peer-urls=http://127.0.0.1:3")
    t.ctl("member", "list", sort=True, hide=by_time)
    t.ctl("put", "a", "1")
    t.ctl("member", "remove", "{NEW}")
    t.ctl("member", "remove", "{NEW}")
    t.ctl("member", "list")


@case("member/bad input")
def _(t):
    t.ctl("member", "add", "x")
    t.ctl("member", "add", "x", "--peer-urls=nonsense")
    t.ctl("member", "add", "x", "--peer-urls=http://127.0.0.1")
    t.ctl("member", "add", "x", "--peer-urls=http://{PEER1}")
    t.ctl("member", "remove", "1234")
    t.ctl("member", "remove", "xyz")
    t.ctl("member", "remove")
    t.ctl("member", "update", "1234", "--peer-urls=http://127.0.0.1:1")
    t.ctl("member", "promote", "1234")
    t.ctl("member", "promote", "{M1}")
    t.ctl("member", "list")


@case("endpoint/status")
def _(t):
    t.ctl("put", "a", "1")
    t.until_versioned()
    t.each(STATUS_FORMATS, "endpoint", "status")
    t.each(STATUS_FORMATS, "endpoint", "status", "--cluster")
    t.ctl("endpoint", "status", "extra")


@case("endpoint/health")
def _(t):
    t.each(STATUS_FORMATS, "endpoint", "health")
    t.each(STATUS_FORMATS, "endpoint", "health", "--cluster")


@case("snapshot/save")
def _(t):
    people(t)
    t.ctl("snapshot", "save", "s.db")

    def check(side):
        path = os.path.join(t.dir_of(side), "s.db")
        if not os.path.exists(path):
            return "no file"
        data = pathlib.Path(path).read_bytes()
        return (f"length mod 512 is 32: {len(data) % 512 == 32}, "
                f"last 32 bytes are SHA-256 of the rest: {hashlib.sha256(data[:-32]).digest() == data[-32:]}, "
                f"mode {os.stat(path).st_mode & 0o777:o}, files {sorted(os.listdir(t.dir_of(side)))}")

    t.note("snapshot file", t.both(check))
    t.ctl("snapshot", "save")
    t.ctl("snapshot", "save", "no/such/folder/s.db")


@case("maintenance/defrag")
def _(t):
    t.ctl("put", "a", "1")
    t.ctl("defrag")
    t.ctl("defrag", "--cluster")
    t.ctl("get", "a")


@case("maintenance/alarm")
def _(t):
    t.each(PLAIN, "alarm", "list")
    t.each(PLAIN, "alarm", "disarm")
    t.ctl("alarm", "list", "extra")


@case("maintenance/move-leader of a single member")
def _(t):
    t.ctl("move-leader", "{M1}")
    t.ctl("move-leader", "1234")
    t.ctl("move-leader", "xyz")
    t.ctl("move-leader")


@case("maintenance/restart keeps everything", fresh=True, once=True)
def _(t):
    people(t)
    t.grant(300)
    t.ctl("put", "leased", "1", "--lease={L1}")
    t.ctl("del", "p/b")
    t.ctl("compaction", t.R + 4)
    for sig in (signal.SIGTERM, signal.SIGKILL):
        t.restart(sig=sig)
        t.ctl("get", "", "--from-key", "-w", "json")
        t.ctl("get", "p/", "--prefix", f"--rev={t.R + 5}", "-w", "json")
        t.ctl("get", "p/", "--prefix", f"--rev={t.R + 3}")
        t.ctl("lease", "timetolive", "{L1}", "--keys")
        t.start("watch", "p/", "--prefix", f"--rev={t.R + 5}").end(15)
        t.ctl("member", "list")
        t.ctl("put", "after", "restart", "-w", "json")
