"""Tests all functions of `etcd3gw`, OpenStack's client for the JSON gateway, while the leader is
killed.

The library has no functions for users and most of maintenance. These calls use its `post`, as its
manual recommends.
"""
import base64
import functools
import queue
import threading
import time
import urllib.parse

import etcd3gw
from etcd3gw import exceptions
from harness import Check, Found, Record, equal, setting, tell

PREFIX = setting("PREFIX") + "python-gateway/"
DIRECT = setting("THROUGH") == "none"


def client(user, password, endpoint=0):
    """Returns a client for one endpoint. The library does not support more."""
    url = urllib.parse.urlsplit(setting("ENDPOINTS").split(",")[endpoint])
    one = etcd3gw.client(host=url.hostname, port=url.port, protocol="https", ca_cert=setting("CA"), timeout=5)
    log_in(one, user, password)
    return one


def log_in(one, user, password):
    one.session.headers.pop("Authorization", None)
    told = one.post(one.get_url("/auth/authenticate"), json={"name": user, "password": password})
    one.session.headers["Authorization"] = told["token"]


def encoded(text):
    return base64.b64encode(text.encode()).decode()


def refused(call, text):
    try:
        answer = call()
    except exceptions.Etcd3Exception as error:
        if text not in str(error.detail_text):
            raise Found(f"the error is {error.detail_text!r} and not {text!r}") from None
    else:
        raise Found(f"the answer is {answer!r} and not {text!r}")


