"""Checks of `deploy/release` itself: errors, notes, the steps for Macs, the formula and the workflow."""

import os
import re
import shutil
import sys
import tomllib

from checkout import ROOT, TARGET, run
from files import PROGRAMS, check_checksums, sha256
from releasing import common

# The stand-ins below replace a Mac. `rustup` installs a `cargo` whose build copies `program` under each name.
MAC = {
    "sitecustomize.py": 'import platform\nplatform.system = lambda: "Darwin"\nplatform.machine = lambda: "arm64"\n',
    "rustup": """#!/bin/sh
set -e
for target; do :; done
mkdir -p "$RUSTUP_HOME/toolchains/$3/bin" "$RUSTUP_HOME/toolchains/$3/lib/rustlib/$target"
cp "$STAND_INS/build" "$RUSTUP_HOME/toolchains/$3/bin/cargo"
""",
    "build": """#!/bin/sh
set -e
[ "$1" = build ] || { echo "0|Apache-2.0|fated v$CRATE_VERSION"; exit; }
mkdir -p "$CARGO_TARGET_DIR/$3/dist"
for name in fated fatedctl fatedutl; do
    sed "s/VERSION/${PRINTED_VERSION:-$FATED_VERSION}/; s/COMMIT/$FATED_COMMIT/" "$STAND_INS/program" \\
        >"$CARGO_TARGET_DIR/$3/dist/$name"
    chmod +x "$CARGO_TARGET_DIR/$3/dist/$name"
done
""",
    "program": """#!/bin/sh
echo 'fated Version: VERSION'
echo 'fatedutl version: VERSION'
echo 'Git SHA: COMMIT'
[ "$1" != man ] || echo .TH >"$2/fated.1"
""",
}


def check_errors(checkout, binaries, scratch):
    # With these options, a missing check cannot start a build.
    quick = ["--binaries", binaries, "--compression", "0", "--out", scratch / "rejected"]
    for version in ("", "v1.0.0", "1.0", "01.0.0", "1.0.0+local", "1.0.0-rc", "../1.0.0", "1.0.0\n"):
        checkout.rejects("invalid version", version, *quick)
    checkout.rejects("the tag v0.0.1 names another commit", "0.0.1", *quick)
    checkout.rejects("invalid choice: 'riscv64'", "1.0.0", *quick, "--arch", "riscv64")
    checkout.rejects("remove --arch", "1.0.0", *quick, "--arch", "x86_64", "--arch", "aarch64")
    checkout.rejects("fated does not exist", "1.0.0", *quick, "--binaries", scratch)
    checkout.rejects("is not part of a release", "1.0.0", *quick, "--out", binaries)
    scripts = scratch / "scripts"
    scripts.mkdir()
    for name in PROGRAMS:
        (scripts / name).write_text("#!/bin/sh\n")
    checkout.rejects("is not a program for linux", "1.0.0", *quick, "--binaries", scripts)
    clone = checkout.clone(scratch / "shallow", "--depth=1")
    clone.rejects("the clone is shallow", "1.0.0", *quick)
    for name in ("untracked", "README.md"):
        (clone.folder / name).write_text("changed")
        clone.rejects(name, "1.0.0", *quick)
        clone.rejects("uncommitted changes", "1.0.0", *quick)
        (clone.folder / name).unlink()
    assert not (scratch / "rejected").exists()


def check_notes(checkout):
    def notes(version):
        code = f"from releasing.source import Source; print(Source.read({version!r}).notes(), end='')"
        return run(sys.executable, "-c", code, cwd=checkout.folder / "deploy")

    commit = checkout.git("rev-parse", "HEAD")[:12]
    assert notes("0.0.2") == (
        f"# fated 0.0.2\n\nCommit {commit} of 2023-11-14. Changes since v0.0.1:\n\n"
        "## api\n\n- limit responses\n\n## other\n\n- Fix a typo\n\n## ui\n\n- show \\<keys> as a tree\n\n"
        "Commits that change only tests and development tools: 1.\n"
    ), notes("0.0.2")
    candidate = notes("0.0.2-rc.2")
    assert "since v0.0.2-rc.1" in candidate and "as a tree" not in candidate, candidate
    first = notes("0.0.0")
    assert "first release" in first and "add the first version" in first, first


