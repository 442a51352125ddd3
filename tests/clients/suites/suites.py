#!/usr/bin/env python3
"""Runs test programs that use etcd's usual client libraries, each against three members of its own.

During each run, the leader is killed, and the same client object must continue to work. A suite
prints `ok NAME` or `FAIL NAME: reason` for each check. It prints `ready for the kill` to request
the kill and reads `killed` when it is done. It prints `bring it back` to request the restart and
reads `back`. Finally, it prints `suspend ID` to make a member silent and reads `suspended`.
"""
import argparse
import concurrent.futures
import os
import pathlib
import queue
import shutil
import subprocess
import sys
import tempfile
import threading
import time

from cluster import APP_PASSWORD, ROOT_PASSWORD, Broken, Cluster, new_directory
from known import KNOWN
from languages import CLIENTS, ROOT, SUITES

PREFIX = "/app/"
# Prefix of the checks in which the client selects another member. Behind a proxy it has no choice.
DIRECT_ONLY = "switch/"


class Run:
    """One run of a suite, with the results of its checks by name and any other error."""

    def __init__(self, suite, through):
        self.suite, self.through = suite, through
        self.checks, self.broken, self.seconds = {}, None, 0

    def title(self):
        return self.suite.name + ("" if self.through == "none" else f" through {self.through}")

    def follow(self, process, cluster, lines, seconds):
        """Reads the output of the suite until it ends, and handles its requests."""
        end = time.monotonic() + seconds
        answer = lambda text: (process.stdin.write(text + "\n"), process.stdin.flush())
        while True:
            try:
                line = lines.get(timeout=max(0.0, end - time.monotonic()))
            except queue.Empty:
                raise Broken(f"it still ran after {seconds} seconds") from None
            if line is None:
                break
            word, _, rest = line.partition(" ")
            name, _, reason = rest.partition(": ")
            if word in ("ok", "FAIL"):
                if name in self.checks:
                    raise Broken(f"it printed the check {name} twice")
                self.checks[name] = None if word == "ok" else reason or "no reason given"
            elif line == "ready for the kill":
                spare = self.suite.single and self.through == "none"
                cluster.kill_leader("m1" if spare else None)
                answer("killed")
            elif line == "bring it back":
                cluster.bring_back()
                answer("back")
            elif word == "suspend":
                cluster.suspend(rest)
                answer("suspended")
        if code := process.wait(10):
            raise Broken(f"it ended with exit code {code}")

    def start(self, cluster, endpoints, directory, options):
        # Without variables that select other certificates or another proxy.
        plain = {name: value for name, value in os.environ.items()
                 if not name.lower().endswith(("_proxy", "ca_bundle"))}
        own = {
            **plain, "SUITE_ENDPOINTS": ",".join(endpoints), "SUITE_CA": str(directory / "ca.crt"),
            "SUITE_USER": "app", "SUITE_PASSWORD": APP_PASSWORD, "SUITE_ROOT_PASSWORD": ROOT_PASSWORD,
            "SUITE_PREFIX": PREFIX, "SUITE_THROUGH": self.through,
            "SUITE_MEMBER_IDS": ",".join(cluster.ids.values()),
            # Clients of the gRPC proxy see it as the only member.
            "SUITE_MEMBERS": "1" if self.through == "grpc-proxy" else "3",
        }
        errors = directory / "suite.err"
        with open(errors, "wb") as to:
            process = subprocess.Popen(self.suite.fill(self.suite.start), cwd=directory, env=own, text=True,
                                       stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=to)
        lines = queue.Queue()

        def read():
            for line in process.stdout:
                lines.put(line.rstrip("\n"))
            lines.put(None)
        reader = threading.Thread(target=read, daemon=True)
        reader.start()
        try:
            self.follow(process, cluster, lines, options.seconds)
            cluster.check()
        except (Broken, BrokenPipeError) as error:
            raise Broken(f"{error}\n{errors.read_text(errors='replace')[-3000:]}") from None
        finally:
            process.kill()
            process.wait()

    def carry_out(self, parent, options):
        began = time.monotonic()
        directory = new_directory(parent, f"{self.suite.name}-{self.through}")
        cluster = None
        try:
            signed = self.suite.signed_for_etcd and options.is_etcd
            cluster = Cluster(options.subject, directory, (PREFIX, *self.suite.prefixes), signed)
            endpoints = list(cluster.urls.values())
            if self.through != "none":
                endpoints = cluster.put_before(options.proxy, self.through)
            self.start(cluster, endpoints, directory, options)
        except Broken as error:
            self.broken = str(error)
        finally:
            if cluster:
                cluster.close()
            if not options.keep:
                shutil.rmtree(directory, ignore_errors=True)
        self.seconds = time.monotonic() - began
        return self


def is_etcds(binary):
    """Returns whether a binary is etcd. fated prints the version of the etcd that it is compatible
    with, but also its own name."""
    out = subprocess.run([binary, "--version"], capture_output=True, text=True, check=False, timeout=20)
    return "fated" not in out.stdout.lower()


