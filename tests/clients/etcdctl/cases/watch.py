"""Cases for `watch`."""

from etcdctl.cases.keys import people
from etcdctl.registry import KV_FORMATS, PLAIN, case
from etcdctl.steps import decode


@case("watch/from now")
def _(t):
    watches = [(form, t.start("watch", "foo", "-w", form.removeprefix("hex:"), *(["--hex"] if ":" in form else [])))
               for form in KV_FORMATS]
    prev = [(form, t.start("watch", "foo", "--prev-kv", "-w", form)) for form in PLAIN]
    t.ctl("put", "other", "x")
    t.ctl("put", "foo", "1")
    t.ctl("put", "foo", "2")
    t.ctl("put", "food", "x")
    t.ctl("del", "foo")
    t.ctl("del", "foo")
    for form, w in watches:
        w.end({"simple": 9, "json": 3, "fields": 33}[form.split(":")[-1]])
    for form, w in prev:
        w.end({"simple": 13, "json": 3, "fields": 45}[form])


@case("watch/from a revision")
def _(t):
    people(t)
    t.ctl("del", "p/a")
    t.start("watch", "p/a", f"--rev={t.R + 1}").end(9)
    t.start("watch", "p/", "--prefix", f"--rev={t.R + 1}").end(27)
    t.start("watch", "p/", "--prefix", f"--rev={t.R + 1}", "-w", "json").end(1)
    t.start("watch", "p/", "--prefix", f"--rev={t.R + 6}", "--prev-kv", "-w", "json").end(1)
    t.start("watch", "p/", "--prefix", f"--rev={t.R + 6}", "--prev-kv").end(20)
    t.start("watch", "p/b", "p/d", f"--rev={t.R + 1}").end(6)
    t.start("watch", "", "--prefix", f"--rev={t.R + 9}").end(12)
    t.start("watch", "p0", "q", f"--rev={t.R + 1}").end(3)
    t.start("watch", "p0", "--from-key", f"--rev={t.R + 1}").end(0, sig=None)  # watch has no such flag
    t.start("watch", "p0", "\\0", f"--rev={t.R + 1}").end(0, sig=None)


@case("watch/future revision")
def _(t):
    responses = t.watch_responses()
    w = t.start("watch", "k", f"--rev={t.R + 3}")
    w.wait_for_watch(responses)
    t.ctl("put", "k", "1")
    t.ctl("put", "k", "2")
    t.ctl("put", "k", "3")
    t.ctl("put", "k", "4")
    w.end(6)


@case("watch/ranges")
def _(t):
    prefix = t.start("watch", "p/", "--prefix")
    span = t.start("watch", "p/b", "p/d")
    everything = t.start("watch", "", "--prefix", "-w", "json")
    people(t)
    t.txn([], ["del p/ --prefix", "put q/1 x", "put a/1 x"])
    prefix.end(3 * (8 + 5))
    span.end(3 * (2 + 2))
    everything.end(12)


@case("watch/one transaction is one response")
def _(t):
    w = t.start("watch", "", "--prefix", "-w", "json")
    t.txn([], ["put b 1", "put a 1", "put c 1"])
    t.txn([], ["del b", "put a 2", "del zzz"])
    w.end(2)


@case("watch/leases in events")
def _(t):
    t.grant(100)
    w = t.start("watch", "", "--prefix", "-w", "json", "--prev-kv")
    t.ctl("put", "b", "1", "--lease={L1}")
    t.ctl("put", "a", "1", "--lease={L1}")
    t.ctl("put", "c", "1", "--lease={L1}")
    t.ctl("lease", "revoke", "{L1}")
    w.end(4)


@case("watch/interactive")
def _(t):
    w = t.start("watch", "-i", stdin=True)
    w.watch("foo")
    w.watch("bar --prefix --prev-kv")
    t.ctl("put", "foo", "1")
    w.wait(3)
    t.ctl("put", "bar1", "1")
    w.wait(6)
    t.ctl("put", "bar1", "2")
    w.wait(11)
    t.ctl("put", "unrelated", "2")
    w.send("progress")
    w.wait(13)
    # Output of a second watch on the same key would have no fixed order.
    w.watch(f"unrelated --rev={t.R + 1}")
    w.wait(16)
    w.send_invalid("nonsense")
    t.ctl("put", "foo", "2")
    w.end(19, sig=None)


