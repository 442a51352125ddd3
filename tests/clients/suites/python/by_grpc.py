"""Tests all functions of `etcd3aio`, a gRPC client, while the leader is killed."""
import asyncio
import contextlib
import pathlib
import socket
import time

import grpc
from etcd3aio import (
    AlarmType,
    DowngradeAction,
    Etcd3Client,
    EtcdError,
    PermissionType,
    SortOrder,
    SortTarget,
    WatchFilter,
    prefix_range_end,
)
from etcd3aio._protobuf import Compare
from harness import Check, Found, Record, equal, setting, tell

ENDPOINTS = [url.removeprefix("https://") for url in setting("ENDPOINTS").split(",")]
PREFIX = setting("PREFIX") + "python-grpc/"


def client(endpoints=None):
    pem = pathlib.Path(setting("CA")).read_bytes()
    one = Etcd3Client(endpoints or ENDPOINTS, ca_cert=pem, tls_server_name="localhost")
    # The library has no public setting for this timeout, whose default is a minute.
    one._manager.grpc_options.append(("grpc.http2.ping_timeout_ms", 5000))
    return one


@contextlib.asynccontextmanager
async def connected(user, password, endpoints=None):
    # Requests a new token every few seconds, because a restarted member has lost all tokens.
    async with client(endpoints) as one, one.token_refresher(user, password, interval=3):
        yield one


async def refused(call, text):
    try:
        answer = await call
    except (EtcdError, grpc.aio.AioRpcError) as error:
        if text not in str(error) and text not in str(error.__cause__):
            raise Found(f"the error is {error!r} and not {text!r}") from None
    else:
        raise Found(f"the answer is {answer!r} and not {text!r}")


