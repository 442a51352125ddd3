"""Checks the objects that the Helm chart renders, without running them."""

import functools
import json
import pathlib
import re
import shutil
import subprocess
import sys

lazy import yaml  # `install` provides it after the start
from image import run

HERE = pathlib.Path(__file__).resolve().parent
CHART = HERE.parent.parent / "deploy/helm/fated"
RELEASED = HERE / "kubernetes/released"
# The oldest version that the chart accepts, one in between, and the newest.
KUBERNETES_VERSIONS = ("1.28", "1.33", "1.37")
# The renderer decodes these with their own Go types.
CUSTOM_KINDS = {"Certificate", "Issuer", "ServiceMonitor"}
DIGEST = "sha256:" + "0123456789abcdef" * 4
AUTH = (
    "auth.enabled=true", "auth.rootPassword.secretName=root", "auth.users.app.secretName=app",
    "auth.users.app.roles={app}", "auth.roles.app[0].access=readwrite,auth.roles.app[0].prefix=/app/",
)  # fmt: skip
EVERYTHING = (
    *AUTH, "auth.users.certified.noPassword=true", f"image.digest={DIGEST}", "imagePullSecrets[0].name=pull",
    "backup.enabled=true,backup.timeZone=Europe/Paris", "zoneSpread.enabled=true",
    "networkPolicy.enabled=true,networkPolicy.clients[0].podSelector.matchLabels.role=client",
    "networkPolicy.metrics[0].podSelector.matchLabels.role=monitor",
    "service.ipFamilyPolicy=PreferDualStack,service.ipFamilies={IPv6,IPv4}",
    "extraEnv[0].name=TZ,extraEnv[0].value=UTC,extraEnvFrom[0].secretRef.name=mine",
    "extraVolumes[0].name=jwt,extraVolumes[0].secret.secretName=mine",
    "extraVolumeMounts[0].name=jwt,extraVolumeMounts[0].mountPath=/jwt",
    "jobs.resources.limits.memory=1Gi,jobs.podAnnotations.a=b,nodeSelector.pool=db,tolerations[0].operator=Exists",
)  # fmt: skip
RESTORE = ("replicas=1", "restore.file=latest.db", "restore.bumpRevision=1000000000")
CONTINUOUS = (
    "continuousBackup.url=s3://bucket/path,continuousBackup.credentialsSecret=cloud",
    "continuousBackup.encryptionKey.secretName=age,serviceAccountName=mine",
)
# Settings of the chart, and the kinds of objects that they add to those that always exist.
ALWAYS = {"ConfigMap", "Job", "PodDisruptionBudget", "Service", "StatefulSet"}
JOB = {"CronJob", "Role", "RoleBinding", "ServiceAccount"}
RENDERED = {
    "defaults": ((), ALWAYS | JOB),
    "everything": (EVERYTHING, ALWAYS | JOB | {"NetworkPolicy", "PersistentVolumeClaim"}),
    "manual scaling": (("scaling.automatic=false", "replicas=5", "replaced={1}"), ALWAYS | JOB),
    "stopped": (("replicas=0", "backup.enabled=true,backup.existingClaim=mine", *AUTH), ALWAYS | JOB),
    "restore": ((*RESTORE, "backup.enabled=true"), ALWAYS | JOB | {"PersistentVolumeClaim"}),
    "continuous backup": ((*CONTINUOUS, "replicas=1,restore.fromUrl=true,restore.toRevision=5000000"), ALWAYS | JOB),
    "cert-manager": (("tls.source=cert-manager", "tls.hosts={db.example,10.0.0.9,fd00::9}", *AUTH),
                     ALWAYS | {"Certificate", "Issuer"}),
    "an existing issuer": (
        ("tls.source=cert-manager", "tls.certManager.issuerRef.name=ca,tls.certManager.issuerRef.kind=ClusterIssuer"),
        ALWAYS | {"Certificate"},
    ),
    "a secret": (("tls.source=secret,tls.secretName=mine", "serviceMonitor.enabled=true"), ALWAYS | {"ServiceMonitor"}),
    "without TLS": (("tls.enabled=false", "replicas=1", "initialMembers=1", "podDisruptionBudget.enabled=false"),
                    ALWAYS - {"PodDisruptionBudget"}),
}  # fmt: skip
REFUSED = {
    "tls.source=vault": "tls/source",
    "replica=5": "additional properties 'replica' not allowed",
    "tls.source=secret": "name it in tls.secretName",
    "config.name=a": "config.name is set by the chart",
    "image.digest=latest": "image/digest",
    "extraEnv[0].name=ETCD_LOG_LEVEL": "ETCD_LOG_LEVEL has no effect",
    "backup.keep=0": "backup/keep",
    "restore.file=latest.db": "requires replicas=1",
    "restore.file=latest.db,replicas=1,scaling.automatic=false": "requires scaling.automatic=true",
    "continuousBackup.url=/backups": "continuousBackup/url",
    "continuousBackup.credentialsSecret=cloud": "no effect without continuousBackup.url",
    "restore.fromUrl=true,replicas=1": "requires continuousBackup.url",
    "restore.toRevision=5": "require restore.fromUrl=true",
    ",".join([*CONTINUOUS, "restore.fromUrl=true"]): "requires replicas=1",
    "auth.enabled=true": "name it in auth.rootPassword.secretName",
    ",".join([*AUTH, "config.join-user=app"]): "config.join-user is set by auth",
    "auth.users.app.secretName=app": "set auth.enabled=true",
    ",".join([*AUTH, "auth.users.app.noPassword=true"]): "either secretName or noPassword",
    ",".join([*AUTH, "auth.users.app.roles={other}"]): "unknown role other",
    ",".join([*AUTH, "auth.users.root.secretName=app"]): "remove root from auth.users",
}
# Fields below `spec` that Kubernetes does not allow to change.
IMMUTABLE = {
    "Job": ("selector", "template", "completionMode"),
    "PersistentVolumeClaim": ("accessModes", "storageClassName", "volumeMode"),
    "Service": ("clusterIP",),
    "StatefulSet": ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates"),
}


