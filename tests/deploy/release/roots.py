"""Follows the first section of `docs/installing.md` as an ordinary user in a clean root directory."""

import os
import pathlib
import re
import shlex
import shutil
import tempfile
import time

from checkout import ROOT, TARGET, page, run
from files import PROGRAMS
from releasing import apt, common

PAGE = ROOT / "docs/installing.md"
SECTION = "From the archive"
# The commands that the page, the terminal and the requests for `/ui` use.
COMMANDS = ("bash", "cp", "curl", "gzip", "mv", "sha256sum", "tar", "uname")
WORDS_PER_MINUTE = 200
CHARS_PER_MINUTE = 200
SECONDS_MAX = 300
# The run time that is assumed for debug builds and emulators, whose speed says nothing about a release.
RUN_SECONDS_ASSUMED = 20
HOME = "/trial"
CURL_TLS = "--cacert certificates/ca.crt --cert certificates/client.crt --key certificates/client.key"


def copy_commands(root, names):
    """Copies commands of this machine with their libraries."""
    for name in names:
        path = shutil.which(name, path="/usr/bin:/bin")
        libraries = re.findall(r"(/\S+) \(0x", run("ldd", path))
        # The root has no cache of the loader, which alone finds the libraries of another compiler.
        targets = [re.sub(r"^(?!/lib|/usr/lib).*/", "/usr/lib/", library) for library in libraries]
        for source, target in [(path, f"/usr/bin/{name}"), *zip(libraries, targets, strict=True)]:
            copy = root / target.lstrip("/")
            if not copy.exists():
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(source, copy)


def debian_11_libc(build):
    """Returns the package of Debian 11's C library, or None outside of CI: mirrors drop old suites."""
    folder = TARGET / f"release-tests/libc-{build.arch}"
    try:
        return apt.download(folder, ["bullseye"], common.Platform("linux", build.arch), ["libc6"])[0]
    except common.ReleaseError as error:
        if os.environ.get("CI") == "true":
            raise AssertionError(f"set DEBIAN_MIRROR to a mirror that has Debian 11\n{error}") from error
        print(f"SKIP  {build.arch}: Debian 11 is not available\n{error}", flush=True)
        return None


def add_emulator(root, build):
    """Adds an emulator and a C library, if possible Debian 11's. Returns commands that make the shell use them."""
    copy_commands(root, [f"qemu-{build.arch}"])
    if libc := debian_11_libc(build):
        run("dpkg-deb", "--extract", libc.path, root / "emulated")
    else:
        shutil.copytree(f"/usr/{build.arch}-linux-gnu/lib", root / "emulated/lib", symlinks=True)
    # Aliases replace a handler in the kernel, which would affect the whole machine.
    emulator = f"qemu-{build.arch} -L /emulated" + (" -cpu cortex-a53" if build.arch == "aarch64" else "")
    lines = ["shopt -s expand_aliases", f"uname() {{ echo {build.arch}; }}"]
    return "\n".join(
        lines + [f"alias {name}='{emulator} {HOME}/{build.stem}/bin/{name}'" for name in PROGRAMS]
    )


def copy_debian_11(root):
    """Copies a minimal installation of Debian 11 with curl."""

    def install(folder):
        options = ["--variant=minbase", "--include=curl", f"--keyring={apt.KEYRING}"]
        run(
            "unshare", "--mount", "debootstrap", *options, "bullseye", folder / "root", apt.mirror("bullseye")
        )

    run("cp", "--archive", common.install_once(TARGET / "release-tests/debian-11", install) / "root", root)
    assert (root / "etc/debian_version").read_text().startswith("11.")


def open_terminal(root, folder):
    """Returns a shell in the root directory, with its own network and processes."""
    logs = folder / "logs"
    for name in ("etc", "proc", "dev", "tmp", str(logs).lstrip("/")):
        (root / name).mkdir(parents=True, exist_ok=True)
    (root / "tmp").chmod(0o1777)
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n::1 localhost\n")
    user = ["unshare", f"--root={root}", f"--wd={HOME}", "--setuid=1000", "--setgid=1000", "bash"]
    setup = [
        ["ip", "link", "set", "lo", "up"],
        ["mount", "-t", "proc", "proc", f"{root}/proc"],
        ["mount", "--rbind", "/dev", f"{root}/dev"],
        # The logs may be in a private directory below /dev/shm, which the user of the root cannot enter.
        ["mount", "-t", "tmpfs", "tmpfs", f"{root}/dev/shm"],
        ["mkdir", "-p", f"{root}{logs}"],
        ["mount", "--bind", str(logs), f"{root}{logs}"],
        ["exec", *user, "-e", "-o", "pipefail"],
    ]
    script = " && ".join(shlex.join(command) for command in setup)
    apart = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", script]
    launcher = folder / "launcher/bash"
    launcher.parent.mkdir()
    launcher.write_text(f"#!/bin/sh\nexport PATH=/usr/sbin:/usr/bin:/sbin:/bin\nexec {shlex.join(apart)}\n")
    launcher.chmod(0o755)
    # Debug builds and emulators on a busy machine need more than the default timeouts.
    timeouts = {"ETCDCTL_COMMAND_TIMEOUT": "60s", "ETCDCTL_DIAL_TIMEOUT": "60s"}
    terminal = page.Terminal(folder, {"PATH": str(launcher.parent), "HOME": HOME} | timeouts, logs)
    logs.chmod(0o777)
    return terminal


