"""Cases for `put`, `get` and `del`."""

from etcdctl.registry import BRIEF, PLAIN, case


@case("get/stream", once=True)
def _(t):
    for n in range(25):
        t.ctl("put", f"k{n:02}", f"{50 - n}")
    t.ctl("put", "k03", "again")
    for args in ([], ["--limit=10"], ["--limit=11"], ["--limit=25"], ["--count-only"], ["--keys-only"],
                 ["--order=ASCEND"], ["--order=DESCEND"], ["--sort-by=MODIFY", "--order=ASCEND"],
                 ["--min-mod-rev=3"], ["--rev", t.R + 5], ["--rev", t.R + 1000]):
        t.ctl("get", "k", "--prefix", "--stream", "-w", "json", *args)
    # etcd streams and sorts more than ten keys in groups of ten.
    t.ctl("get", "k0", "--prefix", "--sort-by=VALUE", "--stream")
    t.ctl("get", "", "--stream")
    t.ctl("get", "none", "--stream", "-w", "fields")


@case("put/plain")
def _(t):
    t.each(PLAIN, "put", "a", "1")
    t.ctl("put", "a", "2", "-w", "table")
    t.kv("get", "a")


@case("put/prev-kv")
def _(t):
    t.each(PLAIN, "put", "a", "1", "--prev-kv")
    t.kv("put", "a", "2", "--prev-kv")
    t.ctl("del", "a")
    t.each(PLAIN, "put", "a", "3", "--prev-kv")


@case("put/value from stdin")
def _(t):
    t.ctl("put", "a", stdin="from stdin")
    t.ctl("put", "b", stdin="two\nlines\n")
    t.ctl("put", "c", stdin="")
    t.ctl("put", "d", stdin=b"\x00\x01\xfe\xff", show_stdin=False)
    t.kv("get", "a", "z")


@case("put/odd keys and values")
def _(t):
    t.ctl("put", "empty", "")
    t.ctl("put", "schlüssel/鍵", "wert 値")
    t.ctl("put", "new\nline", "a\tb")
    t.ctl("put", "--", "-dash", "-value")
    t.ctl("put", 'quo"te', 'back\\slash <&>')
    t.kv("get", "", "--from-key")


@case("put/ignore-value")
def _(t):
    t.ctl("put", "a", "--ignore-value")
    t.ctl("put", "a", "1")
    t.each(PLAIN, "put", "a", "--ignore-value", "--prev-kv")
    t.ctl("put", "a", "2", "--ignore-value")
    t.ctl("get", "a", "-w", "json")


@case("put/lease and ignore-lease")
def _(t):
    t.ctl("put", "a", "1", "--ignore-lease")
    t.grant(100)
    t.ctl("put", "a", "1", "--lease={L1}")
    t.each(PLAIN, "get", "a")
    t.ctl("put", "a", "2", "--ignore-lease")
    t.each(PLAIN, "get", "a")
    t.ctl("put", "a", "--ignore-value", "--ignore-lease")
    t.each(PLAIN, "get", "a")
    t.ctl("put", "a", "3", "--ignore-lease", "--lease={L1}")
    t.ctl("put", "a", "--ignore-value")
    t.each(PLAIN, "get", "a")
    t.ctl("put", "a", "4", "--lease=0")
    t.ctl("put", "a", "5", "--lease=1234")
    t.ctl("put", "a", "5", "--lease=xyz")
    t.ctl("lease", "revoke", "{L1}")
    t.ctl("get", "a", "-w", "json")


@case("put/bad input")
def _(t):
    t.ctl("put", "", "x")
    t.ctl("put", "", "x", "-w", "json")
    t.ctl("put")
    t.ctl("put", "a", "b", "c")
    t.ctl("put", "a", "b", "--nonsense")
    t.ctl("put", "a", "b", "-w", "nonsense")


@case("put/sizes")
def _(t):
    t.ctl("put", "big", stdin="x" * 1_000_000, show_stdin=False)
    t.ctl("get", "big", "--print-value-only")
    t.ctl("put", "big", stdin="x" * 1_572_864, show_stdin=False)
    t.ctl("put", "big", stdin="x" * 1_600_000, show_stdin=False)
    t.ctl("put", "big", stdin="x" * 2_200_000, show_stdin=False)
    t.ctl("put", "k" * 5000, "long key")
    t.ctl("get", "k", "--prefix", "-w", "json")
    t.ctl("get", "big", "--keys-only", "-w", "json")


def people(t):
    """Writes keys whose order differs by every sort target, with equal versions and values among them."""
    for key, value in (("p/c", "3"), ("p/a", "9"), ("p/e", "1"), ("p/b", "7"), ("p/d", "5"),
                       ("p/a", "2"), ("p/d", "4"), ("p/d", "3"), ("q", "x"), ("p", "y"), ("p0", "z")):
        t.ctl("put", key, value)


def crowd(t):
    """Writes several keys in one transaction, for cases that depend only on their names."""
    t.txn([], [f"put {key} {n}" for n, key in enumerate(("p", "p/a", "p/b", "p/c", "p/d", "p/e", "p0", "q"))])


@case("get/one key")
def _(t):
    t.kv("get", "missing")
    t.ctl("put", "a", "1")
    t.kv("get", "a")
    t.each(PLAIN, "get", "a", "--print-value-only")
    t.ctl("get", "a", "--print-value-only", "--hex")
    t.ctl("get", "a", "-w", "table")
    t.ctl("get", "a", "-w", "nonsense")


