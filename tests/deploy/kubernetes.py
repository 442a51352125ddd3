"""Tests the Helm chart and the kubeadm files: decodes every object strictly, and runs the pods as containers."""

import pathlib
import re
import shlex
import shutil
import subprocess

import chart_objects
import chart_scenarios
lazy import yaml  # `install` provides it after the start

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parent.parent
MODULE = HERE / "kubernetes"


def build(kept):
    """Builds the program that renders charts, and installs the schemas of Kubernetes. Both are cached."""
    if shutil.which("go") is None:
        raise RuntimeError("Go is missing, which builds what renders the chart; install Go 1.27 or newer")
    # The same flags as in the other tests, so that they share the build cache.
    flags = ["-gcflags=all=-dwarf=false", "-ldflags=-s -w"]
    command = ["go", "build", *flags, "-o", kept / "render", "."]
    done = subprocess.run(command, cwd=MODULE, check=False, capture_output=True, text=True)
    if done.returncode != 0:
        raise RuntimeError(f"{shlex.join(map(str, command))}: {done.stderr}")
    chart_objects.install_schemas(kept)


def kubeadm_runs(bench, folder):
    """Checks the pod that kubeadm writes, with keys and directories that only root can read."""
    pod = yaml.safe_load((MODULE / "kubeadm.yaml").read_text())
    patch = yaml.safe_load((ROOT / "deploy/kubeadm/patches/etcd+strategic.yaml").read_text())
    stacked = list(yaml.safe_load_all((ROOT / "deploy/kubeadm/stacked.yaml").read_text()))
    local = stacked[1]["etcd"]["local"]
    main = pod["spec"]["containers"][0]
    startup = main["startupProbe"] | patch["spec"]["containers"][0]["startupProbe"]
    assert startup["failureThreshold"] * startup["periodSeconds"] >= 24 * 3600, "a refill may take hours"
    liveness = main["livenessProbe"] | patch["spec"]["containers"][0]["livenessProbe"]
    assert liveness["failureThreshold"] * liveness["periodSeconds"] >= 1800, "a snapshot loads for minutes"
    assert main["image"] == f"{local['imageRepository']}/etcd:{local['imageTag']}", main["image"]
    address = pod["metadata"]["annotations"]["kubeadm.kubernetes.io/etcd.advertise-client-urls"]
    address = re.search(r"//([\d.]+):", address)[1]
    pki = folder / "pki"
    make = [bench.binaries / "fatedutl", "certificates", "--dir", pki, address]
    subprocess.run(make, check=True, capture_output=True, text=True)
    places = {"etcd-certs": pki, "etcd-data": folder / "data"}
    places["etcd-data"].mkdir(mode=0o700)
    context = patch["spec"]["securityContext"]
    about = {
        "image": "fated", "command": main["command"], "user": f"{context['runAsUser']}:{context['runAsGroup']}",
        "volumes": [f"{places[mount['name']]}:{mount['mountPath']}" for mount in main["volumeMounts"]],
        "networks": {"node": {"ipv4_address": address}},
        "healthcheck": {"disable": True},
    }  # fmt: skip
    path = folder / "compose.yaml"
    network = {"ipam": {"config": [{"subnet": f"{address}/24"}]}}
    path.write_text(
        yaml.safe_dump({"name": "kubeadm", "services": {"etcd": about}, "networks": {"node": network}})
    )
    try:
        done = bench.compose(path, "up", "--detach")
        assert done.returncode == 0, done.stderr[-3000:]
        files = ["--cacert", f"{pki}/ca.crt", "--cert", f"{pki}/client.crt", "--key", f"{pki}/client.key"]
        client = [bench.binaries / "fatedctl", "--endpoints", f"https://{address}:2379", *files]
        done = subprocess.run([*client, "put", "a", "b"], check=False, capture_output=True, text=True)
        assert done.stdout == "OK\n", done.stderr + bench.compose(path, "logs").stdout[-2000:]
        probe = main["readinessProbe"]["httpGet"]
        url = f"http://{probe['host']}:2381{probe['path']}"
        # The probe uses the loopback address of the node.
        done = subprocess.run(
            ["nsenter", "--net=/run/netns/fated-kubeadm-etcd", "curl", "--silent", "--fail", url],
            check=False, capture_output=True, text=True,
        )  # fmt: skip
        assert done.returncode == 0, f"{url}: {done.stdout or 'no answer'}"
    finally:
        bench.compose(path, "down", "--volumes")


CHECKS = {
    "Helm chart: objects": chart_objects.objects_are_valid,
    "Helm chart: Argo CD and upgrades": chart_objects.upgrades_change_no_immutable_field,
    "Helm chart: settings": chart_objects.settings_take_effect,
    "Helm chart: values of its page": chart_objects.page_is_accepted,
    "Helm chart: pods with users, scaling and backups on IPv6": chart_scenarios.users_scaling_and_backups,
    "Helm chart: pods of the released chart": chart_scenarios.released_chart_is_upgraded,
    "pod of kubeadm": kubeadm_runs,
}