class Suite:
    """One client of the user app and one of root, for the whole run."""

    def __init__(self):
        self.app = client(setting("USER"), setting("PASSWORD"))
        self.root = client("root", setting("ROOT_PASSWORD"))

    def check(self, name, do):
        with Check(name):
            do(PREFIX + name + "/")

    def ask(self, path, **body):
        return self.root.post(self.root.get_url(path), json=body)

    def names(self, at, found):
        return "".join(told["key"].decode().removeprefix(at) for _, told in found)

    def fill(self, at):
        for name, value in zip("abcd", "4321", strict=True):
            self.app.put(at + name, value)
        return [int(told["mod_revision"]) for _, told in self.app.get_prefix(at)]

    def keys(self, at):
        revisions = self.fill(at)
        equal("one", self.app.get(at + "a"), [b"4"])
        equal("with a prefix", self.names(at, self.app.get_prefix(at)), "abcd")
        sort = {"sort_order": "ascend", "sort_target": "value"}
        equal("by value", self.names(at, self.app.get_prefix(at, **sort)), "dcba")
        every = {"range_end": at[:-1] + "0", "metadata": True}
        equal("limited", self.names(at, self.app.get(at, limit=2, **every)), "ab")
        equal("in the past", self.names(at, self.app.get(at, revision=revisions[1], **every)), "ab")
        equal("changed from", self.names(at, self.app.get(at, min_mod_revision=revisions[2], **every)), "cd")
        equal("a value", self.app.get(at, keys_only=True, **every)[0][0], b"")
        equal("counted", self.app.get(at, count_only=True, **every), [])
        equal("serializable", len(self.app.get(at + "a", serializable=True)) <= 1, True)
        equal("all", len(self.root.get_all()) >= 4, True)
        equal("deleted", [self.app.delete(at + "a", prev_kv=True), self.app.delete(at + "a")], [True, False])
        equal("and the rest", [self.app.delete_prefix(at), self.app.get_prefix(at)], [True, []])

    def transactions(self, at):
        equal("created", [self.app.create(at + "a", "1"), self.app.create(at + "a", "1")], [True, False])
        equal("replaced", [self.app.replace(at + "a", "1", "2"), self.app.replace(at + "a", "1", "2")], [True, False])
        inner = {"request_txn": {"success": [{"request_range": {"key": encoded(at + "a")}}]}}
        told = self.app.transaction({"compare": [], "success": [inner], "failure": []})
        found = told["responses"][0]["response_txn"]["responses"][0]["response_range"]
        equal("nested", base64.b64decode(found["kvs"][0]["value"]), b"2")

    def refusals(self, at):
        refused(lambda: self.app.put("", "1"), "key is not provided")
        refused(lambda: self.app.put("/elsewhere", "1"), "permission denied")
        refused(lambda: self.app.get(at, revision=10**12), "future revision")
        refused(lambda: etcd3gw.lease.Lease(4711, self.app).revoke(), "requested lease not found")

    def watches(self, at):
        revisions = self.fill(at)
        self.app.delete(at + "b")
        events, cancel = self.app.watch_prefix(at, start_revision=revisions[0], prev_kv=True)
        seen = [next(events) for _ in range(5)]
        cancel()
        told = [event.get("type", "PUT") + " " + event["kv"]["key"].decode().removeprefix(at) for event in seen]
        equal("events", told, ["PUT a", "PUT b", "PUT c", "PUT d", "DELETE b"])
        equal("the value before", base64.b64decode(seen[4]["prev_kv"]["value"]), b"3")
        events, cancel = self.app.watch(at + "b", start_revision=revisions[0], filters=["NOPUT"])
        equal("without puts", next(events)["type"], "DELETE")
        cancel()
        equal("once", self.app.watch_once(at + "d", timeout=5, start_revision=revisions[0])["kv"]["value"], b"1")
        try:
            self.app.watch_once(at + "none", timeout=0.5, progress_notify=True)
        except exceptions.WatchTimedOut:
            return
        raise Found("a watch of nothing saw something")

    def leases(self, at):
        lease = self.app.lease(60)
        self.app.put(at + "a", "1", lease=lease)
        equal("kept", [lease.refresh(), lease.ttl() > 50], [60, True])
        equal("its keys", lease.keys(), [(at + "a").encode()])
        lease.revoke()
        equal("left", self.app.get_prefix(at), [])
        equal("kept after the end", lease.refresh(), -1)
        self.app.put(at + "b", "1", lease=self.app.lease(2))
        until("its key goes", lambda: not self.app.get_prefix(at))

    def locks(self, _):
        first, second = self.app.lock("one", ttl=15), self.app.lock("one", ttl=15)
        equal("the first", [first.acquire(), first.is_acquired(), first.refresh()], [True, True, 15])
        equal("the second", [second.acquire(), second.is_acquired()], [False, False])
        equal("released", [first.release(), second.acquire(), second.release()], [True, True, True])

    def users(self, at):
        self.fill(at)
        self.ask("/auth/user/add", name="guest", password="one")
        self.ask("/auth/role/add", name="reader")
        perm = {"permType": "READ", "key": encoded(at), "range_end": encoded(at[:-1] + "0")}
        self.ask("/auth/role/grant", name="reader", perm=perm)
        self.ask("/auth/user/grant", user="guest", role="reader")
        guest = client("guest", "one")
        equal("a guest reads", guest.get(at + "a"), [b"4"])
        refused(lambda: guest.put(at + "a", "1"), "permission denied")
        equal("users", self.ask("/auth/user/list")["users"], ["app", "guest", "root"])
        self.ask("/auth/role/delete", role="reader")
        self.ask("/auth/user/delete", name="guest")
        refused(lambda: guest.get(at + "a"), "invalid auth token")
        refused(lambda: client("guest", "one"), "invalid user ID or password")

    def maintenance(self, at):
        # The restarted member may be the one of this client, and it has lost its tokens.
        log_in(self.root, "root", setting("ROOT_PASSWORD"))
        log_in(self.app, setting("USER"), setting("PASSWORD"))
        told = self.root.status()
        equal("leader and size", [told["leader"] != "0", int(told["dbSize"]) > 0], [True, True])
        equal("members", len(self.root.members()), int(setting("MEMBERS")))
        revisions = self.fill(at)
        equal("a hash", self.ask("/maintenance/hashkv", revision=revisions[3])["hash"] > 0, True)
        self.ask("/maintenance/defragment")
        self.ask("/maintenance/alarm", action="GET")
        self.ask("/kv/compaction", revision=revisions[2], physical=True)
        refused(lambda: self.app.get(at + "a", revision=revisions[0]), "has been compacted")


def until(what, asked, seconds=20):
    end = time.monotonic() + seconds
    while not asked():
        if time.monotonic() > end:
            raise Found(f"{what}: not in {seconds} seconds")
        time.sleep(0.05)


def insist(call):
    """Repeats a call until it succeeds, as applications do."""
    while True:
        try:
            return call()
        except exceptions.Etcd3Exception:
            time.sleep(0.05)


def client_per_member():
    return [client(setting("USER"), setting("PASSWORD"), endpoint) for endpoint in range(3)]


def leave_killed_member(clients, at):
    """Checks that only the client of the killed member cannot connect."""
    def connects(one):
        try:
            return one.put(at, "1")
        except exceptions.ConnectionFailedError:
            return False
    results = [insist(functools.partial(connects, one)) for one in clients]
    equal("clients that write", sorted(results), [False, True, True])


