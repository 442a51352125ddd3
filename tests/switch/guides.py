#!/usr/bin/env python3
"""Follows `docs/switching-guides.md` on three machines with systemd, while clients write. Needs root.

The machines are namespaces in a network of their own. Each test prints the longest time without an acknowledged write.
"""

import argparse
import base64
import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import pathlib
import shutil
import signal
import ssl
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import yaml

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[1]
sys.path += [str(ROOT / "tests" / name) for name in ("clients", "deploy", "docs")]
import machine
import page
from launcher import CLIENTS

ADDRESSES = {"m1": "10.87.0.11", "m2": "10.87.0.12", "m3": "10.87.0.13"}
GATEWAY = "10.87.0.1"
WAIT_SECONDS = 180
SSH = """#!/bin/sh
if [ "$1" = -n ]; then
    shift
    exec </dev/null
fi
first=$(cat "$(dirname "$0")/$1.pid")
shift
exec nsenter --target="$first" --all -- env --chdir=/ sh -c "$*"
"""


def wait_for(what: str, attempt: Callable[[], Any]) -> Any:
    until = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < until:
        with contextlib.suppress(OSError, http.client.HTTPException):
            if result := attempt():
                return result
        time.sleep(0.2)
    raise AssertionError(f"timeout while waiting for {what}")


def request(connection: http.client.HTTPConnection, path: str, body: Any = None) -> Any:
    """Returns the JSON of a successful response, and raises OSError otherwise."""
    try:
        headers = {"Content-Type": "application/json"}
        connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
        response = connection.getresponse()
        text = response.read()
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        raise OSError(error) from None
    if response.status >= 300:
        raise OSError(text)
    return json.loads(text)


class Machines:
    """Three machines that have `programs` in /usr/bin, and a terminal in which the guide is followed."""

    def __init__(self, folder: pathlib.Path, programs: list[pathlib.Path]) -> None:
        self.folder, self.all = folder, {}
        hosts = "".join(f"{address} {name}\n" for name, address in ADDRESSES.items())
        for name, address in ADDRESSES.items():
            directory = folder / name / "upper/usr/bin"
            directory.mkdir(parents=True)
            for program in programs:
                try:
                    os.link(program, directory / program.name)
                except OSError:
                    shutil.copy(program, directory)
            self.all[name] = machine.Machine(name, folder, ("br-machines", f"{address}/24", GATEWAY), hosts)
        (folder / "ssh").write_text(SSH)
        (folder / "ssh").chmod(0o755)
        path = f"{folder}:/usr/local/bin:/usr/sbin:/usr/bin"
        self.terminal = page.Terminal(folder, {"PATH": path}, folder / "terminal")

    def wait(self) -> None:
        for name, one in self.all.items():
            one.wait()
            (self.folder / f"{name}.pid").write_text(str(one.first()))

    def run(self, name: str, script: str, stdin: str = "") -> str:
        done = self.all[name].run("sh", "-ec", script, input=stdin)
        assert done.returncode == 0, f"{name}: {script}\n{done.stdout[-2000:]}{done.stderr[-2000:]}"
        return done.stdout

    def follow(self, heading: str) -> None:
        blocks = page.blocks((ROOT / "docs/switching-guides.md").read_text())
        blocks = [block for block in blocks if block.heading == heading]
        assert blocks, f"the page has no commands below {heading!r}"
        page.follow(self.terminal, blocks, WAIT_SECONDS)

    def expect_server(self, program: str) -> None:
        """Waits until each machine runs this server, and not the other one."""

        def runs(name: str) -> bool:
            found = self.run(name, "readlink /proc/[0-9]*/exe || true").split()
            return {"/usr/bin/etcd", "/usr/bin/fated"} & set(found) == {f"/usr/bin/{program}"}

        wait_for(program, lambda: all(map(runs, ADDRESSES)))

    def stop(self, keeps_logs: bool) -> None:
        self.terminal.end()
        for name, one in self.all.items():
            if keeps_logs and one.first():
                logs = one.run("sh", "-c", "journalctl --no-pager -o short-precise; cat /var/log/etcd.log")
                (self.folder / f"{name}.log").write_text(logs.stdout)
            one.run("sh", "-c", "systemctl kill --signal=KILL etcd; systemctl kill --signal=KILL kubelet")
            one.process.terminate()
        for one in self.all.values():
            one.stop()


