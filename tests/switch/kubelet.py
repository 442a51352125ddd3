"""Takes the place of the kubelet and the container runtime on a test machine.

Runs the commands of the static pods as processes. Like the kubelet, it ends the process of a changed manifest with
SIGTERM and a grace period before it starts the new one, and restarts a process that exits.
"""

import pathlib
import subprocess
import threading
import time

import yaml

MANIFESTS = pathlib.Path("/etc/kubernetes/manifests")
PULLED = pathlib.Path("/run/pulled-images")
GRACE_SECONDS = 30
# Default user of the image of fated.
IMAGE_USER = 65532


def start(name: str, manifest: str) -> subprocess.Popen[bytes]:
    pod = yaml.safe_load(manifest)["spec"]
    (container,) = pod["containers"]
    program, user = f"/usr/bin/{container['command'][0]}", 0
    if "/fated/" in container["image"]:
        assert container["image"] in PULLED.read_text().split(), "the image was not pulled"
        program, user = "/usr/bin/fated", pod["securityContext"].get("runAsUser", IMAGE_USER)
    with open(f"/var/log/{name}.log", "ab") as log:
        return subprocess.Popen(container["command"], executable=program, user=user, stdout=log, stderr=log)


def read(name: str) -> str | None:
    try:
        return (MANIFESTS / f"{name}.yaml").read_text()
    except FileNotFoundError:
        return None


def supervise(name: str) -> None:
    while True:
        if manifest := read(name):
            process = start(name, manifest)
            while read(name) == manifest and process.poll() is None:
                time.sleep(0.1)
            process.terminate()
            try:
                process.wait(GRACE_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        time.sleep(0.1)


for pod_name in ("etcd", "kube-apiserver"):
    threading.Thread(target=supervise, args=(pod_name,)).start()
