"""Checks compiled programs, and runs them to generate their manual pages and shell completions."""

import os
import re
import shlex

from .common import PROGRAMS, ReleaseError, run
from .toolchain import GLIBC

ELF_MACHINES = {"x86_64": 62, "aarch64": 183}
# Libraries that every installation of Debian has.
SYSTEM_LIBRARIES = re.compile(r"lib(c|m|dl|pthread|rt|util|gcc_s)\.so\.\d|ld-linux-.*")
COMPLETIONS = {
    "bash": "bash-completion/completions/{}",
    "fish": "fish/vendor_completions.d/{}.fish",
    "zsh": "zsh/site-functions/_{}",
}


def check_format(folder, platform):
    """Rejects a directory that lacks a program, or has one for another platform."""
    for name in PROGRAMS:
        path = folder / name
        if not path.is_file():
            raise ReleaseError(f"{path} does not exist; build it first: cargo build --release")
        with path.open("rb") as file:
            header = file.read(20)
        machine = int.from_bytes(header[18:], "little") if header.startswith(b"\x7fELF") else None
        if platform.system == "linux" and machine != ELF_MACHINES[platform.arch]:
            raise ReleaseError(f"{path} is not a program for {platform}")


def portability_problems(folder):
    """Returns the reasons why the programs would not start on Debian 11."""
    problems = []
    for name in PROGRAMS:
        text = run("readelf", "--wide", "--dynamic", "--version-info", folder / name, env=c_locale())
        for version in sorted(set(re.findall(r"Name: GLIBC_(\S+)", text))):
            if not re.fullmatch(r"[\d.]+", version) or numbers(version) > numbers(GLIBC):
                problems.append(f"{name} needs glibc {version}, but Debian 11 has {GLIBC}")
        for library in re.findall(r"\(NEEDED\).*\[(.*)\]", text):
            if not SYSTEM_LIBRARIES.fullmatch(library):
                problems.append(f"{name} needs the library {library}")
    return problems


def c_locale():
    return os.environ | {"LC_ALL": "C"}


def numbers(version):
    return tuple(map(int, version.split(".")))


def emulator_needs(platform):
    """Returns the files that run programs of another architecture, with their Debian packages."""
    return {
        f"qemu-{platform.arch}": "qemu-user",
        f"/usr/{platform.arch}-linux-gnu/lib/libc.so.6": f"libc6-{platform.debian}-cross",
    }


def runnable(folder, host, platform, scratch):
    """Returns a directory whose programs run on this machine: `folder`, or scripts that start an emulator."""
    if platform == host or platform.system == "macos":
        return folder
    scratch.mkdir()
    for name in PROGRAMS:
        command = [f"qemu-{platform.arch}", "-L", f"/usr/{platform.arch}-linux-gnu", str(folder / name)]
        (scratch / name).write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        (scratch / name).chmod(0o755)
    return scratch


def output(tools, name, *words):
    """Runs a program without the caller's settings, which could appear as defaults in its help."""
    return run(tools / name, *words, env={"PATH": os.environ["PATH"]})


def version_problems(tools, source):
    """Returns the differences between the printed version and commit, and those of the release."""
    lines = (output(tools, "fated", "--version") + output(tools, "fatedutl", "version")).splitlines()
    printed = dict(line.split(": ", 1) for line in lines if ": " in line)
    expected = {
        "fated Version": source.version,
        "Git SHA": source.short_commit,
        "fatedutl version": source.version,
    }
    return [
        f"the programs print '{label}: {printed.get(label, '')}' instead of {value}"
        for label, value in expected.items()
        if printed.get(label) != value
    ]


def documentation(tools, scratch):
    """Returns manual pages and completions by their paths below `share`."""
    scratch.mkdir()
    files = {}
    for name in ("fatedctl", "fatedutl"):
        output(tools, name, "man", scratch)
        for shell, path in COMPLETIONS.items():
            files[path.format(name)] = output(tools, name, "completion", shell).encode()
    return files | {f"man/man1/{page.name}": page.read_bytes() for page in scratch.iterdir()}