class Writers:
    """One writer for each machine, as behind a load balancer. `write` receives a machine and a new name."""

    def __init__(self, write: Callable[[str, str], None], read: Callable[[str], set[str]]) -> None:
        self.write, self.read, self.is_over = write, read, False
        self.acknowledged: list[tuple[float, str, str]] = []
        for name in ADDRESSES:
            threading.Thread(target=self.repeat, args=(name,), daemon=True).start()

    def repeat(self, name: str) -> None:
        for number in itertools.takewhile(lambda _: not self.is_over, itertools.count()):
            with contextlib.suppress(OSError):
                self.write(name, f"written-{name}-{number}")
                self.acknowledged.append((time.monotonic(), name, f"written-{name}-{number}"))
            time.sleep(0.1)

    def wait_for_all(self) -> None:
        since = len(self.acknowledged)
        wait_for("a write on each machine", lambda: {one[1] for one in self.acknowledged[since:]} == set(ADDRESSES))

    def across(self, machines: Machines, heading: str, program: str) -> None:
        """Follows a part of the guide, and checks that each machine has all writes afterwards."""
        self.wait_for_all()
        since = len(self.acknowledged) - 1
        machines.follow(heading)
        machines.expect_server(program)
        self.wait_for_all()
        written = list(self.acknowledged)
        for name in ADDRESSES:
            lost = {one[2] for one in written} - wait_for("a read", lambda name=name: self.read(name))
            assert not lost, f"{name} lacks acknowledged writes: {lost}"
        pause = max(later[0] - earlier[0] for earlier, later in itertools.pairwise(written[since:]))
        print(f"      to {program}: writes paused for {pause:.1f} s", flush=True)


@contextlib.contextmanager
def etcd_service(machines: Machines) -> Iterator[Writers]:
    """Starts Debian's unit of etcd on each machine, with writers."""
    cluster = ",".join(f"{name}=http://{address}:2380" for name, address in ADDRESSES.items())
    for name, address in ADDRESSES.items():
        settings = f"""ETCD_NAME={name}
ETCD_INITIAL_CLUSTER={cluster}
ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380
ETCD_INITIAL_ADVERTISE_PEER_URLS=http://{address}:2380
ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379
ETCD_ADVERTISE_CLIENT_URLS=http://{address}:2379
"""
        script = "cat >/etc/default/etcd; rm -rf /var/lib/etcd/default; systemctl start --no-block etcd"
        machines.run(name, script, settings)

    def call(name: str, path: str, body: Any) -> Any:
        with contextlib.closing(http.client.HTTPConnection(ADDRESSES[name], 2379, timeout=1)) as connection:
            return request(connection, f"/v3/kv/{path}", body)

    def read(name: str) -> set[str]:
        found = call(name, "range", {"key": "AA==", "range_end": "AA=="})
        return {base64.b64decode(kv["key"]).decode() for kv in found["kvs"]}

    writers = Writers(lambda name, key: call(name, "put", {"key": base64.b64encode(key.encode()).decode()}), read)
    try:
        writers.wait_for_all()
        yield writers
    finally:
        writers.is_over = True


def systemd(machines: Machines, _: argparse.Namespace) -> None:
    with etcd_service(machines) as writers:
        machines.follow("Check")
        writers.across(machines, "Switch", "fated")
        writers.across(machines, "Go back", "etcd")


