"""One trial: starts a cluster, writes to it, damages one member under load, and checks all members."""

import base64
import contextlib
import os
import random
import signal
import subprocess
import threading
import time

import damages
from launcher import Member, form_cluster
from workload import Client, Lost, Refused, Workload, Wrong, expect

# Time for each step, including a repair, on a busy machine.
WAIT_SECONDS = 60
# Exit status of a member that refuses its data.
REFUSAL_STATUS = 1
# State of the member at the time of the damage, with the signal that ends it before.
STATES = {"running": None, "stopped": signal.SIGTERM, "killed": signal.SIGKILL}
TIMING = ["--heartbeat-interval=20", "--election-timeout=300"]
SCRUB = ["--scrub-interval=200ms", "--scrub-bytes-per-second=0"]
SHORT_LOG = ["--snapshot-count=20", "--snapshot-catchup-entries=5"]
# Kinds of damage that can make the end of the log look like writes that a crash has interrupted.
BLANKING_KINDS = ("zeroed block", "misdirected write", "lost write", "truncated file", "deleted file", "older file")


class Exited(Wrong):
    """A member has exited."""


class Trial:
    """The seed determines the data and the damage. The timing of the members varies between runs."""

    def __init__(self, seed, size, binaries, directory, ports, megabytes=0):
        """`ports` has a pair for each member, and a last one for the restore of a backup."""
        self.seed, self.binaries, self.directory, self.ports = seed, binaries, directory, ports
        self.rng = rng = random.Random(seed)
        self.workload = Workload(random.Random(f"data {seed}"))
        (self.kind,) = rng.choices(list(damages.KINDS), list(damages.KINDS.values()))
        (self.state,) = rng.choices(list(STATES), [2, 1, 1])
        self.role = rng.choice(["leader", "follower"]) if size > 1 else "single"
        self.megabytes = megabytes
        self.damage, self.seconds_to_serve = None, None
        flags = [*TIMING, *rng.choice([[], SHORT_LOG]), *rng.choice([[], ["--backend-batch-interval=5ms"]])]
        self.members = [Member(binaries / "fated", directory, f"m{n + 1}", flags, ports=ports[n]) for n in range(size)]
        form_cluster(self.members)
        self.victim, *self.others = self.members
        self.victim.flags = [*flags, *SCRUB]
        self.restored = Member(binaries / "fated", directory, "restored", TIMING, ports=ports[-1])
        self.load_error = None

    def describe(self):
        place = f" in {self.damage.detail}" if self.damage and self.damage.detail else ""
        return f"{self.kind}{place} of a {self.state} {self.role}"

    def run(self):
        """Returns the outcome, or raises `Wrong`."""
        try:
            return self.run_steps()
        except Lost:
            if self.is_undecidable():
                return "rolled back"
            raise
        except Exited:
            if self.others or not self.damage or self.victim.process.returncode != REFUSAL_STATUS:
                raise
            if "salvage" not in self.victim.output():
                raise Wrong("the member has exited without naming the ways out") from None
            return "refused"
        finally:
            for member in [*self.members, self.restored]:
                member.end(signal.SIGKILL)

    def is_undecidable(self):
        """Returns true if a single member has no evidence of the writes that the damage has removed."""
        if self.others or not self.damage:
            return False
        is_tail = self.damage.target == "log" and self.kind in BLANKING_KINDS and self.state != "stopped"
        return self.damage.target == "directory" or is_tail

    def run_steps(self):
        for member in self.members:
            member.start()
        older = self.fill()
        self.wait("the role", self.assign_role)
        expect("repairs without damage", self.wait("the metrics", lambda: repairs(self.victim)), 0)
        with self.load():
            time.sleep(self.rng.uniform(0.02, 0.15))
            damaged_at = self.inflict(older)
            backup = self.save_backup() if self.rng.random() < 0.25 else None
            self.wait("the repair", lambda: self.require_verified(damaged_at))
            self.seconds_to_serve = time.time() - damaged_at
        if self.state == "running" and self.rng.random() < 0.3:
            # Finds damage that only a start reads.
            self.victim.end(signal.SIGKILL)
            self.victim.start()
            self.wait("the restart", lambda: self.require_verified(damaged_at))
        self.check_members()
        if backup:
            self.check_backup(backup)
        return "repaired" if self.wait("the metrics", lambda: repairs(self.victim)) else "served"

    def wait(self, what, attempt):
        """Repeats an attempt until it is not refused, and returns its result."""
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            if self.load_error:
                raise self.load_error
            for member in [*self.members, self.restored]:
                if member.has_crashed():
                    raise Exited(f"{member.name} has exited with {member.process.returncode} during {what}")
            try:
                return attempt()
            except Refused as error:
                if time.monotonic() > deadline:
                    raise Wrong(f"no end of {what} after {WAIT_SECONDS} s: {error}") from None
            time.sleep(0.03)

    def write(self, member, filler=()):
        self.wait("a write", lambda: self.workload.write(Client(member), filler))

    def fill(self):
        """Writes the first part of the history. Returns an older copy of the victim if the damage needs one."""
        rng, workload, client = self.rng, self.workload, Client(self.victim)
        self.wait("the start", lambda: workload.prepare(client))
        for batch in range(self.megabytes * 10):
            self.write(self.victim, [(b"filler/%d/%d" % (batch, n), rng.randbytes(1000)) for n in range(100)])
        if rng.random() < 0.1:
            # Fills more than one segment of the log.
            for _ in range(9):
                self.write(self.victim, [(b"filler", rng.randbytes(1_000_000))])
        count, older = rng.randint(20, 50), {}
        copy_at, compact_at = rng.randrange(count - 1), rng.randrange(2 * count)
        for number in range(count):
            self.write(self.victim)
            if number == compact_at:
                self.wait("the compaction", lambda: workload.compact(client))
            if number == copy_at and self.kind in damages.NEED_OLDER_COPY:
                with paused(self.victim):
                    older = damages.copy(self.directory / self.victim.name)
        return older

    def assign_role(self):
        statuses = [Client(member).call("maintenance/status") for member in self.members]
        ids = [status["header"]["member_id"] for status in statuses]
        leader = statuses[0].get("leader")
        if leader not in ids:
            raise Refused("no leader")
        if (leader == ids[0]) == (self.role == "follower"):
            target = ids[self.role == "follower"]
            Client(self.members[ids.index(leader)]).call("maintenance/transfer-leadership", targetID=target)
        for member in self.members:
            Client(member).get("/readyz")

    @contextlib.contextmanager
    def load(self):
        """Sends writes and checked reads to all members in the background."""
        done = threading.Event()

        def repeat(action, members, rng):
            try:
                while not done.wait(0.02):
                    with contextlib.suppress(Refused):
                        action(Client(rng.choice(members), seconds=1), rng)
            except Exception as error:  # noqa: BLE001 - the main thread raises it
                self.load_error = error

        loads = [
            (lambda client, _: self.workload.write(client), self.members),
            (self.workload.check_any, [self.victim, self.victim, *self.others]),
        ]
        threads = [threading.Thread(target=repeat, args=(*load, random.Random(self.rng.random()))) for load in loads]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            done.set()
            for thread in threads:
                thread.join()
            if self.load_error:
                raise self.load_error

    def inflict(self, older):
        """Damages the victim, and returns the time at which it runs with the damage."""
        # A generator of its own, because its use depends on the content of the files.
        rng, directory = random.Random(f"damage {self.seed}"), self.directory / self.victim.name
        if ending := STATES[self.state]:
            self.victim.end(ending)
            self.damage = damages.apply(self.kind, directory, older, rng)
            damaged_at = time.time()
            self.victim.start()
            return damaged_at
        # The pause keeps the member from removing the file in between.
        with paused(self.victim):
            self.damage = damages.apply(self.kind, directory, older, rng)
            return time.time()

    def require_verified(self, since):
        """Raises `Refused` unless the victim has verified its files after `since`, and serves and votes."""
        client = Client(self.victim, seconds=2)
        if client.metrics()["fated_scrub_last_success_timestamp_seconds"] <= since:
            raise Refused("no scrub has succeeded since the damage")
        client.get("/readyz")

    def check_members(self):
        """Checks the data of all members, and that the victim counts for the quorum."""
        self.write(self.victim)
        hashes = []
        for member in self.members:
            client = Client(member)
            self.wait("the reads", lambda client=client: self.workload.check_all(client))
            listed = self.wait("the list", lambda client=client: client.call("cluster/member/list"))["members"]
            found = sorted((one.get("name"), one["peerURLs"]) for one in listed)
            expect(f"members at {member.name}", found, [(one.name, [f"http://{one.peer}"]) for one in self.members])
            hashes.append(self.wait("the hash", lambda client=client: client.call("maintenance/hashkv"))["hash"])
        expect("hashes of the members", hashes, hashes[:1] * len(hashes))
        for member in self.others:
            expect(f"repairs of {member.name}", self.wait("the metrics", lambda member=member: repairs(member)), 0)
        if self.others:
            self.rng.choice(self.others).end(signal.SIGKILL)
            self.write(self.victim)
            self.wait("the last read", lambda: self.workload.check_range(Client(self.victim)))

    def save_backup(self):
        """Returns a backup of the victim, or `None` if it refuses. A complete one ends with a checksum."""
        path, content = self.directory / "backup.db", bytearray()
        if self.state != "running":
            self.wait("the start", lambda: Client(self.victim, seconds=2).get("/livez"))
        with contextlib.suppress(Refused):
            for part in Client(self.victim).stream("maintenance/snapshot"):
                content += base64.b64decode(part.get("blob", ""))
                if len(content) % 512 == 32 and not int(part.get("remaining_bytes", 0)):
                    path.write_bytes(content)
                    return path
        return None

    def check_backup(self, path):
        command = [self.binaries / "fatedutl", "snapshot", "restore", path, *self.restored.restore_flags()]
        done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)
        if done.returncode:
            raise Wrong(f"a backup has succeeded and cannot be restored: {done.stderr}")
        client = Client(self.restored.start())
        # The backup of a member with an older directory may precede the lease, the user and the role.
        if self.wait("the backup", lambda: self.workload.check_range(client, serializable=True)) > 1:
            self.wait("the backup", lambda: self.workload.check_all(client, is_backup=True))


def repairs(member):
    return Client(member).metrics()["fated_member_repairs_total"]


@contextlib.contextmanager
def paused(member):
    pid = member.process.pid
    os.kill(pid, signal.SIGSTOP)
    os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)