def install_schemas(kept):
    """Installs the package with the schemas of Kubernetes, unless it exists."""
    python = kept / "venv/bin/python"
    if not list(kept.glob("venv/lib/*/site-packages/kubernetes_validate")):
        shutil.rmtree(kept / "venv", ignore_errors=True)
        run(sys.executable, "-m", "venv", kept / "venv")
        run(python, "-m", "pip", "install", "--quiet", "kubernetes-validate==1.37.*")


def run_renderer(bench, settings, options=(), chart=CHART):
    command = [bench.kept / "render", *options, chart, *settings]
    return subprocess.run(command, check=False, capture_output=True, text=True)


@functools.cache
def render(bench, *settings, options=(), chart=CHART):
    """Returns the objects of the release fated in the namespace blue by kind and name, including hooks."""
    done = run_renderer(bench, settings, options, chart)
    assert done.returncode == 0, f"{settings}: {done.stderr}"
    return by_name(done.stdout)


def by_name(text):
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.load_all(text, loader) if one}


def released_objects():
    return by_name((RELEASED / "objects.yaml").read_text())


def annotation(one, name):
    return one["metadata"].get("annotations", {}).get(name)


def pod_templates(objects):
    """Returns the template of each object that creates pods, by kind and name."""
    specs = {key: one["spec"] for key, one in objects.items() if key[0] in ("StatefulSet", "Job", "CronJob")}
    return {key: spec.get("jobTemplate", {"spec": spec})["spec"]["template"] for key, spec in specs.items()}


def objects_are_valid(bench, _):
    """Checks that each set of settings gives valid Kubernetes objects, and that invalid settings are rejected."""
    distinct = {}
    for name, (settings, kinds) in RENDERED.items():
        objects = render(bench, *settings)
        found = {kind for kind, _ in objects}
        assert found == kinds, f"{name}: there are {sorted(found)}, and not {sorted(kinds)}"
        check_references(name, objects)
        distinct |= {json.dumps(one): one for one in objects.values() if one["kind"] not in CUSTOM_KINDS}
    done = validate(bench, list(distinct.values()))
    assert done.returncode == 0, done.stderr
    # This field is newer than the oldest version, so the schemas must differ on it.
    service = render(bench)["Service", "fated"]
    done = validate(bench, [service | {"spec": {"trafficDistribution": "PreferClose"}}])
    assert done.stderr.startswith("1.28: Service fated"), done.stderr
    for setting, reason in REFUSED.items():
        done = run_renderer(bench, [setting])
        assert done.returncode != 0 and reason in done.stderr, f"{setting}: {done.stderr or 'it is accepted'}"


