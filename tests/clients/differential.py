#!/usr/bin/env python3
"""Runs the same etcdctl commands against a real etcd and fated, and requires equal output.

The folder `etcdctl` has the cases, their steps, the normalization rules and the table of known differences. Needs
only Python's standard library. README.md in this directory describes how to use it.
"""

import argparse
import difflib
import fnmatch
import importlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time

from etcdctl.cases import commands, gateway
from etcdctl.known import KNOWN_DIFFERENCES
from etcdctl.normalization import RULES, STEP_OPTIONS
from etcdctl.registry import CASES, case
from etcdctl.steps import POOL, STEP_LIMIT, Output, Test
from launcher import CLIENTS, ROOT, Broken, Cluster, reap_all

# Each module registers its cases, which run in this order.
for module in ("hashkv", "keys", "txn", "watch", "lease", "maintenance", "recipes", "three"):
    importlib.import_module(f"etcdctl.cases.{module}")
gateway.register(case)
commands.register(case)


def identify(cluster, ctl):
    """Reads the ids of the members and of the cluster."""
    end = time.monotonic() + STEP_LIMIT
    while True:
        out = ctl(cluster, ["member", "list", "-w", "json"])
        try:
            listing = json.loads(out.stdout)
            by_name = {m.get("name"): m["ID"] for m in listing["members"]}
            cluster.cluster_id = listing["header"]["cluster_id"]
            for m in cluster.members:
                m.id = by_name[m.name]
            return
        except (ValueError, KeyError):
            if time.monotonic() > end:
                raise Broken(f"{cluster.side}: no usable member list:\n{out.stdout}{out.stderr}") from None
            time.sleep(0.1)


class Client:
    def __init__(self, path):
        self.path = path
        out = subprocess.run([path, "version"], capture_output=True, text=True, timeout=STEP_LIMIT, check=False).stdout
        found = re.search(r"etcdctl version: (\d+\.\d+)(\S*)", out)
        if not found:
            raise SystemExit(f"{path}: not an etcdctl of API 3")
        self.label, self.version = found[1], found[1] + found[2]


