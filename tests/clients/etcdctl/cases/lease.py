"""Cases for `lease`."""

from etcdctl.registry import BRIEF, PLAIN, SHORT_TTL, case


@case("lease/grant")
def _(t):
    for ttl in ("100", "1", "0", "-5", "9000000000", "9000000001", "x", "2"):
        t.each(BRIEF, "lease", "grant", ttl)
    t.ctl("lease", "grant", "50", "-w", "fields")
    t.ctl("lease", "grant")
    t.ctl("lease", "grant", "10", "20")


@case("lease/timetolive")
def _(t):
    t.grant(100)
    for key in ("c", "a", "b"):
        t.ctl("put", key, "1", "--lease={L1}")
    t.each(PLAIN, "lease", "timetolive", "{L1}")
    t.each(PLAIN, "lease", "timetolive", "{L1}", "--keys")
    t.ctl("del", "a")
    t.ctl("put", "b", "2")
    t.each(PLAIN, "lease", "timetolive", "{L1}", "--keys")
    t.each(PLAIN, "lease", "timetolive", "1234", "--keys")
    t.ctl("lease", "timetolive", "xyz")
    t.ctl("lease", "timetolive")
    t.ctl("lease", "revoke", "{L1}")
    t.each(PLAIN, "lease", "timetolive", "{L1}", "--keys")


@case("lease/revoke")
def _(t):
    t.grant(100)
    t.grant(100, "L2")
    for key in ("b", "a", "c"):
        t.ctl("put", key, "1", "--lease={L1}")
    t.ctl("put", "a", "2", "--lease={L2}")
    t.ctl("lease", "revoke", "{L1}")
    t.ctl("get", "", "--from-key", "-w", "json")
    t.ctl("lease", "revoke", "{L2}", "-w", "json")
    t.ctl("get", "", "--from-key", "-w", "json")
    t.each(PLAIN, "lease", "revoke", "{L1}")
    t.ctl("lease", "revoke", "1234")
    t.ctl("lease", "revoke", "xyz")
    t.ctl("lease", "revoke")
    t.grant(100, "L3")
    t.ctl("lease", "revoke", "{L3}", "-w", "fields")


@case("lease/list", fresh=True)
def _(t):
    t.each(PLAIN, "lease", "list")
    t.grant(300, "L1")
    t.each(PLAIN, "lease", "list")
    t.grant(100, "L2")
    t.grant(200, "L3")
    t.each(PLAIN, "lease", "list")
    t.ctl("lease", "revoke", "{L3}")
    t.each(PLAIN, "lease", "list")
    t.ctl("lease", "list", "extra")


@case("lease/keep-alive")
def _(t):
    t.grant(60)
    t.each(PLAIN, "lease", "keep-alive", "--once", "{L1}")
    t.each(PLAIN, "lease", "keep-alive", "--once", "1234")
    t.ctl("lease", "keep-alive", "1234")
    t.ctl("lease", "keep-alive", "xyz")
    t.ctl("lease", "keep-alive")
    t.start("lease", "keep-alive", "{L1}", "-w", "json").end(1)
    t.grant(SHORT_TTL, "L2")
    t.start("lease", "keep-alive", "{L2}").end(2, repeats=True)
    w = t.start("lease", "keep-alive", "{L2}").wait(1)
    t.ctl("lease", "revoke", "{L2}")
    w.end(0, sig=None, repeats=True)
    t.ctl("lease", "revoke", "{L1}")


@case("lease/kept alive beyond its TTL", once=True)
def _(t):
    t.grant(SHORT_TTL)
    t.ctl("put", "a", "1", "--lease={L1}")
    w = t.start("lease", "keep-alive", "{L1}").wait(1)
    t.sleep(SHORT_TTL + 1)
    t.ctl("get", "a")
    w.end(3, repeats=True)
    t.ctl("lease", "revoke", "{L1}")


@case("lease/expiry deletes the keys in order")
def _(t):
    t.grant(SHORT_TTL)
    renewals = t.start("lease", "keep-alive", "{L1}").wait(1)
    for key in ("c", "a", "b", "a/1"):
        t.ctl("put", key, "1", "--lease={L1}")
    t.ctl("put", "stays", "1")
    renewals.discard()
    w = t.start("watch", "", "--prefix", f"--rev={t.R + 6}")
    j = t.start("watch", "", "--prefix", "--prev-kv", "-w", "json", f"--rev={t.R + 6}")
    w.end(12)
    j.end(1)
    t.ctl("get", "", "--from-key", "-w", "json")
    t.ctl("lease", "timetolive", "{L1}")
    t.ctl("lease", "keep-alive", "--once", "{L1}")
    t.ctl("lease", "revoke", "{L1}")
    t.ctl("put", "x", "1", "--lease={L1}")


@case("lease/moving a key between leases")
def _(t):
    t.grant(100, "L1")
    t.grant(100, "L2")
    t.ctl("put", "a", "1", "--lease={L1}")
    t.ctl("put", "a", "2", "--lease={L2}")
    t.ctl("lease", "timetolive", "{L1}", "--keys")
    t.ctl("lease", "timetolive", "{L2}", "--keys")
    t.ctl("lease", "revoke", "{L1}")
    t.ctl("get", "a")
    t.ctl("del", "a")
    t.ctl("lease", "timetolive", "{L2}", "--keys")
    t.ctl("lease", "revoke", "{L2}")
