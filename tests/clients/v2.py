#!/usr/bin/env python3
"""Sends the same generated requests of the v2 API to etcd 3.4 and to fated, and compares the responses.

Both servers receive the requests one after the other: all methods and parameters, invalid requests,
expiring nodes, and waits. Status, headers and bodies must be equal except for values that always differ:
indexes are relative to the start of each server, and times and ids only have to exist. `KNOWN` lists
intentional differences with their reasons. The number of times each applied is printed at the end.
"""

import argparse
import http.client
import json
import os
import random
import re
import shutil
import socket
import sys
import tempfile
import threading
import time
from urllib.parse import quote, urlencode

from launcher import ROOT, Member

FORM = {"Content-Type": "application/x-www-form-urlencoded"}
HEADERS = ("content-type", "x-etcd-index", "x-etcd-cluster-id", "x-raft-index", "x-raft-term", "allow")
INDEXES = ("modifiedIndex", "createdIndex", "index")

KNOWN = {
    "redirect": "A path with empty parts is redirected with a status that keeps method and body.",
}


class Server(Member):
    """A server with a new data directory, and the index at which its requests start."""

    def __init__(self, binary, folder):
        super().__init__(binary, folder, flags=["--enable-v2"])
        self.start().wait_ready()
        self.connection = None
        self.base = 0
        self.await_cluster()
        self.base = int(self.ask("GET", "/v2/keys/")[1]["x-etcd-index"])

    def await_cluster(self):
        """Waits until the cluster version is set. After that, the server makes no changes of its own."""
        end = time.monotonic() + 30
        while time.monotonic() < end:
            try:
                if "not_decided" not in self.ask("GET", "/version")[2]:
                    time.sleep(0.5)
                    return
            except OSError:
                self.connection = None
            time.sleep(0.1)
        raise SystemExit(f"{self.directory}: the server does not start; its log is there")

    def connect(self):
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=20)

    def ask(self, method, path, body=None, headers=None):
        """Sends a request. Returns the status, the headers by lowercase name, and the body."""
        for attempt in range(2):
            if self.connection is None:
                self.connection = self.connect()
            try:
                self.connection.putrequest(method, path, skip_accept_encoding=True)
                for name, value in (headers or {}).items():
                    self.connection.putheader(name, value)
                if body is not None:
                    self.connection.putheader("Content-Length", str(len(body)))
                self.connection.endheaders(body)
                answer = self.connection.getresponse()
                text = answer.read().decode("utf-8", "surrogateescape")
                return answer.status, {name.lower(): value for name, value in answer.getheaders()}, text
            except (http.client.RemoteDisconnected, BrokenPipeError, ConnectionResetError):
                # The server has closed the idle connection.
                self.connection = None
                if attempt:
                    raise
        raise AssertionError("one of two attempts returns or raises")

    def fill(self, text):
        """Replaces placeholders by this server's indexes: `{I:5}` is the fifth index after the start,
        `{N:5}` its key name."""
        text = re.sub(r"\{I:(-?\d+)\}", lambda found: str(max(int(found[1]) + self.base, 0)), text)
        return re.sub(r"\{N:(-?\d+)\}", lambda found: f"{int(found[1]) + self.base:020d}", text)

    def since(self, index):
        return index - self.base if index > 0 else 0

    def even(self, answer, is_sorted=False):
        """Returns a response without the values that are specific to this server."""
        status, headers, text = answer
        kept = {}
        for name in HEADERS:
            value = headers.get(name)
            if name == "x-etcd-index" and value is not None:
                value = self.since(int(value))
            elif name.startswith("x-") and value is not None:
                value = "there"
            kept[name] = value
        text = re.sub(r"\b\d{20}\b", lambda found: f"<{int(found[0]) - self.base}>", text)
        lines = [self.even_line(line, is_sorted) for line in text.splitlines()]
        return {"status": status, "headers": kept, "body": lines}

    def even_line(self, line, is_sorted):
        try:
            value = json.loads(line)
        except ValueError:
            return line
        return json.dumps(self.even_value(value, is_sorted))

    def even_value(self, value, is_sorted):
        if isinstance(value, list):
            items = [self.even_value(item, is_sorted) for item in value]
            return items if is_sorted else sorted(items, key=lambda item: json.dumps(item))
        if not isinstance(value, dict):
            return value
        even = {}
        for name, field in value.items():
            if name in INDEXES:
                field = self.since(field)
            elif name == "expiration":
                field = "there"
            elif name == "ttl":
                # The TTL may differ by a second between two servers.
                field = "there" if field > 0 else field
            elif name == "cause":
                field = self.even_cause(field)
            else:
                field = self.even_value(field, is_sorted)
            even[name] = field
        return even

    def even_cause(self, cause):
        def pair(found):
            return f"[{self.since(int(found[1]))}{found[2]}{self.since(int(found[3]))}]"
        # No value in this test is a plain number, so these are indexes.
        return re.sub(r"\[(\d+)( != |/)(\d+)\]", pair, cause)


