"""Cases for `endpoint hashkv`."""

from etcdctl.registry import STATUS_FORMATS, case

# Hash cases come first: lease ids are part of the stored bytes, so these cases need stores without leases.

@case("hashkv/formats", fresh=True)
def _(t):
    t.each(STATUS_FORMATS, "endpoint", "hashkv")
    for n in range(5):
        t.ctl("put", f"k{n}", f"value {n}")
    t.ctl("put", "k1", "again")
    t.ctl("del", "k2")
    t.txn([], ["put t1 x", "put t2 y", "del k3"], [])
    t.each(STATUS_FORMATS, "endpoint", "hashkv")
    t.each(STATUS_FORMATS, "endpoint", "hashkv", "--rev", 5)
    for rev in range(1, 10):
        t.ctl("endpoint", "hashkv", "--rev", rev, "-w", "json")
    t.ctl("endpoint", "hashkv", "--rev", 10)
    t.ctl("endpoint", "hashkv", "--rev", 1000)
    t.ctl("endpoint", "hashkv", "--rev=-1")


@case("hashkv/after compaction", fresh=True)
def _(t):
    for n in range(4):
        t.ctl("put", "a", f"v{n}")  # revisions 2 to 5
    t.ctl("put", "b", "v")  # 6
    t.ctl("del", "a")  # 7
    t.ctl("put", "c", "v")  # 8
    t.ctl("compaction", 4, "--physical")
    t.each(STATUS_FORMATS, "endpoint", "hashkv")
    for rev in (1, 3, 5, 6, 7, 8, 9):
        t.ctl("endpoint", "hashkv", "--rev", rev, "-w", "json")
    t.ctl("compaction", 6, "--physical")
    for rev in (5, 7, 8, 0):
        t.ctl("endpoint", "hashkv", "--rev", rev, "-w", "json")
    t.ctl("compaction", 8, "--physical")
    t.ctl("endpoint", "hashkv", "-w", "json")
    t.restart()
    t.ctl("endpoint", "hashkv", "-w", "json")


@case("hashkv/at the compacted revision", fresh=True, once=True)
def _(t):
    t.ctl("put", "a", "1")  # revision 2
    t.ctl("put", "a", "2")  # 3
    t.ctl("put", "b", "1")  # 4
    t.ctl("compaction", 3, "--physical")
    t.ctl("endpoint", "hashkv", "--rev", 3)
    t.ctl("endpoint", "hashkv", "--rev", 4)
