"""Runs one small program with its test: `programs.py CASE buggy|fixed`. The exit code is 1 if the test fails.

The clients of python-etcd3 have one endpoint each, so the workers use different members.
"""

import concurrent.futures
import contextlib
import json
import os
import sys
import threading
import time
import urllib.parse
import uuid

import etcd3
import grpc

ERRORS = (etcd3.exceptions.Etcd3Exception, grpc.RpcError)
FIXED = sys.argv[2] == "fixed"
ROOT = f"/{uuid.uuid4()}/"


def connect(number=0):
    url = urllib.parse.urlsplit(os.environ["ETCD_ENDPOINTS"].split(",")[number % 3])
    return etcd3.client(url.hostname, url.port, grpc_options=[("grpc.max_reconnect_backoff_ms", 500)])


def retry(call):
    while True:
        with contextlib.suppress(*ERRORS):
            return call()
        time.sleep(0.02)


def read(client, key):
    """Returns the value of a key as JSON and its mod revision, or zeros."""
    value, meta = retry(lambda: client.get(key))
    return (json.loads(value), meta.mod_revision) if meta else (0, 0)


def workers(work):
    """Runs three clients with two jobs each, and returns the results."""

    def run(worker):
        client = connect(worker)
        return [work(client, f"{worker}-{job}") for job in range(2)]

    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        return [result for results in pool.map(run, range(3)) for result in results]


def eventually(expected, check):
    for _ in range(100):
        if check() == expected:
            return
        time.sleep(0.1)
    assert check() == expected, check()


def background(work):
    threading.Thread(target=work, daemon=True).start()


def lock():
    """Adds jobs to a list under a lock. Bug: the write has no condition."""
    key = ROOT + "finished"

    def attempt(client, job):
        mutex, txn = client.lock(ROOT[1:] + "list", ttl=5), client.transactions
        try:
            if not mutex.acquire(timeout=0.2):
                return False
            value = json.dumps(sorted({job, *(read(client, key)[0] or [])}))
            if FIXED:
                return client.transaction([txn.value(mutex.key) == mutex.uuid], [txn.put(key, value)], [])[0]
            return client.put(key, value)
        finally:
            retry(mutex.release)

    def add(client, job):
        while not retry(lambda: attempt(client, job)):
            pass

    assert len(workers(add)) == len(read(connect(), key)[0])


def append():
    """Appends to a log with compare-and-swap. Bug: an entry is appended again after an error."""
    key = ROOT + "log"

    def add(client, job):
        txn = client.transactions
        while True:
            entries, revision = read(client, key)
            if FIXED and job in (entries or []):
                return
            value = json.dumps([*(entries or []), job])
            with contextlib.suppress(*ERRORS):
                if client.transaction([txn.mod(key) == revision], [txn.put(key, value)], [])[0]:
                    return

    assert len(workers(add)) == len(read(connect(), key)[0])


def claim():
    """Claims jobs. Bug: a retry takes its own first attempt for the claim of another worker."""

    def take(client, job):
        key, name = ROOT + "claims/" + job[-1], json.dumps(job)
        return retry(lambda: client.put_if_not_exists(key, name)) or (FIXED and read(client, key)[0] == job)

    assert sum(workers(take)) == 2


def save():
    """Saves results. Bug: an error is only logged."""

    def store(client, job):
        if FIXED:
            return retry(lambda: client.put(ROOT + "results/" + job, "done"))
        with contextlib.suppress(*ERRORS):
            return client.put(ROOT + "results/" + job, "done")

    client = connect()
    assert len(workers(store)) == retry(lambda: client.get_prefix_response(ROOT + "results/")).count


def heartbeat():
    """Keeps a service registered. Bug: the TTL in the response to a refresh is ignored."""
    client, key = connect(), ROOT + "nodes/a"

    def register():
        lease = client.lease(3)
        client.put(key, "1", lease=lease)
        return lease

    def renew(lease):
        while True:
            if retry(lease.refresh)[0].TTL <= 0 and FIXED:
                lease = retry(register)
            time.sleep(0.5)

    first, observer = retry(register), connect(1)
    background(lambda: renew(first))
    time.sleep(0.2)
    eventually(1, lambda: read(observer, key)[0])


def settings(bug):
    """Caches settings. Bugs: the watch restarts without a revision, or the callback ignores errors."""
    client, prefix, cache, ended = connect(), ROOT + "settings/", {}, threading.Event()

    def on_response(response):
        if not isinstance(response, Exception):
            cache.update((event.key, event.value) for event in response.events)
        elif bug != "ignore":
            ended.set()

    def watch(start):
        end = etcd3.utils.increment_last_byte(prefix.encode())
        client.add_watch_callback(prefix, on_response, range_end=end, start_revision=start)

    def load():
        found = client.get_prefix_response(prefix)
        cache.update((kv.key, kv.value) for kv in found.kvs)
        watch(found.header.revision + 1)

    def restart():
        while ended.wait():
            ended.clear()
            retry((lambda: watch(None)) if bug == "now" else load)

    retry(load)
    background(restart)
    writer = connect(1)
    for number in range(8):
        retry(lambda number=number: writer.put(f"{prefix}{number}", "on"))
        time.sleep(0.01)
    eventually(8, lambda: len(cache))


CASES = {case.__name__: case for case in (lock, append, claim, save, heartbeat)}
CASES["watch-from-now"] = lambda: settings(None if FIXED else "now")
CASES["callback"] = lambda: settings(None if FIXED else "ignore")
CASES[sys.argv[1]]()
# The threads of open watches would keep the process alive.
os._exit(0)
