#!/usr/bin/env python3
"""Compares how a real etcd and fated read their configuration.

Both start with the same generated values: as flags, as variables, and in a file whose keys have random
letter case. Both must start or both must refuse, and then report the same members, quota and feature
gates."""

import argparse
import concurrent.futures
import json
import os
import random
import re
import shutil
import signal
import sys
import tempfile
import time
import urllib.request

from launcher import CLIENTS, ROOT, Member

# Maximum time for a start on a busy machine.
READY_SECONDS = 30

DURATIONS = ["0", "-0", "1.5s", "+7ms", ".5s", "1h2m", "10µs", "1.s", "-1s", "-1.5h", "0.1234567890123456789s"]
NO_DURATIONS = ["", "5", "1d", "s", "1s2", "- 1s", "1_0s", "1..2s", "9999999999h"]
UNSIGNED = ["0", "7", "0x1F", "0X_1f", "0b11", "0o17", "017", "1_000", "0_7"]
NO_UNSIGNED = ["", "-1", "+1", "1e3", "08", " 1", "1_", "_1", "1__0", "0x", "18446744073709551616"]
SIGNED = [*UNSIGNED, "-1", "+5", "-0x10", "-1_0"]
NO_SIGNED = ["", "1.0", "--1", "9223372036854775808", "-_1", "ten"]
TRUTHS = ["1", "t", "T", "TRUE", "true", "True", "0", "f", "F", "FALSE", "false", "False"]
NO_TRUTHS = ["", "yes", "on", "tRUE", "2"]
TEXTS = ["", "a", "ü b"]

# Accepted and rejected values of each flag.
FLAGS = {
    "auth-token": (["simple", ""], ["simple,", "simple,a", "simple,a=b,a=c", "jwt", "SIMPLE"]),
    "auth-token-ttl": (UNSIGNED, NO_UNSIGNED),
    "auto-compaction-mode": (["periodic"], ["", "Periodic", "hourly"]),
    "auto-compaction-retention": (["", "0", "1", "+1", "-0", "5m", "1h1m", "0s"], ["1d", "x", "1_000", "0x1"]),
    "backend-batch-interval": (["0", "10ms", "1.5s"], NO_DURATIONS),
    "backend-batch-limit": (SIGNED, NO_SIGNED),
    "bcrypt-cost": (UNSIGNED, NO_UNSIGNED),
    "bootstrap-defrag-threshold-megabytes": (UNSIGNED, NO_UNSIGNED),
    "compact-hash-check-time": (["1m", "1ns", ".5s"], ["0", "-1s", *NO_DURATIONS]),
    "compaction-batch-limit": (SIGNED, NO_SIGNED),
    "compaction-sleep-interval": (DURATIONS, NO_DURATIONS),
    "cors": (["*", "http://a:1", "HTTP://a:1,https://b:2"], ["", "http://a", "a:1", "http://a:1/"]),
    "enable-grpc-gateway": (["1", "t", "T", "TRUE", "true", "True"], NO_TRUTHS),
    "enable-pprof": (TRUTHS, NO_TRUTHS),
    "feature-gates": (
        ["", "AllAlpha=false", "InitialCorruptCheck=T,", " AllBeta = 0 ", "LeaseCheckpoint=1,LeaseCheckpointPersist=t"],
        ["Nope=true", "AllAlpha", "AllAlpha=yes", "LeaseCheckpointPersist=true", "allalpha=true"],
    ),
    "grpc-keepalive-interval": (DURATIONS, NO_DURATIONS),
    "grpc-keepalive-min-time": (DURATIONS, NO_DURATIONS),
    "grpc-keepalive-timeout": (DURATIONS, NO_DURATIONS),
    "host-whitelist": (["*", "127.0.0.1,a", "127.0.0.1,127.0.0.1"], []),
    "initial-cluster-state": (["new"], ["", "New", "old"]),
    "initial-election-tick-advance": (TRUTHS, NO_TRUTHS),
    "log-format": (["", "json", "console"], ["JSON", "text"]),
    "log-level": (["", "info", "INFO", "Info", "debug", "warn", "error", "panic"], ["loud", "trace"]),
    "log-outputs": (["default", "stderr", "stdout", "stderr,stdout", "a.log", "file://{home}/b.log", "/dev/null,stderr"],
                    ["default,stderr", "http://a/b", "/nowhere/a.log"]),
    "logger": (["zap"], ["", "capnslog", "Zap"]),
    "max-concurrent-streams": (UNSIGNED, [*NO_UNSIGNED, "4294967296"]),
    "max-learners": (UNSIGNED, ["-1", *NO_SIGNED]),
    "max-request-bytes": (["1_572_864", "0x200000", "67108864", "104857600"], NO_UNSIGNED),
    "max-txn-ops": (["1", *UNSIGNED[1:]], NO_UNSIGNED),
    "max-wals": (UNSIGNED, NO_UNSIGNED),
    "metrics": (["basic", "extensive", "", "some"], []),
    "pre-vote": (TRUTHS, NO_TRUTHS),
    "quota-backend-bytes": (["0", "-1", "8_589_934_592", "0x10000000", "+100000000"], NO_SIGNED),
    "snapshot-catchup-entries": (UNSIGNED, NO_UNSIGNED),
    "snapshot-count": (UNSIGNED, NO_UNSIGNED),
    "socket-reuse-port": (TRUTHS, NO_TRUTHS),
    "strict-reconfig-check": (TRUTHS, NO_TRUTHS),
    "tls-max-version": (["", "TLS1.2", "TLS1.3"], ["tls1.3", "1.3"]),
    "tls-min-version": (["", "TLS1.2"], ["TLS1.1", "TLS13"]),
    "warning-apply-duration": (DURATIONS, NO_DURATIONS),
    "warning-unary-request-duration": (DURATIONS, NO_DURATIONS),
    "watch-progress-notify-interval": (DURATIONS, NO_DURATIONS),
}