def validate(bench, objects):
    command = [bench.kept / "venv/bin/python", HERE / "chart_schemas.py", *KUBERNETES_VERSIONS]
    return subprocess.run(command, input=json.dumps(objects), check=False, capture_output=True, text=True)


def check_references(name, objects):
    """Checks that selectors match the members and no jobs, and that mounted objects are part of the release or named
    by the settings."""
    templates = pod_templates(objects)
    assert ("Service", objects["StatefulSet", "fated"]["spec"]["serviceName"]) in objects, name
    for (kind, own), one in objects.items():
        if kind in ("Service", "PodDisruptionBudget", "StatefulSet"):
            selector = one["spec"]["selector"]
            selector = selector.get("matchLabels", selector).items()
            selected = [
                key for key, pod in templates.items() if selector <= pod["metadata"]["labels"].items()
            ]
            assert selected == [("StatefulSet", "fated")], f"{name}: {kind} {own} selects {selected}"
    known = {own for _, own in objects} | {"mine", "root", "app", "age"}
    for key, template in templates.items():
        pod = template["spec"]
        volumes = {volume["name"]: volume for volume in pod.get("volumes", [])}
        for container in pod.get("initContainers", []) + pod["containers"]:
            mounted = {mount["name"] for mount in container.get("volumeMounts", [])}
            assert mounted <= {*volumes, "data"}, f"{name}: {key} mounts {mounted}"
        for volume in volumes.values():
            sources = volume.get("projected", {}).get("sources", [])
            named = {about["name"] for source in sources for about in source.values()}
            named |= {volume.get("persistentVolumeClaim", {}).get("claimName", "mine")}
            assert named <= known, f"{name}: {key} needs {named - known}"


def upgrades_change_no_immutable_field(bench, folder):
    """Checks that rendering depends only on the values, as Argo CD requires, and that Kubernetes accepts each change
    of the values and of the chart's version."""
    unstable = r"\b(lookup|rand[A-Z]\w*|uuidv4|now|gen[A-Z]\w*|Release\.(Revision|Is\w+)|Capabilities)\b"
    for file in (CHART / "templates").iterdir():
        actions = re.findall(r"\{\{(?!-? ?/\*).*?\}\}", file.read_text())
        assert not re.search(unstable, "".join(actions)), f"{file.name} depends on more than the values"
    everything = render(bench, *EVERYTHING)
    assert render(bench, *EVERYTHING, options=("-revision=7",)) == everything
    phases = {
        "pre-upgrade,pre-rollback": "PreSync",
        "post-install,post-upgrade,post-rollback": "PostSync",
        None: None,
    }
    for one in everything.values():
        assert annotation(one, "argocd.argoproj.io/hook") == phases[annotation(one, "helm.sh/hook")], one[
            "metadata"
        ]
        if annotation(one, "helm.sh/hook"):
            assert "BeforeHookCreation" in annotation(one, "argocd.argoproj.io/hook-delete-policy")
        # Argo CD would create a job again that Kubernetes has deleted.
        assert "ttlSecondsAfterFinished" not in one.get("spec", {})

    later = shutil.copytree(CHART, folder / "later")
    about = yaml.safe_load((later / "Chart.yaml").read_text()) | {"version": "9.0.0", "appVersion": "9.0.0"}
    (later / "Chart.yaml").write_text(yaml.safe_dump(about))
    reuse = ("-revision=2", f"-reuse-values={RELEASED / 'values.yaml'}")
    reused = render(bench, "replicas=4", options=reuse)
    releases = [
        released_objects(),
        reused,
        render(bench, *EVERYTHING, chart=later),
        render(bench, "backup.enabled=true", chart=later),
    ]
    first = {}
    for objects in releases + [render(bench, *settings) for settings, _ in RENDERED.values()]:
        for key, one in objects.items():
            if not annotation(one, "helm.sh/hook"):
                for field in IMMUTABLE.get(key[0], ()):
                    value = one["spec"].get(field)
                    if field == "volumeClaimTemplates":
                        # Kubernetes does not store the type of a template.
                        value = [(claim["metadata"], claim["spec"]) for claim in value]
                    assert first.setdefault((key, field), value) == value, f"{key}: spec.{field} changes"
    lost = {key for key in released_objects() if key[0] != "Job"} - set(render(bench))
    assert not lost, f"objects of the released chart are missing: {lost}"

    # With its earlier values or its earlier image, an installation runs no new command.
    released = released_objects()["ConfigMap", "fated"]["data"]
    for objects in (reused, render(bench, "replicas=4", "image.tag=0.1.0", chart=later)):
        files = objects["ConfigMap", "fated"]["data"]
        assert list(map(yaml.safe_load, files.values())) == list(map(yaml.safe_load, released.values()))
        assert "initContainers" not in pod_templates(objects)["StatefulSet", "fated"]["spec"]
        assert ("Job", "fated-scale-down") not in objects
    new_defaults = ("scaling.automatic=true", "tls.restrictPeers=true", r"config.auto-compaction-mode=periodic\,size")
    assert render(bench, *EVERYTHING, *new_defaults, options=reuse) == everything
    defaults, added = (
        yaml.safe_load((CHART / name).read_text()) for name in ("values.yaml", "added-values.yaml")
    )
    for name in set(added) - {"scaling"}:
        assert added[name] == defaults[name], f"{name} differs between values.yaml and added-values.yaml"