@case("get/ranges")
def _(t):
    people(t)
    for args in (["p/", "--prefix"], ["p", "--prefix"], ["", "--prefix"], ["p/d", "--from-key"], ["", "--from-key"],
                 ["p/b", "p/d"], ["p/b", "p/b"], ["p/d", "p/b"], ["p", "q"], ["zzz", "--prefix"], ["a", "\u007f"]):
        t.each(PLAIN, "get", *args)
    t.kv("get", "p/", "--prefix")
    t.ctl("get", "", "z")
    t.ctl("get", "")
    t.ctl("get", "a", "b", "--prefix")
    t.ctl("get", "a", "b", "--from-key")
    t.ctl("get", "a", "--from-key", "--prefix")
    t.ctl("get")
    t.ctl("get", "a", "b", "c")


@case("get/order and sort-by")
def _(t):
    people(t)
    for order in ("", "ASCEND", "DESCEND"):
        for target in ("", "CREATE", "KEY", "MODIFY", "VALUE", "VERSION"):
            args = ["get", "p/", "--prefix"]
            args += [f"--order={order}"] if order else []
            args += [f"--sort-by={target}"] if target else []
            t.ctl(*args)
            t.ctl(*args, "--limit=3", "-w", "json")
            t.ctl(*args, f"--rev={t.R + 5}", "--keys-only", "-w", "json")
    t.ctl("get", "p/", "--prefix", "--sort-by=nonsense")
    t.ctl("get", "p/", "--prefix", "--order=nonsense")
    t.ctl("get", "p/", "--prefix", "--order=descend", "--sort-by=modify")


@case("get/limit")
def _(t):
    people(t)
    for limit in (0, 1, 4, 5, 6, -1):
        t.each(PLAIN, "get", "p/", "--prefix", f"--limit={limit}")
    t.ctl("get", "p/a", "--limit=1", "-w", "json")
    t.ctl("get", "p/", "--prefix", "--limit=2", "--count-only", "-w", "json")


@case("get/keys-only and count-only")
def _(t):
    people(t)
    t.kv("get", "p/", "--prefix", "--keys-only")
    t.each(PLAIN, "get", "p/", "--prefix", "--count-only")
    t.each(PLAIN, "get", "zzz", "--prefix", "--count-only")
    t.each(["fields"], "get", "p/", "--prefix", "--count-only", "--limit=2")
    t.ctl("get", "p/", "--prefix", "--count-only", "--keys-only")
    t.ctl("get", "p/", "--prefix", "--count-only", "--write-out=fields", f"--rev={t.R + 3}")
    t.ctl("get", "p/", "--prefix", "--keys-only", "--sort-by=VALUE", "--order=DESCEND")
    t.ctl("get", "p/", "--prefix", "--keys-only", "--print-value-only")
    t.ctl("get", "p/", "--prefix", "--print-value-only", "--limit=2")


@case("get/keys-only of a key with a lease", fresh=True, once=True)
def _(t):
    t.grant(100)
    t.ctl("put", "a", "1", "--lease={L1}")
    t.ctl("get", "a", "--keys-only", "-w", "json")
    t.ctl("get", "a", "--keys-only", "--sort-by=VALUE", "-w", "json")
    t.ctl("lease", "revoke", "{L1}")


@case("get/revisions")
def _(t):
    people(t)
    t.ctl("del", "p/c")
    for rev in (t.R + 1, t.R + 2, t.R + 8, t.R + 11, t.R + 12, 0, -1):
        t.each(BRIEF, "get", "p/", "--prefix", f"--rev={rev}")
    t.ctl("get", "p/c", f"--rev={t.R + 11}", "-w", "fields")
    t.ctl("get", "p/c", f"--rev={t.R + 12}", "-w", "fields")
    t.ctl("get", "p/c", f"--rev={t.R + 13}")
    t.ctl("get", "p/c", "--rev=999999", "-w", "json")
    t.ctl("get", "p/c", "--rev=x")


@case("get/consistency")
def _(t):
    t.ctl("put", "a", "1")
    for mode in ("l", "s", "x"):
        t.each(BRIEF, "get", "a", f"--consistency={mode}")


@case("get/create, mod and version counters")
def _(t):
    t.ctl("put", "a", "1")
    t.ctl("put", "a", "1")
    t.ctl("get", "a", "-w", "fields")
    t.ctl("del", "a")
    t.ctl("del", "a")
    t.ctl("get", "a", "-w", "fields")
    t.ctl("put", "a", "1")
    t.ctl("get", "a", "-w", "fields")


# del

@case("del/flags")
def _(t):
    people(t)
    t.kv("del", "missing")
    t.kv("del", "p/a", "--prev-kv")
    people(t)
    t.each(["json"], "del", "p/b", "--prev-kv")
    t.each(["fields"], "del", "p/c", "--prev-kv")
    t.each(["hex:fields"], "del", "p/d", "--prev-kv")
    t.ctl("del", "p/e")
    t.ctl("get", "", "--from-key", "-w", "json")


@case("del/ranges")
def _(t):
    # --range was added after 3.5.1. A client without it rejects the flag, and the other forms still delete.
    for args in (["p/b", "p/d"], ["p/", "--prefix"], ["p/d", "--from-key"], ["p/d", "p/b"], ["p/b", "p/b"],
                 ["p/", "--prefix", "--prev-kv"], ["p/a", "p/z", "--range"], ["", "--prefix"], ["", "--from-key"]):
        crowd(t)
        t.ctl("del", *args, "-w", "json")
        t.ctl("get", "", "--from-key", "--keys-only", "-w", "json")
    crowd(t)
    t.ctl("del", "p/a", "p/c", "--prev-kv")
    t.ctl("del", "")
    t.ctl("del")
    t.ctl("del", "a", "b", "--prefix")
    t.ctl("del", "a", "--prefix", "--from-key")
