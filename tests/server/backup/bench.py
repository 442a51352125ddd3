"""Members, tools and writers with the credentials of one object store."""

import base64
import contextlib
import datetime
import http.client
import itertools
import json
import os
import signal
import subprocess
import threading
import time

from launcher import Broken, Member, environment, form_cluster
from ports import free_port
from targets import SECRET, eventually


def expect(what, found, expected):
    if found != expected:
        raise Broken(f"{what}: {found!r:.300} instead of {expected!r:.300}")


def now():
    return datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")


class Client:
    """A connection to the JSON gateway of one member."""

    def __init__(self, member):
        self.connection = http.client.HTTPConnection("127.0.0.1", member.port, timeout=30)

    def request(self, path, body=None):
        try:
            self.connection.request("POST" if body else "GET", path, body)
            response = self.connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            self.connection.close()
            raise OSError(f"{path}: {error!r}") from None
        if response.status != 200:
            raise OSError(f"{path}: {content!r}")
        return content

    def call(self, path, **body):
        text = json.dumps(body, default=lambda value: base64.b64encode(value).decode())
        return json.loads(self.request(f"/v3/{path}", text.encode()))

    def put(self, key, value, **more):
        return int(self.call("kv/put", key=key, value=value, **more)["header"]["revision"])

    def hash(self, revision=0):
        """Returns the hashed revision, the hash and the compact revision."""
        found = self.call("maintenance/hashkv", revision=revision)
        return revision or int(found["header"]["revision"]), found["hash"], found["compact_revision"]

    def metric(self, name):
        lines = self.request("/metrics").decode().splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))


class Bench(contextlib.ExitStack):
    """Starts programs in a directory, and ends them with its `with` block."""

    def __init__(self, binaries, directory, credentials):
        super().__init__()
        self.binaries, self.directory, self.numbers = binaries, directory, itertools.count(1)
        providers = ("AWS_", "AZURE_", "GOOGLE_", "GCE_", "IDENTITY_")
        kept = {name: value for name, value in environment().items() if not name.startswith(providers)}
        # Should a credential be missing, the request for one goes to a closed port of this machine.
        closed = f"127.0.0.1:{free_port()}"
        self.variables = kept | credentials | {
            "HOME": str(directory), "NO_PROXY": "127.0.0.1", "GCE_METADATA_HOST": closed, "GCE_METADATA_IP": closed,
            "AWS_METADATA_ENDPOINT": f"http://{closed}", "AZURE_MSI_ENDPOINT": f"http://{closed}",
        }  # fmt: skip

    def members(self, count, flags=(), binary=None):
        """Returns the members of a new cluster, not started yet."""
        names = [f"m{next(self.numbers)}" for _ in range(count)]
        members = [Member(binary or self.binaries / "fated", self.directory, name, flags) for name in names]
        form_cluster(members)
        for member in members:
            member.variables = self.variables
            self.callback(member.end, signal.SIGKILL)
        return members

    def start(self, members):
        for member in members:
            member.start()
        return [member.wait_ready() for member in members]

    def run(self, program, *arguments, fails=False, variables=None):
        """Returns the output of a tool."""
        command = [self.binaries / program, *map(str, arguments)]
        done = subprocess.run(
            command, env=self.variables | (variables or {}), cwd=self.directory, timeout=600, check=False,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip
        if SECRET in done.stdout or (fails is not None and fails != bool(done.returncode)):
            raise Broken(f"{command} has exited with {done.returncode}:\n{done.stdout}")
        return done.stdout

    def restore(self, location, *arguments, count=1, flags=()):
        """Restores and starts a cluster."""
        members = self.members(count, flags)
        for member in members:
            self.run("fatedutl", "snapshot", "restore", *location, *arguments, *member.restore_flags())
        return self.start(members)

    def await_revision(self, location, revision):
        """Waits until the backup ends with this revision or a later one. Returns its ranges."""

        def listed():
            text = self.run("fatedutl", "backup", "list", "-w", "json", *location, fails=None)
            ranges = json.loads(text.splitlines()[0]) if text.startswith("[") else []
            return ranges and ranges[-1]["last_revision"] >= revision and ranges

        return eventually(f"the backup has revision {revision}", listed)


class Writers:
    """Threads that put, delete and attach keys through all members, and record when a revision was acknowledged."""

    def __init__(self, members, count):
        self.members, self.acknowledged, self.is_stopping = members, {}, False
        self.locks = [threading.Lock() for _ in range(count)]
        self.running = threading.Event()
        self.running.set()
        self.threads = [threading.Thread(target=self.write, args=(at,), daemon=True) for at in range(count)]
        for thread in self.threads:
            thread.start()

    def write(self, at):
        clients, lease = itertools.cycle([Client(member) for member in self.members]), 0
        client = next(itertools.islice(clients, at, None))
        for number in itertools.count():
            self.running.wait()
            if self.is_stopping:
                return
            key = f"key/{at}/{number % 500}".encode()
            try:
                with self.locks[at]:
                    if number % 200 == 0:
                        ended, lease = lease, 0
                        if ended:
                            client.call("lease/revoke", ID=ended)
                        lease = client.call("lease/grant", TTL=3600)["ID"]
                    revision = client.put(key, os.urandom(64).hex().encode(), lease=0 if number % 9 else lease)
                    self.acknowledged[revision] = time.monotonic()
                    if number % 50 == 7:
                        client.call("kv/deleterange", key=key)
            except OSError:
                client = next(clients)
                time.sleep(0.05)

    @contextlib.contextmanager
    def paused(self):
        self.running.clear()
        with contextlib.ExitStack() as stack:
            for lock in self.locks:
                stack.enter_context(lock)
            yield
        self.running.set()

    def await_count(self, count):
        eventually(f"{count} writes", lambda: len(self.acknowledged) >= count, 1800)

    def stop(self):
        self.is_stopping = True
        for thread in self.threads:
            thread.join()