def leave_silent_member(at):
    """Checks that a call to a suspended member times out, and that the next client writes."""
    first, second, _ = client_per_member()
    header = first.post(first.get_url("/kv/range"), json={"key": encoded(at)})["header"]
    tell(f"suspend {header['member_id']}", "suspended")
    try:
        first.put(at, "1")
    except exceptions.ConnectionTimeoutError:
        insist(lambda: second.put(at, "2"))
    equal("the value", insist(lambda: second.get(at)), [b"2"])


class Kill:
    """Operations that must continue after the leader is killed."""

    def __init__(self, suite, at):
        self.suite, self.app, self.at, self.flow = suite, suite.app, at, at + "flow/"
        self.written, self.stop = 0, threading.Event()
        self.record = self.writer = None

    def write(self):
        while not self.stop.wait(0.005):
            insist(lambda: self.app.put(f"{self.flow}{self.written:06}", "1"))
            self.written += 1

    def follow(self, events, to):
        for event in events:
            to.put(event)

    def watch(self):
        """The client does not report a broken connection, so a timeout counts as one."""
        while True:
            try:
                events, cancel = self.app.watch_prefix(self.flow, start_revision=self.record.last + 1)
            except OSError:
                time.sleep(0.05)
                continue
            seen = queue.Queue()
            threading.Thread(target=self.follow, args=(events, seen), daemon=True).start()
            try:
                while event := seen.get(timeout=3):
                    self.record.take(event["kv"]["key"], int(event["kv"]["mod_revision"]))
            except queue.Empty:
                cancel()

    def live(self):
        clients = client_per_member() if DIRECT else []
        self.app.put(self.at + "a", "1")
        self.record = Record(int(self.app.get(self.at + "a", metadata=True)[0][1]["mod_revision"]))
        lease, lock = self.app.lease(30), self.app.lock("kill", ttl=30)
        self.app.put(self.at + "kept", "1", lease=lease)
        lock.acquire()
        self.writer = threading.Thread(target=self.write, daemon=True)
        self.writer.start()
        threading.Thread(target=self.watch, daemon=True).start()
        time.sleep(0.5)
        tell("ready for the kill", "killed")
        before, killed = self.written, time.monotonic()

        def writes(_):
            until("a hundred more", lambda: self.written > before + 100)
            equal("under 20 seconds", time.monotonic() - killed < 20, True)

        def kept(_):
            equal("renewed", [insist(lease.refresh), insist(lease.ttl) > 25], [30, True])
            equal("its keys", insist(lease.keys), [(self.at + "kept").encode()])

        def locked(_):
            other = self.app.lock("kill", ttl=15)
            equal("another gets it", insist(other.acquire), False)
            equal("ours", [insist(lock.refresh), insist(lock.is_acquired)], [30, True])
            equal("released", [insist(lock.release), insist(other.acquire)], [True, True])

        for name, do in (("writes", writes), ("lease", kept), ("lock", locked)):
            self.suite.check(f"kill/{name}", do)
        if DIRECT:
            self.suite.check("switch/killed", lambda at: leave_killed_member(clients, at))
        tell("bring it back", "back")
        time.sleep(0.5)
        last = self.written
        until("some more", lambda: self.written > last + 10)
        self.suite.check("kill/watch", self.complete)

    def complete(self, _):
        """Stops the writer first. The watch ends with the process."""
        self.stop.set()
        self.writer.join()
        store = {told["key"]: (int(told["version"]), int(told["mod_revision"]))
                 for _, told in insist(lambda: self.app.get_prefix(self.flow))}
        last = max(revision for _, revision in store.values())
        until("it sees the last event", lambda: self.record.last >= last)
        self.record.complete({key: version for key, (version, _) in store.items()}, self.written)


def main():
    suite = Suite()
    for name, do in (
        ("kv/all", suite.keys), ("txn/all", suite.transactions), ("kv/refused", suite.refusals),
        ("watch/all", suite.watches), ("lease/all", suite.leases), ("lock/all", suite.locks),
        ("auth/all", suite.users),
    ):
        suite.check(name, do)
    Kill(suite, PREFIX + "kill/").live()
    suite.check("maintenance/all", suite.maintenance)
    if DIRECT:
        suite.check("switch/silent", leave_silent_member)


main()
