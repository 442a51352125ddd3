#!/usr/bin/env python3
"""Switches three members of etcd to fated under load, in random order and with random kills.

In each round, writers, two watchers and lease holders use all members. The members are stopped or killed and started
as fated, which may be killed again. Half of the rounds then go back to etcd in the same way. After each direction,
every acknowledged write must be present with its revision, the watchers must have received every revision once, no
lease may have ended early, and all members must have the same ids and hash.
"""

import argparse
import base64
import collections
import contextlib
import hashlib
import http.client
import itertools
import json
import pathlib
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "clients"))
from launcher import CLIENTS, ROOT, WAIT_SECONDS, Broken, Member, form_cluster

ETCD = {
    "3.4": pathlib.Path("/usr/bin/etcd"),
    "3.5": CLIENTS / "etcd-3.5/etcd",
    "3.6": CLIENTS / "etcd-3.6/etcd",
    "3.7": CLIENTS / "etcd/etcd",
}
ALL_KEYS = {"key": "AA==", "range_end": "AA=="}
Json = dict[str, Any]


class Failed(Exception):
    """A call has no response, or an error. A write may still take effect."""


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def run(command: list[Any]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, check=False, capture_output=True, text=True)


def wait_for(what: str, attempt: Callable[[], Any]) -> Any:
    """Returns the first result that is true."""
    until, cause = time.monotonic() + WAIT_SECONDS, ""
    while time.monotonic() < until:
        try:
            if result := attempt():
                return result
        except Failed as error:
            cause = f": {error}"
        time.sleep(0.05)
    raise Broken(f"timeout while waiting for {what}{cause}")