# Values that only one of the two accepts, with the reason.
ONLY_ETCD = {
    ("auth-token", "simple,a=b"): "options belong to jwt",
    ("cipher-suites", "TLS_RSA_WITH_AES_128_CBC_SHA"): "recordings can be read once the key is lost",
    ("listen-metrics-urls", "http://127.0.0.1:"): "the port is missing, and etcd takes any",
}
ONLY_FATED = {
    ("cipher-suites", ""): "an empty value means the default",
    ("discovery-endpoints", ""): "an empty value means the default",
    ("initial-cluster", ""): "an empty value means the default",
    ("log-outputs", ""): "an empty value means the default",
    ("v2-deprecation", "not-yet"): "files of etcd 3.5 have it",
}
# Values that fated refuses, and with which etcd is not started.
HARMFUL = {
    ("auto-compaction-retention", "-1h"): "etcd then compacts in a busy loop, and no history is left",
}

# Flags by the type that Go's JSON decoder accepts for them in a file.
IN_FILE = {
    "numbers": ["auth-token-ttl", "bcrypt-cost", "max-txn-ops", "max-wals", "snapshot-count", "snapshot-catchup-entries",
                "max-learners", "max-concurrent-streams", "backend-batch-limit", "compaction-batch-limit"],
    "times": ["compaction-sleep-interval", "grpc-keepalive-interval", "grpc-keepalive-min-time", "grpc-keepalive-timeout",
              "warning-apply-duration", "warning-unary-request-duration", "watch-progress-notify-interval"],
    "truths": ["initial-election-tick-advance", "pre-vote", "strict-reconfig-check", "enable-pprof"],
    "texts": ["auto-compaction-retention", "auth-token", "cors", "feature-gates", "host-whitelist", "log-format",
              "metrics", "tls-max-version", "tls-min-version"],
}
FILE_VALUES = {
    "numbers": ["0", "7", "0x1F", "1_000", "1000"],
    "times": ["0", "5000000000", "-1000000000", "1_000"],
    "truths": ["true", "false", "True", "FALSE"],
}


class Configured(Member):
    """A started member that takes the values from a source."""

    def __init__(self, binary, home, values, source):
        super().__init__(binary, tempfile.mkdtemp(dir=home), schemes=("http", "HTTP"))
        self.settings |= {"unsafe-no-fsync": "true", "heartbeat-interval": "10", "election-timeout": "100"}
        values = {name: value.replace("{home}", str(self.directory)) for name, value in values.items()}
        if source == "file":
            letters = random.Random(str(sorted(values.items())))
            lines = [f"{any_case(name, letters)}: {value}\n" for name, value in {**self.settings, **values}.items()]
            (self.directory / "c.yml").write_text("".join(lines))
            self.settings = {"config-file": f"{self.directory}/c.yml"}
        elif source == "variables":
            self.variables |= {f"ETCD_{name.replace('-', '_').upper()}": value for name, value in values.items()}
        else:
            self.settings |= values
        self.start()

    def post(self, path):
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}/v3/{path}", b"{}")
        with urllib.request.urlopen(request, timeout=2) as answer:
            return json.load(answer)

    def report(self):
        """Returns the configuration that the member reports once it serves, or None if it does not start."""
        end = time.monotonic() + READY_SECONDS
        while time.monotonic() < end and not self.has_crashed():
            try:
                # The member responds to this request only when there is a leader.
                self.post("kv/range?")
            except OSError as error:
                if getattr(error, "code", None) != 400:
                    time.sleep(0.03)
                    continue
            status, members = self.post("maintenance/status"), self.post("cluster/member/list")
            with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/metrics", timeout=2) as answer:
                # AllAlpha and AllBeta only set other gates.
                gates = re.findall(r"^etcd_server_feature_enabled.name=\"(?!All).*", answer.read().decode(), re.MULTILINE)
            member = members["members"][0]
            urls = [re.sub(r":\d+$", lambda port: "CLIENT" if port[0] == f":{self.port}" else "PEER", url)
                    for url in member["clientURLs"] + member["peerURLs"]]
            return {"quota": status.get("dbSizeQuota"), "name": member["name"], "urls": urls, "gates": sorted(gates)}
        return None


