"""Nodes without containers. They send the requests of a kubelet to the API server, at its default intervals."""

import contextlib
import itertools
import json
import threading
import time
import urllib.error

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
LEASE_SECONDS = 10
STATUS_SECONDS = 300
IMAGE = "registry.example/team/service:1.2.3"


def now(fraction=""):
    return time.strftime(f"%Y-%m-%dT%H:%M:%S{fraction}Z", time.gmtime())


def deployment(name, replicas):
    """Returns a deployment of an ordinary service: one container with settings, limits and probes."""
    labels = {"app.kubernetes.io/name": name, "app.kubernetes.io/part-of": "recording"}
    probe = {"httpGet": {"path": "/health", "port": 8080}}
    container = {
        "name": "service",
        "image": IMAGE,
        "ports": [{"name": "http", "containerPort": 8080}],
        "env": [{"name": f"SETTING_{number}", "value": f"value-{number}"} for number in range(5)],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
        "livenessProbe": probe,
        "readinessProbe": probe,
    }
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
    return {"metadata": {"name": name}, "spec": spec}


def node_status():
    resources = {"cpu": "16", "memory": "64Gi", "pods": "110"}
    states = {"Ready": "True", "MemoryPressure": "False", "DiskPressure": "False", "PIDPressure": "False"}
    conditions = [{"type": kind, "status": state, "lastHeartbeatTime": now()} for kind, state in states.items()]
    images = [{"names": [f"{IMAGE}-{number}@sha256:{number:064x}"], "sizeBytes": 10**8} for number in range(25)]
    return {"capacity": resources, "allocatable": resources, "conditions": conditions, "images": images}


def pod_status(phase, state, is_ready):
    ready = str(is_ready)
    states = {"PodReadyToStartContainers": "True", "Initialized": "True", "ContainersReady": ready, "Ready": ready}
    conditions = [{"type": kind, "status": state, "lastTransitionTime": now()} for kind, state in states.items()]
    container = {"name": "service", "image": IMAGE, "imageID": f"{IMAGE}@sha256:{0:064x}", "ready": is_ready}
    container |= {"containerID": f"containerd://{0:064x}", "restartCount": 0, "state": state}
    addresses = {"hostIP": "10.0.0.1", "podIP": "10.1.0.1"}
    return {"phase": phase, "startTime": now(), "conditions": conditions, "containerStatuses": [container]} | addresses


class Kubelets:
    """Registers nodes, renews their leases, and starts and ends the pods that are bound to them."""

    def __init__(self, api, count, workers):
        self.api, self.workers, self.started, self.is_running = api, workers, 0, True
        self.leases = []
        for number in range(count):
            name = f"node-{number}"
            node = api.call("/api/v1/nodes", "POST", {"metadata": {"name": name}, "status": node_status()})
            owner = {"apiVersion": "v1", "kind": "Node", "name": name, "uid": node["metadata"]["uid"]}
            spec = {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": now(".000000")}
            lease = {"metadata": {"name": name, "ownerReferences": [owner]}, "spec": spec}
            self.leases.append(api.call(LEASES, "POST", lease))
        for task in (self.send_heartbeats, self.watch_pods):
            threading.Thread(target=task, daemon=True).start()

    def stop(self):
        self.is_running = False
        self.workers.shutdown(cancel_futures=True)

    def send_heartbeats(self):
        for turn in range(10**6):
            time.sleep(LEASE_SECONDS / len(self.leases))
            if not self.is_running:
                return
            cycle, number = divmod(turn, len(self.leases))
            lease = self.leases[number]
            name, lease["spec"]["renewTime"] = lease["metadata"]["name"], now(".000000")
            self.leases[number] = self.api.call(f"{LEASES}/{name}", "PUT", lease)
            if (cycle + number) % (STATUS_SECONDS // LEASE_SECONDS) == 0:
                self.api.call(f"/api/v1/nodes/{name}/status", "PATCH", {"status": node_status()})

    def watch_pods(self):
        seen = set()
        # The API server ends a watch that falls behind. The next one begins with all pods.
        path = "/api/v1/pods?watch=1&fieldSelector=spec.nodeName!%3D"
        watches = (self.api.open(path) for _ in range(100) if self.is_running)
        for line in itertools.chain.from_iterable(watches):
            metadata = json.loads(line)["object"]["metadata"]
            task = self.end_pod if "deletionTimestamp" in metadata else self.start_pod
            if self.is_running and (metadata["uid"], task) not in seen:
                seen.add((metadata["uid"], task))
                self.workers.submit(task, metadata).add_done_callback(lambda done: done.cancelled() or done.result())

    def start_pod(self, pod):
        self.report(pod, pod_status("Pending", {"waiting": {"reason": "ContainerCreating"}}, False))
        for reason in ("Pulled", "Created", "Started"):
            self.add_event(pod, reason)
        for is_ready in (False, True):
            self.report(pod, pod_status("Running", {"running": {"startedAt": now()}}, is_ready))
        self.started += 1

    def end_pod(self, pod):
        self.add_event(pod, "Killing")
        with contextlib.suppress(urllib.error.HTTPError):
            self.report(pod, pod_status("Succeeded", {"terminated": {"exitCode": 0}}, False))
            self.api.call(f"/api/v1/namespaces/default/pods/{pod['name']}", "DELETE", {"gracePeriodSeconds": 0})

    def report(self, pod, status):
        """Reads the pod before it changes the status, as a kubelet does."""
        path = f"/api/v1/namespaces/default/pods/{pod['name']}"
        self.api.call(path)
        self.api.call(f"{path}/status", "PATCH", {"status": status})

    def add_event(self, pod, reason):
        subject = {"kind": "Pod", "namespace": "default", "name": pod["name"], "uid": pod["uid"]}
        event = {"metadata": {"generateName": pod["name"] + "."}, "involvedObject": subject, "type": "Normal"}
        event |= {"reason": reason, "message": f"{reason} container service", "source": {"component": "kubelet"}}
        event |= {"firstTimestamp": now(), "lastTimestamp": now(), "count": 1}
        self.api.call("/api/v1/namespaces/default/events", "POST", event)