class Workload:
    """Clients of the JSON gateway, and what they were promised."""

    def __init__(self, members: list[Member], seed: int) -> None:
        self.members, self.random = members, random.Random(seed)
        self.has_auth, self.tokens = False, dict[str, str]()
        self.numbers = itertools.count(1)
        self.writes: dict[str, int] = {}
        self.users: set[str] = set()
        # Earliest time at which each lease may end, and the time at which a watcher saw its key deleted.
        self.deadlines: dict[int, float] = {}
        self.ends: dict[int, float] = {}
        self.renewed = 0
        self.events: list[list[tuple[int, str, str]]] = [[], []]
        self.errors: list[str] = []
        self.is_over = False
        self.threads: list[threading.Thread] = []

    @contextlib.contextmanager
    def open(self, member: Member, path: str, body: Json, seconds: float) -> Iterator[http.client.HTTPResponse]:
        if self.has_auth and path != "auth/authenticate" and member.name not in self.tokens:
            login = self.call("auth/authenticate", {"name": "root", "password": "secret"}, member)
            self.tokens[member.name] = login["token"]
        token = self.tokens.get(member.name) if path != "auth/authenticate" else None
        connection = http.client.HTTPConnection(member.client, timeout=seconds)
        try:
            connection.request("POST", f"/v3/{path}", json.dumps(body), {"Authorization": token} if token else {})
            response = connection.getresponse()
            if response.status != 200:
                raise Failed(response.read().decode())
            yield response
        except (OSError, http.client.HTTPException, json.JSONDecodeError) as error:
            raise Failed(repr(error)) from None
        except Failed as error:
            if "auth" in str(error):
                self.tokens.pop(member.name, None)
            raise
        finally:
            connection.close()

    def call(self, path: str, body: Json, member: Member | None = None, seconds: float = 1) -> Json:
        with self.open(member or self.random.choice(self.members), path, body, seconds) as response:
            result = json.loads(response.readline())
            if "error" in result:
                raise Failed(str(result))
            return result.get("result", result)

    def insist(self, path: str, body: Json, member: Member | None = None) -> Json:
        return wait_for(path, lambda: self.call(path, body, member, 5))

    def enable_auth(self) -> None:
        self.call("auth/user/add", {"name": "root", "password": "secret"}, seconds=WAIT_SECONDS)
        self.insist("auth/user/grant", {"user": "root", "role": "root"})
        self.call("auth/enable", {}, seconds=WAIT_SECONDS)
        self.has_auth = True

    def write(self) -> None:
        key = encode(f"key/{next(self.numbers)}")
        put = {"key": key, "value": encode(key * self.random.choice([1, 1, 100]))}
        if self.random.random() < 0.7:
            response = self.call("kv/put", put)
        else:
            scratch = {"key": encode("scratch")}
            other = self.random.choice([{"request_put": scratch}, {"request_delete_range": scratch}])
            response = self.call("kv/txn", {"success": [{"request_put": put}, other]})
        self.writes[key] = int(response["header"]["revision"])

    def grant(self, ttl: int) -> int:
        lease, sent = next(self.numbers), time.monotonic()
        self.call("lease/grant", {"ID": lease, "TTL": ttl})
        self.deadlines[lease] = sent + ttl
        self.call("kv/put", {"key": encode(f"lease/{lease}"), "lease": lease})
        return lease

    def renew(self) -> None:
        self.renewed = self.renewed or self.grant(30)
        sent = time.monotonic()
        if ttl := int(self.call("lease/keepalive", {"ID": self.renewed}).get("TTL", 0)):
            self.deadlines[self.renewed] = sent + ttl

    def administer(self) -> None:
        choice = self.random.random()
        if choice < 0.7:
            self.grant(self.random.choice([1, 2, 3]))
        elif choice < 0.85:
            name = f"user{next(self.numbers)}"
            self.call("auth/user/add", {"name": name, "password": name})
            self.users.add(name)
        elif (watched := min(events[-1][0] if events else 0 for events in self.events)) > 20:
            self.call("kv/compaction", {"revision": watched - 10})

    def watch(self, events: list[tuple[int, str, str]]) -> None:
        start = events[-1][0] + 1 if events else 2
        create = {"create_request": ALL_KEYS | {"start_revision": start}}
        with self.open(self.random.choice(self.members), "watch", create, 0.5) as response:
            while not self.is_over:
                message = json.loads(response.readline())
                result = message.get("result", {"canceled": True})
                if int(result.get("compact_revision", 0)):
                    self.errors.append(f"the watch from {start} was compacted: {result}")
                if result.get("canceled"):
                    raise Failed(str(message))
                for event in result.get("events", []):
                    kind, kv = event.get("type", "PUT"), event["kv"]
                    prefix, _, lease = base64.b64decode(kv["key"]).partition(b"/")
                    if (kind, prefix) == ("DELETE", b"lease"):
                        self.ends.setdefault(int(lease), time.monotonic())
                    events.append((int(kv["mod_revision"]), kind, kv["key"]))

    def start(self) -> None:
        def repeat(step: Callable[[], None], pause: float) -> None:
            try:
                while not self.is_over:
                    with contextlib.suppress(Failed):
                        step()
                    time.sleep(pause)
            except (KeyError, ValueError, TypeError) as error:
                self.errors.append(f"unexpected response: {error!r}")

        steps = [(self.write, 0.02)] * 3 + [(self.renew, 0.3), (self.administer, 0.15)]
        steps += [(lambda events=events: self.watch(events), 0.05) for events in self.events]
        self.threads = [threading.Thread(target=repeat, args=step, daemon=True) for step in steps]
        for thread in self.threads:
            thread.start()

    def wait_for_writes(self, count: int) -> None:
        wanted = len(self.writes) + count
        wait_for("writes", lambda: [member.check() for member in self.members] and len(self.writes) >= wanted)

    def identity(self, member: Member) -> Json:
        found = self.insist("cluster/member/list", {}, member)
        members = sorted((one["ID"], one.get("name"), one["peerURLs"]) for one in found["members"])
        return {"cluster": found["header"]["cluster_id"], "member": found["header"]["member_id"], "members": members}

    def check(self) -> None:
        """Compares the promises so far with the state of each member."""
        writes, users, revision = dict(self.writes), set(self.users), 0
        for member in self.members:
            state = self.insist("kv/range", ALL_KEYS, member)
            revision = revision or int(state["header"]["revision"])
            found = {kv["key"]: int(kv["mod_revision"]) for kv in state["kvs"]}
            lost = {key: (at, found.get(key)) for key, at in writes.items() if found.get(key) != at}
            assert not lost, f"{member.name} lacks acknowledged writes: {lost}"
            missing = users - set(self.insist("auth/user/list", {}, member).get("users", []))
            assert not missing, f"{member.name} lacks users: {missing}"

        def hashes() -> list[Json] | None:
            # The gateway of etcd 3.4 lacks this call.
            at = self.call("kv/range", {"key": "AA=="})["header"]["revision"]
            command = [CLIENTS / "etcd/etcdctl", "endpoint", "hashkv", f"--rev={at}", "--write-out=json"]
            command += ["--endpoints", ",".join(member.client for member in self.members)]
            command += ["--user=root:secret"] * self.has_auth
            done = run(command)
            if done.returncode:
                raise Failed(done.stderr)
            found = [one["HashKV"] for one in json.loads(done.stdout)]
            return found if len({one.get("compact_revision") for one in found}) == 1 else None

        assert len({one["hash"] for one in wait_for("hashes", hashes)}) == 1, "the hashes differ"
        wait_for("the watchers", lambda: all(events and events[-1][0] > revision for events in self.events))
        first, second = ([event for event in events if event[0] <= revision] for events in self.events)
        assert first == second, "the watchers have received different events"
        revisions = [at for at, _ in itertools.groupby(event[0] for event in first)]
        assert revisions == list(range(2, revision + 1)), "the watchers have a gap or a repetition"
        assert len(set(first)) == len(first), "the watchers have received an event twice"
        assert {(at, "PUT", key) for key, at in writes.items()} <= set(first), "the watchers lack a write"
        early = {lease for lease, end in dict(self.ends).items() if end < self.deadlines[lease]}
        assert not early, f"leases have ended early: {early}"
        assert not self.errors, self.errors

    def stop(self) -> None:
        self.is_over = True
        for thread in self.threads:
            thread.join()


