"""Runs tests that Kubernetes publishes, each with its own server.

They are built unchanged from the module cache. `go.mod` replaces etcd's embedded server by
`etcd/embed`, which starts the subject.
"""

import collections
import concurrent.futures
import dataclasses
import os
import re
import signal
import subprocess
import time

from cluster import make_certificates, new_directory

# Lines that name the test of the following output, and lines with a result, in the format of
# -test.v=test2json.
ABOUT = re.compile(r"\x16=== \w+ *(\S*)")
VERDICT = re.compile(r"\x16--- (PASS|FAIL|SKIP): (\S+)")


@dataclasses.dataclass(frozen=True)
class Package:
    """A package of tests, and those that do not run, with the reason."""

    name: str
    path: str
    # Whether its clients connect without certificates.
    plain: bool = False
    left_out: dict = dataclasses.field(default_factory=dict)
    # Number of tests that skip themselves; README.md gives the reason.
    skips: int = 0


PACKAGES = [
    Package("storage", "k8s.io/apiserver/pkg/storage/etcd3", skips=3),
    Package(
        "cache",
        "k8s.io/apiserver/pkg/storage/cacher",
        left_out={
            "TestHistogramCacheReadWait": "uses no server, and fails if a goroutine starts after 10 ms"
        },
        skips=4,
    ),
    Package("registry", "k8s.io/apiserver/pkg/registry/generic/registry", plain=True),
]


class Published:
    """One run of a package's tests, with the reason for each failure and any other error."""

    def __init__(self, package, binary, source):
        self.suite, self.binary, self.source = package, binary, source
        self.through, self.checks, self.broken, self.seconds = "none", {}, None, 0
        self.verdicts, self.said = {}, collections.defaultdict(list)

    def title(self):
        return f"{self.suite.path.partition('/')[2]}"

    def tests(self, wanted):
        listed = subprocess.run(
            [self.binary, "-test.list=^Test"], cwd=self.source, capture_output=True, text=True, check=True
        )
        chosen = [name for name in listed.stdout.split() if re.search(wanted, name)]
        return [name for name in chosen if name not in self.suite.left_out]

    def carry_out(self, parent, options):
        began = time.monotonic()
        directory = new_directory(parent, self.suite.name)
        make_certificates(directory)
        tests = self.tests(options.test)
        shares = [tests[first :: options.beside] for first in range(min(options.beside, len(tests)))]
        with concurrent.futures.ThreadPoolExecutor(options.beside) as pool:
            late = list(pool.map(lambda share: self.run(directory, share, options), shares))
        self.judge(tests)
        if any(late):
            self.broken = f"it still ran after {options.seconds} seconds"
        self.seconds = time.monotonic() - began
        return self

    def run(self, directory, tests, options):
        """Runs some of the tests in one process. Returns whether they exceeded the time limit."""
        own = new_directory(directory, tests[0])
        environment = {
            name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")
        }
        environment |= {"SUBJECT": options.subject, "TMPDIR": str(own)}
        if not self.suite.plain:
            environment["CERTIFICATES"] = str(directory)
        argv = [self.binary, "-test.v=test2json", f"-test.run=^({'|'.join(tests)})$"]
        with open(own / "output", "wb") as output:
            # In a separate process group, so that its servers can be killed with it.
            process = subprocess.Popen(
                argv,
                cwd=self.source,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            late = False
            try:
                process.wait(options.seconds)
            except subprocess.TimeoutExpired:
                late = True
            finally:
                try:
                    os.killpg(process.pid, signal.SIGKILL)
                except ProcessLookupError:
                    pass
                process.wait()
        self.read(own / "output")
        return late

    def read(self, output):
        about = None
        for line in output.read_text(errors="replace").split("\n"):
            if found := VERDICT.search(line):
                self.verdicts[found[2]] = found[1]
            elif found := ABOUT.search(line):
                if about := found[1]:
                    self.verdicts.setdefault(about, None)
            elif about and line.strip():
                self.said[about].append(line.strip())

    def judge(self, tests):
        """Collects the results. A test with subtests counts by its subtests, and a skipped test does
        not count. More skipped tests than expected are an error."""
        parts = collections.defaultdict(list)
        for name, verdict in self.verdicts.items():
            parts[name.rpartition("/")[0]].append(verdict)
        for name, verdict in sorted(self.verdicts.items()):
            if verdict == "PASS" and name not in parts:
                self.checks[name] = None
            elif verdict in ("FAIL", None) and not {"FAIL", None} & set(parts.get(name, ())):
                self.checks[name] = "\n      ".join(self.said[name][-12:]) or "it never ended"
        self.checks |= {name: "it never began" for name in tests if name not in self.verdicts}
        skipped = sorted(name for name, verdict in self.verdicts.items() if verdict == "SKIP")
        if len(skipped) > self.suite.skips:
            self.broken = f"only {self.suite.skips} tests may skip themselves, but these did: {skipped}"