def patroni(machines: Machines, _: argparse.Namespace) -> None:
    def start(name: str) -> None:
        user = {"username": "postgres", "password": "secret"}
        config = {
            "scope": "main",
            "name": name,
            "etcd3": {"hosts": [f"{address}:2379" for address in ADDRESSES.values()]},
            "restapi": {"listen": "0.0.0.0:8008", "connect_address": f"{ADDRESSES[name]}:8008"},
            "bootstrap": {"dcs": {"ttl": 30, "loop_wait": 2, "retry_timeout": 10}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": "0.0.0.0:5432",
                "connect_address": f"{ADDRESSES[name]}:5432",
                "data_dir": "/var/lib/postgresql/patroni",
                "bin_dir": str(max(pathlib.Path("/usr/lib/postgresql").glob("*/bin"))),
                "authentication": {"superuser": user, "replication": user | {"username": "replicator"}},
                "parameters": {"unix_socket_directories": "/tmp"},
                "pg_hba": ["local all all trust", "host all all all md5", "host replication all all md5"],
            },
        }
        machines.run(name, "cat >/etc/patroni/config.yml; systemctl start patroni", yaml.safe_dump(config))
        wait_for(f"PostgreSQL on {name}", lambda: status(name)["state"] == "running" and cycles(name))

    def status(name: str) -> Any:
        with contextlib.closing(http.client.HTTPConnection(ADDRESSES[name], 8008, timeout=5)) as connection:
            return request(connection, "/patroni")

    def journal(name: str) -> str:
        return machines.run(name, "journalctl --no-pager --unit patroni")

    def cycles(name: str) -> int:
        return journal(name).count("no action. I am")

    def leader_key() -> Any:
        return json.loads(machines.run("m1", "fatedctl get /service/main/leader --write-out json"))["kvs"][0]

    def state() -> list[Any]:
        """Returns the roles and the key of the leader, after further cycles of both nodes."""
        seen = {name: cycles(name) for name in ("m1", "m2")}
        wait_for("cycles of Patroni", lambda: all(cycles(name) > count + 2 for name, count in seen.items()))
        # Patroni moves the key to a new lease if a stopping etcd aborts a renewal.
        key = [leader_key()[field] for field in ("value", "create_revision")]
        return [key, *(status(name)[field] for name in seen for field in ("role", "postmaster_start_time"))]

    with etcd_service(machines) as writers:
        start("m1")
        start("m2")
        before = state()
        machines.follow("Before the switch")
        machines.follow("Check")
        for heading, program in (("Switch", "fated"), ("Go back", "etcd")):
            lease = leader_key()["lease"]
            writers.across(machines, heading, program)
            remaining = machines.run("m1", f"fatedctl lease timetolive {lease:x}")
            assert "granted with TTL(30s)" in remaining, remaining
            assert (after := state()) == before, f"Patroni has failed over: {before}, {after}"
            assert "demot" not in journal("m1").lower(), "the primary has demoted itself"
            machines.follow("After the switch")


def start_control_plane(machines: Machines) -> ssl.SSLContext:
    """Runs the phases of kubeadm for etcd and the API server. Returns the credentials of an administrator."""
    cluster = ",".join(f"{name}=https://{address}:2380" for name, address in ADDRESSES.items())
    version, shared = machines.run("m1", "kubeadm version --output short").strip(), ""
    for name, address in ADDRESSES.items():
        kinds = {
            "InitConfiguration": {
                "localAPIEndpoint": {"advertiseAddress": address},
                "nodeRegistration": {"name": name, "criSocket": "unix:///run/none.sock"},
            },
            "ClusterConfiguration": {
                "kubernetesVersion": version,
                "etcd": {"local": {"extraArgs": [{"name": "initial-cluster", "value": cluster}]}},
            },
        }
        config = [{"apiVersion": "kubeadm.k8s.io/v1beta4", "kind": kind} | body for kind, body in kinds.items()]
        machines.run(name, "rm -rf /var/lib/etcd; cat >/run/kubeadm.yaml", yaml.safe_dump_all(config))
        if shared:
            machines.run(name, "base64 --decode | tar --extract --directory /", shared)
        for phase in ("certs all", "etcd local", "control-plane apiserver", "kubeconfig super-admin"):
            machines.run(name, f"kubeadm init phase {phase} --config /run/kubeadm.yaml")
        files = "etc/kubernetes/pki/ca.* etc/kubernetes/pki/sa.* etc/kubernetes/pki/*-ca.* etc/kubernetes/pki/etcd/ca.*"
        shared = machines.run(name, f"cd /; tar --create {files} | base64")
        crictl = '#!/bin/sh\n[ "$1" = pull ] && echo "$2" >>/run/pulled-images\n'
        machines.run(name, "cat >/usr/local/bin/crictl; chmod +x /usr/local/bin/crictl", crictl)
    for name in ADDRESSES:
        machines.run(name, "systemd-run --unit kubelet /usr/bin/python3 /usr/bin/kubelet.py")
    admin = yaml.safe_load(machines.run("m1", "cat /etc/kubernetes/super-admin.conf"))
    user, pem = admin["users"][0]["user"], machines.folder / "admin.pem"
    pem.write_bytes(b"".join(base64.b64decode(user[f"client-{part}-data"]) for part in ("certificate", "key")))
    context = ssl.create_default_context(cadata=machines.run("m1", "cat /etc/kubernetes/pki/ca.crt"))
    context.load_cert_chain(pem)
    return context