def any_case(name, letters):
    # In capitals, etcd matches this key to a field that a file cannot set.
    if name == "cors":
        return name
    return "".join(letter.upper() if letters.random() < 0.3 else letter for letter in name)


def rounds():
    """Yields sets of accepted values. Together they contain every accepted value."""
    for source in ("flags", "variables"):
        # An empty variable counts as unset.
        taken = {name: [value for value in good if value or source == "flags"] for name, (good, _) in FLAGS.items()}
        for turn in range(max(map(len, taken.values()))):
            yield source, {name: good[turn % len(good)] for name, good in taken.items()}
    taken = {name: FILE_VALUES.get(kind, [f"'{value}'" for value in FLAGS[name][0]])
             for kind, names in IN_FILE.items() for name in names}
    taken["max-txn-ops"] = taken["max-txn-ops"][1:]
    for turn in range(max(map(len, taken.values()))):
        yield "file", {name: good[turn % len(good)] for name, good in taken.items()}


def refusals(count, seed):
    """Returns a random selection of single values that etcd rejects."""
    every = [("flags", {name: value}) for name, (_, bad) in FLAGS.items() for value in bad
             if (name, value) not in ONLY_FATED]
    return random.Random(seed).sample(every, min(count, len(every)))


def compare(binaries, home, starts, source, values):
    """Compares both servers. Returns None if they behave the same and as expected, otherwise a description
    of the difference."""
    (reference, _), (subject, output) = run(binaries, home, source, values)
    if reference == subject and bool(reference) == starts:
        return None
    text = f"by {source}: {values}"
    if reference and subject:
        return "\n  ".join([text, *(f"{name}: etcd {reference[name]}, fated {subject[name]}" for name in reference
                                 if reference[name] != subject[name])])
    starts = ["starts" if report else "does not start" for report in (reference, subject)]
    return f"{text}\n  etcd {starts[0]}, fated {starts[1]}\n{output[-600:] if not subject else ''}"


def outdated(binaries, home, name, value, expected):
    """Returns a message if the servers do not start as a known difference says. `expected` has an item for each
    of the last binaries. A start can fail for other reasons, so it is tried three times."""
    for _ in range(3):
        runs = run(binaries[-len(expected):], home, "flags", {name: value})
        found = [bool(report) for report, _ in runs]
        if found == expected:
            return None
    outputs = "\n".join(output[-600:] for _, output in runs)
    return f"--{name}={value!r}: starts are {found}, but the list says {expected}\n{outputs}"


def run(binaries, home, source, values):
    """Returns the report and the output of each server."""
    found = []
    for binary in binaries:
        member = Configured(binary, home, values, source)
        try:
            report = member.report()
        finally:
            member.end(signal.SIGKILL)
        found.append((report, member.output()))
        shutil.rmtree(member.directory)
    return found


def compare_again(*case):
    """Reports a difference only if it occurs twice, because another process may take a free port."""
    return compare(*case) and compare(*case)


def culprits(pool, binaries, home, whole, starts, source, values):
    """Returns the differences that single values of a set cause, or that of the whole set if none does."""
    single = pool.map(lambda pair: compare(binaries, home, starts, source, dict([pair])), values.items())
    return [found for found in single if found] or [whole]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--reference", default=str(CLIENTS / "etcd" / "etcd"), help="etcd binary")
    parser.add_argument("--subject", default=str(ROOT / "target" / "debug" / "fated"), help="server under test")
    parser.add_argument("--refusals", type=int, default=60, help="how many refused values are drawn; 999 for all")
    parser.add_argument("--seed", default=time.strftime("%Y%m%d"), help="draws them")
    options = parser.parse_args()
    binaries = [os.path.abspath(options.reference), os.path.abspath(options.subject)]
    home = tempfile.mkdtemp(prefix="configuration-")
    cases = [(True, *case) for case in rounds()]
    cases += [(False, *case) for case in refusals(options.refusals, options.seed)]
    failed = 0
    try:
        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            results = list(pool.map(lambda case: compare_again(binaries, home, *case), cases))
            known = [(*pair, [True, False]) for pair in ONLY_ETCD] + [(*pair, [False, True]) for pair in ONLY_FATED]
            known += [(*pair, [False]) for pair in HARMFUL]
            for text in filter(None, pool.map(lambda case: outdated(binaries, home, *case), known)):
                failed += 1
                print(text)
            for case, different in zip(cases, results, strict=True):
                if different:
                    failed += 1
                    print("\n".join(culprits(pool, binaries, home, different, *case)))
    finally:
        shutil.rmtree(home, ignore_errors=True)
    print(f"configurations: {len(cases)} compared, {failed} different (--seed {options.seed})")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
