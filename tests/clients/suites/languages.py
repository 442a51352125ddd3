"""The suites: the tools that each needs, the commands that build it, and the command that starts it.

Versions are specified where each language expects them: `go.mod`, `Cargo.lock`, `requirements.txt`,
`package.json` and `pom.xml`. Downloads and builds go to a folder in the clients' directory.
"""
import dataclasses
import fcntl
import hashlib
import os
import pathlib
import shutil
import subprocess

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parent.parent.parent
CLIENTS = pathlib.Path(os.environ.get("FATED_CLIENTS_DIR", ROOT / "target" / "clients")).absolute()
BUILT = CLIENTS / "suites"


@dataclasses.dataclass(frozen=True)
class Suite:
    """A test program that uses one client library."""

    name: str
    # Required commands, and how to install each.
    needs: dict
    # Build commands, which run one after the other in the suite's folder. `{built}` is the folder for
    # its downloads and builds.
    ready: list
    start: list
    folder: str = ""
    # Prefixes outside /app/ to which the library itself writes.
    prefixes: tuple = ()
    # Whether the client supports only one endpoint. That member is not killed.
    single: bool = False
    # Whether to use signed tokens with etcd, because the client often requests new tokens. A simple
    # token of etcd names an index before the entry that created it, so a member that lags behind
    # rejects it as invalid. Signed tokens avoid this race.
    signed_for_etcd: bool = False
    environment: dict = dataclasses.field(default_factory=dict)

    def home(self):
        return HERE / (self.folder or self.name)

    def built(self):
        return BUILT / (self.folder or self.name)

    def fill(self, argv):
        return [part.format(built=self.built(), home=self.home(), clients=CLIENTS) for part in argv]

    def missing(self):
        return [f"{command} is missing: {hint}" for command, hint in self.needs.items()
                if not shutil.which(command)]

    def make_ready(self):
        """Runs the build commands, unless they already ran for the same files. Returns the reason if
        one fails."""
        built = self.built()
        built.mkdir(parents=True, exist_ok=True)
        told = hashlib.sha256(repr(self.ready).encode())
        for path in sorted(self.home().rglob("*")):
            if path.is_file() and "__pycache__" not in path.parts:
                told.update(path.read_bytes())
        mark = built / "ready"
        with open(built / "lock", "w", encoding="ascii") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if mark.exists() and mark.read_text() == told.hexdigest():
                return None
            for argv in self.ready:
                own = {**os.environ, **{k: v.format(built=built) for k, v in self.environment.items()}}
                out = subprocess.run(self.fill(argv), cwd=self.home(), env=own, capture_output=True,
                                     text=True, stdin=subprocess.DEVNULL, check=False)
                if out.returncode:
                    text = (out.stdout + out.stderr)[-4000:]
                    return f"`{' '.join(self.fill(argv))}` failed with {out.returncode}:\n{text}"
            mark.write_text(told.hexdigest())
        return None


PYTHON = [
    ["python3", "-m", "venv", "{built}/venv"],
    ["{built}/venv/bin/python", "-m", "pip", "install", "--quiet", "--disable-pip-version-check",
     "-r", "requirements.txt"],
]
PYTHON_NEEDS = {"python3": "apt-get install python3-venv"}

SUITES = [
    Suite(
        "go", {"go": "install Go 1.27 or newer"},
        # Without debug information, which is not needed and slows down the build.
        [["go", "build", "-gcflags=all=-dwarf=false", "-ldflags=-s -w", "-o", "{built}/suite", "."]],
        ["{built}/suite"],
        # The library's priority queue stores its counters here.
        prefixes=("__/app/",), signed_for_etcd=True,
    ),
    Suite(
        "rust", {"cargo": "install Rust by rustup", "protoc": "apt-get install protobuf-compiler"},
        [["cargo", "build", "--quiet", "--locked"]],
        ["{clients}/rust/debug/suite"],
        environment={"CARGO_TARGET_DIR": str(CLIENTS / "rust"), "RUSTC_WORKSPACE_WRAPPER": "",
                     "CARGO_INCREMENTAL": "0"},
    ),
    Suite(
        "python-grpc", PYTHON_NEEDS, PYTHON, ["{built}/venv/bin/python", "{home}/by_grpc.py"],
        folder="python", prefixes=("__etcd3aio",),
    ),
    Suite(
        "python-gateway", PYTHON_NEEDS, PYTHON, ["{built}/venv/bin/python", "{home}/by_gateway.py"],
        folder="python", prefixes=("/locks/",), single=True,
    ),
    Suite(
        "node", {"node": "install Node.js 26 or newer", "npm": "install Node.js with npm"},
        [["cp", "package.json", "package-lock.json", "suite.js", "{built}/"],
         ["npm", "ci", "--prefix", "{built}", "--no-audit", "--no-fund", "--ignore-scripts"]],
        ["node", "{built}/suite.js"],
    ),
    Suite(
        "java", {"javac": "install a JDK for Java 25 or newer", "mvn": "install Maven 3.10 or newer"},
        [["mvn", "--quiet", "--batch-mode", "dependency:copy-dependencies", "-DoutputDirectory={built}/jars"],
         ["javac", "--release", "25", "-Xlint:all,-processing", "-cp", "{built}/jars/*", "-d", "{built}/classes",
          "Suite.java", "Check.java", "Kill.java"]],
        ["java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", "{built}/classes:{built}/jars/*",
         "Suite"],
        signed_for_etcd=True,
    ),
]
