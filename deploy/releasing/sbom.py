"""Lists the crates in the programs and the Debian packages in the image, and collects license texts."""

import dataclasses
import json
import re
import tomllib
import urllib.parse
import uuid

from .common import CARGO_HOME, DESCRIPTION, PROGRAMS, ROOT, ReleaseError, run, sha256

LICENSE_FILE = re.compile(r"(licen[sc]e|copying|copyright|notice|unlicense)([-_.].*)?", re.IGNORECASE)


@dataclasses.dataclass
class Crate:
    """A crate that is linked into the programs. Crates of the workspace have no checksum."""

    name: str
    version: str
    license: str
    checksum: str | None
    dependencies: set = dataclasses.field(default_factory=set)

    @property
    def reference(self):
        return f"{self.name}@{self.version}"


def linked_crates(cargo, environment, platform):
    """Returns the root package and its dependencies, without those that run only in the build or in tests."""
    locked = tomllib.loads((ROOT / "Cargo.lock").read_text())["package"]
    checksums = {(package["name"], package["version"]): package.get("checksum") for package in locked}
    # As in the build, the features of all default members are unified.
    selection = ["--edges", "normal,no-proc-macro", "--target", platform.triple]
    form = ["--prefix", "depth", "--format", "|{l}|{p}", "--color", "never"]
    crates, ancestors = {}, []
    for line in run(cargo, "tree", "--locked", *selection, *form, cwd=ROOT, env=environment).splitlines():
        if not line:
            continue
        depth, license, name, version = re.match(r"(\d+)\|(.*?)\|(\S+) v(\S+)", line).groups()
        # Old crates separate alternatives with a slash, which is not valid in an SPDX expression.
        crate = Crate(name, version, re.sub(r" */ *", " OR ", license), checksums[name, version])
        crate = crates.setdefault(crate.reference, crate)
        del ancestors[int(depth) :]
        if ancestors:
            ancestors[-1].dependencies.add(crate.reference)
        ancestors.append(crate)
    linked = [next(crate for crate in crates.values() if crate.name == "fated")]
    for crate in linked:
        linked += [crates[name] for name in sorted(crate.dependencies) if crates[name] not in linked]
    return linked


def third_party_licenses(crates):
    """Returns the license files of the crates and of the C libraries in them. Equal texts appear once."""
    users = {}
    for crate in sorted(crates, key=lambda crate: crate.reference):
        if crate.checksum is None:
            continue
        folder = min(CARGO_HOME.glob(f"registry/src/*/{crate.name}-{crate.version}"), default=None)
        if folder is None:
            raise ReleaseError(f"the source of {crate.reference} is not in {CARGO_HOME}; run: cargo fetch")
        paths = folder.rglob("*") if crate.name.endswith("-sys") else folder.iterdir()
        paths = sorted(path for path in paths if LICENSE_FILE.fullmatch(path.name) and path.is_file())
        texts = [path.read_text("utf-8", "replace").strip() for path in paths]
        for text in dict.fromkeys(texts or [f"License: {crate.license}. The crate has no license file."]):
            users.setdefault(text, []).append(f"{crate.name} {crate.version}\n")
    rule = "=" * 80 + "\n"
    return "\n".join(f"{rule}{''.join(names)}{rule}\n{text}\n" for text, names in users.items()).encode()


def hashes(digest):
    return [{"alg": "SHA-256", "content": digest}]


def crate_component(crate):
    component = {"type": "library", "bom-ref": crate.reference, "name": crate.name, "version": crate.version}
    if crate.license:
        component["licenses"] = [{"expression": crate.license}]
    # A package URL for a crate of the workspace would name an unrelated crate in the public registry.
    if crate.checksum:
        component["purl"] = f"pkg:cargo/{crate.name}@{urllib.parse.quote(crate.version)}"
        component["hashes"] = hashes(crate.checksum)
    return component


def package_component(package):
    name, version, arch = (package.field(field) for field in ("Package", "Version", "Architecture"))
    return {
        "type": "library",
        "bom-ref": f"debian/{name}",
        "name": name,
        "version": version,
        "purl": f"pkg:deb/debian/{name}@{urllib.parse.quote(version)}?arch={arch}&distro=debian-12",
        "hashes": hashes(sha256(package.path)),
    }


def document(source, platform, binaries, crates, packages, compilers):
    """Returns a CycloneDX 1.6 document. `compilers` maps names to versions."""
    root, *libraries = crates
    files = [{"type": "file", "name": name, "hashes": hashes(sha256(binaries / name))} for name in PROGRAMS]
    application = {
        "type": "application",
        "version": source.version,
        "description": DESCRIPTION,
        "properties": [
            {"name": "fated:commit", "value": source.commit},
            {"name": "fated:target", "value": platform.triple},
        ],
        "components": files,
    }
    components = [crate_component(crate) for crate in sorted(libraries, key=lambda crate: crate.reference)]
    if packages:
        image = {"type": "container", "bom-ref": "image", "name": "fated", "version": source.version}
        components.append(image | {"components": [package_component(package) for package in packages]})
    tools = [{"type": "application", "name": name, "version": one} for name, one in compilers.items()]
    content = {
        "metadata": {
            "timestamp": source.timestamp,
            "tools": {"components": tools},
            "component": crate_component(root) | application,
        },
        "components": components,
        "dependencies": [{"ref": one.reference, "dependsOn": sorted(one.dependencies)} for one in crates],
    }
    # The serial number is derived from the content, so that it is reproducible.
    serial = uuid.uuid5(uuid.NAMESPACE_OID, json.dumps(content))
    header = {"bomFormat": "CycloneDX", "specVersion": "1.6", "serialNumber": serial.urn, "version": 1}
    return json.dumps(header | content, indent=2) + "\n"
