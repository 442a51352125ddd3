"""Starts members of fated or etcd for the suites in Python.

Members listen on free loopback ports, and keep their data and logs in a directory that the caller
removes. Processes that still run when the script exits are killed.
"""

import atexit
import hashlib
import os
import pathlib
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Self

from ports import free_port

ROOT = pathlib.Path(__file__).resolve().parents[2]
# Directory of `tests/clients/install`.
CLIENTS = pathlib.Path(os.environ.get("FATED_CLIENTS_DIR", ROOT / "target" / "clients"))
READY = "ready to serve client requests"
# Time for a start or an orderly stop on a busy machine.
WAIT_SECONDS = 60

Path = str | os.PathLike[str]


class Broken(Exception):
    """A server or a step of a test failed. The text becomes part of the result."""


_children: set[subprocess.Popen[Any]] = set()
_children_lock = threading.Lock()


def environment() -> dict[str, str]:
    """Returns the environment without the variables that configure servers and clients."""
    prefixes = ("ETCD", "FATED", "GOFAIL")
    return {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}


def spawn(argv: Sequence[Path], own_session: bool = True, **options: Any) -> subprocess.Popen[Any]:
    """Starts a child for `reap`. In its own session, it has no terminal and receives no Ctrl-C."""
    child = subprocess.Popen(argv, start_new_session=own_session, **options)
    with _children_lock:
        _children.add(child)
    return child


def reap(child: subprocess.Popen[Any], how: int = signal.SIGTERM, seconds: float = WAIT_SECONDS) -> int:
    """Sends a signal to a running child, kills it after `seconds`, and returns its exit code."""
    child.send_signal(how)
    try:
        child.wait(seconds)
    except subprocess.TimeoutExpired:
        child.kill()
    with _children_lock:
        _children.discard(child)
    return child.wait()


@atexit.register
def reap_all() -> None:
    """Kills all children."""
    with _children_lock:
        left = list(_children)
    for child in left:
        reap(child, signal.SIGKILL)


class Process:
    """A server that runs in `directory` and appends its output to `NAME.log` there."""

    def __init__(self, directory: Path, name: str, argv: Sequence[Path]) -> None:
        self.directory, self.name, self.argv = pathlib.Path(directory).absolute(), name, argv
        self.variables = environment()
        # Command that replaces itself by the server.
        self.wrapper: Sequence[str] = ()
        self.log = self.directory / f"{name}.log"
        self.log_offset = 0
        self.process: subprocess.Popen[Any] | None = None

    def start(self) -> Self:
        # In the process group of the script, so that a signal to the group also ends the server.
        with self.log.open("ab") as log:
            self.log_offset = log.tell()
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.process = spawn([*self.wrapper, *self.argv], False, cwd=self.directory, env=self.variables, **streams)
        return self

    def wait_ready(self) -> Self:
        """Waits until the server logs that it serves clients."""
        end = time.monotonic() + WAIT_SECONDS
        while READY not in self.output():
            self.check()
            if time.monotonic() > end:
                raise Broken(f"the server of {self.log} did not become ready:\n{self.last_lines()}")
            time.sleep(0.02)
        return self

    def has_crashed(self) -> bool:
        """Returns true if the server has exited without a call of `end`."""
        return self.process is not None and self.process.poll() is not None

    def check(self) -> None:
        """Raises an error if the server has crashed."""
        if self.process and self.has_crashed():
            raise Broken(f"the server of {self.log} exited with {self.process.returncode}:\n{self.last_lines()}")

    def end(self, how: int = signal.SIGTERM) -> None:
        if self.process:
            reap(self.process, how)
            self.process = None

    def output(self) -> str:
        """Returns the log since the last start."""
        return self.log.read_bytes()[self.log_offset :].decode(errors="replace")

    def last_lines(self) -> str:
        return "\n".join(self.output().splitlines()[-15:])

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.end()