def human_seconds(text):
    """Returns the time for reading the prose and the output, and for typing every command by hand."""
    typed = "".join(block.text for block in page.blocks(text) if block.kind == "sh")
    read = page.FENCE.sub(lambda fence: "" if fence[1] == "sh" else fence[2], text)
    return 60 * len(read.split()) / WORDS_PER_MINUTE, 60 * len(typed) / CHARS_PER_MINUTE


def follow_page(build, root, folder, prelude=""):
    """Runs the blocks, opens the addresses of `/ui` that the page names, and returns the times as text."""
    whole = PAGE.read_text()
    section = page.section(whole, SECTION)
    text = whole[: whole.index(section) + len(section)]
    assert re.findall(r"^## (.*)", text, re.MULTILINE) == [SECTION], "the page must begin with the archive"
    home = root / HOME.lstrip("/")
    home.mkdir()
    os.chown(home, 1000, 1000)
    for path in (build.file("tar.gz"), build.folder / "SHA256SUMS"):
        shutil.copy(path, home)
    addresses = re.findall(r"<(https?://localhost:\d+/ui)>", section)
    assert {address.partition(":")[0] for address in addresses} == {"http", "https"}, addresses
    terminal = open_terminal(root, folder)
    try:
        terminal.run(prelude, SECONDS_MAX)
        began = time.monotonic()
        page.follow(terminal, page.blocks(text), SECONDS_MAX)
        for address in addresses:
            html = terminal.run(
                f"curl --silent --show-error --fail --location {CURL_TLS} {address}", SECONDS_MAX
            )
            assert "<title>" in html and "fated" in html, f"{address} returns {html[:200]}"
        measured = time.monotonic() - began
        assert terminal.run("fatedctl member list", SECONDS_MAX).count(", started, ") == 3
        anonymous = f"curl --silent --cacert certificates/ca.crt {addresses[-1]} || echo rejected"
        assert terminal.run(anonymous, SECONDS_MAX) == "rejected\n", (
            "a client without a certificate is served"
        )
        terminal.run("kill $(jobs -p); wait", SECONDS_MAX)
    except AssertionError as error:
        logs = "".join(f"\n{path.name}:\n{page.read(path)[-1000:]}" for path in home.glob("*/*.log"))
        raise AssertionError(f"{error}{logs}") from None
    finally:
        terminal.shell.stdin.close()
        terminal.end()
    reading, typing = human_seconds(text)
    times = f"reading {reading:.0f} s, typing {typing:.0f} s, running {measured:.0f} s"
    running = measured if build.is_portable and build.is_native else RUN_SECONDS_ASSUMED
    assert reading + typing + running < SECONDS_MAX, f"the page takes more than five minutes: {times}"
    return times


def check_clean_root(build):
    with tempfile.TemporaryDirectory(dir=build.scratch) as directory:
        folder = pathlib.Path(directory)
        root = folder / "root"
        copy_commands(root, COMMANDS)
        if not build.is_native:
            return follow_page(build, root, folder, add_emulator(root, build))
        # `ldd` lists only the libraries that the commands use, but a system has all parts of the C library.
        [libc] = root.glob("**/libc.so.6")
        for name in (
            "libm.so.6",
            "libdl.so.2",
            "libpthread.so.0",
            "librt.so.1",
            "libutil.so.1",
            "libgcc_s.so.1",
        ):
            shutil.copy(f"/{libc.parent.relative_to(root)}/{name}", libc.parent)
        return follow_page(build, root, folder)


def check_debian_11(build):
    """Follows the page on Debian 11, then installs the package there, which dpkg allows only if its
    dependencies are met."""
    with tempfile.TemporaryDirectory(dir=build.scratch) as directory:
        folder = pathlib.Path(directory)
        root = folder / "root"
        copy_debian_11(root)
        times = follow_page(build, root, folder)
        shutil.copy(build.package, root / "fated.deb")
        environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND": "noninteractive"}
        run("chroot", root, "dpkg", "--install", "/fated.deb", env=environment)
        assert "fated Version" in run("chroot", root, "fated", "--version", env=environment)
        return times