class Waiter(threading.Thread):
    """A request that waits for a change, in its own thread."""

    def __init__(self, server, path):
        super().__init__(daemon=True)
        self.connection = server.connect()
        self.answer = None
        self.headers_came = threading.Event()
        self.path = path
        self.start()

    def run(self):
        try:
            self.connection.request("GET", self.path)
            answer = self.connection.getresponse()
            headers = {name.lower(): value for name, value in answer.getheaders()}
            self.headers_came.set()
            self.answer = answer.status, headers, answer.read().decode()
        except (OSError, http.client.HTTPException, AttributeError, ValueError):
            pass  # the wait was canceled
        self.headers_came.set()

    def give_up(self):
        try:
            self.connection.sock.shutdown(socket.SHUT_RDWR)
        except (OSError, AttributeError):
            pass
        self.join(5)


class Run:
    def __init__(self, servers, seed):
        self.servers = servers
        self.random = random.Random(seed)
        self.index = 0
        self.asked = 0
        self.differences = 0
        self.known = dict.fromkeys(KNOWN, 0)
        self.kinds = {}

    # Random parts of requests.

    def path(self):
        parts = self.random.choices(
            ["a", "b", "c", "_h", "a b", "d%ff", "é", "<i>", ".x", "a+b", "ab"],
            [30, 30, 20, 8, 2, 2, 2, 2, 2, 2, 6], k=self.random.choice([0, 1, 1, 1, 2, 2, 2, 3, 3, 4]))
        parts = [part if "%" in part else quote(part, safe="") for part in parts]
        if self.random.random() < 0.03:
            parts.append(f"{{N:{max(self.index - self.random.randrange(30), 1)}}}")
        slash = "/" if self.random.random() < 0.03 else ""
        return "".join("/" + part for part in parts) + slash

    def truth(self):
        return self.random.choice(["true"] * 40 + ["false"] * 20 + ["1", "T", "0", "", "yes", "TRUE", "tRue"])

    def near(self):
        back = self.random.choice([0, 0, 1, 2, 5, 20])
        return self.random.choice([f"{{I:{self.index - back}}}"] * 8 + ["0", "-1", "x", "", "1e3"])

    def value(self):
        return self.random.choice(["v1", "v2", "v3", "v" * 50, "", "x y", "<script>alert(1)</script>", "é\n\t\"\\&",
                                   "\x01\x7f\u2028", "+"])

    def fields(self, method):
        """Returns parameters, of which most are valid for the method."""
        draw = self.random.random
        fields = []
        if method in ("PUT", "POST"):
            if draw() < 0.85:
                fields.append(("value", self.value()))
            if draw() < 0.12:
                fields.append(("dir", self.truth()))
            if draw() < 0.1:
                fields.append(("ttl", self.random.choice(["1000", "5000", "100000", "", "x", "-5", "1.5"])))
            if draw() < 0.2:
                fields.append(("prevExist", self.truth()))
            if draw() < 0.08:
                fields.append(("refresh", self.truth()))
                if draw() < 0.7:
                    fields = [field for field in fields if field[0] != "value"] + [("ttl", "3000")]
            if draw() < 0.03:
                fields.append(("noValueOnSuccess", self.truth()))
        if method in ("PUT", "DELETE"):
            if draw() < 0.12:
                fields.append(("prevValue", self.random.choice(["v1", "v2", "v3", "v1", ""])))
            if draw() < 0.12:
                fields.append(("prevIndex", self.near()))
        if method == "DELETE":
            if draw() < 0.3:
                fields.append(("dir", self.truth()))
            if draw() < 0.6:
                fields.append(("recursive", self.truth()))
        if method in ("GET", "HEAD"):
            for name, often in (("recursive", 0.4), ("sorted", 0.4), ("quorum", 0.3)):
                if draw() < often:
                    fields.append((name, self.truth()))
        if draw() < 0.02:
            name = self.random.choice(["wait", "stream", "nonsense", "prevIndex", "waitIndex", "prevValue", "ttl"])
            if (method, name) != ("GET", "wait"):
                # A plain number would be another index on each server, or cause an unexpected
                # expiration.
                number = {"prevIndex": "-1", "waitIndex": "-1", "ttl": "7000"}.get(name, "1")
                fields.append((name, self.random.choice(["x", "", "true", number])))
        self.random.shuffle(fields)
        return fields

    def request(self):
        method = self.random.choices(["GET", "PUT", "POST", "DELETE", "HEAD", "PATCH", "OPTIONS", "TRACEY"],
                                     [30, 45, 6, 16, 2, 0.3, 0.3, 0.3])[0]
        fields = self.fields(method)
        path = "/v2/keys" + self.path()
        # `{` is not escaped, because it marks an index.
        coded = urlencode(fields, safe="{}:")
        if self.random.random() < 0.005:
            coded += self.random.choice(["&a=%zz", "&%", "&a;b", "&=", "&&", "&value=%ff", "&value"])
        if method in ("PUT", "POST") and self.random.random() < 0.8:
            headers = dict(FORM)
            if self.random.random() < 0.01:
                headers = self.random.choice([{}, {"Content-Type": "text/plain"}, {"Content-Type": "a b"},
                                              {"Content-Type": FORM["Content-Type"] + "; charset=utf-8"}])
            return method, path, coded, headers
        return method, path + ("?" + coded if coded else ""), None, {}

    # Requests.

    def both(self, method, path, body=None, headers=None, is_sorted=False):
        answers = []
        for server in self.servers:
            coded = None if body is None else server.fill(body).encode()
            answers.append(server.even(server.ask(method, server.fill(path), coded, headers), is_sorted))
        self.asked += 1
        self.compare(answers, f"{method} {path} {body or ''}")
        return answers[0]

    def compare(self, answers, asked):
        left, right = answers
        index = left["headers"]["x-etcd-index"]
        self.index = max(self.index, index or 0)
        kind = f"{asked.split()[0]} {left['status']}"
        self.kinds[kind] = self.kinds.get(kind, 0) + 1
        if left == right:
            return
        if left["status"] == 301 and right["status"] == 307:
            self.known["redirect"] += 1
            return
        self.differences += 1
        if self.differences <= 20:
            print(f"DIFF at request {self.asked}: {asked}\n- {json.dumps(left)}\n+ {json.dumps(right)}", flush=True)

    def step(self):
        draw = self.random.random()
        if draw < 0.002:
            return self.ends()
        if draw < 0.008:
            return self.waits()
        if draw < 0.03:
            return self.looks_back()
        if draw < 0.033:
            path = self.random.choice(["/v2/keys//a", "/v2/keys/a/../b", "/v2/keysx", "/v2/none", "/v2/keys/%zz",
                                       "/v2/keys/a//b?recursive=true", "/v2", "/v2/"])
            return self.both("GET", path)
        method, path, body, headers = self.request()
        return self.both(method, path, body, headers, is_sorted="sorted=true" in path)

    def looks_back(self):
        """Sends a wait for an event in the past."""
        since = max(self.index - self.random.choice([0, 3, 30, 900, 998, 999, 1000, 1200]), 1)
        path = self.random.choice(["", "/a", "/b", "/a/b", "/ab"])
        recursive = self.random.choice(["true", "false"])
        found = Waited(self, f"/v2/keys{path}?wait=true&waitIndex={{I:{since}}}&recursive={recursive}")
        found.compare([])

    def waits(self):
        """Starts a wait, makes some changes, and compares whether each server has responded."""
        path = self.random.choice(["", "/a", "/a/b", "/b", "/b/c", "/a/_h"])
        recursive = self.random.choice(["true", "false"])
        waited = Waited(self, f"/v2/keys{path}?wait=true&recursive={recursive}")
        changes = [self.request() for _ in range(self.random.randrange(1, 12))]
        waited.compare([change for change in changes if change[0] in ("PUT", "POST", "DELETE")])

    def ends(self):
        """Creates a node that expires soon. Both servers must remove it in time and notify waiting
        clients."""
        name = f"/v2/keys/ends{self.random.randrange(3)}"
        is_dir = self.random.random() < 0.4
        ttl = self.random.choice(["1", "1", "0"])
        self.both("PUT", name, f"ttl={ttl}" + ("&dir=true" if is_dir else "&value=v1"), FORM)
        if is_dir and ttl == "1":
            self.both("PUT", name + "/x", "value=v1", FORM)
            self.both("PUT", name + "/_y/z", "value=v1", FORM)
        elif ttl == "1" and self.random.random() < 0.5:
            self.both("PUT", name, "ttl=2&refresh=true&prevExist=true", FORM)
        before = self.index
        for server in self.servers:
            end = time.monotonic() + 15
            while time.monotonic() < end and server.ask("GET", name)[0] != 404:
                time.sleep(0.02)
        self.both("GET", name)
        self.both("GET", f"{name}?wait=true&waitIndex={{I:{before + 1}}}")
        self.both("GET", "/v2/keys/?recursive=true&sorted=true", is_sorted=True)