def settings_take_effect(bench, _):
    """Checks the settings whose effect depends on parts of Kubernetes that the pods of the tests do not have."""
    objects = render(bench, *EVERYTHING)
    templates = pod_templates(objects)
    for key, template in templates.items():
        pod = template["spec"]
        assert pod["imagePullSecrets"] == [{"name": "pull"}] and pod["nodeSelector"] == {"pool": "db"}, key
        for container in pod.get("initContainers", []) + pod["containers"]:
            assert container["image"] == f"fated@{DIGEST}" and container["resources"], key
    member = templates["StatefulSet", "fated"]
    [main] = member["spec"]["containers"]
    assert {"name": "TZ", "value": "UTC"} in main["env"] and main["envFrom"] == [
        {"secretRef": {"name": "mine"}}
    ]
    assert {"name": "jwt", "mountPath": "/jwt"} in main["volumeMounts"]
    spread = {
        one["topologyKey"]: one["whenUnsatisfiable"] for one in member["spec"]["topologySpreadConstraints"]
    }
    assert spread == {
        "kubernetes.io/hostname": "ScheduleAnyway",
        "topology.kubernetes.io/zone": "DoNotSchedule",
    }
    for name in ("fated", "fated-peers"):
        assert objects["Service", name]["spec"]["ipFamilies"] == ["IPv6", "IPv4"], name
    assert annotation(objects["PersistentVolumeClaim", "fated-backups"], "helm.sh/resource-policy") == "keep"
    assert not objects["CronJob", "fated-backup"]["spec"]["suspend"]
    for name in ("stopped", "restore"):
        assert render(bench, *RENDERED[name][0])["CronJob", "fated-backup"]["spec"]["suspend"], name
    assert ("Job", "fated-scale-down") not in render(bench, *RENDERED["stopped"][0])

    # Members read their settings only at startup, so a change must replace the pods.
    restricted, unrestricted = (
        pod_templates(render(bench, *settings))["StatefulSet", "fated"]
        for settings in ((), ("tls.restrictPeers=false",))
    )
    assert restricted != unrestricted, "tls.restrictPeers does not restart the members"
    # The hash of these settings has only digits, and Kubernetes rejects a number as an annotation.
    numeric = pod_templates(render(bench, "config.auto-compaction-retention=3m"))
    assert annotation(numeric["StatefulSet", "fated"], "fated/config") == "4908982069508812"

    continuous = render(bench, *RENDERED["continuous backup"][0])
    settings = yaml.safe_load(continuous["ConfigMap", "fated"]["data"]["fated-0.yaml"])
    pod = pod_templates(continuous)["StatefulSet", "fated"]["spec"]
    restore = {settings["backup-url"], f"--backup-key-file={settings['backup-key-file']}", "--to-revision=5000000"}
    assert restore <= set(pod["initContainers"][0]["command"]) and pod["serviceAccountName"] == "mine"
    for one in (*pod["initContainers"], *pod["containers"]):
        assert one["envFrom"] == [{"secretRef": {"name": "cloud"}}], one["name"]
        assert {"name": "backup-key", "mountPath": "/backup-key", "readOnly": True} in one["volumeMounts"]

    assert render(bench, "tls.hosts=null") == render(bench)

    # Members reject a file that has a key twice.
    text = render(bench, "config.initial-cluster-token=mine")["ConfigMap", "fated"]["data"]["fated-0.yaml"]
    assert re.findall("initial-cluster-token: (.*)", text) == ["mine"], text

    # A restored store starts only with the log that the restore has written.
    moved = render(bench, *EVERYTHING, *RESTORE, "config.wal-dir=/jwt/wal")
    [restorer] = pod_templates(moved)["StatefulSet", "fated"]["spec"]["initContainers"]
    assert "--wal-dir=/jwt/wal" in restorer["command"]
    assert {"name": "jwt", "mountPath": "/jwt"} in restorer["volumeMounts"]
    moved = render(bench, *EVERYTHING, "config.wal-dir=/jwt/wal")
    [discarder] = pod_templates(moved)["StatefulSet", "fated"]["spec"]["initContainers"]
    assert "discard-data" in discarder["command"] and "--wal-dir=/jwt/wal" in discarder["command"]
    assert {"name": "jwt", "mountPath": "/jwt"} in discarder["volumeMounts"]

    policy = objects["NetworkPolicy", "fated"]
    for key, template in templates.items():
        expected = {2379, 2380} if key[0] == "StatefulSet" else set() if "certificates" in key[1] else {2379}
        assert open_ports(policy, template["metadata"]["labels"]) == expected, key
    for role, expected in {"client": {2379}, "monitor": {2381}, "other": set()}.items():
        assert open_ports(policy, {"role": role}) == expected, role
    assert open_ports(render(bench, "networkPolicy.enabled=true")["NetworkPolicy", "fated"], {}) == {2379}