class Runner:
    def __init__(self, options):
        self.options = options
        self.workdir = tempfile.mkdtemp(prefix="differential-")
        self.clusters = None
        self.size = 0
        self.versions = ((0, 0), (0, 0))
        self.passed = self.failed = 0
        self.prober = None

    def plain(self, cluster, args):
        out = subprocess.run([self.prober.path, "--endpoints", cluster.endpoints(), *args], capture_output=True,
                             text=True, timeout=STEP_LIMIT, check=False,
                             env={k: v for k, v in os.environ.items() if not k.startswith("ETCD")})
        return Output(out.returncode, out.stdout, out.stderr)

    def stop(self):
        if self.clusters:
            for _ in POOL.map(lambda c: c.stop(sig=signal.SIGKILL), self.clusters):
                pass
            if not self.options.keep:
                for c in self.clusters:
                    shutil.rmtree(c.workdir, ignore_errors=True)
        self.clusters = None

    def fresh(self, size):
        self.stop()
        base = tempfile.mkdtemp(prefix="servers-", dir=self.workdir)
        clusters = []
        for side, binary in (("reference", self.options.reference), ("subject", self.options.subject)):
            clusters.append(Cluster(side, binary, size, base))
        self.clusters, self.size = clusters, size

        def boot(cluster):
            cluster.start()
            identify(cluster, self.plain)
            out = self.plain(cluster, ["endpoint", "status", "-w", "json"])
            try:
                return json.loads(out.stdout)[0]["Status"]["version"]
            except (ValueError, LookupError, TypeError):
                raise Broken(f"{cluster.side}: no usable endpoint status:\n{out.stdout}{out.stderr}") from None

        texts = list(POOL.map(boot, clusters))
        self.versions = tuple(tuple(int(n) for n in v.split(".")[:2]) for v in texts)
        return texts

    def run_case(self, entry, client):
        """Runs a case and returns both transcripts."""
        if self.clusters is None or entry["fresh"] or self.size != entry["size"] or any(c.dead() for c in self.clusters):
            self.fresh(entry["size"])
        test = Test(self, entry, client, self.clusters)
        try:
            self.clear(test)
            try:
                entry["run"](test)
            finally:
                test.end_backgrounds()
            self.settle(test)
        except Broken as broken:
            test.transcripts[0].append("# the case goes on")
            test.transcripts[1].append(f"# the case stopped: {broken}")
            self.stop()
        except Exception as error:  # noqa: BLE001 - a bug in the case, or a response that it cannot parse
            test.transcripts[1].append(f"# {type(error).__name__}: {error}")
            self.stop()
        if not self.options.keep:
            shutil.rmtree(test.dir, ignore_errors=True)
        return test.transcripts

    def clear(self, test):
        """Empties both stores and brings them to the same revision, or starts new servers."""
        for attempt in (1, 2):
            revisions = []
            for out in test.both(lambda side: test.run(side, ["del", "", "--from-key", "-w", "json"], ep="{EPS}")):
                try:
                    revisions.append(json.loads(out.stdout)["header"]["revision"])
                except (ValueError, KeyError):
                    revisions.append(None)
            if None not in revisions and revisions[0] == revisions[1]:
                test.R = revisions[0]
                return
            if attempt == 1:
                self.fresh(test.case["size"])
                test.__init__(self, test.case, test.client, self.clusters)
        raise Broken(f"the stores could not be emptied: revisions {revisions}")

    def settle(self, test):
        """Checks that both stores have the same revision. Waits a little for deletions by expired leases."""
        end = time.monotonic() + 3
        while True:
            for side, c in enumerate(self.clusters):
                if c.dead():
                    test.write(side, "# died", " ".join(c.dead()))
                    return
            revisions = test.both(test.revision)
            if revisions[0] == revisions[1] or time.monotonic() > end:
                break
            time.sleep(0.1)
        test.note("revision at the end", revisions)

    def compare(self, entry, transcripts):
        left, right = ("\n".join(t) + "\n" for t in transcripts)
        for row in KNOWN_DIFFERENCES:
            if row["case"] == entry["name"] and self.applies(row):
                if row["reference"] not in left:
                    return [f"known difference of this case names text that the reference did not print ({row['reason']})"]
                if row["subject"] in right:
                    left = left.replace(row["reference"], row["subject"], 1)
                    row["used"] += 1
        if left == right:
            return None
        return list(difflib.unified_diff(left.splitlines(), right.splitlines(), "reference", "subject", lineterm="", n=4))

    def applies(self, row):
        since = tuple(int(n) for n in row["since"].split("."))
        if row["kept"]:
            return since <= self.versions[0]
        return self.versions[0] < since <= self.versions[1]

    def main(self, plan):
        self.prober = plan[0][1]
        began = time.monotonic()
        texts = self.fresh(1)
        print(f"reference: etcd {texts[0]}; subject: {os.path.basename(self.options.subject)} {texts[1]}", flush=True)
        differing = set()
        for entry, client, name in plan:
            if entry["fresh"] or self.size != entry["size"]:
                self.stop()
            case_began = time.monotonic()
            try:
                transcripts = self.run_case(entry, client)
            except Exception as error:  # noqa: BLE001 - the servers did not start; the next case tries again
                transcripts = ["# servers running"], [f"# {type(error).__name__}: {error}"]
                self.stop()
            spent = f" ({time.monotonic() - case_began:.1f} s)" if self.options.times else ""
            diff = self.compare(entry, transcripts)
            if diff is None:
                self.passed += 1
                print(f"ok    {name}{spent}", flush=True)
            else:
                self.failed += 1
                differing.add(entry["name"])
                print(f"DIFF  {name}{spent}")
                for line in diff[: self.options.lines]:
                    print("      " + (line if len(line) < 600 else line[:600] + " ..."))
                if len(diff) > self.options.lines:
                    print(f"      ... {len(diff) - self.options.lines} more lines (--lines)")
                sys.stdout.flush()
            if self.options.transcripts:
                os.makedirs(self.options.transcripts, exist_ok=True)
                for side, suffix in enumerate(("reference", "subject")):
                    path = os.path.join(self.options.transcripts, re.sub(r"[^\w.]+", "-", name) + f".{suffix}")
                    with open(path, "w", encoding="utf-8") as f:
                        f.write("\n".join(transcripts[side]) + "\n")
        ran = {entry["name"] for entry, _, _ in plan}
        for row in KNOWN_DIFFERENCES:
            if row["case"] not in {c["name"] for c in CASES}:
                print(f"ERROR known difference of a case that does not exist: {row['case']}")
                self.failed += 1
            elif row["case"] in ran and self.applies(row):
                print(f"known difference used {row['used']} times: {row['case']}: {row['reason']}")
                # A case with another difference may have stopped before the row could apply.
                if row["used"] == 0 and row["case"] not in differing:
                    print("ERROR this row is never used: remove it from the table")
                    self.failed += 1
        print(f"{time.monotonic() - began:.0f} seconds")
        if self.options.keep:
            print(f"kept: {self.workdir}")
        print(f"{self.passed} passed, {self.failed} failed")
        return 1 if self.failed or not self.passed else 0

    def close(self):
        self.stop()
        reap_all()
        if not self.options.keep:
            shutil.rmtree(self.workdir, ignore_errors=True)