class Waited:
    """The same wait on both servers."""

    def __init__(self, run, path):
        self.run, self.path = run, path
        self.waiters = [Waiter(server, server.fill(path)) for server in run.servers]
        for waiter in self.waiters:
            waiter.headers_came.wait(10)

    def compare(self, changes):
        for change in changes:
            self.run.both(*change)
        # Both servers get the same time. A response takes much less.
        end = time.monotonic() + 0.3
        while time.monotonic() < end and any(waiter.is_alive() for waiter in self.waiters):
            time.sleep(0.002)
        answers = []
        for server, waiter in zip(self.run.servers, self.waiters, strict=True):
            alive = waiter.is_alive()
            waiter.give_up()
            nothing = {"status": "waits", "headers": {"x-etcd-index": None}, "body": []}
            answers.append(nothing if alive or waiter.answer is None else server.even(waiter.answer))
        self.run.asked += 1
        self.run.compare(answers, f"WAIT {self.path} {len(changes)} changes")


def pages(run):
    """Compares the format of the responses for members and statistics, with a few requests."""
    wrong = 0
    as_json = {"Content-Type": "application/json"}
    for method, path, body, headers in [
            ("GET", "/v2/members", None, None), ("GET", "/v2/members/", None, None),
            ("GET", "/v2/members/leader", None, None), ("GET", "/v2/members/none", None, None),
            ("HEAD", "/v2/members", None, None), ("GET", "/v2/machines", None, None),
            ("PUT", "/v2/machines", b"", None), ("DELETE", "/v2/members", None, None),
            ("DELETE", "/v2/members/xyz", None, None), ("DELETE", "/v2/members/12345", None, None),
            ("PUT", "/v2/members/12345", b'{"peerURLs":["http://127.0.0.1:1"]}', as_json),
            ("POST", "/v2/members", b"{}", as_json), ("POST", "/v2/members", b"{}", None),
            ("GET", "/v2/stats/self", None, None), ("GET", "/v2/stats/leader", None, None),
            ("GET", "/v2/stats/store", None, None), ("PUT", "/v2/stats/store", b"", None),
            ("GET", "/v2/stats", None, None)]:
        shapes = []
        for server in run.servers:
            status, kept, text = server.ask(method, path, body, headers)
            text = re.sub(r"\d{4}-\d\d-\d\dT[^\"]*|\b[0-9a-f]{8,16}\b|:\d{5}\b|\d+(\.\d+)?(n|µ|m)?s\b", "<own>", text)
            text = re.sub(r'("(?:\w*(?:Success|Fail|Count|watchers|latency|Cnt))":)\d+', r"\1<n>", text)
            text = re.sub(r',?"(recv|send)AppendRequestCnt,?":<n>', "", text)
            text = re.sub(r"(\d+[hm])+<own>", "<own>", text)
            shapes.append((status, kept.get("content-type"), kept.get("allow"), text))
        run.asked += 1
        if shapes[0] != shapes[1]:
            wrong += 1
            print(f"DIFF {method} {path}\n- {shapes[0]}\n+ {shapes[1]}")
    return wrong


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--reference", default="/usr/bin/etcd", 
                        help="an etcd of 3.4; 3.5 fails to update directories, and all indexes behind that differ")
    parser.add_argument("--subject", default=os.path.join(ROOT, "target/debug/fated"))
    parser.add_argument("--requests", type=int, default=4000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="leave the directories of the servers")
    given = parser.parse_args()
    fast = "/dev/shm" if os.path.isdir("/dev/shm") else None
    folder = tempfile.mkdtemp(prefix="fated-v2-", dir=fast)
    servers = []
    began = time.monotonic()
    try:
        for name, binary in (("etcd", given.reference), ("fated", given.subject)):
            os.mkdir(os.path.join(folder, name))
            servers.append(Server(binary, os.path.join(folder, name)))
        run = Run(servers, given.seed)
        run.differences += pages(run)
        while run.asked < given.requests:
            run.step()
    finally:
        for server in servers:
            server.end()
        if given.keep:
            print(f"the servers' directories are in {folder}")
        else:
            shutil.rmtree(folder, ignore_errors=True)
    print("  ".join(f"{kind}: {count}" for kind, count in sorted(run.kinds.items())))
    for name, count in run.known.items():
        print(f"known, {count} times: {KNOWN[name]}")
    seconds = time.monotonic() - began
    print(f"v2: {run.asked} requests, {run.differences} unexplained differences, {seconds:.0f} s")
    sys.exit(1 if run.differences else 0)


if __name__ == "__main__":
    main()