def page_is_accepted(bench, folder):
    """Checks that the chart accepts the values of its page, and the settings of its Helm commands in their order."""
    page = (HERE.parent.parent / "docs/helm.md").read_text()
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    for block in re.findall(r"^```yaml\n(.*?)^```", page, re.MULTILINE | re.DOTALL):
        for name, given in yaml.safe_load(block).items():
            values[name] |= given
    (folder / "values.yaml").write_text(yaml.safe_dump(values))
    settings = re.findall(r"^helm \w+ fated deploy/helm/fated .*--set (\S+)(?: &&)?$", page, re.MULTILINE)
    assert settings, "the page has no Helm commands"
    for count in range(1, len(settings) + 1):
        objects = render(bench, *settings[:count], options=(f"-reuse-values={folder / 'values.yaml'}",))
    assert {("Job", "fated-users"), ("CronJob", "fated-backup")} <= set(objects)
    [main] = pod_templates(objects)["StatefulSet", "fated"]["spec"]["containers"]
    assert f"docker push {main['image']}\n" in page, f"the page does not push {main['image']}"


def open_ports(policy, labels):
    """Returns the members' ports that a policy opens to a pod of the same namespace."""
    ports = set()
    for rule in policy["spec"]["ingress"]:
        selectors = [source["podSelector"].get("matchLabels", {}) for source in rule.get("from") or []]
        if not selectors or any(selector.items() <= labels.items() for selector in selectors):
            ports |= {port["port"] for port in rule["ports"]}
    return ports
