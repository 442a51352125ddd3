"""Reads the image of a release with skopeo and umoci, compares it with `deploy/Dockerfile`, and runs it."""

import json
import os
import pathlib
import re
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time

from checkout import ROOT, run
from files import DEBIAN_NAMES, PROGRAMS, sha256

SECONDS_MAX = 120
HOST_NAME = "member.fated.test"


def unpack(build, folder):
    """Returns the configuration and the root directory. Both formats of the archive must agree."""
    archive = build.file("image.tar")
    names = f"oci-archive:{archive}:{build.version}", f"docker-archive:{archive}:fated:{build.version}"
    configs = [json.loads(run("skopeo", "inspect", "--config", "--raw", name)) for name in names]
    assert configs[0] == configs[1], configs
    layout = folder / "layout"
    layout.mkdir()
    run("tar", "-xf", archive, "-C", layout)
    # umoci verifies the digests of the compressed and of the uncompressed layers.
    run("umoci", "raw", "unpack", "--image", f"{layout}:{build.version}", folder / "root")
    [manifest] = json.loads((layout / "manifest.json").read_text())
    layers = json.loads(run("skopeo", "inspect", "--raw", names[0]))["layers"]
    assert [f"sha256:{sha256(layout / path)}" for path in manifest["Layers"]] == [
        one["digest"] for one in layers
    ]
    return configs[0], folder / "root"


def compare_with_dockerfile(config, root):
    import image  # `checkout` has added its directory to the search path.

    *_, (_, _, links), (_, _, steps) = image.stages(ROOT / "deploy/Dockerfile")
    links = re.findall(r"ln -s (\S+) /out/bin/(\S+)", " ".join(rest for _, rest in links))
    assert len(links) == 3, links
    for target, name in links:
        assert os.readlink(root / "usr/local/bin" / name) == target
    expected = {"Env": {}}
    for word, rest in steps:
        if word == "COPY":
            owner = re.search(r"--chown=(\S+)", rest)
            status = (root / rest.split()[-1].strip("/")).stat()
            assert f"{status.st_uid}:{status.st_gid}" == (owner[1] if owner else "0:0"), rest
        elif word == "LABEL":
            assert dict(re.findall(r'(\S+)="(.*?)"', rest)).items() <= config["Labels"].items()
        elif word == "EXPOSE":
            assert list(config["ExposedPorts"]) == [f"{port}/tcp" for port in rest.split()]
        else:
            image.last_stage_step(word, rest, expected, root, {})
    health = expected["Healthcheck"]
    assert config["Healthcheck"] == {"Test": health.pop("test")} | {
        name.title().replace("-", ""): int(seconds.removesuffix("s")) * 10**9
        for name, seconds in health.items()
    }
    for ours, theirs in (("User",) * 2, ("WorkingDir",) * 2, ("Cmd", "CMD"), ("Entrypoint", "ENTRYPOINT")):
        assert config.get(ours) == expected.get(theirs), f"{ours} differs from the Dockerfile"
    assert {f"{name}={value}" for name, value in expected["Env"].items()} <= set(config["Env"])


def check_image(build):
    with tempfile.TemporaryDirectory(dir=build.scratch) as directory:
        config, root = unpack(build, pathlib.Path(directory))
        assert (config["os"], config["architecture"]) == ("linux", DEBIAN_NAMES[build.arch])
        for name in PROGRAMS:
            assert sha256(root / "usr/local/bin" / name) == sha256(build.unpacked() / "bin" / name)
        assert (root / "tmp").stat().st_mode & 0o7777 == 0o1777
        assert ":65532:65532:" in (root / "etc/passwd").read_text()
        assert not (root / "bin/sh").exists()
        authorities = ssl.create_default_context(cafile=root / "etc/ssl/certs/ca-certificates.crt")
        assert len(authorities.get_ca_certs()) > 50
        compare_with_dockerfile(config["config"], root)
        if build.is_native:
            apart = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child"]
            run(*apart, sys.executable, __file__, root, json.dumps(config["config"]))
        else:
            loader = next(root.glob("lib/*-linux-gnu/ld-linux-*"))
            command = [f"qemu-{build.arch}", loader, "--library-path", loader.parent]
            assert "fated Version" in run(*command, root / "usr/local/bin/etcd", "--version")


def serve_names(server):
    """Replies to DNS queries: every name has the IPv4 loopback address, and no other record."""
    while True:
        query, client = server.recvfrom(512)
        question = query[12 : query.index(0, 12) + 5]
        is_address = question[-4:-2] == b"\0\1"
        header = query[:2] + bytes([0x81, 0x80, 0, 1, 0, is_address, 0, 0, 0, 0])
        record = bytes([0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 127, 0, 0, 1])
        server.sendto(header + question + (record if is_address else b""), client)


def run_container(root, config):
    """Runs the image's command and health check. The caller provides namespaces, whose end stops the server."""
    run("ip", "link", "set", "lo", "up")
    # A container engine provides these files and mounts.
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    (root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    run("mount", "-t", "proc", "proc", root / "proc")
    run("mount", "--rbind", "/dev", root / "dev")
    names = socket.socket(type=socket.SOCK_DGRAM)
    names.bind(("127.0.0.1", 53))
    threading.Thread(target=serve_names, args=[names], daemon=True).start()
    user, group = config["User"].split(":")
    enter = [
        "unshare",
        f"--root={root}",
        f"--wd={config['WorkingDir']}",
        f"--setuid={user}",
        f"--setgid={group}",
    ]
    environment = dict(variable.split("=", 1) for variable in config["Env"])
    health = [*enter, *config["Healthcheck"]["Test"][1:]]
    server = subprocess.Popen([*enter, *config["Cmd"]], env=environment)
    until = time.monotonic() + SECONDS_MAX
    while subprocess.run(health, check=False, env=environment).returncode != 0:
        assert server.poll() is None and time.monotonic() < until, "the container does not become healthy"
        time.sleep(0.2)
    client = [*enter, "etcdctl", "--command-timeout=60s", "--dial-timeout=60s"]
    run(*client, f"--endpoints=http://{HOST_NAME}:2379", "put", "a", "b", env=environment)
    assert run(*client, "get", "a", env=environment) == "a\nb\n"
    run(*enter, "etcdutl", "certificates", "--dir=/certificates", env=environment)
    server.terminate()
    server.wait(SECONDS_MAX)
    failed = subprocess.run([*health, "--command-timeout=200ms"], check=False, env=environment)
    assert failed.returncode != 0, "the health check passes without a server"


if __name__ == "__main__":
    run_container(pathlib.Path(sys.argv[1]), json.loads(sys.argv[2]))