def kubeadm(machines: Machines, options: argparse.Namespace) -> None:
    context, path = start_control_plane(machines), "/api/v1/namespaces/default/configmaps"

    def connect(name: str, seconds: int = 60) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(ADDRESSES[name], 6443, timeout=seconds, context=context)

    def fill(first: int) -> None:
        connection = connect("m1")
        for number in range(first, options.objects, 8):
            request(connection, path, {"metadata": {"name": f"object-{number}"}, "data": {"text": "x" * 2000}})

    def read(name: str) -> set[str]:
        found = {item["metadata"]["name"] for item in request(connect(name), path)["items"]}
        assert len([name for name in found if name.startswith("object-")]) == options.objects, "objects are missing"
        return found

    def watch(version: str) -> None:
        connection = connect("m3", 10 * WAIT_SECONDS)
        connection.request("GET", f"{path}?watch=true&resourceVersion={version}")
        with contextlib.suppress(OSError, http.client.HTTPException):
            for line in connection.getresponse():
                watched.add(json.loads(line)["object"]["metadata"].get("name"))

    for name in ADDRESSES:
        wait_for("the API server", lambda name=name: request(connect(name), "/api/v1/namespaces/default"))
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(fill, range(8)))
    servers, watched = [machines.run(name, "pidof kube-apiserver") for name in ADDRESSES], set[str]()
    version = request(connect("m3"), f"{path}?limit=1")["metadata"]["resourceVersion"]
    threading.Thread(target=watch, args=(version,), daemon=True).start()
    connections = {name: connect(name, 2) for name in ADDRESSES}
    writers = Writers(lambda name, key: request(connections[name], path, {"metadata": {"name": key}}), read)
    try:
        machines.follow("Prepare the nodes")
        pod = yaml.safe_load(machines.run("m1", "cat /etc/kubernetes/etcd-fated.yaml"))
        probe = pod["spec"]["containers"][0]["startupProbe"]
        assert probe["failureThreshold"] * probe["periodSeconds"] >= 24 * 3600, "a start may take hours"
        probe = pod["spec"]["containers"][0]["livenessProbe"]
        assert probe["failureThreshold"] * probe["periodSeconds"] >= 1800, "a snapshot loads for minutes"
        for heading, program in (("Switch the nodes", "fated"), ("Return the nodes to etcd", "etcd")):
            writers.across(machines, heading, program)
            written = {one[2] for one in writers.acknowledged}
            wait_for("one watch to deliver all objects", lambda written=written: written <= watched)
            assert servers == [machines.run(name, "pidof kube-apiserver") for name in ADDRESSES], "it has restarted"
    finally:
        writers.is_over = True


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--binaries", type=pathlib.Path, default=ROOT / "target/debug", help="folder with fated")
    parser.add_argument("--only", choices=["systemd", "patroni", "kubeadm"])
    parser.add_argument("--objects", type=int, default=10_000, help="number of objects in Kubernetes")
    parser.add_argument("--keep", action="store_true", help="keeps the logs of the machines also on success")
    options = parser.parse_args()
    if os.geteuid() != 0:
        sys.exit("error: namespaces and mounts need root: run this as root, or with sudo")
    if "FATED_MACHINE" not in os.environ:
        apart = ["unshare", "--net", "--mount", sys.executable, *sys.argv]
        os.execvpe("unshare", apart, os.environ | {"FATED_MACHINE": "this"})
    # The machines would outlive this process.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    machine.bridge("br-machines", f"{GATEWAY}/24")
    own = [options.binaries / name for name in ("fated", "fatedctl", "fatedutl")]
    kubernetes = [CLIENTS / "kubernetes-server/bin" / name for name in ("kubeadm", "kube-apiserver")]
    kubernetes += [CLIENTS / "etcd-3.6/etcd", HERE / "kubelet.py"]
    has_failed = False
    for test, programs in ((systemd, own), (patroni, own), (kubeadm, own + kubernetes)):
        if options.only not in (None, test.__name__):
            continue
        print(test.__name__, flush=True)
        folder = pathlib.Path(tempfile.mkdtemp(prefix="fated-guide-"))
        machines, keeps_logs = Machines(folder, programs), True
        try:
            machines.wait()
            test(machines, options)
            print(f"ok    {test.__name__}", flush=True)
            keeps_logs = options.keep
        except (AssertionError, OSError) as error:
            print(f"WRONG {test.__name__}: {error}", flush=True)
            has_failed = True
        finally:
            machines.stop(keeps_logs)
        if keeps_logs:
            print(f"      the logs are in {folder}")
        else:
            shutil.rmtree(folder)
    return has_failed


if __name__ == "__main__":
    sys.exit(main())
