#!/usr/bin/env python3
"""Restores the same snapshots with etcdutl and with fatedutl, and compares the results: HashKV after
the revision was raised, and the exit codes of both tools for damaged files."""

import argparse
import hashlib
import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor

from launcher import ROOT, Broken, Cluster, reap_all
from snapshot import TOOLS, restored
from upgrade import ctl, must

# Values of --bump-revision. With 0, the flag is omitted.
BUMPS = [0, 1, 1_000_000_000]

PAGE = 4096
DIGEST = 32


def changed(at, count=1):
    """Returns a function that inverts some bytes of a file."""

    def change(file):
        part = bytes(byte ^ 0xFF for byte in file[at:][:count])
        return file[:at] + part + file[at + len(part) :]

    return change


# Kinds of damage, and whether the checksum is recomputed, as if the server's file had been damaged
# before the snapshot.
DAMAGE = {
    "no damage": (lambda file: file, False),
    "a wrong checksum": (changed(-1), False),
    "no checksum": (lambda file: file[:-DIGEST], False),
    "half of the file": (lambda file: file[: len(file) // 2], False),
    "one page": (lambda file: file[:PAGE], False),
    "no meta page": (changed(0, 2 * PAGE), False),
    "a changed value": (changed(-DIGEST - 1), False),
    "a changed meta page": (changed(0, 512), True),
    "a changed page of the root": (changed(2 * PAGE + 20, 4), True),
    "a changed count": (changed(2 * PAGE + 10), True),
    "a page of another kind": (changed(2 * PAGE + 8), True),
}
# Damage that etcdutl accepts and fatedutl rejects, so that backup scripts notice it.
# Whether etcdutl restores half of a file depends on the pages in it.
STRICTER = [
    ("a wrong checksum", "status"), ("a changed value", "status"), ("half of the file", "status"),
    ("half of the file", "restore"),
]


def revision(cluster):
    status = json.loads(must(cluster, "endpoint", "status", "-w", "json"))
    return status[0]["Status"]["header"]["revision"]


def hash_kv(cluster, at):
    """Returns the HashKV response at a revision, or the error text."""
    done = ctl(cluster, "endpoint", "hashkv", "--rev", str(at), "-w", "json")
    if done.returncode != 0:
        return done.stderr.strip().rsplit("\n", 1)[-1].replace(cluster.endpoints(), "")
    told = json.loads(done.stdout)[0]["HashKV"]
    return {name: told.get(name) for name in ["hash", "compact_revision", "hash_revision"]}


def same(clusters, what, revisions):
    for at in revisions:
        one, two = (hash_kv(cluster, at) for cluster in clusters)
        if one != two:
            raise Broken(f"{what}: HashKV at {at} is {one} after etcdutl and {two} after fatedutl")


def fill(cluster):
    """Writes keys that are changed, deleted and created again, and compacts part of the history."""
    for step in range(4):
        for key in range(6):
            must(cluster, "put", f"k{key}", f"{step}")
        must(cluster, "del", f"k{step}")
        if step == 1:
            must(cluster, "compaction", str(revision(cluster) - 3))


def save(cluster, file):
    done = ctl(cluster, "snapshot", "save", file)
    if done.returncode != 0:
        raise Broken(done.stderr)


def compare_raised(file, sides, bump, workdir):
    """Restores a file with both tools and checks that the clusters stay equal after further writes.
    Returns the clusters."""
    flags = ["--bump-revision", str(bump), "--mark-compacted"] if bump else []
    with ThreadPoolExecutor() as both:
        clusters = list(both.map(lambda side: restored(*side, file, workdir, flags=flags), sides))
    what = f"{os.path.basename(file)} raised by {bump}"
    last = revision(clusters[1])
    same(clusters, what, [0, last - 1, last, last + 1])
    for cluster in clusters:
        must(cluster, "put", "k1", "new")
        must(cluster, "del", "k5")
        must(cluster, "put", "k5", "again")
    same(clusters, f"{what}, with writes", [0, last, last + 1, last + 2, last + 3])
    for cluster in clusters:
        must(cluster, "compaction", "--physical", str(last + 2))
    same(clusters, f"{what}, compacted", [0, last + 2, last + 3])
    return clusters


def exit_code(tool, command, file, workdir):
    """Runs a tool on a copy, since etcdutl writes to the files that it reads."""
    with tempfile.TemporaryDirectory(dir=workdir) as home:
        path = os.path.join(home, "copy.db")
        with open(path, "wb") as copy:
            copy.write(file)
        into = ["--data-dir", os.path.join(home, "data")]
        words = {
            "status": ["snapshot", "status", path],
            "restore": ["snapshot", "restore", path, *into],
            "restore without the checksum": ["snapshot", "restore", path, *into, "--skip-hash-check"],
            "hashkv": ["hashkv", path],
        }
        done = subprocess.run([tool, *words[command]], capture_output=True, timeout=60, check=False)
        return done.returncode


def compare_damaged(path, options, workdir):
    """Checks that fatedutl rejects every file that etcdutl rejects. If etcdutl panics, its exit code is
    2."""
    with open(path, "rb") as saved:
        whole = saved.read()
    for name, (damage, fits) in DAMAGE.items():
        file = damage(whole)
        if fits:
            file = file[:-DIGEST] + hashlib.sha256(file[:-DIGEST]).digest()
        for command in ["status", "restore", "restore without the checksum", "hashkv"]:
            theirs = exit_code(os.path.join(TOOLS, "etcdutl"), command, file, workdir)
            ours = exit_code(options.fatedutl, command, file, workdir)
            expected = 1 if (name, command) in STRICTER else min(theirs, 1)
            if ours != expected:
                raise Broken(f"{command} of a file with {name} ends with {ours}, and etcdutl's with {theirs}")
    print(f"ok  the tools refuse the same of {len(DAMAGE)} files")


def compare_hashes(options, workdir):
    """Compares files of both servers, and files of clusters that were restored from them."""
    theirs = ("etcd", options.reference, os.path.join(TOOLS, "etcdutl"))
    ours = ("fated", options.subject, options.fatedutl)
    files = []
    for side, binary, _ in [theirs, ours]:
        cluster = Cluster(side, binary, 1, workdir)
        cluster.start()
        fill(cluster)
        files.append(os.path.join(workdir, f"of-{side}.db"))
        save(cluster, files[-1])
        cluster.stop()
    for file in files:
        for bump in BUMPS:
            with tempfile.TemporaryDirectory(dir=workdir) as home:
                clusters = compare_raised(file, [theirs, ours], bump, home)
                again = [os.path.join(home, f"again-{cluster.side}.db") for cluster in clusters]
                for cluster, path in zip(clusters, again):
                    save(cluster, path)
                    cluster.stop()
                if bump != 1 or file != files[0]:
                    continue
                for path, more in zip(again, [7, 0]):
                    with tempfile.TemporaryDirectory(dir=workdir) as inner:
                        for cluster in compare_raised(path, [theirs, ours], more, inner):
                            cluster.stop()
    print(f"ok  HashKV is the same after both tools, with revisions raised by {BUMPS}")
    return files


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    built = os.path.join(ROOT, "target", "debug")
    parser.add_argument("--subject", default=os.path.join(built, "fated"))
    parser.add_argument("--fatedutl", default=os.path.join(built, "fatedutl"))
    parser.add_argument("--reference", default=os.path.join(TOOLS, "etcd"))
    options = parser.parse_args()
    try:
        with tempfile.TemporaryDirectory() as workdir:
            for file in compare_hashes(options, workdir):
                compare_damaged(file, options, workdir)
    except Broken as error:
        print(f"FAILED  {error}", file=sys.stderr)
        return 1
    finally:
        reap_all()
    return 0


if __name__ == "__main__":
    sys.exit(main())
