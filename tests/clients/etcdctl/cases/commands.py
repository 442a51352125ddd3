"""Cases for users, roles, variables and protobuf output, in which the client does as much as the
server. With `--fatedctl` they compare the clients."""

PLAIN = ["simple", "json", "fields", "protobuf", "table"]
# Protobuf output contains ids, which differ between clusters.
MESSAGE = [r"(?s)(?<=\[1\]\n).*?(?=<no newline>|\nexit)"]
ROOT = "--user=root:r"


def ask(t, form, *args, **options):
    """Runs the command with one output format."""
    t.ctl(*args, "-w", form, hide=MESSAGE if form == "protobuf" else (), **options)


def each(t, *args, **options):
    """Runs the command with every output format."""
    for form in PLAIN:
        ask(t, form, *args, **options)


def register(case):
    @case("auth/users", once=True, fresh=True)
    def _(t):
        each(t, "auth", "status")
        t.ctl("auth", "enable")
        t.ctl("auth", "enable", "extra")
        for form in PLAIN:
            ask(t, form, "user", "add", f"u-{form}:pw")
            ask(t, form, "user", "add", f"n-{form}", "--no-password")
            ask(t, form, "user", "add", f"p-{form}", "--new-user-password=x")
        t.ctl("user", "add", "a:1", "b")
        t.ctl("user", "add", ":x")
        t.ctl("user", "add", "u-json:pw")
        t.ctl("user", "add", "from-stdin", "--interactive=false", stdin="secret\n")
        each(t, "user", "list")
        t.ctl("user", "list", "extra")
        t.ctl("user", "get")
        t.ctl("user", "get", "nobody")
        for form in PLAIN:
            ask(t, form, "role", "add", f"r-{form}")
            ask(t, form, "user", "grant-role", "u-json", f"r-{form}")
            ask(t, form, "user", "get", "u-json")
        t.ctl("user", "grant-role", "u-json")
        t.ctl("user", "grant-role", "u-json", "missing")
        for form in PLAIN:
            ask(t, form, "user", "revoke-role", "u-json", f"r-{form}")
            ask(t, form, "user", "passwd", "u-json", "--interactive=false", stdin="new\n")
            ask(t, form, "user", "delete", f"u-{form}")
            ask(t, form, "role", "delete", f"r-{form}")
        t.ctl("user", "revoke-role", "u-json", "missing")
        t.ctl("user", "passwd")
        t.ctl("user", "delete", "nobody")

    @case("auth/roles", once=True, fresh=True)
    def _(t):
        t.ctl("role", "add", "r")
        t.ctl("role", "add", "r")
        t.ctl("role", "add")
        each(t, "role", "list")
        t.ctl("role", "list", "extra")
        t.ctl("role", "get", "missing")
        for args in (["read", "a"], ["write", "b"], ["readwrite", "c", "d"], ["READ", "p/", "--prefix"],
                     ["read", "f", "--from-key"], ["write", "", "--prefix"], ["read", "", "--from-key"], ["read", ""],
                     ["nonsense", "a"], ["read"], ["read", "a", "b", "--prefix"], ["read", "a", "b", "--from-key"],
                     ["read", "a", "--prefix", "--from-key"]):
            t.ctl("role", "grant-permission", "r", *args)
        each(t, "role", "grant-permission", "r", "read", "z")
        each(t, "role", "get", "r")
        t.ctl("role", "get", "r", "--hex", "-w", "fields")
        for args in (["a"], ["c", "d"], ["p/", "--prefix"], ["f", "--from-key"], [], ["missing"]):
            t.ctl("role", "revoke-permission", "r", *args)
        each(t, "role", "revoke-permission", "r", "z")
        t.ctl("user", "add", "u:pw")
        t.ctl("user", "grant-role", "u", "r")
        t.ctl("user", "get", "u", "--detail")
        t.ctl("user", "get", "u", "--detail", "-w", "json")
        t.ctl("role", "get", "root")

    @case("auth/enabled", once=True, fresh=True)
    def _(t):
        t.ctl("user", "add", "root:r")
        t.ctl("auth", "enable")
        each(t, "auth", "status", ROOT)
        t.ctl("put", "a", "1")
        t.ctl("put", "a", "1", ROOT)
        t.ctl("put", "a", "2", "--user=root", "--password=r")
        t.ctl("put", "a", "3", "--user=root:wrong")
        t.ctl("put", "a", "3", "--user=nobody:x")
        t.ctl("put", "a", "3", env={"ETCDCTL_USER": "root:r"})
        t.ctl("get", "a", ROOT)
        t.ctl("endpoint", "health")
        t.ctl("endpoint", "health", ROOT)
        t.ctl("role", "get", "root", ROOT)
        t.ctl("auth", "disable")
        t.ctl("auth", "disable", ROOT)
        t.ctl("auth", "status")
        t.ctl("get", "a", ROOT)

    @case("flags/variables", once=True)
    def _(t):
        t.ctl("put", "a", "1")
        t.ctl("get", "a", env={"ETCDCTL_WRITE_OUT": "json"})
        t.ctl("get", "a", env={"ETCDCTL_HEX": "true"})
        t.ctl("get", "a", env={"ETCDCTL_HEX": ""})
        t.ctl("get", "a", "--hex=false", "--keys-only=true")
        t.ctl("get", "a", "--limit", "1", "--limit=2")
        t.ctl("get", "a", "--limit=x")
        t.ctl("get", "a", "--prefix=x")
        t.ctl("get", "a", "--limit")
        t.ctl("get", "a", "--command-timeout=5")
        t.ctl("get", "a", "-x")
        t.ctl("get", "a", "-wjson")
        t.ctl("get", "a", "-w=json")
        t.ctl("nonsense")

    @case("flags/in front of the subcommand", once=True)
    def _(t):
        t.ctl("put", "a", "1")
        t.grant(100)
        t.ctl("--consistency=s", "get", "a")
        t.ctl("--consistency", "s", "get", "a")
        t.ctl("--limit=1", "--write-out", "json", "get", "--prefix", "a")
        t.ctl("-w", "json", "--hex", "get", "a")
        t.ctl("--prefix=true", "get", "a")
        t.ctl("--prefix", "get", "abcdef")
        t.ctl("--limit=1", "put", "a", "2")
        t.ctl("--ttl=5", "lease", "grant", "5")
        t.ctl("lease", "--keys=true", "timetolive", "{L1}")
        t.ctl("--keys=true", "lease", "timetolive", "{L1}")
        t.ctl("lease", "--keys", "timetolive", "{L1}")
        t.ctl("endpoint", "--cluster", "health")
        t.ctl("--cluster=true", "endpoint", "health")
        t.ctl("--cluster", "endpoint", "health")
        t.ctl("--name=x", "member", "--consistency=s", "list")
        t.ctl("lea", "tim", "{L1}")
        t.ctl("get", "--", "--prefix")

    @case("flags/suggestions", once=True)
    def _(t):
        for typed in ("gett", "watsh", "snapshots", "Lease", "memeber", "xyzxyz", "e"):
            t.ctl(typed, "a")

    @case("protobuf", once=True)
    def _(t):
        t.ctl("get", "a", "-w", "protobuf", hide=MESSAGE)
        t.ctl("put", "a", "1", "-w", "nonsense")
        for command in ("status", "health", "hashkv"):
            t.ctl("endpoint", command, "-w", "protobuf")

    @case("lock/with a command", once=True)
    def _(t):
        t.ctl("lock", "l", "true")
        t.ctl("lock", "l", "false")
        t.ctl("lock", "l", "sh", "--", "-c", "exit 7")
        t.ctl("lock", "l", "missing-command")
        t.ctl("lock", "l", "sh", "--", "-c", 'test -n "$ETCD_LOCK_KEY" && echo rev $ETCD_LOCK_REV')
        t.ctl("lock")
        t.ctl("elect")
        t.ctl("elect", "e")
        t.ctl("elect", "e", "p", "-l")
        t.ctl("get", "l", "--prefix")