class Member(Process):
    """A member, alone in its cluster unless `form_cluster` is called.

    `binary` and `flags` take effect at each start. A flag replaces the setting of its name.
    """

    def __init__(
        self,
        binary: Path,
        directory: Path,
        name: str = "m1",
        flags: Sequence[str] = (),
        *,
        schemes: tuple[str, str] = ("http", "http"),
        ports: tuple[int, int] | None = None,
    ) -> None:
        """`schemes` and `ports` are those of the client URL and of the peer URL."""
        super().__init__(directory, name, [])
        self.binary, self.flags = binary, flags
        self.port, peer_port = ports or (free_port(), free_port())
        self.client, self.peer = f"127.0.0.1:{self.port}", f"127.0.0.1:{peer_port}"
        self.url, peer_url = f"{schemes[0]}://{self.client}", f"{schemes[1]}://{self.peer}"
        # Set by tests that read it from the server.
        self.id: int | None = None
        self.settings = {
            "name": name,
            "data-dir": str(self.directory / name),
            "listen-client-urls": self.url,
            "advertise-client-urls": self.url,
            "listen-peer-urls": peer_url,
            "initial-advertise-peer-urls": peer_url,
            "initial-cluster": f"{name}={peer_url.lower()}",
        }

    def restore_flags(self) -> list[str]:
        """Returns the flags with which `snapshot restore` creates the data of this member."""
        names = ("name", "data-dir", "initial-cluster", "initial-advertise-peer-urls")
        return as_flags({name: self.settings[name] for name in names})

    def start(self) -> Self:
        replaced = {flag.partition("=")[0] for flag in self.flags}
        kept = {name: value for name, value in self.settings.items() if f"--{name}" not in replaced}
        self.argv = [os.path.abspath(shutil.which(self.binary) or self.binary), *as_flags(kept), *self.flags]
        return super().start()


def as_flags(settings: Mapping[str, str]) -> list[str]:
    return [f"--{name}={value}" for name, value in settings.items()]


def form_cluster(members: Sequence[Member]) -> None:
    """Configures members that have not started yet as one cluster."""
    everyone = ",".join(member.settings["initial-cluster"] for member in members)
    for member in members:
        member.settings["initial-cluster"] = everyone


def etcd_id(*parts: bytes) -> int:
    """Returns the first eight bytes of SHA-1, as etcd derives member and cluster ids."""
    return int.from_bytes(hashlib.sha1(b"".join(parts)).digest()[:8], "big")


def derived_member_id(peer_url: str) -> int:
    return etcd_id(peer_url.encode(), b"etcd-cluster")


def derived_cluster_id(member_ids: Iterable[int]) -> int:
    return etcd_id(*(member_id.to_bytes(8, "big") for member_id in sorted(member_ids)))


class Cluster:
    """Members without TLS, in the folder `side` of `workdir`. `binary` and `flags` take effect at each start."""

    def __init__(self, side: str, binary: Path, size: int, workdir: Path) -> None:
        self.side, self.binary, self.workdir = side, binary, pathlib.Path(workdir, side)
        self.flags: Sequence[str] = ()
        # Set by tests that read it from the server.
        self.cluster_id: int | None = None
        self.workdir.mkdir()
        # etcd lists members by id, and derives the id from the peer URL. The members are named in that order, so
        # that every cluster lists m1, m2, m3.
        peers = sorted((free_port() for _ in range(size)), key=lambda p: derived_member_id(f"http://127.0.0.1:{p}"))
        clients = sorted(free_port() for _ in range(size))
        pairs = enumerate(zip(clients, peers, strict=True), 1)
        self.members = [Member(binary, self.workdir, f"m{number}", ports=ports) for number, ports in pairs]
        form_cluster(self.members)

    def start(self, members: Sequence[Member] = ()) -> None:
        """Starts these members, or all, and waits until they serve."""
        for member in members or self.members:
            member.binary, member.flags = self.binary, self.flags
            member.start()
        for member in members or self.members:
            member.wait_ready()

    def stop(self, members: Sequence[Member] = (), sig: int = signal.SIGTERM) -> None:
        for member in members or self.members:
            member.end(sig)

    def dead(self) -> list[str]:
        return [member.name for member in self.members if member.has_crashed()]

    def endpoints(self) -> str:
        return ",".join(member.client for member in self.members)
