"""Procedures of an operator, each with the checks that must hold if one of its system calls fails.

`prepare` creates the files once. Each trial begins with a copy of them, runs `attempt` under a fault, and then
`recover` without one.
"""

import contextlib
import random
import re
import shutil
import signal
import ssl
import subprocess
import time

from launcher import CLIENTS, READY, WAIT_SECONDS, Member, environment, form_cluster
from workload import Client, Refused, Workload, Wrong, expect

TIMING = ["--heartbeat-interval=10", "--election-timeout=100"]
# The store lacks the last writes at a kill, so each procedure also needs the log.
FLAGS = [*TIMING, "--backend-batch-interval=1h"]
# This version has its members in snapshot files, so a takeover reads all kinds of file.
ETCD = CLIENTS / "etcd-3.5" / "etcd"
ETCD_FLAGS = [*TIMING, "--snapshot-count=5"]


def wait(what, condition):
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(Refused):
            if condition():
                return
        time.sleep(0.01)
    raise Wrong(f"timed out waiting for {what}")


def check_exit(status, output):
    if "panicked" in output or (status < 0 and status != -signal.SIGKILL):
        raise Wrong(f"a crash with status {status}: {output[-500:]}")
    if status > 0 and not output.strip():
        raise Wrong(f"status {status} without a message")


class Procedure:
    """Begins with a single member that was killed after some writes."""

    # Pattern for the descriptions of the faults. It omits those that other procedures cover.
    only = ""

    def __init__(self, binaries, directory):
        self.binaries, self.directory, self.disk = binaries, directory, directory / "disk"
        self.disk.mkdir(parents=True)
        self.workload, self.members = Workload(random.Random(1)), []
        self.member = self.add_member("m1")
        self.data = self.disk / "m1"

    def add_member(self, name):
        member = Member(self.binaries / "fated", self.directory, name, list(FLAGS))
        member.settings["data-dir"] = str(self.disk / name)
        self.members.append(member)
        return member

    def prepare(self):
        self.member.start().wait_ready()
        self.fill()

    def fill(self):
        client = Client(self.member)
        self.workload.prepare(client)
        self.write(5)
        client.call("maintenance/defragment")
        self.write(3)
        if self.member.binary != ETCD:
            wait("the identity", lambda: any(self.data.rglob("identity.json")))

    def write(self, count):
        for _ in range(count):
            self.workload.write(Client(self.member))

    def kill_members(self):
        for member in self.members:
            member.end(signal.SIGKILL)

    @contextlib.contextmanager
    def started(self, member, wrapper=()):
        """Yields whether the member serves. It may exit instead, but not hang or crash."""
        member.wrapper = wrapper
        process = member.start().process
        member.wrapper = ()
        wait("a start or an exit", lambda: member.has_crashed() or READY in member.output())
        yield READY in member.output()
        member.end(signal.SIGKILL)
        check_exit(process.returncode, member.output())

    def check_data(self, member):
        """Checks that a member starts, and has all acknowledged writes."""
        with self.started(member) as serves:
            if not serves:
                raise Wrong(f"no start after the fault: {member.output()[-600:]}")
            wait("a read", lambda: self.workload.check_range(Client(member)))
            self.workload.check_history(Client(member), self.workload.acknowledged)

    def tool(self, name, *arguments, wrapper=None):
        """Returns true if a tool succeeds, which it must without a wrapper."""
        argv = [*(wrapper or ()), self.binaries / name, *arguments]
        done = subprocess.run(argv, env=environment(), capture_output=True, timeout=WAIT_SECONDS, check=False)
        self.output = (done.stdout + done.stderr).decode()
        check_exit(done.returncode, self.output)
        if done.returncode and wrapper is None:
            raise Wrong(f"{name} fails without a fault: {self.output[-600:]}")
        return not done.returncode

    def recover(self):
        self.check_data(self.member)


# ---- starts ----


