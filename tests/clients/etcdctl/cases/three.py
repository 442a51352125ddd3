"""Cases for a cluster of three members."""

import json
import signal
import time

from etcdctl.cases.keys import people
from etcdctl.registry import SHORT_TTL, STATUS_FORMATS, case
from etcdctl.steps import STEP_LIMIT
from launcher import Broken, derived_cluster_id, derived_member_id


@case("three/put and get through every member", size=3)
def _(t):
    for n in (1, 2, 3):
        t.ctl("put", f"k{n}", f"through m{n}", "-w", "json", ep=f"{{EP{n}}}")
        for m in (1, 2, 3):
            t.ctl("get", "k", "--prefix", "-w", "json", ep=f"{{EP{m}}}")
    t.ctl("get", "k", "--prefix", ep="{EPS}")
    t.txn(['ver("k1") = "1"'], ["put k1 again"], ["get k1"])
    t.ctl("del", "k", "--prefix", ep="{EP3}")
    t.ctl("get", "k", "--prefix", "-w", "json", ep="{EP2}")


@case("three/watch and lease through followers", size=3)
def _(t):
    lead(t, 1)
    ws = [t.start("watch", "", "--prefix", "-w", "json", ep=f"{{EP{n}}}") for n in (1, 2, 3)]
    t.ctl("lease", "grant", SHORT_TTL, ep="{EP2}", save={"L1": r"lease ([0-9a-f]{16}) "})
    t.ctl("put", "a", "1", "--lease={L1}", ep="{EP3}")
    t.ctl("lease", "keep-alive", "--once", "{L1}", ep="{EP3}")
    t.ctl("lease", "timetolive", "{L1}", "--keys", ep="{EP2}")
    for w in ws:
        w.end(2)
    t.ctl("lease", "list", ep="{EP3}", hide=[r"(?m)^[0-9a-f]{16}\n", r"found \d+ leases"])
    t.ctl("lease", "revoke", "{L1}", ep="{EP3}")


@case("three/member list", size=3)
def _(t):
    for n in (1, 2, 3):
        t.each(STATUS_FORMATS, "member", "list", ep=f"{{EP{n}}}")
    t.note("member ids are SHA-1 of peer URLs and token",
           [all(m.id == derived_member_id(f"http://{m.peer}") for m in c.members) for c in t.clusters])
    t.note("cluster id is SHA-1 of the member ids",
           [c.cluster_id == derived_cluster_id([m.id for m in c.members]) for c in t.clusters])


def lead(t, n):
    """Makes member n the leader on both sides, so that output that names the leader is equal."""
    def move(side):
        end = time.monotonic() + STEP_LIMIT
        while True:
            out = t.run(side, ["endpoint", "status", "-w", "json"], ep="{EPS}")
            want = t.clusters[side].members[n - 1].id
            try:
                if all(s["Status"]["leader"] == want for s in json.loads(out.stdout)):
                    return
            except (ValueError, KeyError, TypeError):
                pass
            if time.monotonic() > end:
                raise Broken(f"m{n} did not become leader: {out.stdout}{out.stderr}")
            t.run(side, ["move-leader", f"{{M{n}}}"], ep="{EPS}")
            time.sleep(0.1)

    t.both(move)


@case("three/endpoint status", size=3)
def _(t):
    t.until_versioned()
    lead(t, 1)
    t.each(STATUS_FORMATS, "endpoint", "status", "--cluster")
    t.each(STATUS_FORMATS, "endpoint", "status", ep="{EPS}")
    lead(t, 2)
    t.each(STATUS_FORMATS, "endpoint", "status", "--cluster", ep="{EP3}")


@case("three/hashkv", size=3, fresh=True)
def _(t):
    people(t)
    t.ctl("del", "p/a")

    def caught_up(side):
        # HashKV reads the member's own store, so this waits until each member has applied everything.
        end = time.monotonic() + STEP_LIMIT
        while time.monotonic() < end:
            out = t.run(side, ["endpoint", "status", "-w", "json"], ep="{EPS}")
            try:
                if {s["Status"]["header"]["revision"] for s in json.loads(out.stdout)} == {t.R + 12}:
                    return
            except (ValueError, KeyError, TypeError):
                pass
            time.sleep(0.05)

    t.both(caught_up)
    t.each(STATUS_FORMATS, "endpoint", "hashkv", "--cluster")
    t.each(STATUS_FORMATS, "endpoint", "hashkv", ep="{EPS}")
    t.ctl("endpoint", "hashkv", "--cluster", f"--rev={t.R + 5}")


