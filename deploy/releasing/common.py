"""Names and helper functions that all parts of a release use."""

import dataclasses
import hashlib
import os
import pathlib
import platform
import shlex
import shutil
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target").resolve()
TOOLS = TARGET / "release-tools"
CARGO_HOME = pathlib.Path(os.environ.get("CARGO_HOME") or pathlib.Path.home() / ".cargo").absolute()
PROGRAMS = ("fated", "fatedctl", "fatedutl")
DESCRIPTION = "A strongly consistent key-value store with etcd's v3 API"
# Rust's names of the architectures, and those of Debian and of images.
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


class ReleaseError(Exception):
    """A failure that is reported without a traceback."""


@dataclasses.dataclass(frozen=True)
class Platform:
    """An operating system, `linux` or `macos`, and a key of `ARCHITECTURES`."""

    system: str
    arch: str

    @classmethod
    def host(cls):
        system = {"Linux": "linux", "Darwin": "macos"}.get(platform.system())
        arch = {"arm64": "aarch64"}.get(platform.machine(), platform.machine())
        if system is None or arch not in ARCHITECTURES:
            raise ReleaseError(
                f"cannot make a release on {platform.system()} {arch}; use Linux or macOS on x86-64 or ARM"
            )
        return cls(system, arch)

    @property
    def triple(self):
        return f"{self.arch}-{'unknown-linux-gnu' if self.system == 'linux' else 'apple-darwin'}"

    @property
    def debian(self):
        return ARCHITECTURES[self.arch]

    def __str__(self):
        return f"{self.system}-{self.arch}"


def log(text):
    print(text, file=sys.stderr, flush=True)


def run(*command, **options):
    """Runs a command and returns its standard output. A failure raises an error with all its output."""
    words = [str(word) for word in command]
    options = {"capture_output": True, "encoding": "utf-8"} | options
    try:
        done = subprocess.run(words, check=False, stdin=subprocess.DEVNULL, **options)
    except OSError as error:
        raise ReleaseError(f"cannot run {words[0]}: {error.strerror}") from None
    if done.returncode != 0:
        output = f"{done.stdout or ''}{done.stderr or ''}"[-4000:]
        raise ReleaseError(f"{shlex.join(words)} exited with status {done.returncode}\n{output}".strip())
    return done.stdout


def require(needs):
    """Raises an error unless all programs or absolute paths exist. Maps each one to its Debian package."""
    missing = {
        name: package
        for name, package in needs.items()
        if not (os.path.exists(name) if os.path.isabs(name) else shutil.which(name))
    }
    if missing:
        packages = " ".join(sorted(set(missing.values())))
        raise ReleaseError(f"cannot find {', '.join(missing)}; run: sudo apt-get install {packages}")


def install_once(folder, install):
    """Calls `install` with an empty directory, unless an earlier call has completed. Returns the directory."""
    marker = folder / ".complete"
    if not marker.exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        install(folder)
        marker.touch()
    return folder


def sha256(path):
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