def etcd_files(member: Member) -> dict[pathlib.Path, str]:
    data = pathlib.Path(member.settings["data-dir"])
    folders = (data / "member/snap", pathlib.Path(member.settings.get("wal-dir", data / "member/wal")))
    files = [path for folder in folders for path in folder.iterdir() if path.is_file()]
    # The log is preallocated, and the workload writes only to its beginning.
    return {path: f"{path.stat().st_mtime_ns} {hashlib.sha1(head(path)).hexdigest()}" for path in files}


def head(path: pathlib.Path) -> bytes:
    with path.open("rb") as file:
        return file.read(4 << 20)


class Round:
    """One cluster that is switched."""

    def __init__(self, seed: int, version: str, binaries: pathlib.Path, folder: pathlib.Path) -> None:
        self.random, self.version, self.binaries = random.Random(seed), version, binaries
        self.flags = ["--heartbeat-interval=50", "--election-timeout=500", "--bcrypt-cost=4"]
        self.flags += self.random.choice([[], ["--snapshot-count=20"]])
        self.flags += self.random.choice([[], ["--backend-batch-interval=2s"]])
        self.members = [Member(ETCD[version], folder, f"m{number}", self.flags) for number in (1, 2, 3)]
        form_cluster(self.members)
        if self.random.random() < 0.3:
            for member in self.members:
                member.settings["wal-dir"] = str(folder / f"{member.name}-log")
        self.load = Workload(self.members, seed)
        self.counts = collections.Counter[str]()
        # etcd's files of each switched member.
        self.files: dict[str, dict[pathlib.Path, str]] = {}

    def pause(self) -> None:
        time.sleep(self.random.choice([0, self.random.uniform(0, 0.1), self.random.uniform(0, 0.8)]))

    def end(self, member: Member) -> None:
        member.check()
        member.end(self.random.choice([signal.SIGTERM, signal.SIGKILL, signal.SIGKILL]))

    def replace_all(self, replace: Callable[[Member], None]) -> None:
        """Ends and replaces each member. The steps of different members interleave."""
        steps, ended = self.random.sample(self.members * 2, 6), set()
        if self.random.random() < 0.25:
            ended = set(self.members)
            steps = self.random.sample(self.members, 3)
            for member in steps:
                member.process.kill()
            for member in steps:
                member.end()
        for member in steps:
            if member in ended:
                replace(member)
            else:
                self.end(member)
                ended.add(member)
            self.pause()

    def to_fated(self, member: Member) -> None:
        self.files[member.name] = etcd_files(member)
        member.binary, member.flags = self.binaries / "fated", [*self.flags, "--from-etcd"]
        member.start()
        while self.random.random() < 0.3:
            self.pause()
            victim = self.random.choice([one for one in self.members if one.name in self.files])
            victim.check()
            victim.end(signal.SIGKILL)
            victim.start()
            self.counts["kills of fated"] += 1

    def to_etcd(self, member: Member) -> None:
        old = dict(member.settings)
        command = [self.binaries / "fatedutl", "to-etcd", f"{old['data-dir']}-back", f"--data-dir={old['data-dir']}"]
        if "wal-dir" in old:
            command += [f"--wal-dir={old['wal-dir']}", f"--output-wal-dir={old['wal-dir']}-back"]
        while "--drop-open-entries" in (done := run(command)).stderr and "--drop-open-entries" not in command:
            self.counts["remedies for open entries"] += 1
            left = [one for one in self.members if one.binary != ETCD[self.version] and not one.process]
            if sum(one.binary == ETCD[self.version] for one in self.members) == 2:
                command.append("--drop-open-entries")
                left = []
            for one in left:
                one.start()
            self.load.wait_for_writes(10)
            for one in left:
                one.end()
        assert done.returncode == 0, done.stderr
        self.counts["open entries written for etcd"] += int(done.stdout.split()[-3])
        member.settings |= {name: f"{old[name]}-back" for name in ("data-dir", "wal-dir") if name in old}
        member.binary, member.flags = ETCD[self.version], self.flags
        member.start()

    def verify(self, identities: list[Json]) -> None:
        self.load.wait_for_writes(10)
        self.load.check()
        assert [self.load.identity(member) for member in self.members] == identities, "the members have changed"

    def run(self) -> None:
        for member in self.members:
            member.start()
        for member in self.members:
            member.wait_ready()
        self.load.insist("kv/put", {"key": encode("first")})
        if self.random.random() < 0.3:
            self.load.enable_auth()
        identities = [self.load.identity(member) for member in self.members]
        self.load.start()
        self.load.wait_for_writes(self.random.randrange(10, 100))
        self.replace_all(self.to_fated)
        self.verify(identities)
        for member in self.members:
            assert etcd_files(member) == self.files[member.name], f"etcd's files of {member.name} have changed"
            lines = [line for line in member.log.read_text().splitlines() if "converted etcd's store" in line]
            self.counts["entries from etcd's logs"] += sum(json.loads(line)["entries-from-log"] for line in lines)
        if self.random.random() < 0.5:
            self.replace_all(self.to_etcd)
            self.verify(identities)
            self.counts["ways back"] += 1
        self.counts.update({"acknowledged writes": len(self.load.writes), "expired leases": len(self.load.ends)})

    def stop(self) -> None:
        for member in self.members:
            member.end(signal.SIGKILL)
        self.load.stop()


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--binaries", type=pathlib.Path, default=ROOT / "target/debug", help="folder with fated")
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--from", type=int, default=0, dest="first", help="first seed; it selects the version")
    options = parser.parse_args()
    for binary in ETCD.values():
        print(subprocess.check_output([binary, "--version"], text=True).partition("\n")[0])
    counts = collections.Counter[str]()
    for seed in range(options.first, options.first + options.rounds):
        version, folder = list(ETCD)[seed % len(ETCD)], pathlib.Path(tempfile.mkdtemp(prefix="fated-switch-"))
        one = Round(seed, version, options.binaries.resolve(), folder)
        try:
            one.run()
        except (AssertionError, Broken, Failed) as error:
            print(f"WRONG seed {seed}, etcd {version}: {error}\nfiles and logs are in {folder}", flush=True)
            counts["failed"] += 1
            continue
        finally:
            one.stop()
        shutil.rmtree(folder)
        counts += one.counts + collections.Counter(["passed"])
    print(", ".join(f"{count} {name}" for name, count in sorted(counts.items())))
    return counts["passed"] != options.rounds


if __name__ == "__main__":
    sys.exit(main())
