"""Blocks that `run` does not execute: the tests that execute them instead, or the reason why none does."""

import pathlib
import re
import shlex
import subprocess
import tomllib

# Pages, or sections of pages, that another test executes.
FOLLOWED_BY = {
    "examples/scheduler/": "tests/tools/chaos/run",
    "examples/": "tests/docs/recipes/run",
    "docs/installing.md#From the archive": "tests/deploy/release/run",
    "docs/installing.md#A server": "tests/deploy/release/run",
    "docs/installing.md#A restored backup": "tests/deploy/release/run",
    "docs/installing.md#Three members with TLS": "tests/deploy/release/run",
    "docs/installing.md#Docker Compose": "tests/deploy/run",
    "docs/installing.md#Debian and Ubuntu": "tests/deploy/run",
    "docs/switching-guides.md": "tests/switch/run",
}
# Page, first line of the block, and the reason.
NOT_RUN = [
    ("README.md", "cargo test", "it takes minutes, and .ci/run begins with it"),
    ("docs/benchmarks.md", "cargo bench-server", "it measures for minutes"),
    ("docs/chaos-ci.md", "jobs:", "a workflow of GitHub Actions"),
    ("docs/chaos.md", "fated chaos --seed 7 -- pytest", "it compiles for minutes; see tests/tools/chaos/run"),
    ("docs/comparing.md", "tests/clients/install", "it measures for an hour"),
    ("docs/comparing.md", "cargo bench-server compare --old", "it measures for minutes"),
    ("docs/helm.md", "docker build -f deploy/Dockerfile", "there is no registry, and no Kubernetes"),
    ("docs/helm.md", "helm upgrade", "there is no Kubernetes; tests/deploy/run renders and runs the values"),
    ("docs/helm.md", "kubectl ", "there is no Kubernetes"),
    ("docs/installing.md", "docker build -f deploy/Dockerfile", "there is no registry, and no Kubernetes"),
    ("docs/loads.md", "cargo build --release", "it measures for minutes"),
    ("docs/loads.md", "cargo bench-server load put", "it measures for minutes"),
    ("docs/loads.md", "cargo bench-server load range", "it measures for minutes"),
    ("docs/loads.md", "taskset -c 1 cargo bench-server core", "it measures for minutes"),
    ("docs/releasing.md", "sudo apt-get install", "it compiles for many minutes; see tests/deploy/release/run"),
    ("docs/releasing.md", "git tag", "it publishes a release"),
    ("docs/simulated-tests.md", "[dev-dependencies]", "a part of a manifest"),
    ("docs/simulated-tests.md", "[build]", "a part of a configuration of Cargo"),
    ("docs/simulated-tests.md", "use fated_sim::", "Rust source; sim/test/run runs tests of this form"),
    ("docs/simulator.md", " step   virtual µs member", "an excerpt of a trace"),
    ("docs/verification.md", "cargo test --test fated -- silent_machines", "`cargo test` runs it"),
    (
        "tests/clients/differ/README.md",
        "tests/clients/install",
        "it takes minutes, and .ci/full has tests/clients/generated",
    ),
    ("tests/kubernetes/README.md", "tests/clients/install", "it takes minutes, and .ci/run has it"),
]
KINDS = {"json", "mermaid", "sh", "yaml"}
CARGO = {"bench", "build", "run", "test"}


def followed_by(path, block):
    """Returns the other test that executes a block, if any."""
    names = (place for place in FOLLOWED_BY if f"{path}#{block.heading}".startswith(place))
    return FOLLOWED_BY.get(next(names, None))


def is_not_run(path, block):
    return any(path == name and block.text.startswith(first) for name, first, _ in NOT_RUN)


def here(path, found):
    """Returns the blocks that `run` executes."""
    return [block for block in found if not followed_by(path, block) and not is_not_run(path, block)]


def check(root, path, text, found):
    """Checks that every block has a known kind, that every row of NOT_RUN has a plausible block, and that named tests
    exist."""
    names = re.findall(r"`cargo test --test fated -- (\w+)", text)
    if "`cargo test --test fated --` |" in text:  # the heading of a column of names
        names += re.findall(r"`(\w+_\w+_\w+)`", text)
    for name in names:
        assert is_test(root, name), f"no test is named {name}"
    for block in found:
        shows_error = block.kind == "text" and block.text.startswith("Error: ")
        assert block.kind in KINDS or shows_error or is_not_run(path, block), (
            f"line {block.line}: a block {block.kind or 'without a kind'}: commands are `sh`, what they print is a "
            "`text` right behind them, and whatever cannot run needs a row in tests/docs/elsewhere.py"
        )
    for name, first, _ in NOT_RUN:
        if name == path:
            blocks = [block for block in found if block.text.startswith(first)]
            assert blocks, f"tests/docs/elsewhere.py names a block that is gone: {first}"
            for block in blocks:
                if block.kind == "sh":
                    could_run(root, block)


def could_run(root, block):
    """Checks commands without running them: their syntax, and that the files, tests and flags that they name
    exist."""
    done = subprocess.run(["bash", "-n"], input=block.text, check=False, capture_output=True, text=True)
    assert done.returncode == 0, f"line {block.line}: {done.stderr}"
    aliases = tomllib.loads((root / ".cargo/config.toml").read_text())["alias"]
    tops = {entry.name for entry in root.iterdir()} - {"target"}
    for line in block.text.replace("\\\n", " ").splitlines():
        words = shlex.split(line)
        for word in words:
            name = word.rpartition("=")[2]
            is_ours = "/" in name and name.partition("/")[0] in tops
            assert not is_ours or (root / name).exists(), f"line {block.line}: there is no {name}"
        if "cargo" in words:
            command = words[words.index("cargo") + 1]
            assert command in CARGO | set(aliases), f"line {block.line}: there is no cargo {command}"
            if command == "test" and "--" in words[words.index("cargo") :]:
                assert is_test(root, words[-1]), f"line {block.line}: no test is named {words[-1]}"
            if command == "bench-server":
                has_flags(root, block, words[words.index("bench-server") + 1 :])


def is_test(root, name):
    """Returns whether a test has this text in its name."""
    tests = "".join(file.read_text() for file in root.glob("tests/**/*.rs"))
    return re.search(rf"\b(fn|mod) \w*{name}", tests) is not None


def has_flags(root, block, words):
    """Checks that the source of the load generator contains the flags of a command."""
    sources = "".join(file.read_text() for file in pathlib.Path(root, "tests/bench").glob("**/*.rs"))
    for word in words:
        if word.startswith("--"):
            name = word[2:].partition("=")[0].replace("-", "_")
            assert re.search(rf"\b{name}\b", sources), f"line {block.line}: there is no flag {word}"