def check_macs_and_formula(checkout, build, scratch):
    """Runs the steps of the workflow's jobs `macos` and `publish`."""
    stand_ins, out, version = scratch / "mac", scratch / "published", build.version
    stand_ins.mkdir()
    for name, text in MAC.items():
        (stand_ins / name).write_text(text)
        (stand_ins / name).chmod(0o755)
    mac = dict.fromkeys(("PYTHONPATH", "STAND_INS", "CARGO_TARGET_DIR"), str(stand_ins))
    manifest = tomllib.loads((checkout.folder / "Cargo.toml").read_text())
    mac["CRATE_VERSION"] = manifest["workspace"]["package"]["version"]
    mac["PATH"] = f"{stand_ins}:{os.environ['PATH']}"
    checkout.rejects(
        "'fated Version: 0.0.0' instead of", version, "--out", out, **mac, PRINTED_VERSION="0.0.0"
    )
    # The second run replaces the files of the first.
    checkout.make("9.9.9", "--arch", "aarch64", "--out", out, **mac)
    checkout.make(version, "--out", out, **mac)
    stems = [f"fated-{version}-macos-{arch}" for arch in ("aarch64", "x86_64")]
    expected = {f"{stem}.{suffix}" for stem in stems for suffix in ("tar.gz", "cdx.json")}
    assert {path.name for path in out.iterdir()} == expected | {"NOTES.md", "SHA256SUMS"}

    url = f"https://example.org/fated/releases/download/v{version}"
    checkout.rejects("needs the archives of all platforms", version, "--out", out, "--formula", url)
    for arch in ("aarch64", "x86_64"):
        (out / f"fated-{version}-linux-{arch}.tar.gz").write_text(arch)
    checkout.rejects("invalid URL", version, "--out", out, "--formula", 'https://example.org/"')
    archive = out / f"{stems[0]}.tar.gz"
    content = archive.read_bytes()
    archive.write_bytes(content[:-1])
    checkout.rejects("differs from its line in SHA256SUMS", version, "--out", out, "--formula", url)
    archive.write_bytes(content)
    checkout.make(version, "--out", out, "--formula", url)
    check_checksums(out)
    run("ruby", "-c", out / "fated.rb")
    formula = (out / "fated.rb").read_text()
    for system in ("macos", "linux"):
        block = re.search(rf"^  on_{system} do\n(.*?)^  end", formula, re.MULTILINE | re.DOTALL)[1]
        for arch, processor in (("aarch64", "arm"), ("x86_64", "intel")):
            path = out / f"fated-{version}-{system}-{arch}.tar.gz"
            lines = f'on_{processor} do url "{url}/{path.name}" sha256 "{sha256(path)}" end'
            assert lines in " ".join(block.split()), formula
    patterns = re.findall(r'Dir\["(.*?)"\]', formula)
    assert patterns and all(list(build.unpacked().glob(pattern)) for pattern in patterns), patterns


def check_workflow():
    def install(folder):
        options = ["--yes", "--override-channels", "--channel", "conda-forge", "--no-deps"]
        places = ["--root-prefix", folder / "cache", "--prefix", folder / "prefix"]
        run("micromamba", "create", *options, *places, "actionlint")
        shutil.rmtree(folder / "cache")

    actionlint = shutil.which("actionlint")
    if actionlint is None:
        assert shutil.which("micromamba"), "found neither actionlint nor micromamba; install one"
        actionlint = (
            common.install_once(TARGET / "release-tests/actionlint", install) / "prefix/bin/actionlint"
        )
    run(actionlint, *(ROOT / ".github/workflows").glob("*.yml"))
    # The Python of the runners is too old, and setup-python has no builds for Debian.
    for job in re.split(r"^  \w+:$", (ROOT / ".github/workflows/release.yml").read_text(), flags=re.MULTILINE):
        action = "./.github/actions/python" if "container:" in job else "actions/setup-python"
        assert "deploy/release " not in job or action in job, job
