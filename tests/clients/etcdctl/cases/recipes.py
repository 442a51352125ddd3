"""Cases for `lock`, `elect` and `make-mirror`."""

from etcdctl.registry import case


@case("lock/alone")
def _(t):
    w = t.start("lock", "lk")
    w.wait(1)
    t.ctl("get", "lk/", "--prefix", "-w", "fields", hide=[r"lk/[0-9a-f]+"])
    w.end(2)
    t.ctl("get", "lk/", "--prefix")
    t.ctl("lock", "lk", "echo", "held")
    t.ctl("lock", "lk", "sh", "-c", "echo $ETCD_LOCK_KEY; echo $ETCD_LOCK_REV")
    t.ctl("lock", "lk", "sh", "-c", "exit 7")
    t.ctl("lock", "lk", "--ttl=5", "echo", "held")
    t.ctl("lock", "--ttl=x", "lk")
    t.ctl("lock")


@case("lock/contended")
def _(t):
    first = t.start("lock", "lk")
    first.wait(1)
    second = t.start("lock", "lk")
    t.poll(["get", "lk/", "--prefix", "-w", "json"], '"count":2')
    t.note("lines of the waiting lock", [bg.lines() for bg in second.sides])
    first.end(2)
    second.end(2)
    t.ctl("get", "lk/", "--prefix")


@case("elect/candidates and observer")
def _(t):
    first = t.start("elect", "el", "one")
    first.wait(2)
    observer = t.start("elect", "-l", "el")
    observer.wait(2)
    second = t.start("elect", "el", "two")
    t.poll(["get", "el/", "--prefix", "-w", "json"], '"count":2')
    # Sorted by creation, because the keys end with lease ids, which the server chooses.
    t.ctl("get", "el/", "--prefix", "--print-value-only", "--sort-by=CREATE", "--order=ASCEND")
    first.end(2)
    observer.wait(4)
    second.end(2)
    observer.end(4)
    t.ctl("get", "el/", "--prefix")
    t.ctl("elect", "el")
    t.ctl("elect")


@case("make-mirror/to itself under a prefix", once=True)
def _(t):
    t.ctl("put", "src/a", "1")
    t.ctl("put", "src/b", "1")
    t.start("make-mirror", "--prefix=src/", "--dest-prefix=dst/", "{EP1}")
    t.poll(["get", "dst/", "--prefix", "-w", "json"], '"count":2')
    t.ctl("put", "src/c", "1")
    t.poll(["get", "dst/c"], "1")
    t.txn([], ["put src/a 2", "del src/b"])
    t.poll(["get", "dst/", "--prefix", "-w", "json"], '"count":2')
    t.ctl("get", "", "--from-key")