@case("three/endpoint health", size=3)
def _(t):
    for form in STATUS_FORMATS:
        # The JSON output has all objects in one line, in any order.
        if form == "json":
            outs = t.both(lambda side: t.run(side, ["endpoint", "health", "--cluster", "-w", "json"]))
            t.note("endpoint health --cluster -w json, sorted", [sort_health(o) for o in outs])
        else:
            t.ctl("endpoint", "health", "--cluster", "-w", form, sort=True)
            t.ctl("endpoint", "health", "-w", form, ep="{EPS}", sort=True)


def sort_health(out):
    try:
        rows = json.loads(out.stdout)
    except ValueError:
        return out.stdout + out.stderr
    return "\n".join(json.dumps(row, separators=(",", ":"), ensure_ascii=False) for row in sorted(rows, key=lambda r: r["endpoint"])) + "\n"


@case("three/move-leader", size=3)
def _(t):
    lead(t, 1)
    t.ctl("move-leader", "{M2}", ep="{EPS}")
    lead(t, 2)
    t.ctl("put", "a", "1", ep="{EP2}")
    t.ctl("move-leader", "{M3}", ep="{EP1}")
    t.ctl("move-leader", "{M2}", ep="{EPS}")
    t.ctl("move-leader", "1234", ep="{EPS}")
    t.ctl("move-leader", "{M1}", ep="{EP2}")
    lead(t, 1)
    t.ctl("get", "a", "-w", "json", ep="{EP2}")


@case("three/defrag, compaction and alarms", size=3)
def _(t):
    people(t)
    t.ctl("compaction", t.R + 5, "--physical", ep="{EP3}")
    t.ctl("get", "p/a", f"--rev={t.R + 3}", ep="{EP2}")
    t.ctl("defrag", ep="{EPS}")
    t.ctl("defrag", "--cluster")
    t.ctl("alarm", "list", ep="{EP2}")
    t.ctl("compaction", t.R + 5, ep="{EP2}")


@case("three/one member away and back", size=3, once=True)
def _(t):
    lead(t, 1)
    t.ctl("put", "before", "1")
    t.stop(["m3"])
    for n in range(5):
        t.ctl("put", "during", n, "-w", "json", ep="{EP2}")
    t.ctl("get", "during", "-w", "json", ep="{EP1}")
    t.boot(["m3"])
    t.ctl("get", "", "--from-key", "-w", "json", ep="{EP3}")
    t.poll(["get", "during", "--consistency=s", "--print-value-only"], "^4$", ep="{EP3}")
    t.start("watch", "during", f"--rev={t.R + 1}", ep="{EP3}").end(15)


@case("three/without quorum", size=3, once=True, fresh=True)
def _(t):
    t.until_versioned()
    lead(t, 1)
    t.ctl("put", "a", "1")
    t.stop(["m2", "m3"], signal.SIGKILL)
    t.poll(["endpoint", "status"], "no leader")
    t.each(STATUS_FORMATS, "endpoint", "status")
    t.ctl("get", "a", "--consistency=s", "-w", "json")
    t.ctl("get", "a", "--command-timeout=1s")
    t.ctl("put", "a", "2", "--command-timeout=1s")
    t.ctl("lease", "grant", "10", "--command-timeout=1s")
    t.ctl("endpoint", "hashkv")
    t.ctl("endpoint", "health", "--command-timeout=1s")
    t.ctl("move-leader", "{M2}")
    t.boot(["m2", "m3"])
    t.ctl("get", "before-the-loss", ep="{EPS}", show_stdin=False)
    t.ctl("get", "a", "--print-value-only", hide=[r"(?m)^[12]$"])  # the put without quorum may be committed later
