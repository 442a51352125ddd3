"""Runs the objects of a chart in containers, as the parts of Kubernetes that the chart depends on would.

It has a stateful set with rolling updates, init containers, restarts and probes, jobs and hooks, secrets, config maps
and claims, and the host names of pods and of the service. All progress happens in `Cluster.wait`.
"""

import http.client
import ipaddress
import itertools
import json
import os
import re
import shutil
import subprocess
import time

import container
import image
from chart_objects import HERE, annotation

BRIDGE = "br-chart"
DOMAIN = "blue.svc.cluster.local"
WAIT_SECONDS_MAX = 120
RESTART_DELAY_SECONDS = 1
# Running containers read their hosts file at any time, so it is overwritten with a text of constant length.
HOSTS_BYTES = 2048


class Pod:
    """Runs the init containers of a template one after the other, then its container."""

    def __init__(self, cluster, name, template):
        self.cluster, self.name, self.template = cluster, name, template
        self.spec = template["spec"]
        number = next(cluster.numbers)
        self.folder = cluster.folder / "pods" / f"{name}-{number}"
        self.address, self.network = str(cluster.addresses[number]), f"fated-chart-{os.getpid()}-{number}"
        self.pending = [*self.spec.get("initContainers", []), *self.spec["containers"]]
        self.volumes = {one["name"]: self.create_volume(one) for one in self.spec.get("volumes", [])}
        self.running, self.code, self.start_at, self.is_ready = None, None, 0, False
        prefix = cluster.addresses.prefixlen
        container.connect(self.network, [(BRIDGE, f"{self.address}/{prefix}", cluster.gateway)])

    def create_volume(self, volume):
        if claim := volume.get("persistentVolumeClaim"):
            assert claim["claimName"] in self.cluster.claims, f"{self.name}: no claim {claim['claimName']}"
            return self.cluster.volume(claim["claimName"])
        folder = owned_folder(self.folder / "volumes" / volume["name"])
        sources = [{"configMap": volume["configMap"]}] if "configMap" in volume else []
        for source in volume.get("projected", {}).get("sources", sources):
            [(kind, about)] = source.items()
            stored = self.cluster.secrets if kind == "secret" else self.cluster.config_maps
            data = stored.get(about["name"], {})
            for item in about.get("items") or [{"key": key, "path": key} for key in data]:
                assert item["key"] in data or about.get("optional"), (
                    f"{self.name}: {about['name']} lacks {item}"
                )
                if item["key"] in data:
                    (folder / item["path"]).write_text(data[item["key"]])
                    (folder / item["path"]).chmod(volume.get("projected", {}).get("defaultMode", 0o644))
                    os.chown(folder / item["path"], 0, self.spec["securityContext"]["fsGroup"])
        return folder

    def environment(self, about):
        variables = dict(self.cluster.config["Env"])
        for one in about.get("env", []):
            source = one.get("valueFrom", {})
            if secret := source.get("secretKeyRef"):
                value = self.cluster.secrets.get(secret["name"], {}).get(secret["key"])
                assert value or secret.get("optional"), f"{self.name}: no secret {secret}"
                variables |= {one["name"]: value} if value else {}
            else:
                variables[one["name"]] = self.name if "fieldRef" in source else one["value"]
        return variables

    def start(self, about):
        variables = self.environment(about)

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)

        mounts = []
        for mount in about.get("volumeMounts", []):
            volume = self.volumes.get(mount["name"]) or self.cluster.volume(f"{mount['name']}-{self.name}")
            mounts.append(
                (volume / expand(mount.get("subPathExpr", "")), mount["mountPath"], mount.get("readOnly"))
            )
        context = self.spec["securityContext"]
        service = {
            "name": self.name, "project": "chart", "hostname": self.name, "environment": variables, "grace": 30,
            # There is no Kubernetes API. `Cluster.run_job` stores the certificates in their secret.
            "command": [expand(word) for word in about["command"] if not word.startswith("--secret=")],
            "user": f"{context['runAsUser']}:{context['runAsGroup']}", "workdir": self.cluster.config["WorkingDir"],
            "mounts": mounts, "read_only": about["securityContext"]["readOnlyRootFilesystem"],
        }  # fmt: skip
        self.running = container.Container(service, self.cluster.image, self.folder, self.cluster.hosts)
        self.running.network = self.network
        self.running.start()

    def advance(self):
        """Starts the next container if the current one has ended, and runs the readiness probe."""
        if self.running and (code := self.running.process.poll()) is not None:
            self.running, self.is_ready = None, False
            if code == 0 and len(self.pending) > 1:
                self.pending.pop(0)
            elif "restartPolicy" in self.spec:
                self.code = code
            else:
                self.start_at = time.monotonic() + RESTART_DELAY_SECONDS
        if self.running is None and self.code is None and time.monotonic() >= self.start_at:
            self.start(self.pending[0])
        elif self.running and not self.is_ready and "readinessProbe" in self.pending[0]:
            self.is_ready = self.probe("readinessProbe")

    def probe(self, kind):
        """Sends the request of a probe as a kubelet does."""
        [main] = self.spec["containers"]
        request = main[kind]["httpGet"]
        [port] = [port["containerPort"] for port in main["ports"] if port["name"] == request["port"]]
        connection = http.client.HTTPConnection(self.address, port, timeout=1)
        try:
            connection.request("GET", request["path"])
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def execute(self, *command, **variables):
        """Runs a command as `kubectl exec` does, with additional variables."""
        service = self.running.service
        command = container.inside(self.running.first(), service, command)
        variables = service["environment"] | {"ETCDCTL_COMMAND_TIMEOUT": "30s"} | variables
        return subprocess.run(command, env=variables, check=False, capture_output=True, text=True)

    def log(self):
        path = self.folder / "log"
        return path.read_text(errors="replace") if path.exists() else ""

    def delete(self):
        if self.running:
            self.running.stop()
        subprocess.run(["ip", "netns", "delete", self.network], check=False)