class Restart(Procedure):
    """A start, writes, a defragmentation and an orderly stop."""

    def attempt(self, wrapper):
        with self.started(self.member, wrapper) as serves, contextlib.suppress(Refused):
            if serves:
                self.use(Client(self.member))

    def use(self, client):
        self.workload.check_range(client)
        self.write(1)
        client.call("maintenance/defragment")
        self.write(1)
        self.member.end()


class Start(Restart):
    def use(self, client):
        self.workload.check_range(client)
        self.workload.prepare(client)
        self.write(1)


class Founding(Start):
    def prepare(self):
        self.member.flags.append(f"--wal-dir={self.disk / 'log'}")


class OtherFiles(Start):
    """A first start that also writes certificates, its own log and an audit log."""

    only = r"fixtures|\.log"

    def prepare(self):
        settings = self.member.settings
        for name in ("listen-peer-urls", "initial-advertise-peer-urls", "initial-cluster"):
            settings[name] = settings[name].replace("http:", "https:")
        settings["log-outputs"], settings["audit-log"] = f"stderr,{self.disk}/own.log", f"{self.disk}/audit.log"
        self.member.flags.append("--peer-auto-tls")


class Scrub(Start):
    only = "error at (openat|pread64|statx|getdents64) .* of m1/member/(wal|store)"

    def prepare(self):
        super().prepare()
        self.member.flags += ["--scrub-interval=100ms", "--scrub-bytes-per-second=0"]

    def use(self, client):
        super().use(client)
        time.sleep(0.3)


class Segments(Start):
    """Writes fill a segment of the log, which is then released."""

    only = r"(rename|link|sync|truncate)\w* .* of m1/member/wal|[34]\.wal"

    def prepare(self):
        super().prepare()
        self.member.flags = [*TIMING, "--snapshot-count=2", "--snapshot-catchup-entries=1", "--backend-batch-limit=1"]

    def use(self, client):
        for filler in [[(b"filler", bytes(1_400_000))]] * 7 + [[]] * 8:
            self.workload.write(client, filler)
        self.member.end()


class Join(Start):
    only = "(kill|full) .* of m2"

    def prepare(self):
        super().prepare()
        self.other, self.member = self.member, self.add_member("m2")
        del self.member.settings["initial-cluster"]
        self.member.flags.append(f"--join={self.other.url}")

    def attempt(self, wrapper):
        self.other.start().wait_ready()
        super().attempt(wrapper)


class Conversion(Start):
    def prepare(self):
        super().prepare()
        self.kill_members()
        self.tool("fatedutl", "rewrite", f"--data-dir={self.data}", "--data-format=1")


class Pair(Start):
    def prepare(self):
        self.other = self.add_member("m2")
        form_cluster(self.members)
        self.other.start()
        super().prepare()
        self.kill_members()


class Force(Pair):
    def prepare(self):
        super().prepare()
        self.member.flags.append("--force-new-cluster")


class Repair(Pair):
    def prepare(self):
        super().prepare()
        (store,) = self.data.glob("member/store-*/data.mdb")
        store.write_bytes(store.read_bytes().replace(b"k/sequence", b"k/sequencE"))

    def attempt(self, wrapper):
        self.other.start()
        super().attempt(wrapper)


class Takeover(Start):
    def prepare(self):
        self.member.binary, self.member.flags = ETCD, ETCD_FLAGS
        super().prepare()
        self.kill_members()
        self.member.binary, self.member.flags = self.binaries / "fated", [*FLAGS, "--from-etcd"]


class AfterTakeover(Takeover):
    def prepare(self):
        super().prepare()
        self.member.start().wait_ready()
        self.fill()
        self.kill_members()


# ---- starts that would lose data or split a cluster ----


class Refusal(Procedure):
    def attempt(self, wrapper):
        with self.started(self.member, wrapper) as serves:
            # The location of the last log is only a hint, whose loss must not keep a member down.
            self.is_unchecked = "cannot check whether --wal-dir has changed" in self.member.output()
            if serves and not self.is_unchecked:
                raise Wrong("the member serves, but must refuse its start")

    def recover(self):
        if not self.is_unchecked:
            self.attempt(())


