"""Writes the image of `deploy/Dockerfile` without a container engine.

The first layer replaces the Dockerfile's base image with the Debian packages that the programs need. The
second layer contains the programs. The archive is an OCI layout with Docker's `manifest.json` in addition.
`tests/deploy/release/run` compares the result with the Dockerfile.
"""

import hashlib
import json
import posixpath

from . import apt
from .archive import Entry, write_tar, write_tar_gz
from .common import DESCRIPTION, PROGRAMS, TOOLS, sha256

SUITES = ("bookworm", "bookworm-security")
PACKAGES = ("base-files", "ca-certificates", "libc6", "libgcc-s1", "netbase", "tzdata")
USER = 65532
USERS = {"root": 0, "nonroot": USER, "nobody": 65534}
# A named volume takes its owner from the directory that it is mounted over.
VOLUMES = ("var/etcd", "var/lib/etcd", "etcd-data", "etcd_data", "bitnami/etcd", "certificates")
CA_BUNDLE = "etc/ssl/certs/ca-certificates.crt"
SECOND_NANOS = 10**9
MEDIA_TYPE = "application/vnd.oci.image"


def base_packages(source, platform):
    """Returns the packages of the first layer. Each new version gets Debian's current security updates."""
    return apt.download(TOOLS / "debian" / f"{source.version}-{platform.debian}", SUITES, platform, PACKAGES)


def is_omitted(name):
    """Returns true for documentation other than licenses, character set converters and scripts."""
    if name.startswith("usr/share/doc/"):
        return not name.endswith("/copyright")
    unused = ("usr/sbin/", "usr/share/man/", "usr/share/lintian/", "usr/share/zoneinfo/right/")
    return name.startswith(unused) or "/gconv/" in name


def base_layer(packages):
    entries = {}
    for package in packages:
        with package.open() as tar:
            for member in tar:
                name = posixpath.normpath(member.name)
                if name == "." or is_omitted(name):
                    continue
                if member.issym():
                    entries[name] = Entry(link=member.linkname)
                else:
                    content = None if member.isdir() else tar.extractfile(member).read()
                    entries[name] = Entry(content, mode=member.mode)
        # Vulnerability scanners read this directory in images without a package manager.
        entries[f"var/lib/dpkg/status.d/{package.field('Package')}"] = Entry(package.control.encode())
    # The installation scripts of the packages would create the following files.
    authorities = [name for name in sorted(entries) if name.startswith("usr/share/ca-certificates/")]
    certificates = [entries[name].content for name in authorities if name.endswith(".crt")]
    texts = {
        "etc/passwd": "".join(
            f"{name}:x:{id}:{id}::/nonexistent:/sbin/nologin\n" for name, id in USERS.items()
        ),
        "etc/group": "".join(f"{name}:x:{id}:\n" for name, id in USERS.items()),
        "etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
        CA_BUNDLE: "".join(certificate.decode().rstrip() + "\n" for certificate in certificates),
    }
    return (
        entries | {name: Entry(text.encode()) for name, text in texts.items()} | {"tmp": Entry(mode=0o1777)}
    )


def program_layer(binaries, licenses):
    entries = {f"usr/share/doc/fated/{name}": Entry(content) for name, content in licenses.items()}
    for name in PROGRAMS:
        entries[f"usr/local/bin/{name}"] = Entry(binaries / name, mode=0o755)
        entries[f"usr/local/bin/{name.replace('fated', 'etcd')}"] = Entry(link=name)
    return entries | dict.fromkeys((*VOLUMES, "bitnami"), Entry(owner=USER))


def runtime_config(source):
    labels = {
        "title": "fated",
        "description": DESCRIPTION,
        "licenses": "Apache-2.0",
        "version": source.version,
        "revision": source.commit,
        "created": source.timestamp,
    }
    return {
        "User": f"{USER}:{USER}",
        "WorkingDir": "/var/lib/etcd",
        "Env": [
            "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            f"SSL_CERT_FILE=/{CA_BUNDLE}",
        ],
        "Cmd": ["/usr/local/bin/fated"],
        "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}},
        "Healthcheck": {
            "Test": ["CMD", "/usr/local/bin/etcdctl", "endpoint", "health"],
            "Interval": 10 * SECOND_NANOS,
            "Timeout": 6 * SECOND_NANOS,
            "StartPeriod": 60 * SECOND_NANOS,
        },
        "Labels": {f"org.opencontainers.image.{name}": value for name, value in labels.items()},
    }


def encode(document):
    return json.dumps(document, sort_keys=True, separators=(",", ":")).encode()


def blob_path(descriptor):
    return "blobs/" + descriptor["digest"].replace(":", "/")


def write(path, source, platform, layers, level, scratch):
    """Writes the archive of the image `fated:VERSION`. `layers` maps a description of each to its entries."""
    files = {}

    def add_blob(kind, content):
        if isinstance(content, bytes):
            digest, size = hashlib.sha256(content).hexdigest(), len(content)
        else:
            digest, size = sha256(content), content.stat().st_size
        descriptor = {"mediaType": f"{MEDIA_TYPE}.{kind}", "digest": f"sha256:{digest}", "size": size}
        files[blob_path(descriptor)] = Entry(content)
        return descriptor

    descriptors, diff_ids = [], []
    for number, entries in enumerate(layers.values()):
        layer = scratch / f"layer-{number}.tar.gz"
        diff_ids.append("sha256:" + write_tar_gz(layer, entries, source.epoch, level))
        descriptors.append(add_blob("layer.v1.tar+gzip", layer))
    machine = {"os": "linux", "architecture": platform.debian}
    config = machine | {
        "created": source.timestamp,
        "config": runtime_config(source),
        "rootfs": {"type": "layers", "diff_ids": diff_ids},
        "history": [{"created": source.timestamp, "created_by": description} for description in layers],
    }
    config = add_blob("config.v1+json", encode(config))
    manifest = {"schemaVersion": 2, "mediaType": f"{MEDIA_TYPE}.manifest.v1+json"}
    manifest = add_blob("manifest.v1+json", encode(manifest | {"config": config, "layers": descriptors}))
    tag = f"fated:{source.version}"
    # containerd stores an image under its fully qualified name.
    names = {
        "io.containerd.image.name": f"docker.io/library/{tag}",
        "org.opencontainers.image.ref.name": source.version,
    }
    documents = {
        "oci-layout": {"imageLayoutVersion": "1.0.0"},
        "index.json": {
            "schemaVersion": 2,
            "mediaType": f"{MEDIA_TYPE}.index.v1+json",
            "manifests": [manifest | {"platform": machine, "annotations": names}],
        },
        "manifest.json": [
            {
                "Config": blob_path(config),
                "RepoTags": [tag],
                "Layers": [blob_path(one) for one in descriptors],
            }
        ],
    }
    with path.open("wb") as file:
        write_tar(file, files | {name: Entry(encode(one)) for name, one in documents.items()}, source.epoch)
