#!/usr/bin/env python3
"""Moves a running cluster from etcd to fated and back with `fatedctl move`.

Meanwhile, clients write about a thousand keys a second. No key may be lost or written twice, and the
hashes of both histories must be equal.

Needs only Python's standard library and the tools of tests/clients/install.
"""

import argparse
import base64
import http.client
import json
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time

from launcher import CLIENTS, ROOT, Member, reap_all, spawn

WRITERS = 8


def encode(text):
    return base64.b64encode(text.encode()).decode()


class Writer(threading.Thread):
    """Writes each of its own keys once: to the old cluster, and after the cutover to the new one."""

    def __init__(self, name, addresses, cut, stop, rate):
        super().__init__(daemon=True)
        self.prefix, self.addresses, self.cut, self.stop = name, list(addresses), cut, stop
        self.pause = WRITERS / rate
        self.connection, self.written, self.switched, self.failure = None, 0, False, None

    def post(self, path, body):
        for _ in range(600):
            try:
                if self.connection is None:
                    host, port = self.addresses[0].split(":")
                    self.connection = http.client.HTTPConnection(host, int(port), timeout=20)
                self.connection.request("POST", path, json.dumps(body))
                answer = self.connection.getresponse()
                text = answer.read()
            except OSError:
                self.connection = None
                time.sleep(0.05)
                continue
            if answer.status == 200:
                return json.loads(text)
            if b"space exceeded" not in text:
                raise RuntimeError(text.decode())
            # The old cluster accepts no more writes, and the new one must not receive any before the
            # cutover.
            if self.cut.is_set() and not self.switched:
                self.addresses.pop(0)
                self.connection, self.switched = None, True
            time.sleep(0.05)
        raise RuntimeError("no cluster takes writes")

    def run(self):
        began = time.monotonic()
        try:
            while not self.stop.is_set():
                key = f"{self.prefix}/{self.written:07}"
                if self.written % 50 == 49:
                    # Writes several keys in one revision and deletes one of them in the next.
                    puts = [{"request_put": {"key": encode(key + end), "value": encode(key)}} for end in ("", "/x")]
                    self.post("/v3/kv/txn", {"success": puts})
                    self.post("/v3/kv/deleterange", {"key": encode(key + "/x")})
                else:
                    self.post("/v3/kv/put", {"key": encode(key), "value": encode(key)})
                self.written += 1
                time.sleep(max(0.0, began + self.written * self.pause - time.monotonic()))
        except Exception as failure:  # noqa: BLE001 - reported at the end
            self.failure = failure


def run(argv):
    done = subprocess.run([str(a) for a in argv], capture_output=True, text=True, timeout=60, check=False)
    if done.returncode:
        raise SystemExit(f"{argv}: {done.stdout}{done.stderr}")
    return done.stdout


def show_difference(etcdctl, old, new):
    """Prints the first keys whose histories differ."""
    both = [
        {kv["key"]: kv for kv in json.loads(run([etcdctl, "--endpoints", at, "get", "", "--prefix", "-w", "json"]))["kvs"]}
        for at in (old, new)
    ]
    different = [key for key in both[0] if both[0][key] != both[1].get(key)]
    print(f"{len(different)} of {len(both[0])} keys differ")
    for key in different[:5]:
        print(f"  {base64.b64decode(key)}: {both[0][key]} {both[1].get(key)}")