class Removed(Refusal):
    marker = ("REMOVED", "")

    def prepare(self):
        super().prepare()
        name, text = self.marker
        (self.data / "member" / name).write_text(text)


class Outdated(Removed):
    marker = ("OUTDATED", "these data are outdated")


class LostWrites(Removed):
    marker = ("DAMAGED", "a replaced directory")


class LostFiles(Refusal):
    def prepare(self):
        super().prepare()
        self.kill_members()
        for path in [*self.data.glob("member/store-*"), self.data / "member/wal"]:
            shutil.rmtree(path)


class ForcedTwice(Refusal, Force):
    only = "FORCED"

    def prepare(self):
        super().prepare()
        (self.data / "member/FORCED").write_text("1")


class OlderLog(Refusal):
    def prepare(self):
        self.member.settings["wal-dir"] = str(self.disk / "log")
        super().prepare()
        shutil.copytree(self.disk / "log", self.disk / "older")
        self.write(1)
        self.member.settings["wal-dir"] = str(self.disk / "older")


class ParentDirectory(Refusal):
    def prepare(self):
        super().prepare()
        self.member.settings["data-dir"] = str(self.disk)


class InterruptedRestore(Refusal):
    def prepare(self):
        (self.data / "restoring").mkdir(parents=True)


class StoreOfEtcd(Refusal, Takeover):
    def prepare(self):
        super().prepare()
        shutil.rmtree(self.data / "member/wal")
        self.member.flags = FLAGS


# ---- tools ----


class Defrag(Procedure):
    """`attempt` of a tool returns true if it has succeeded without a warning."""

    def command(self):
        return ["fatedutl", "defrag", f"--data-dir={self.data}"]

    def attempt(self, wrapper):
        self.has_succeeded = self.tool(*self.command(), wrapper=wrapper)
        return self.has_succeeded and "Warning:" not in self.output


class Rewrite(Defrag):
    def command(self):
        return ["fatedutl", "rewrite", f"--data-dir={self.data}", "--data-format=1"]


class Export(Defrag):
    """A file under the requested name is complete, and a failed command can be repeated."""

    def prepare(self):
        super().prepare()
        self.file, self.restored = self.disk / "saved.db", self.add_member("restored")

    def command(self):
        return ["fatedutl", "snapshot", "export", self.file, f"--data-dir={self.data}"]

    def restore_command(self, source):
        return ["fatedutl", "snapshot", "restore", source, *self.restored.restore_flags()]

    def recover(self):
        if not self.has_succeeded and not self.file.exists():
            self.tool(*self.command())
        self.tool(*self.restore_command(self.file))
        self.check_data(self.restored)
        self.kill_members()
        self.check_data(self.member)


class Save(Export):
    def command(self):
        return ["fatedctl", "snapshot", "save", self.file, f"--endpoints={self.member.url}"]

    def attempt(self, wrapper):
        self.member.start().wait_ready()
        return super().attempt(wrapper)


class Salvage(Export):
    def command(self):
        return ["fatedutl", "salvage", self.file, f"--data-dir={self.data}"]

    def recover(self):
        # The command skips what it cannot read, but must report that.
        if any(word in self.output for word in ("lost:", "warning:")):
            self.file.unlink(missing_ok=True)
            self.has_succeeded = False
        super().recover()


class Restore(Export):
    """The directory is complete, or the command can be repeated."""

    def prepare(self):
        super().prepare()
        self.kill_members()
        self.tool(*super().command())

    def command(self):
        return self.restore_command(self.file)

    def recover(self):
        if not self.has_succeeded:
            self.tool(*self.command(), wrapper=())
        self.check_data(self.restored)


