"""Machines with systemd, for testing packages and units. Each is a temporary copy of this machine's root.

Only basic.target is started in them, and no other services that are installed here.
"""

import shutil
import subprocess
import time

from container import connect, first_of
from image import Wrong, run

BOOT_MAX = 60


class Machine:
    """A machine that runs until it is stopped. `hosts` contains the host names of the others."""

    def __init__(self, name, folder, interface, hosts):
        self.name, self.folder, self.network = name, folder / name, f"fated-machine-{name}"
        self.log = self.folder / "log"
        for part in ("root", "upper/etc", "upper/usr/local/bin", "work"):
            (self.folder / part).mkdir(parents=True)
        upper = self.folder / "upper"
        (upper / "etc/hostname").write_text(f"{name}\n")
        (upper / "etc/hosts").write_text("127.0.0.1 localhost\n::1 localhost\n" + hosts)
        (upper / "etc/machine-id").write_text("")
        # All commands in the machine run as root, so this `sudo` only changes the user.
        sudo = upper / "usr/local/bin/sudo"
        sudo.write_text(
            '#!/bin/sh\nif [ "$1" = -u ]; then\n    user=$2\n    shift 2\n    exec runuser -u "$user" -- "$@"\nfi\nexec "$@"\n'
        )
        sudo.chmod(0o755)
        connect(self.network, [interface])
        script = (
            'set -e; cd "$0"; mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work root; '
            # Otherwise each package installation would rebuild the indexes of manual pages and packages.
            "rm -rf root/var/lib/man-db/auto-update root/var/lib/apt/lists/*; "
            # Another installation on this machine may currently prevent packages from starting services.
            "rm -f root/usr/sbin/policy-rc.d; "
            "exec systemd-nspawn --directory=root --boot --register=no --keep-unit --link-journal=no "
            '--resolv-conf=off --timezone=off "$@"'
        )
        options = [f"--machine={name}", f"--network-namespace-path=/run/netns/{self.network}"]
        boot = [
            "unshare",
            "--mount",
            "bash",
            "-c",
            script,
            self.folder,
            *options,
            "--",
            "--unit=basic.target",
        ]
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(boot, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def wait(self):
        """Waits until systemd accepts commands."""
        until = time.monotonic() + BOOT_MAX
        while time.monotonic() < until and self.process.poll() is None:
            if self.first() and self.run("systemctl", "is-active", "--quiet", "basic.target").returncode == 0:
                return
            time.sleep(0.1)
        raise Wrong(f"machine {self.name} does not start:\n{self.log.read_text(errors='replace')[-2000:]}")

    def first(self):
        return first_of(self.process.pid)

    def inside(self, *command):
        """Returns a command that runs another one in the machine."""
        return ["nsenter", f"--target={self.first()}", "--all", "--", "env", "--chdir=/root", *command]

    def run(self, *command, **options):
        """Runs a command in the machine."""
        return subprocess.run(self.inside(*command), check=False, capture_output=True, text=True, **options)

    def stop(self):
        """Stops the machine and deletes its files."""
        if self.process.poll() is None:
            self.process.terminate()
            try:
                self.process.wait(20)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        subprocess.run(["ip", "netns", "delete", self.network], stderr=subprocess.DEVNULL, check=False)
        shutil.rmtree(self.folder, ignore_errors=True)


def bridge(name, address):
    """Creates a bridge in the current network namespace."""
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", name, "type", "bridge")
    run("ip", "address", "add", address, "dev", name)
    run("ip", "link", "set", name, "up")
