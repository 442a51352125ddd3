"""Cases for `txn`."""

from etcdctl.cases.keys import people
from etcdctl.registry import PLAIN, case


@case("txn/the lion")
def _(t):
    t.ctl("put", "key", "lion")
    block = (['value("key") = "lion"'], ["put key tiger"], ["get key"])
    for form in PLAIN:
        t.txn(*block, args=["-w", form])
        t.txn(*block, args=["-w", form])
        t.ctl("put", "key", "lion")
    t.txn(*block, args=["-i"])
    t.txn(*block, args=["--interactive", "--hex"])
    t.txn(*block, args=["-w", "json", "--hex"])
    t.ctl("get", "key", "-w", "json")


@case("txn/every target and operator")
def _(t):
    t.grant(100)
    t.ctl("put", "k", "m")  # create R+1
    t.ctl("put", "k", "m", "--lease={L1}")  # mod R+2, version 2
    values = {"create": (t.R, t.R + 1, t.R + 2), "mod": (t.R + 1, t.R + 2, t.R + 3), "ver": (1, 2, 3),
              "val": ("l", "m", "n"), "lease": ("1", "{L1}", "7fffffffffffffff")}
    for target, candidates in values.items():
        for op in ("=", "!=", "<", ">"):
            for candidate in candidates:
                t.txn([f'{target}("k") {op} "{candidate}"'])
    for target in ("version", "value", "c", "m", "nonsense"):
        t.txn([f'{target}("k") = "1"'])
    t.ctl("lease", "revoke", "{L1}")


@case("txn/compares of a missing key")
def _(t):
    for target, values in (("create", (0, 1)), ("mod", (0, 1)), ("ver", (0, 1)), ("val", ("", "x")),
                           ("lease", (0, 1))):
        for op in ("=", "!=", "<", ">"):
            for value in values:
                t.txn([f'{target}("absent") {op} "{value}"'])


@case("txn/many operations")
def _(t):
    people(t)
    for form in PLAIN:
        t.txn(['ver("p/a") = "2"', 'mod("q") > "0"'],
              ["get p/a", "put n1 v1", "put n2 v2", "get n1", "del p/b", "get p/ --prefix --limit=2",
               "del p/c --prev-kv", "put p/d new --prev-kv", "get zzz", "del zzz"],
              ["put never x"], args=["-w", form])
    t.txn(['ver("p/a") = "3"'], ["put never x"],
          ["get p/ p/z --count-only", "get p/ --prefix --keys-only", "get p/ --prefix --sort-by=VALUE --order=DESCEND",
           "del p/ --prefix --prev-kv"])
    t.ctl("get", "", "--from-key", "-w", "json")


@case("txn/empty branches")
def _(t):
    for form in PLAIN:
        t.txn(args=["-w", form])
        t.txn(['ver("absent") = "1"'], args=["-w", form])
        t.txn(['ver("absent") = "1"'], ["put never x"], args=["-w", form])
        t.txn([], [], ["put never x"], args=["-w", form])
    t.txn([], ["get absent"], args=["-w", "json"])
    t.txn([], ["del absent"], args=["-w", "json"])
    t.ctl("get", "never", "-w", "json")


@case("txn/one revision for all")
def _(t):
    t.txn([], ["put a 1", "put b 2", "del c"])
    t.ctl("get", "", "--from-key", "-w", "json")
    t.txn([], ["del a", "put b 3"])
    t.ctl("get", "", "--from-key", "-w", "json")
    t.ctl("get", "a", f"--rev={t.R + 1}", "-w", "json")


@case("txn/errors")
def _(t):
    t.ctl("put", "old", "1")
    t.txn([], ["put a 1", "put a 2"])
    t.txn([], ["put a 1", "del a"])
    t.txn([], ["put a 1", "del a --prefix"])
    t.txn([], ["del a --from-key", "put b 1"])
    t.txn([], ["del a", "del a"])
    t.txn([], ["put a 1"], ["put a 2"])
    t.txn(['ver("a") = "0"'], ["get a"], ["put a 1", "put a 2"])
    t.txn([], ['put "" 1'])
    t.txn([], ['get ""'])
    t.txn([], ["put a 1 --lease=1234"])
    t.txn([], ["put b 1 --ignore-value"])
    t.txn([], ["put brand-new --ignore-value"])
    t.txn([], ["put brand-new 1 --ignore-lease"])
    t.txn([], ["put partial 1", f"get old --rev={t.R + 100}"])
    t.ctl("get", "partial", "-w", "json")
    t.txn(['mod("a") = "x"'])
    t.txn(['mod("a")'])
    t.txn(["nonsense"])
    t.txn([], ["nonsense"])
    t.txn([], ["put"])
    t.txn(['ver("") = "0"'])
    t.ctl("txn", stdin='ver("a") = "0"\n')
    t.ctl("txn", "extra", stdin="\n\n\n")
    t.ctl("get", "", "--from-key", "-w", "json")


@case("txn/number of operations")
def _(t):
    for n in (128, 129):
        t.txn([], [f"put k{i:03} v" for i in range(n)])
        t.txn([], [], [f"get k{i:03}" for i in range(n)])
        t.txn([f'ver("k{i:03}") < "9"' for i in range(n)])
    t.ctl("get", "k", "--prefix", "--count-only", "-w", "fields")


@case("txn/quoting")
def _(t):
    t.txn([], ['put "a key" "a value"', "put 'q' 'it is'", 'put esc "x\\ny"', 'put n ""'])
    t.ctl("get", "", "--from-key", "-w", "json")
    t.txn(['val("a key") = "a value"'], ['del "a key"'], [])