class Suite:
    """One client of the user app and one of root, for the whole run."""

    def __init__(self, app, root):
        self.app, self.root = app, root

    async def check(self, name, do):
        with Check(name):
            async with asyncio.timeout(50):
                await do(PREFIX + name + "/")

    async def fill(self, at):
        """Puts a, b, c and d with the values 4, 3, 2 and 1, and returns the revision of each."""
        put = [await self.app.kv.put(at + name, value) for name, value in zip("abcd", "4321", strict=True)]
        return [answer.header.revision for answer in put]

    async def names(self, at, **options):
        answer = await self.app.kv.get(at, range_end=prefix_range_end(at), **options)
        return "".join(kv.key.decode().removeprefix(at) for kv in answer.kvs)

    async def seen(self, at, count, **options):
        """Collects `count` events: `+a` is a put, `-a` a delete."""
        events = []
        async for answer in self.app.watch.watch(at, range_end=prefix_range_end(at), **options):
            events += ["+-"[event.type] + event.kv.key.decode().removeprefix(at) for event in answer.events]
            if len(events) >= count:
                return " ".join(events)

    async def keys(self, at):
        await self.app.kv.put(at + "a", "1")
        again = await self.app.kv.put(at + "a", "2", prev_kv=True)
        equal("the value before", again.prev_kv.value, b"1")
        kv = (await self.app.kv.get(at + "a")).kvs[0]
        equal("value and version", (kv.value, kv.version), (b"2", 2))

    async def ranges(self, at):
        revisions = await self.fill(at)
        equal("with a prefix", await self.names(at), "abcd")
        by = {"sort_order": SortOrder.ASCEND, "sort_target": SortTarget.VALUE}
        equal("by value", await self.names(at, **by), "dcba")
        equal("limited", await self.names(at, limit=2), "ab")
        equal("in the past", await self.names(at, revision=revisions[1]), "ab")
        end = prefix_range_end(at)
        equal("counted", (await self.app.kv.get(at, range_end=end, count_only=True)).count, 4)
        equal("a value", (await self.app.kv.get(at, range_end=end, keys_only=True)).kvs[0].value, b"")
        await self.app.kv.get(at, range_end=end, serializable=True)
        gone = await self.app.kv.delete(at, range_end=end, prev_kv=True)
        equal("deleted", (gone.deleted, gone.prev_kvs[0].value), (4, b"4"))

    async def transactions(self, at):
        kv = self.app.kv
        missing = [kv.txn_compare_create_revision(at + "a", 0)]
        then, other = [kv.txn_op_put(at + "a", "1")], [kv.txn_op_get(at + "a"), kv.txn_op_delete(at + "a")]
        equal("the first", (await kv.txn(missing, then, other)).succeeded, True)
        second = await kv.txn(missing, then, other)
        equal("the second", (second.succeeded, second.responses[0].response_range.kvs[0].value), (False, b"1"))
        await self.fill(at)
        holds = [kv.txn_compare_value(at + "a", "5", result=Compare.LESS), kv.txn_compare_version(at + "b", 1),
                 kv.txn_compare_version(at, 0, result=Compare.GREATER, range_end=prefix_range_end(at))]
        equal("several compares", (await kv.txn(holds, [])).succeeded, True)
        await refused(kv.txn([], [then[0], then[0]]), "duplicate key given")

    async def refusals(self, _):
        await refused(self.app.kv.put("", "1"), "key is not provided")
        await refused(self.app.kv.put("/elsewhere", "1"), "permission denied")
        await refused(self.app.kv.put(PREFIX, "1", lease=4711), "requested lease not found")
        await refused(self.app.lease.revoke(4711), "requested lease not found")

    async def watches(self, at):
        first = (await self.fill(at))[0]
        await self.app.kv.delete(at + "b")
        equal("from the past", await self.seen(at, 5, start_revision=first), "+a +b +c +d -b")
        only = {"start_revision": first, "filters": [WatchFilter.NOPUT]}
        equal("without puts", await self.seen(at, 1, **only), "-b")
        # The response that confirms the watch arrives before any later write.
        watch = self.app.watch.watch(at + "a", prev_kv=True)
        equal("it begins", (await anext(watch)).created, True)
        await self.app.kv.put(at + "a", "5")
        equal("the value before", (await anext(watch)).events[0].prev_kv.value, b"4")

    async def progress(self, at):
        async for answer in self.app.watch.watch(at, progress_notify=True):
            if not answer.created:
                equal("events, revision", (len(answer.events), answer.header.revision > 0), (0, True))
                return

    async def compaction(self, at):
        revisions = await self.fill(at)
        await self.root.kv.compact(revisions[2], physical=True)
        async for answer in self.app.watch.watch(at, start_revision=revisions[0]):
            if not answer.created:
                equal("compacted at", (answer.canceled, answer.compact_revision), (True, revisions[2]))
                break
        await refused(self.app.kv.get(at, revision=revisions[0]), "required revision has been compacted")

    async def leases(self, at):
        lease = (await self.app.lease.grant(60)).ID
        await self.app.kv.put(at + "a", "1", lease=lease)
        told = await self.app.lease.time_to_live(lease, keys=True)
        equal("granted, keys", (told.grantedTTL, list(told.keys)), (60, [(at + "a").encode()]))
        async for kept in self.app.lease.keep_alive(lease):
            equal("kept", kept.TTL, 60)
            break
        equal("listed", lease in [one.ID for one in (await self.root.lease.leases()).leases], True)
        await self.app.lease.revoke(lease)
        equal("left", await self.names(at), "")
        short = (await self.app.lease.grant(2)).ID
        await self.app.kv.put(at + "b", "1", lease=short)
        while await self.names(at):
            await asyncio.sleep(0.1)

    async def recipes(self, _):
        name = str(time.time_ns())
        second = self.app.lock(name, ttl=15)
        async with self.app.lock(name, ttl=15):
            waiting = asyncio.create_task(second.acquire())
            equal("the second waits", (await asyncio.wait([waiting], timeout=0.3))[0], set())
        await waiting
        await second.release()
        async with self.app.election(name, value=b"one", ttl=15) as election:
            await election.proclaim(b"one again")
            equal("the leader", (await election.leader()).kvs[0].value, b"one again")

    async def users(self, at):
        auth = self.root.auth
        equal("it is on", (await auth.auth_status()).enabled, True)
        await auth.user_add("guest", "one")
        await auth.role_add("reader")
        await auth.role_grant_permission("reader", at, prefix_range_end(at), perm_type=PermissionType.READ)
        await auth.user_grant_role("guest", "reader")
        await self.fill(at)
        async with connected("guest", "one") as guest:
            equal("a guest reads", (await guest.kv.get(at + "a")).count, 1)
            await refused(guest.kv.put(at + "a", "1"), "permission denied")
        equal("users", list((await auth.user_list()).users), ["app", "guest", "root"])
        equal("roles", list((await auth.role_list()).roles), ["app", "reader", "root"])
        equal("of the guest", list((await auth.user_get("guest")).roles), ["reader"])
        equal("of the role", (await auth.role_get("reader")).perm[0].key.decode(), at)
        await auth.user_change_password("guest", "two")
        await refused(self.app.auth.authenticate("guest", "one"), "invalid user ID or password")
        await auth.user_revoke_role("guest", "reader")
        await auth.role_revoke_permission("reader", at, range_end=prefix_range_end(at))
        await auth.role_delete("reader")
        await auth.user_delete("guest")
        await refused(self.app.auth.user_list(), "permission denied")

    async def maintenance(self, at):
        revision, hashes = (await self.fill(at))[-1], set()
        for endpoint in ENDPOINTS:
            async with connected("root", setting("ROOT_PASSWORD"), [endpoint]) as one:
                told = await one.maintenance.status()
                equal("leader, size", (told.leader != 0, told.dbSize > 0), (True, True))
                await one.kv.get(at)
                hashes.add((await one.maintenance.hash_kv(revision)).hash)
                await one.maintenance.hash()
                await one.maintenance.defragment()
        equal("different hashes", len(hashes), 1)
        equal("alarms", len((await self.root.maintenance.alarms()).alarms), 0)
        await self.root.maintenance.alarm_deactivate(AlarmType.NOSPACE)
        size = sum([len(part) async for part in self.root.maintenance.snapshot()])
        equal("a snapshot", size > 4096, True)
        await self.root.maintenance.downgrade(DowngradeAction.VALIDATE, "3.6.0")

    async def move_leader(self, _):
        """Transfers the leadership. Repeats the call until it reaches the leader, because a proxy
        chooses the member."""
        before = (await self.root.maintenance.status()).leader
        transferee = next(one for one in map(int, setting("MEMBER_IDS").split(",")) if one != before)
        for endpoint in ENDPOINTS * 7:
            async with connected("root", setting("ROOT_PASSWORD"), [endpoint]) as one:
                try:
                    await one.maintenance.move_leader(transferee)
                except grpc.aio.AioRpcError as error:
                    if "not leader" not in error.details():
                        raise
                else:
                    while (await self.root.maintenance.status()).leader != transferee:
                        await asyncio.sleep(0.05)
                    return
        # The gRPC proxy stays connected to one member, which in this case was never the leader.
        equal("nobody was the leader, and the way there", setting("THROUGH"), "grpc-proxy")

    async def members(self, _):
        equal("members", len((await self.root.cluster.member_list()).members), int(setting("MEMBERS")))
        # The learner never starts. This process occupies its ports.
        with socket.create_server(("127.0.0.1", 0)) as ours, socket.create_server(("127.0.0.1", 0)) as other:
            urls = [f"https://127.0.0.1:{listener.getsockname()[1]}" for listener in (ours, other)]
            while True:
                try:
                    added = await self.root.cluster.member_add(urls[:1], is_learner=True)
                    break
                except EtcdError as error:
                    # A restarted member counts as unhealthy until it has been connected for five
                    # seconds.
                    if "unhealthy cluster" not in str(error):
                        raise
                    await asyncio.sleep(0.1)
            await refused(self.root.cluster.member_promote(added.member.ID), "in sync with leader")
            await self.root.cluster.member_update(added.member.ID, urls[1:])
            await self.root.cluster.member_remove(added.member.ID)
        equal("members", len((await self.root.cluster.member_list()).members), int(setting("MEMBERS")))

    async def leave_silent_member(self, at):
        """Suspends the member that serves a watch, and writes until another serves it."""
        member = None

        async def watch():
            nonlocal member
            async for response in self.app.watch.watch(at):
                if response.events:
                    member = response.header.member_id

        async def write_while_served_by(member_id):
            while member == member_id:
                await insist(lambda: self.app.kv.put(at, "1", timeout=3))
                await asyncio.sleep(0.2)

        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(watch())
            await write_while_served_by(None)
            silent = member
            await asyncio.to_thread(tell, f"suspend {silent}", "suspended")
            await write_while_served_by(silent)
            watching.cancel()


