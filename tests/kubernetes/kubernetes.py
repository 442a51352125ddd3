#!/usr/bin/env python3
"""Runs Kubernetes's published storage tests, and two API servers, against a server.

Each published test starts its own server. The API servers store in a cluster of three members,
whose leader is killed; `api` contains their checks. Clients and members use mutual TLS. The exit
code is 1 if a test fails.
"""

import argparse
import concurrent.futures
import dataclasses
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "clients" / "suites"))

from cluster import Broken, Cluster, new_directory
from languages import CLIENTS, ROOT, Suite
from published import PACKAGES, Published
from suites import Run, judge

# Without inlining, which takes a third of the compile time, and without debug information.
FAST = ["-gcflags=all=-l -dwarf=false", "-ldflags=-s -w"]
# The flags that kubeadm sets in addition to names, URLs and certificates.
MEMBER = """#!/bin/sh
exec '{subject}' "$@" --client-cert-auth --trusted-ca-file=ca.crt --feature-gates=InitialCorruptCheck=true
"""


class Program(Suite):
    """A program that one Go command builds from this directory."""

    def home(self):
        return HERE

    def built(self):
        return CLIENTS / "kubernetes" / (self.folder or self.name)


NEEDS = {"go": "install Go 1.27 or newer", "openssl": "apt-get install openssl"}
TESTS = Program(
    "tests",
    NEEDS,
    [["go", "test", "-c", *FAST, "-o", "{built}/", *(package.path for package in PACKAGES)]],
    [],
)
API = Program("api", NEEDS, [["go", "build", *FAST, "-o", "{built}/api", "./api"]], ["{built}/api"])
# The same API servers without streamed lists from the store.
PLAIN = dataclasses.replace(
    API, name="api-without-streams", folder="api", start=["{built}/api", "-streams=false"]
)


class Members(Cluster):
    """Members without authentication that require client certificates."""

    def until_all_answer(self):
        self.trusted.load_cert_chain(self.directory / "proxy.crt", self.directory / "proxy.key")
        super().until_all_answer()

    def turn_users_on(self, prefixes):
        pass


class Servers(Run):
    """One run of the API servers and their members."""

    def title(self):
        streams = "" if self.suite is API else ", without streamed lists"
        return f"two API servers on three members{streams}"

    def carry_out(self, parent, options):
        began = time.monotonic()
        directory = new_directory(parent, self.suite.name)
        binary = directory / "member"
        binary.write_text(MEMBER.format(subject=options.subject))
        binary.chmod(0o755)
        cluster = None
        try:
            cluster = Members(str(binary), directory, (), False)
            self.start(cluster, list(cluster.urls.values()), directory, options)
        except Broken as error:
            self.broken = str(error)
        finally:
            if cluster:
                cluster.close()
        self.seconds = time.monotonic() - began
        return self


def published(package):
    """Returns the run of a package's tests. They must start in the directory of their source."""
    argv = ["go", "list", "-f", "{{.Dir}}", package.path]
    source = subprocess.run(argv, cwd=HERE, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()
    return Published(package, str(TESTS.built() / f"{package.path.rpartition('/')[2]}.test"), source)


def planned(options):
    """Returns all selected runs, each with the program that it needs."""
    runs = [(TESTS, published(package)) for package in PACKAGES if package.name in options.only]
    if "api" in options.only:
        runs += [(API, Servers(API, "none")), (API, Servers(PLAIN, "none"))]
    return runs


def make_ready(program):
    began = time.monotonic()
    reason = program.make_ready()
    print(f"built {program.name} in {time.monotonic() - began:.0f} seconds", flush=True)
    return reason


def carry_out(runs, options, parent):
    """Yields each run when it is done. The first runs start while Go still builds the programs of
    later ones."""
    with (
        concurrent.futures.ThreadPoolExecutor(1) as builder,
        concurrent.futures.ThreadPoolExecutor(2) as pool,
    ):
        programs = {program.name: program for program, _ in runs}
        built = {name: builder.submit(make_ready, program) for name, program in programs.items()}

        def one(program, run):
            run.broken = built[program.name].result()
            return run if run.broken or options.install else run.carry_out(parent, options)

        yield from pool.map(one, *zip(*runs, strict=True))


def arguments():
    names = [package.name for package in PACKAGES] + ["api"]
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--subject", default=str(ROOT / "target" / "debug" / "fated"), help="any server with etcd's flags"
    )
    parser.add_argument(
        "--only", action="append", choices=names, help="only this part; may be given more than once"
    )
    parser.add_argument(
        "--test", default="", metavar="PATTERN", help="only published tests whose name has this in it"
    )
    parser.add_argument("--install", action="store_true", help="only fetch and build")
    parser.add_argument("--beside", type=int, default=4, help="published tests that run at once")
    parser.add_argument("--seconds", type=int, default=400, help="the time that one part may take")
    parser.add_argument("--keep", action="store_true", help="leave logs and data directories")
    parser.add_argument("--brief", action="store_true", help="print only what is not as it should be")
    options = parser.parse_args()
    options.subject = os.path.abspath(options.subject)
    options.only = options.only or names
    return options


def main():
    options = arguments()
    if missing := API.missing():
        sys.exit("; ".join(missing))
    parent = pathlib.Path(tempfile.mkdtemp(prefix="kubernetes-"))
    passed = failed = 0
    try:
        for run in carry_out(planned(options), options, parent):
            if options.install and not run.broken:
                continue
            good, bad = judge(run, {}, not options.brief)
            passed, failed = passed + good, failed + bad
    finally:
        if options.keep:
            print(f"logs and data lie in {parent}")
        else:
            shutil.rmtree(parent, ignore_errors=True)
    if options.install:
        return 1 if failed else 0
    print(f"{passed} passed, {failed} failed")
    return 1 if failed or not passed else 0


if __name__ == "__main__":
    sys.exit(main())