def owned_folder(path):
    """Creates a directory that the pods can write to, as `fsGroup` does."""
    path.mkdir(parents=True, exist_ok=True)
    os.chown(path, 65532, 65532)
    return path


class Cluster:
    """A namespace of Kubernetes with one release, in a network with the given addresses."""

    def __init__(self, bench, folder, addresses):
        self.folder, self.image = folder, bench.kept / "image"
        image.build(
            HERE.parent.parent / "deploy/Dockerfile", bench.binaries, self.image, bench.kept / "packages"
        )
        self.config = json.loads((self.image / "image.json").read_text())
        self.addresses, self.numbers = ipaddress.ip_network(addresses), itertools.count(2)
        self.gateway = str(self.addresses[1])
        self.secrets, self.config_maps, self.claims, self.completed = {}, {}, set(), set()
        self.members, self.jobs, self.hosts = {}, [], ""

    def __enter__(self):
        address = container.usable_at_once(f"{self.gateway}/{self.addresses.prefixlen}")
        # Without an address of its own, a bridge changes it when a pod is deleted.
        image.run("ip", "link", "add", BRIDGE, "address", "02:00:00:00:00:01", "type", "bridge")
        image.run("ip", "address", "add", *address, "dev", BRIDGE)
        image.run("ip", "link", "set", BRIDGE, "up")
        return self

    def __exit__(self, *_):
        for pod in [*self.members.values(), *self.jobs]:
            if pod.running:
                pod.running.kill()
            pod.delete()
        image.run("ip", "link", "delete", BRIDGE)

    def volume(self, claim):
        return owned_folder(self.folder / "claims" / claim)

    def delete_volume(self, claim):
        shutil.rmtree(self.volume(claim))

    def publish_names(self):
        """Gives each member its name, and the service the address of the last ready member."""
        lines = [f"{pod.address} {name}.fated-peers.{DOMAIN}" for name, pod in self.members.items()]
        ready = [pod.address for _, pod in sorted(self.members.items()) if pod.is_ready]
        lines.append(f"{ready[-1] if ready else self.gateway} fated.{DOMAIN}\n")
        self.hosts = "\n".join(lines).ljust(HOSTS_BYTES)
        for pod in [*self.members.values(), *self.jobs]:
            if pod.running:
                with (pod.folder / "hosts").open("r+") as file:
                    file.write(container.LOCAL_HOSTS + self.hosts)

    def wait(self, goal, condition):
        """Runs all pods until a condition holds."""
        until = time.monotonic() + WAIT_SECONDS_MAX
        while not condition():
            pods = [*self.members.values(), *self.jobs]
            if time.monotonic() > until:
                logs = "\n".join(f"{pod.name}:\n{pod.log()[-1500:]}" for pod in pods)
                raise AssertionError(f"timeout while waiting for {goal}\n{logs}")
            self.publish_names()
            for pod in pods:
                pod.advance()
            time.sleep(0.1)

    def run_job(self, name, template):
        """Runs the pod of a job, which must succeed. Returns its log."""
        pod = Pod(self, name, template)
        self.jobs.append(pod)
        self.wait(f"job {name}", lambda: pod.code is not None)
        self.jobs.remove(pod)
        pod.delete()
        assert pod.code == 0, f"job {name} has failed:\n{pod.log()[-3000:]}"
        for word in pod.pending[0]["command"]:
            if word.startswith("--secret="):
                files = {file.name: file.read_text() for file in pod.volumes["certificates"].iterdir()}
                self.secrets[word.removeprefix("--secret=")] = files
        return pod.log()

    def sync(self, objects):
        """Applies a release in the order of Argo CD, which is also that of `helm upgrade --wait`. Returns the logs of
        its jobs by name."""
        logs = {}
        jobs = {name: one for (kind, name), one in objects.items() if kind == "Job"}

        def run_jobs(phase, text=""):
            for name, job in jobs.items():
                is_due = annotation(job, "argocd.argoproj.io/hook") == phase and (
                    phase or name not in self.completed
                )
                if is_due and text in name:
                    # With the API, the job would keep the CA of an existing secret.
                    if not (text and self.secrets.get("fated-certificates")):
                        logs[name] = self.run_job(name, job["spec"]["template"])
                    self.completed.add(name)

        run_jobs("PreSync")
        self.config_maps = {name: one["data"] for (kind, name), one in objects.items() if kind == "ConfigMap"}
        self.claims |= {name for kind, name in objects if kind == "PersistentVolumeClaim"}
        run_jobs(None, "certificates")
        self.roll_out(objects["StatefulSet", "fated"]["spec"])
        run_jobs(None)
        run_jobs("PostSync")
        return logs

    def roll_out(self, spec):
        """Creates and deletes pods all at once, then replaces outdated ones from the last to the first."""
        names = [f"fated-{number}" for number in range(spec["replicas"])]
        for name in set(self.members) - set(names):
            self.members.pop(name).delete()
        for name in set(names) - set(self.members):
            self.members[name] = Pod(self, name, spec["template"])
        for name in reversed(names):
            if self.members[name].template != spec["template"]:
                self.replace_pod(name, spec["template"])
            self.wait_until_ready(name)

    def replace_pod(self, name, template):
        self.members.pop(name).delete()
        self.members[name] = Pod(self, name, template)

    def wait_until_ready(self, name):
        def is_ready():
            # On a busy machine the init container may time out and keep old data. The page has this remedy.
            if "permanently removed" in self.members[name].log():
                self.replace_pod(name, self.members[name].template)
            return self.members[name].is_ready

        self.wait(f"pod {name}", is_ready)