def move(options, old, server, restore, etcdctl):
    """Runs one move under load to a member that has not started yet. Returns whether it succeeded."""
    home, new = server.directory, server.client
    home.mkdir()
    cut_over, stop = threading.Event(), threading.Event()
    writers = [Writer(f"{home.name}-{n}", [old, new], cut_over, stop, options.rate) for n in range(WRITERS)]
    lease = json.loads(run([etcdctl, "--endpoints", old, "lease", "grant", 600, "-w", "json"]))["ID"]
    run([etcdctl, "--endpoints", old, "put", "leased", "x", f"--lease={lease:x}"])
    for writer in writers:
        writer.start()
    time.sleep(1)
    snapshot = home / "move.db"
    command = [options.fatedctl, "move", f"--from={old}", f"--to={new}", f"--snapshot={snapshot}", "--yes"]
    mover = spawn(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    lines = [mover.stdout.readline()]
    end = time.monotonic() + 20
    while not snapshot.exists() and time.monotonic() < end:
        time.sleep(0.05)
    run([restore, "snapshot", "restore", snapshot, *server.restore_flags()])
    server.start().wait_ready()
    try:
        output, _ = mover.communicate(timeout=60)
    except subprocess.TimeoutExpired:
        mover.kill()
        output, _ = mover.communicate()
        output += "\nit did not end\n"
    lines.append(output)
    cut_over.set()
    time.sleep(1)
    stop.set()
    for writer in writers:
        writer.join(20)
    text = "".join(lines)
    cut = re.search(r"cut over at revision (\d+)", text)
    total = sum(writer.written for writer in writers)
    found = 0
    for writer in writers:
        answer = json.loads(run([etcdctl, "--endpoints", new, "get", writer.prefix + "/", "--prefix", "-w", "json"]))
        kvs = answer.get("kvs", [])
        found += len(kvs)
        if writer.failure or not writer.switched or len(kvs) != writer.written or any(kv["version"] != 1 for kv in kvs):
            print(f"{writer.prefix}: {writer.written} written, {len(kvs)} found, switched {writer.switched}, "
                  f"{writer.failure}")
    kept = json.loads(run([etcdctl, "--endpoints", new, "get", "leased", "-w", "json"]))["kvs"][0].get("lease")
    hashes = {
        run([etcdctl, "--endpoints", at, "endpoint", "hashkv", f"--rev={cut[1]}"]).split(", ", 1)[1]
        for at in (old, new)
    } if cut else set()
    good = (mover.returncode == 0 and cut and found == total and kept == lease and len(hashes) == 1
            and all(writer.switched and not writer.failure for writer in writers))
    print(f"{'ok   ' if good else 'DIFF '} {home.name}: {total} keys written, {found} found, cut at revision "
          f"{cut and cut[1]}")
    if not good:
        print(text, hashes, kept, lease)
        show_difference(etcdctl, old, new)
    return bool(good)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    built = ROOT / "target" / "debug"
    parser.add_argument("--subject", default=built / "fated", help="server under test")
    parser.add_argument("--fatedctl", default=built / "fatedctl")
    parser.add_argument("--fatedutl", default=built / "fatedutl")
    parser.add_argument("--rate", type=int, default=1000, help="writes a second, of all writers together (1000)")
    parser.add_argument("--sync-delay", type=int, default=0, metavar="MS",
                        help="delays each sync of the new etcd, as a slower disk does; needs strace")
    options = parser.parse_args()
    etcd, etcdctl, etcdutl = (CLIENTS / "etcd" / name for name in ("etcd", "etcdctl", "etcdutl"))
    home = pathlib.Path(tempfile.mkdtemp(prefix="moving-"))
    try:
        first = Member(etcd, home).start().wait_ready()
        second, third = Member(options.subject, home / "to-fated"), Member(etcd, home / "back")
        if options.sync_delay:
            third.wrapper = ["strace", "-Dfqq", "--seccomp-bpf", "--output=/dev/null", "--trace=fdatasync",
                             f"--inject=fdatasync:delay_exit={options.sync_delay}ms"]
        there = move(options, first.client, second, options.fatedutl, etcdctl)
        back = move(options, second.client, third, etcdutl, etcdctl)
    finally:
        reap_all()
        shutil.rmtree(home, ignore_errors=True)
    print(f"{there + back} passed, {2 - there - back} failed")
    return 0 if there and back else 1


if __name__ == "__main__":
    sys.exit(main())