def judge(run, known, verbose):
    """Prints the results of a run. Returns how many checks passed and failed."""
    print(f"\n== {run.title()}: {len(run.checks)} checks in {run.seconds:.0f} seconds", flush=True)
    passed = failed = 0
    for name, reason in run.checks.items():
        cannot = known.get((run.through, f"{run.suite.name}/{name}"))
        if reason and not cannot:
            failed += 1
            print(f"FAIL  {name}: {reason}")
            continue
        passed += 1
        if reason:
            print(f"known {name}: {cannot}")
        elif verbose:
            # Some checks that a proxy does not support still pass occasionally.
            print(f"ok    {name}")
    if run.broken:
        failed += 1
        print(f"FAIL  {run.title()}: {run.broken}")
    elif not run.checks:
        failed += 1
        print(f"FAIL  {run.title()}: it checked nothing")
    return passed, failed


def planned(able, options, known):
    """Returns all runs, without those of suites that do not work through a proxy."""
    runs = []
    for through in options.through:
        for suite in able:
            if cannot := known.get((through, suite.name)):
                print(f"known {suite.name} through {through}: {cannot}")
            else:
                runs.append(Run(suite, through))
    return runs


def compare(runs):
    """Checks that a suite made the same checks directly and through each proxy. Returns the number
    of missing ones."""
    lacking = 0
    for suite in {run.suite.name for run in runs}:
        same = [run for run in runs if run.suite.name == suite and not run.broken]
        for name in sorted({name for run in same for name in run.checks}):
            for run in same:
                if name not in run.checks and not name.startswith(DIRECT_ONLY):
                    lacking += 1
                    print(f"FAIL  {run.title()} never came to {name}")
    return lacking


def make_ready(suites, skip):
    """Builds the suites. Returns those that can run, and the number of those that cannot."""
    able, failed = [], 0
    for suite in suites:
        if missing := suite.missing():
            failed += not skip
            print(f"{'skip' if skip else 'FAIL'}  {suite.name}: {'; '.join(missing)}", flush=True)
        else:
            able.append(suite)
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        began = time.monotonic()
        reasons = list(pool.map(lambda suite: suite.make_ready(), able))
    print(f"made ready in {time.monotonic() - began:.0f} seconds", flush=True)
    for suite, reason in zip(able, reasons, strict=True):
        if reason:
            failed += 1
            print(f"FAIL  {suite.name}: {reason}", flush=True)
    return [suite for suite, reason in zip(able, reasons, strict=True) if not reason], failed


def arguments():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--subject", default=str(ROOT / "target" / "debug" / "fated"),
                        help="any server with etcd's flags")
    parser.add_argument("--through", default="none",
                        help="none, gateway, grpc-proxy, or several of them with commas between")
    parser.add_argument("--proxy", help="the binary whose proxies are used, if not the server's own")
    parser.add_argument("--only", action="append", default=[], metavar="LANGUAGE",
                        help="only suites whose name begins so; may be given more than once")
    parser.add_argument("--skip-missing", action="store_true",
                        help="leave out a language whose tools are not installed, instead of failing")
    parser.add_argument("--install", action="store_true", help="only fetch and build")
    parser.add_argument("--beside", type=int, default=3, help="suites that run at once")
    parser.add_argument("--seconds", type=int, default=240, help="the time that one suite may take")
    parser.add_argument("--keep", action="store_true", help="leave logs and data directories")
    parser.add_argument("--brief", action="store_true", help="print only what is not as it should be")
    options = parser.parse_args()
    options.subject = os.path.abspath(options.subject)
    options.proxy = os.path.abspath(options.proxy or options.subject)
    options.through = options.through.split(",")
    if unknown := set(options.through) - {"none", "gateway", "grpc-proxy"}:
        parser.error(f"--through knows no {' and no '.join(unknown)}")
    return options


def main():
    options = arguments()
    chosen = [suite for suite in SUITES
              if not options.only or any(suite.name.startswith(name) for name in options.only)]
    if not chosen:
        sys.exit(f"no suite is called {' or '.join(options.only)}")
    CLIENTS.mkdir(parents=True, exist_ok=True)
    able, failed = make_ready(chosen, options.skip_missing)
    if options.install:
        return 1 if failed else 0
    options.is_etcd = is_etcds(options.subject)
    known = KNOWN if is_etcds(options.proxy) else {}
    parent = pathlib.Path(tempfile.mkdtemp(prefix="suites-"))
    passed = 0
    try:
        with concurrent.futures.ThreadPoolExecutor(options.beside) as pool:
            runs = planned(able, options, known)
            for run in pool.map(lambda run: run.carry_out(parent, options), runs):
                good, bad = judge(run, known, not options.brief)
                passed, failed = passed + good, failed + bad
        failed += compare(runs)
    finally:
        if options.keep:
            print(f"logs and data lie in {parent}")
        else:
            shutil.rmtree(parent, ignore_errors=True)
    print(f"{passed} passed, {failed} failed")
    return 1 if failed or not passed else 0


if __name__ == "__main__":
    sys.exit(main())
