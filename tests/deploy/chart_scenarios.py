"""Runs the pods and jobs of the Helm chart through the procedures of `docs/helm.md`."""

import json
import re

from chart_cluster import Cluster
from chart_objects import AUTH, RESTORE, pod_templates, released_objects, render

# Debug builds take long to hash passwords.
SETTINGS = (*AUTH, "backup.enabled=true,backup.keep=2", "config.bcrypt-cost=4")


def fatedctl(cluster, member, *words, **variables):
    done = cluster.members[member].execute("fatedctl", *words, **variables)
    assert done.returncode == 0, f"{member}: {words}: {done.stderr}"
    return done.stdout


def voters(cluster):
    """Checks that the voters are exactly the pods, and returns their ids by name."""
    listed = json.loads(fatedctl(cluster, "fated-0", "member", "list", "-w", "json"))["members"]
    found = {member.get("name"): member["ID"] for member in listed if not member.get("isLearner")}
    assert len(listed) == len(found) and set(found) == set(cluster.members), listed
    return found


def put_as_app(cluster, password, key):
    """Returns the output of a put by the user app."""
    variables = {"ETCDCTL_USER": "app", "ETCDCTL_PASSWORD": password}
    done = cluster.members["fated-0"].execute("fatedctl", "put", key, "saved", **variables)
    return done.stdout + done.stderr


def users_scaling_and_backups(bench, folder):
    """Follows one release with TLS and authentication in a network without IPv4."""
    with Cluster(bench, folder, "fd00:87::/64") as cluster:
        cluster.secrets = {"root": {"password": "first of root"}, "app": {"password": "first of app"}}
        objects = render(bench, *SETTINGS)
        cluster.sync(objects)
        founders = voters(cluster)
        for pod in cluster.members.values():
            for probe in ("startupProbe", "livenessProbe"):
                cluster.wait(probe, lambda pod=pod, probe=probe: pod.probe(probe))
        assert put_as_app(cluster, "first of app", "/app/a") == "OK\n"
        assert "permission denied" in put_as_app(cluster, "first of app", "/other")

        # Without the removal, one of three members would have no quorum.
        cluster.sync(render(bench, *SETTINGS, "replicas=1"))
        voters(cluster)
        logs = cluster.sync(render(bench, *SETTINGS, "replicas=2"))
        assert voters(cluster)["fated-1"] != founders["fated-1"]
        assert (cluster.volume("data-fated-1") / "data.removed").exists()
        assert fatedctl(cluster, "fated-1", "get", "/app/a") == "/app/a\nsaved\n"
        assert not re.search("created|updated|granted|revoked", logs["fated-users"]), logs["fated-users"]

        back_up_and_restore(bench, cluster, pod_templates(objects)["CronJob", "fated-backup"])

        cluster.secrets["root"] = {"password": "second of root", "previous-password": "first of root"}
        cluster.secrets["app"] = {"password": "second of app"}
        cluster.sync(render(bench, *SETTINGS, "replicas=2"))
        assert put_as_app(cluster, "second of app", "/app/a") == "OK\n"
        assert "authentication failed" in put_as_app(cluster, "first of app", "/app/a")
        fatedctl(cluster, "fated-0", "user", "list", ETCDCTL_PASSWORD="second of root")


def back_up_and_restore(bench, cluster, scheduled):
    """Checks that backups delete the oldest snapshot, and that the latest one replaces all data."""
    backups = cluster.volume("fated-backups")
    [first] = backups.glob("snapshot-*.db")
    oldest = backups / "snapshot-20200101T000000Z.db"
    oldest.touch()
    cluster.run_job("backup", scheduled)
    assert first.exists() and not oldest.exists() and len(list(backups.glob("snapshot-*.db"))) == 2
    fatedctl(cluster, "fated-0", "put", "/app/a", "lost")

    cluster.sync(render(bench, *SETTINGS, "replicas=0"))
    for number in range(3):
        cluster.delete_volume(f"data-fated-{number}")
    cluster.sync(render(bench, *SETTINGS, *RESTORE))
    fatedctl(cluster, "fated-0", "put", "/app/b", "restored")
    cluster.sync(render(bench, *SETTINGS, "replicas=2"))
    voters(cluster)
    assert fatedctl(cluster, "fated-1", "get", "--prefix", "/app/") == "/app/a\nsaved\n/app/b\nrestored\n"
    header = json.loads(fatedctl(cluster, "fated-1", "get", "/app/a", "-w", "json"))["header"]
    assert header["revision"] > 1_000_000_000, header


def released_chart_is_upgraded(bench, folder):
    """Upgrades four members of the released chart to three of this one, then refills a lost volume."""
    with Cluster(bench, folder, "10.88.0.0/24") as cluster:
        cluster.sync(released_objects())
        before = voters(cluster)
        fatedctl(cluster, "fated-0", "put", "greeting", "hello")
        cluster.sync(render(bench))
        assert voters(cluster).items() < before.items()

        cluster.members["fated-0"].running.stop()
        cluster.delete_volume("data-fated-0")
        cluster.replace_pod("fated-0", cluster.members["fated-0"].template)
        cluster.wait_until_ready("fated-0")
        assert voters(cluster)["fated-0"] == before["fated-0"]
        assert fatedctl(cluster, "fated-0", "get", "greeting") == "greeting\nhello\n"
