"""Checks of a release's checksums, archives, SBOMs and Debian packages."""

import dataclasses
import hashlib
import json
import pathlib
import platform
import re

from checkout import TARGET, run

PROGRAMS = ("fated", "fatedctl", "fatedutl")
DEBIAN_NAMES = {"x86_64": "amd64", "aarch64": "arm64"}
VALIDATOR = "cyclonedx-python-lib[json-validation]==11.5.0"
VALIDATE = """
import sys
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
error = JsonStrictValidator(SchemaVersion.V1_6).validate_str(sys.stdin.read())
sys.exit(error and str(error))
"""


@dataclasses.dataclass
class Build:
    """The files of a release for one architecture. `is_portable` is false for repackaged local binaries."""

    folder: pathlib.Path
    version: str
    arch: str
    scratch: pathlib.Path
    is_portable: bool

    @property
    def stem(self):
        return f"fated-{self.version}-linux-{self.arch}"

    @property
    def is_native(self):
        return self.arch == platform.machine()

    @property
    def package(self):
        return self.folder / f"fated_{self.version}-1_{DEBIAN_NAMES[self.arch]}.deb"

    def file(self, suffix):
        return self.folder / f"{self.stem}.{suffix}"

    def unpacked(self):
        """Returns the content of the archive."""
        if not (self.scratch / self.stem).exists():
            run("tar", "-xf", self.file("tar.gz"), "-C", self.scratch)
        return self.scratch / self.stem


def find_builds(folder, scratch, is_portable):
    matches = (
        re.fullmatch(r"fated-(.+)-linux-(\w+)\.tar\.gz", path.name) for path in sorted(folder.glob("*"))
    )
    return [Build(folder, match[1], match[2], scratch, is_portable) for match in matches if match]


def sha256(path):
    return hashlib.sha256(path.read_bytes()).hexdigest()


def check_checksums(folder):
    verified = run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=folder)
    names = {line.rpartition(":")[0] for line in verified.splitlines()}
    assert names | {"SHA256SUMS"} == {path.name for path in folder.iterdir()}, verified


def check_archive(build):
    top = build.unpacked()
    expected = [f"share/man/man1/{name}.1" for name in PROGRAMS]
    expected += [f"share/doc/fated/{name}" for name in ("LICENSE", "fated.service", "fated.default")]
    for name in ("fatedctl", "fatedutl"):
        expected += [f"share/bash-completion/completions/{name}", f"share/zsh/site-functions/_{name}"]
        expected += [f"share/fish/vendor_completions.d/{name}.fish"]
    for name in expected:
        assert (top / name).stat().st_size > 0, f"{name} is empty"
    for path in (top, *top.rglob("*")):
        mode = 0o755 if path.is_dir() or path.parent == top / "bin" else 0o644
        assert (path.stat().st_mode & 0o7777, path.stat().st_uid) == (mode, 0), f"mode or owner of {path}"
    run("bash", "-n", top / "share/bash-completion/completions/fatedctl")
    licenses = (top / "share/doc/fated/THIRD-PARTY-LICENSES").read_text()
    for text in ("tokio ", "The OpenLDAP Public License", "Microsoft Corporation"):
        assert text in licenses, f"the licenses lack {text!r}"


def validator():
    """Returns a Python with the CycloneDX library."""
    folder = TARGET / "release-tests/python"
    marker = folder / "installed"
    if not marker.exists() or marker.read_text() != VALIDATOR:
        run("python3", "-m", "venv", "--clear", "--without-pip", folder)
        run("python3", "-m", "pip", "--python", folder / "bin/python", "install", "--no-compile", VALIDATOR)
        marker.write_text(VALIDATOR)
    return folder / "bin/python"


def check_sbom(build):
    text = build.file("cdx.json").read_text()
    run(validator(), "-c", VALIDATE, input=text)
    sbom = json.loads(text)
    application = sbom["metadata"]["component"]
    assert application["version"] == build.version
    hashes = {file["name"]: file["hashes"][0]["content"] for file in application["components"]}
    assert hashes == {name: sha256(build.unpacked() / "bin" / name) for name in PROGRAMS}
    components = {component["bom-ref"]: component for component in sbom["components"]}
    names = {component["name"] for component in components.values()}
    assert names >= {"tokio", "rustls", "aws-lc-sys", "lmdb-master-sys", "libmimalloc-sys", "fated-core"}, (
        names
    )
    assert not names & {"proptest", "cc", "serde_derive", "windows-sys"}, (
        "it lists crates that are not linked"
    )
    # The paths in panic messages show independently which crates a program contains.
    program = (build.unpacked() / "bin/fated").read_bytes()
    linked = set(re.findall(rb"/registry/src/[\w.-]+/([\w-]+?)-(\d+\.\d+\.\d+[\w.+-]*)/src/", program))
    missing = {b"@".join(crate).decode() for crate in linked} - set(components)
    assert linked and not missing, f"the SBOM lacks {missing}"
    references = {reference for one in sbom["dependencies"] for reference in one["dependsOn"]}
    assert references == set(components) - {"image"}, "the dependency graph and the components differ"
    assert "libc6" in {package["name"] for package in components["image"]["components"]}


def check_packages(build):
    version = build.version.replace("-", "~") + "-1"
    links = build.folder / f"fated-etcd_{build.version}-1_all.deb"
    for path, arch in ((build.package, DEBIAN_NAMES[build.arch]), (links, "all")):
        fields = run("dpkg-deb", "--show", "--showformat", "${Version} ${Architecture}", path)
        assert fields == f"{version} {arch}", fields
        assert ".zst" not in run("ar", "t", path), "Debian 11 cannot unpack zstd"
    content = run("dpkg-deb", "--contents", build.package)
    for name in (*(f"bin/{name}" for name in PROGRAMS), "fated.service", "fated.1.gz"):
        assert f"/{name}\n" in content, f"the package lacks {name}"
    assert "/THIRD-PARTY-LICENSES" in content
    glibc = re.search(r"libc6 \(>= 2\.(\d+)\)", run("dpkg-deb", "--field", build.package, "Depends"))
    assert glibc and (int(glibc[1]) <= 31 or not build.is_portable), f"the package needs {glibc}"