class RestoreSeparateLog(Restore):
    def prepare(self):
        super().prepare()
        self.restored.flags.append(f"--wal-dir={self.disk / 'restored-log'}")

    def command(self):
        return [*super().command(), self.restored.flags[-1]]


class RestoreBackup(Restore):
    only = "of backup"

    def prepare(self):
        url = self.member.settings["backup-url"] = (self.disk / "backup").as_uri()
        # A snapshot of the backup waits for a commit of the store.
        self.member.flags = TIMING
        Export.prepare(self)
        # Each orderly stop uploads a segment.
        for _ in range(2):
            wait("the backup", lambda: "newest snapshot of the backup" in self.member.output())
            self.write(1)
            self.member.end()
            self.member.start().wait_ready()
        self.file = url


class Upload(RestoreBackup):
    """The backup has no gap, and keeps its first snapshot."""

    def has_reported(self):
        return self.member.has_crashed() or re.search("snapshot of the backup|backup has failed", self.member.output())

    def attempt(self, wrapper):
        with self.started(self.member, wrapper), contextlib.suppress(Refused):
            wait("the backup", self.has_reported)
            self.write(1)
            self.member.end()

    def recover(self):
        self.attempt(())
        self.tool("fatedutl", "backup", "verify", self.file)
        expect("restorable ranges", self.output.count("timeline"), 1)
        self.tool(*self.command())
        self.check_data(self.restored)


class RestoreEtcd(Restore, Takeover):
    only = "of m1"

    def prepare(self):
        Export.prepare(self)

    def command(self):
        return self.restore_command(self.data)


class ToEtcd(Restore, AfterTakeover):
    def prepare(self):
        Export.prepare(self)
        self.restored.binary, self.restored.flags = ETCD, ETCD_FLAGS

    def command(self):
        return ["fatedutl", "to-etcd", self.disk / "restored", f"--data-dir={self.data}", "--etcd-version=3.5"]

    def recover(self):
        member = self.disk / "restored/member"
        if (member / "snap/db").exists() and not any(member.glob("wal/*.wal")):
            raise Wrong("etcd would found a new cluster on the store, because it has no log")
        if not self.has_succeeded:
            shutil.rmtree(self.disk / "restored", ignore_errors=True)
            self.tool(*self.command())
        self.check_data(self.restored)


class OutdatedExport(Export, Outdated):
    only = "member/[A-Z]"

    def recover(self):
        expect("success with outdated data", self.has_succeeded, False)


class OutdatedRestore(RestoreEtcd, AfterTakeover):
    recover = OutdatedExport.recover


class Certificates(Defrag):
    """A renewal keeps the CA, the keys and the hosts."""

    def prepare(self):
        self.tool(*self.command(), "first.example")
        self.kept = {path: path.read_bytes() for path in [self.disk / "ca.crt", *self.disk.glob("*.key")]}

    def command(self):
        return ["fatedutl", "certificates", f"--dir={self.disk}", "second.example"]

    def recover(self):
        self.tool(*self.command())
        expect("changed files", [path for path, content in self.kept.items() if path.read_bytes() != content], [])
        for name in ("server.crt", "peer.crt"):
            if b"first.example" not in ssl.PEM_cert_to_DER_cert((self.disk / name).read_text()):
                raise Wrong(f"{name} has lost a host")


# The longest procedures start first.
PROCEDURES = {
    procedure.__name__: procedure
    for group in (
        (Repair, Takeover, AfterTakeover, Restart, Founding, OtherFiles, Scrub, Segments, Join, Conversion, Force),
        (Removed, Outdated, LostWrites, LostFiles, ForcedTwice, OlderLog, ParentDirectory, InterruptedRestore),
        (StoreOfEtcd, OutdatedExport, OutdatedRestore, Certificates, Save, Export, Salvage, Defrag, Rewrite),
        (Restore, RestoreSeparateLog, RestoreBackup, RestoreEtcd, ToEtcd, Upload),
    )
    for procedure in group
}
