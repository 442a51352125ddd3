"""A container built from namespaces: it has its own network, processes, mounts and host name, and uses an image
of `image.py`.

Like a Docker container from its host, it is reachable from the network namespace in which this code runs.
"""

import contextlib
import os
import pathlib
import shlex
import shutil
import signal
import subprocess
import time

from image import Wrong, run

# The capabilities that Docker leaves to root.
CAPABILITIES = (
    "-all,+chown,+dac_override,+fsetid,+fowner,+net_raw,+setgid,+setuid,+setfcap,+setpcap,"
    "+net_bind_service,+sys_chroot,+kill,+audit_write"
)
LOCAL_HOSTS = "127.0.0.1 localhost\n::1 localhost\n"


def enter(network, *command):
    """Returns a command that runs another one in the named network namespace."""
    return ["nsenter", f"--net=/run/netns/{network}", "--", *command]


def usable_at_once(address):
    """Returns the arguments of `ip address add` that skip the detection of duplicate IPv6 addresses."""
    return [address, "nodad"] if ":" in address else [address]


def connect(network, interfaces):
    """Creates a network namespace with an interface on each bridge: bridge, address with prefix length,
    gateway."""
    run("ip", "netns", "add", network)
    run(*enter(network, "ip", "link", "set", "lo", "up"))
    for number, (bridge, address, gateway) in enumerate(interfaces):
        # The kernel may still be deleting the interfaces of an earlier namespace with this name.
        port = f"v{os.urandom(6).hex()}"
        run("ip", "link", "add", port, "type", "veth", "peer", "name", f"eth{number}", "netns", network)
        run("ip", "link", "set", port, "master", bridge, "up")
        run(*enter(network, "ip", "address", "add", *usable_at_once(address), "dev", f"eth{number}"))
        run(*enter(network, "ip", "link", "set", f"eth{number}", "up"))
        if number == 0:
            run(*enter(network, "ip", "route", "add", "default", "via", gateway))


class Container:
    """A container that is started once. `service` contains its settings with all default values."""

    def __init__(self, service, image, folder, hosts):
        self.name, self.service, self.image, self.folder = service["name"], service, image, folder
        self.network = f"{service['project']}-{self.name}"
        self.hosts = hosts
        self.process = None
        self.log = folder / "log"
        folder.mkdir(parents=True, exist_ok=True)

    def owner(self):
        """Returns the user id and the group id."""
        user, _, group = str(self.service["user"]).partition(":")
        return user, group or user

    def script(self):
        """Returns the shell script that sets up the container's file system and then executes its first
        process."""
        root = self.folder / "root"
        for part in ("root", "upper", "work"):
            (self.folder / part).mkdir(exist_ok=True)
        names = self.folder / "hosts"
        names.write_text(LOCAL_HOSTS + self.hosts)
        layers = f"lowerdir={self.image}/rootfs,upperdir={self.folder}/upper,workdir={self.folder}/work"
        lines = [
            "set -e",
            f"mount -t overlay overlay -o {layers} {root}",
            f"mkdir -p {root}/proc {root}/dev {root}/tmp",
            f"mount -t proc proc {root}/proc",
            f"mount -t tmpfs -o mode=755 tmpfs {root}/dev",
            f"touch {root}/etc/hosts",
            f"mount --bind {names} {root}/etc/hosts",
            f"hostname {shlex.quote(self.service['hostname'])}",
        ]
        for device in ("null", "zero", "random", "urandom"):
            lines += [f"touch {root}/dev/{device}", f"mount --bind /dev/{device} {root}/dev/{device}"]
        for source, target, is_read_only in self.service["mounts"]:
            place = shlex.quote(f"{root}{target}")
            lines.append(f"mkdir -p {place}" if os.path.isdir(source) else touch(place))
            lines.append(f"mount --bind {shlex.quote(str(source))} {place}")
            if is_read_only:
                lines.append(f"mount -o remount,ro,bind {place}")
        if self.service["read_only"]:
            lines.append(f"mount -o remount,ro {root}")
        user, group = self.owner()
        become = ["unshare", f"--root={root}", f"--wd={self.service['workdir']}"]
        become += [f"--setgid={group}", f"--setuid={user}", "--", *self.service["command"]]
        limit = ["setpriv", f"--bounding-set={CAPABILITIES}", "--inh-caps=-all"]
        # The environment is that of the container, whose PATH also finds the tools of this machine.
        lines.append(shlex.join(["exec", *limit, *become]))
        return "\n".join(lines)

    def start(self):
        """Starts the first process of the container."""
        apart = ["unshare", "--mount", "--pid", "--fork", "--uts", "--ipc", "--kill-child"]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                enter(self.network, *apart, "sh", "-c", self.script()),
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
                env=self.service["environment"],
            )  # fmt: skip

    def first(self):
        """Returns the id of the first process, as seen from this machine."""
        return first_of(self.process.pid)

    def stop(self):
        """Stops the container as Docker does: with SIGTERM, and with SIGKILL after the grace period."""
        if self.process is None or self.process.poll() is not None:
            return
        pid = self.first()
        if pid is not None:
            os.kill(pid, signal.SIGTERM)
        try:
            self.process.wait(self.service["grace"])
        except subprocess.TimeoutExpired:
            with self.log.open("a") as log:
                log.write("did not end in time, and was killed\n")
            self.kill()

    def kill(self):
        """Kills the container. After a change of its user, the first process no longer ends with `unshare`."""
        if self.process.poll() is None and (pid := self.first()) is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.kill()
        self.process.wait()

    def remove(self):
        """Removes the network namespace, and all files outside the volumes."""
        subprocess.run(["ip", "netns", "delete", self.network], stderr=subprocess.DEVNULL, check=False)
        shutil.rmtree(self.folder / "upper", ignore_errors=True)


def touch(place):
    """Returns the command that creates an empty file as a mount point, with its parent directories."""
    return f"mkdir -p $(dirname {place}) && touch {place}"


def first_of(outer):
    """Returns the first process in the namespace that the given `unshare` process has created."""
    for _ in range(50):
        try:
            children = pathlib.Path(f"/proc/{outer}/task/{outer}/children").read_text().split()
        except OSError:
            return None
        if children:
            return int(children[0])
        time.sleep(0.02)
    return None


def inside(pid, service, command):
    """Returns a command that runs another one in the container with this first process."""
    user, _, group = str(service["user"]).partition(":")
    places = ["--net", "--mount", "--pid", "--uts", "--ipc", "--root", f"--wd=/proc/{pid}/cwd"]
    return [
        "nsenter",
        f"--target={pid}",
        *places,
        f"--setgid={group or user}",
        f"--setuid={user}",
        "--",
        *command,
    ]


def fill_volume(volume, image, target):
    """Creates a named volume with the content and owner of the target directory in the image, as Docker does."""
    if volume.exists():
        return
    volume.parent.mkdir(parents=True, exist_ok=True)
    own = image / "rootfs" / target.lstrip("/")
    if own.is_dir():
        run("cp", "--archive", own, volume)
    else:
        volume.mkdir()


def need_root():
    """Raises an error if root privileges or tools are missing."""
    if os.geteuid() != 0:
        raise Wrong("namespaces and mounts need root: run this as root, or with sudo")
    for tool in ("ip", "nsenter", "unshare", "setpriv"):
        if shutil.which(tool) is None:
            raise Wrong(f"{tool} is missing; install the packages iproute2 and util-linux")
