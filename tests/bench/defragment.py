#!/usr/bin/env python3
"""Measures how a defragmentation affects concurrent reads and writes.

    tests/bench/defragment.py target/release/fated [--megabytes 300] [--seconds 15]

Starts a member, fills its store, frees a part of it, and measures puts and reads twice: without and
with continuous defragmentation. Prints the longest and the 99.9th percentile latency of each, the
durations of commits, log syncs and parts of the defragmentation, and the file size. Other load on
the machine affects both measurements, so the difference between them is the effect of the
defragmentation. The script checks no limits.
"""

import argparse
import base64
import http.client
import json
import pathlib
import random
import re
import sys
import tempfile
import threading
import time

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "clients"))
from launcher import Member

HISTOGRAMS = [
    "etcd_disk_wal_fsync_duration_seconds",
    "etcd_disk_backend_commit_duration_seconds",
    "fated_disk_backend_defrag_part_duration_seconds",
    "etcd_disk_backend_defrag_duration_seconds",
]
VALUE_BYTES = 4096
OPERATIONS = 100


def text(data):
    return base64.b64encode(data).decode()


class Client:
    """A connection to the JSON gateway."""

    def __init__(self, port):
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=120)

    def call(self, path, body):
        self.connection.request("POST", "/v3/" + path, json.dumps(body))
        answer = self.connection.getresponse()
        payload = answer.read()
        if answer.status != 200:
            raise RuntimeError(f"{path}: {answer.status} {payload[:200]}")
        return json.loads(payload)

    def get(self, path):
        self.connection.request("GET", path)
        return self.connection.getresponse().read().decode()


def key_of(number):
    return text(b"fill/%08d" % number)


def fill(client, keys, step):
    """Writes every `step`th key, with many keys in each transaction."""
    numbers = range(0, keys, step)
    for begin in range(0, len(numbers), OPERATIONS):
        puts = []
        for number in numbers[begin : begin + OPERATIONS]:
            value = text(random.randbytes(VALUE_BYTES))
            puts.append({"requestPut": {"key": key_of(number), "value": value}})
        client.call("kv/txn", {"success": puts})


def histogram(metrics, name):
    buckets = {}
    for bound, count in re.findall(name + r'_bucket\{le="([^"]+)"\} (\d+)', metrics):
        buckets[float(bound)] = int(count)
    return buckets


def within(before, after):
    """Returns the number of samples between two readings of a histogram, and the bucket bounds of
    some percentiles."""
    counts = {bound: after[bound] - before.get(bound, 0) for bound in sorted(after)}
    total = max(counts.values(), default=0)
    if total == 0:
        return "none"
    answer = f"{total}"
    for share in (0.5, 0.99, 1.0):
        bound = next(bound for bound, count in counts.items() if count >= share * total)
        answer += f", {share:.0%} within {bound * 1000:g} ms"
    return answer


def load(port, seconds, beside):
    """Sends puts and reads from separate threads for some time. With `beside`, also defragments
    continuously."""
    end = time.monotonic() + seconds
    taken = {"put": [], "read": []}

    def repeat(name, path, body):
        client = Client(port)
        while time.monotonic() < end:
            began = time.monotonic()
            client.call(path, body)
            taken[name].append(time.monotonic() - began)

    put = {"key": text(b"beside"), "value": text(bytes(100))}
    read = {"key": text(b"beside"), "serializable": True}
    jobs = [("put", "kv/put", put)] * 2 + [("read", "kv/range", read)]
    threads = [threading.Thread(target=repeat, args=job) for job in jobs]
    for thread in threads:
        thread.start()
    rounds = 0
    while beside and time.monotonic() < end:
        Client(port).call("maintenance/defragment", {})
        rounds += 1
    for thread in threads:
        thread.join()
    return taken, rounds


def line(name, samples):
    samples.sort()
    high = samples[int(len(samples) * 0.999)]
    return (
        f"  {name}: {len(samples)}, median {samples[len(samples) // 2] * 1000:.2f} ms, "
        f"99.9 % {high * 1000:.1f} ms, longest {samples[-1] * 1000:.1f} ms"
    )


def size(client):
    status = client.call("maintenance/status", {})
    return int(status["dbSize"]) / 1e6, int(status["dbSizeInUse"]) / 1e6


def measure(port, seconds):
    client = Client(port)
    for beside in [False, True]:
        print("while it is defragmented:" if beside else "alone:")
        before = client.get("/metrics")
        taken, rounds = load(port, seconds, beside)
        after = client.get("/metrics")
        print(line("put", taken["put"]))
        print(line("read of the core's memory", taken["read"]))
        for name in HISTOGRAMS:
            print(f"  {name}: {within(histogram(before, name), histogram(after, name))}")
        if beside:
            print(f"  defragmentations: {rounds}")
        print("  file {:.1f} MB, in use {:.1f} MB".format(*size(client)), flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    parser.add_argument("--megabytes", type=int, default=300)
    parser.add_argument("--seconds", type=float, default=15)
    parser.add_argument("--dir", help="where the store lies; a temporary directory otherwise")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir=options.dir) as home,
        Member(options.binary, home, flags=["--quota-backend-bytes=8589934592"]) as member,
    ):
        run(member.wait_ready().port, options)


def run(port, options):
    client = Client(port)
    keys = options.megabytes * 1_000_000 // VALUE_BYTES
    fill(client, keys, 1)
    fill(client, keys, 5)
    revision = client.call("maintenance/status", {})["header"]["revision"]
    client.call("kv/compaction", {"revision": revision, "physical": True})
    print("filled: file {:.1f} MB, in use {:.1f} MB".format(*size(client)), flush=True)
    measure(port, options.seconds)


if __name__ == "__main__":
    main()