def share(text):
    """Parses K/N, two numbers with K below N."""
    first, step = (int(part) for part in text.split("/"))
    if not 0 <= first < step:
        raise ValueError(text)
    return first, step


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--reference", metavar="PATH", default=CLIENTS / "etcd" / "etcd", help="etcd binary, of any version (default: the installed one)")
    parser.add_argument("--subject", metavar="PATH", default=os.path.join(ROOT, "target", "debug", "fated"),
                        help="server under test (default: target/debug/fated)")
    parser.add_argument("--etcdctl", metavar="PATH", action="append", help="client to use; repeatable (default: all)")
    parser.add_argument("--fatedctl", metavar="PATH", help="ask the subject with this client, and the reference with etcdctl")
    parser.add_argument("--only", metavar="PATTERN", action="append",
                        help="run only cases whose name matches the shell pattern or contains the text; repeatable")
    parser.add_argument("--share", metavar="K/N", type=share, default=(0, 1),
                        help="run every Nth case, from the Kth on, so that several can run beside each other")
    parser.add_argument("--list", action="store_true", help="print the names of the cases")
    parser.add_argument("--keep", action="store_true", help="keep data directories and logs")
    parser.add_argument("--times", action="store_true", help="print how long each case took")
    parser.add_argument("--lines", type=int, default=60, help="lines of difference to print for a case (default 60)")
    parser.add_argument("--transcripts", metavar="FOLDER", help="write the normalised output of every case there")
    parser.add_argument("--rules", action="store_true", help="print the normalisation rules and known differences")
    options = parser.parse_args()

    if options.rules:
        for name, reason, _ in RULES:
            print(f"{name}: {reason}")
        for name, reason in STEP_OPTIONS.items():
            print(f"step option {name}: {reason}")
        for row in KNOWN_DIFFERENCES:
            print(f"known difference since {row['since']}: {row['case']}: {row['reason']}")
        return 0

    paths = options.etcdctl or ["/usr/bin/etcdctl", CLIENTS / "etcd" / "etcdctl"]
    if missing := [p for p in paths if not shutil.which(p)]:
        raise SystemExit(f"{missing[0]} is missing: run tests/clients/install or give --etcdctl")
    clients = [Client(str(p)) for p in paths]
    clients.sort(key=lambda c: tuple(int(n) for n in c.label.split(".")))
    newest = clients[-1]
    if options.fatedctl:
        options.fatedctl = os.path.abspath(options.fatedctl)
        clients = [newest]
    plan = []
    for size in (1, 3):
        for client in clients:
            for entry in CASES:
                name = f"{client.label}/{entry['name']}"
                wanted = not options.only or any(p in name or fnmatch.fnmatch(name, p) for p in options.only)
                if entry["size"] != size or not wanted or (entry["once"] and client is not newest):
                    continue
                plan.append((entry, client, name))
    first, step = options.share
    plan = plan[first::step]
    if options.list:
        for _, _, name in plan:
            print(name)
        return 0
    if not plan:
        raise SystemExit("no case matches")
    for path in (options.reference, options.subject):
        if not os.access(path, os.X_OK):
            raise SystemExit(f"{path}: not an executable file")
    options.reference, options.subject = os.path.abspath(options.reference), os.path.abspath(options.subject)

    def interrupted(signum, frame):
        raise KeyboardInterrupt

    # A shell that starts this script in the background sets SIGINT to ignored, and etcdctl would inherit that.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, interrupted)
    runner = Runner(options)
    try:
        return runner.main(plan)
    except Broken as broken:
        print(f"ERROR {broken}")
        print(f"{runner.passed} passed, {runner.failed + 1} failed")
        return 1
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return 130
    finally:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        runner.close()


if __name__ == "__main__":
    sys.exit(main())