async def insist(call):
    """Repeats a call until it succeeds, as applications do."""
    while True:
        with contextlib.suppress(EtcdError, TimeoutError):
            return await call()
        await asyncio.sleep(0.02)


class Kill:
    """Operations that must continue after the leader is killed."""

    def __init__(self, suite, at):
        self.suite, self.app, self.at, self.flow = suite, suite.app, at, at + "flow/"
        self.written, self.stop = 0, False

    async def write(self):
        while not self.stop:
            await insist(lambda: self.app.kv.put(f"{self.flow}{self.written:06}", "1", timeout=3))
            self.written += 1
            await asyncio.sleep(0.005)

    async def watch(self, record):
        """The client restarts the watch itself, at the revision after its last response."""
        watched = self.app.watch.watch(self.flow, range_end=prefix_range_end(self.flow),
                                       start_revision=record.last + 1)
        async for answer in watched:
            for event in answer.events:
                record.take(event.kv.key, event.kv.mod_revision)

    async def live(self):
        began = await self.app.kv.get(self.at)
        record = Record(began.header.revision)
        lease = (await self.app.lease.grant(15)).ID
        await self.app.kv.put(self.at + "kept", "1", lease=lease)
        watching, writing = asyncio.create_task(self.watch(record)), asyncio.create_task(self.write())
        async with self.app.lease.keep_alive_context(lease, 15) as kept, self.app.lock("kill", ttl=60):
            await asyncio.sleep(0.5)
            await asyncio.to_thread(tell, "ready for the kill", "killed")
            before, killed = self.written, time.monotonic()

            async def writes(_):
                while self.written < before + 100:
                    await asyncio.sleep(0.02)
                equal("under 20 seconds", time.monotonic() - killed < 20, True)

            async def renewed(_):
                told = lambda: self.app.lease.time_to_live(lease, timeout=3)
                left = (await insist(told)).TTL
                # The TTL decreases until the lease is renewed.
                while (now := (await insist(told)).TTL) <= left:
                    left = now
                    await asyncio.sleep(0.2)
                equal("alive", kept.alive, True)

            async def locked(_):
                other = self.app.lock("kill", ttl=15)
                waiting = asyncio.create_task(other.acquire())
                equal("another waits", (await asyncio.wait([waiting], timeout=1))[0], set())
                waiting.cancel()
                await other.release()

            for name, do in (("writes", writes), ("lease", renewed), ("lock", locked)):
                await self.suite.check(f"kill/{name}", do)
            await asyncio.to_thread(tell, "bring it back", "back")
            await asyncio.sleep(0.5)
        self.stop = True
        await writing

        async def complete(_):
            store = await insist(lambda: self.app.kv.get(self.flow, range_end=prefix_range_end(self.flow)))
            while record.last < max(kv.mod_revision for kv in store.kvs):
                await asyncio.sleep(0.02)
            record.complete({kv.key: kv.version for kv in store.kvs}, self.written)
        await self.suite.check("kill/watch", complete)
        watching.cancel()


async def main():
    app = connected(setting("USER"), setting("PASSWORD"))
    async with app as app, connected("root", setting("ROOT_PASSWORD")) as root:
        suite = Suite(app, root)
        for name, do in (
            ("kv/put-and-get", suite.keys), ("kv/ranges", suite.ranges), ("kv/refused", suite.refusals),
            ("txn/all", suite.transactions), ("watch/all", suite.watches), ("watch/progress", suite.progress),
            ("watch/after-a-compaction", suite.compaction), ("lease/all", suite.leases),
            ("lock/and-election", suite.recipes), ("auth/all", suite.users),
        ):
            await suite.check(name, do)
        await Kill(suite, PREFIX + "kill/").live()
        for name, do in (("maintenance/all", suite.maintenance), ("maintenance/move-leader", suite.move_leader),
                         ("cluster/members", suite.members)):
            await suite.check(name, do)
        if setting("THROUGH") == "none":
            await suite.check("switch/silent", suite.leave_silent_member)


asyncio.run(main())