@case("watch/interactive bad lines", once=True)
def _(t):
    for line in ("watch", "", "cancel 0", "watch a b --prefix", "watch a --rev=x", "watch b a"):
        w = t.start("watch", "-i", stdin=True)
        w.send_invalid(line)
        w.end(0, sig=None)


@case("watch/interactive ended by a signal")
def _(t):
    w = t.start("watch", "-i", stdin=True)
    w.watch("foo")
    t.ctl("put", "foo", "1")
    w.end(3)


@case("watch/progress-notify", once=True)
def _(t):
    # etcd sends the first progress notification after ten minutes, so the flag must not change the events.
    w = t.start("watch", "foo", "--progress-notify", "-w", "json")
    t.ctl("put", "foo", "1")
    w.end(1)


@case("watch/progress request")
def _(t):
    t.ctl("put", "x", "1")
    w = t.start("watch", "-i", stdin=True)
    w.watch("a")
    w.send("progress")
    w.wait(1)
    t.ctl("put", "x", "2")
    w.send("progress")
    w.wait(2)
    t.ctl("put", "a", "1")
    w.wait(5)
    w.send("progress")
    w.end(6)


@case("watch/compacted revision")
def _(t):
    for n in range(4):
        t.ctl("put", "a", n)
    t.ctl("compaction", t.R + 3)
    for form in PLAIN:
        t.start("watch", "a", f"--rev={t.R + 2}", "-w", form).end(0, sig=None)
    t.start("watch", "a", f"--rev={t.R + 3}").end(6)
    t.start("watch", "a", f"--rev={t.R + 3}", "--prev-kv").end(8)
    t.start("watch", "a", "--rev=1").end(0, sig=None)
    w = t.start("watch", "-i", stdin=True)
    w.send_invalid("watch a --rev=1")
    # With a revision, because a late response to the canceled watch would count as the confirmation.
    w.watch(f"a --rev={t.R + 5}")
    t.ctl("put", "a", "x")
    w.end(3)


@case("watch/deletion at the compacted revision", fresh=True, once=True)
def _(t):
    t.ctl("put", "a", "1")
    t.ctl("del", "a")
    t.ctl("put", "b", "1")
    t.ctl("compaction", t.R + 2, "--physical")
    # etcd 3.5.1 does not send the deletion.
    lines = 3 if t.runner.versions[0] < (3, 6) else 6
    t.start("watch", "", "--prefix", f"--rev={t.R + 2}").end(lines, grace=0.4)


@case("watch/negative revision", fresh=True, once=True)
def _(t):
    t.ctl("put", "a", "1")
    t.ctl("put", "a", "2")
    w = t.start("watch", "a", "--rev=-1")
    t.ctl("put", "a", "3")
    w.until("event", lambda: [bg.lines() >= 3 for bg in w.sides])
    w.end(None)


@case("watch/bad input")
def _(t):
    t.start("watch").end(0, sig=None)
    t.start("watch", "b", "a").end(0, sig=None)
    t.start("watch", "a", "a").end(0, sig=None)
    t.start("watch", "a", "b", "--prefix").end(0, sig=None)
    t.start("watch", "a", "--rev=x").end(0, sig=None)
    w = t.start("watch", "-i", stdin=True)
    w.send_invalid("watch b a")
    w.watch("c")
    t.ctl("put", "c", "1")
    w.end(3)


@case("watch/command per event")
def _(t):
    w = t.start("watch", "foo", "--", "sh", "-c",
                'echo "$ETCD_WATCH_REVISION $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE"')
    t.ctl("put", "foo", "bar")
    t.ctl("del", "foo")
    w.end(8)


@case("watch/key from the environment")
def _(t):
    w = t.start("watch", env={"ETCDCTL_WATCH_KEY": "e1", "ETCDCTL_WATCH_RANGE_END": "e3"})
    t.ctl("put", "e2", "1")
    t.ctl("put", "e3", "1")
    w.end(3)


@case("watch/survives a restart of the server", fresh=True, once=True)
def _(t):
    w = t.start("watch", "", "--prefix")
    t.ctl("put", "a", "1")
    w.wait(3)
    t.restart()
    t.ctl("put", "a", "2")
    # The client's log lines during the restart depend on timing, so only its events are compared.
    w.wait(6)
    t.note("events", [decode(b"".join(bg.chunks["stdout"])) for bg in w.sides])
    w.discard()
