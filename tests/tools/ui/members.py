"""Three members with TLS for the tests of the user interface, and clients that generate load."""

import base64
import contextlib
import hashlib
import http.client
import json
import math
import pathlib
import subprocess
import sys
import threading
import time

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1] / "clients" / "suites"))

import cluster

HOSTILE = '<img src=x onerror="window.pwned=1"><script>window.pwned=1</script>\'"&amp;'
# Default of --max-txn-ops.
TXN_OPERATIONS = 128


def encoded(key):
    """Encodes text or bytes for the gateway."""
    return base64.b64encode(key.encode() if isinstance(key, str) else key).decode()


def message(*fields):
    """Encodes pairs of a field number and an integer, a text or bytes as protobuf."""

    def varint(number):
        return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)

    def field(number, value):
        if isinstance(value, int):
            return varint(number << 3) + varint(value)
        value = value.encode() if isinstance(value, str) else value
        return varint(number << 3 | 2) + varint(len(value)) + value

    return b"".join(field(*pair) for pair in fields)


class Members(cluster.Cluster):
    """The cluster of the client suites, but initially without authentication."""

    def __init__(self, binary, directory, prefixes, signed=False):
        self.binary = binary
        super().__init__(binary, directory, prefixes, signed)

    def turn_users_on(self, prefixes):
        self.prefixes = prefixes

    def with_users(self):
        super().turn_users_on(self.prefixes)

    def ask(self, member, path, body, seconds=60):
        return super().ask(member, path, body, seconds)

    def put(self, key, value, **options):
        body = {"key": encoded(key), "value": encoded(value), **options}
        return self.ask("m1", "kv/put", body)["header"]["revision"]

    def delete(self, key):
        return self.ask("m1", "kv/deleterange", {"key": encoded(key)})["header"]["revision"]

    def put_all(self, pairs):
        """Writes many keys over one connection, without authentication."""
        puts = [{"request_put": {"key": encoded(key), "value": encoded(value)}} for key, value in pairs.items()]
        connection = http.client.HTTPSConnection("127.0.0.1", self.port("m1"), timeout=60, context=self.trusted)

        def write(body):
            try:
                connection.request("POST", "/v3/kv/txn", body)
                return json.load(connection.getresponse()).get("succeeded")
            except OSError:
                connection.close()
                raise

        with contextlib.closing(connection):
            for first in range(0, len(puts), TXN_OPERATIONS):
                body = json.dumps({"success": puts[first : first + TXN_OPERATIONS]})
                self.until("the keys are written", lambda body=body: write(body), seconds=120)

    def pair(self, key, member="m1", **options):
        return self.ask(member, "kv/range", {"key": encoded(key), **options}).get("kvs", [None])[0]

    def get(self, key, member="m1"):
        pair = self.pair(key, member)
        return pair and base64.b64decode(pair.get("value", ""))

    def keys_of(self, prefix):
        body = {"key": encoded(prefix), "range_end": encoded(prefix[:-1] + chr(ord(prefix[-1]) + 1))}
        return [base64.b64decode(pair["key"]).decode() for pair in self.ask("m1", "kv/range", body).get("kvs", [])]

    def move_leader(self, target):
        def has_moved():
            leader = self.leader()
            if leader and leader != target:
                self.ask(leader, "maintenance/transfer-leadership", {"targetID": self.ids[target]})
            return leader == target

        self.until(f"{target} leads", has_moved)

    def restart(self, name, *flags):
        """Restarts a member with other values of some flags."""
        process, names = self.members[name], {flag.split("=")[0] for flag in flags}
        process.end()
        process.flags = [*(word for word in process.flags if word.split("=")[0] not in names), *flags]
        process.start()
        self.until_all_answer()

    @contextlib.contextmanager
    def extra(self, name, url, flags):
        """Runs a further server, which `ask` reaches by its name."""
        argv = [self.binary, f"--listen-client-urls={url}", f"--advertise-client-urls={url}", *flags]
        process = cluster.Process(self.directory, name, argv).start()
        self.urls[name] = url
        try:
            yield
        finally:
            del self.urls[name]
            process.end()

    def key_fingerprint(self):
        """Returns the hash by which Chromium identifies the key of the members' certificate."""
        command = ["openssl", "pkey", "-in", "server.key", "-pubout", "-outform", "der"]
        return encoded(hashlib.sha256(subprocess.check_output(command, cwd=self.directory)).digest())

    def port(self, member):
        return int(self.urls[member].rsplit(":", 1)[1])


class Load:
    """Reads and writes through all members with varying rates, until `end` is called."""

    def __init__(self, members, token=None, reads=60, writes=25):
        self.members, self.token = members, token
        self.stopped = threading.Event()
        self.threads = []
        for number, member in enumerate(members.urls):
            for path, rate in (("kv/range", reads), ("kv/put", writes)):
                arguments = (member, path, rate, number)
                self.threads.append(threading.Thread(target=self.work, args=arguments, daemon=True))
            self.threads.append(threading.Thread(target=self.watch, args=(member,), daemon=True))
        for thread in self.threads:
            thread.start()

    def watch(self, member):
        """Receives all events of the writes until the load ends."""
        begin = {"create_request": {"key": encoded("load/"), "range_end": encoded("load0")}}
        headers = {"Authorization": self.token} if self.token else {}
        context = self.members.trusted
        connection = http.client.HTTPSConnection("127.0.0.1", self.members.port(member), timeout=5, context=context)
        with contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("POST", "/v3/watch", json.dumps(begin), headers)
            answer = connection.getresponse()
            while not self.stopped.is_set() and answer.readline():
                pass
        connection.close()

    def work(self, member, path, rate, number):
        port = self.members.port(member)
        headers = {"Authorization": self.token} if self.token else {}
        connection, done = None, 0
        while not self.stopped.is_set():
            try:
                if connection is None:
                    context = self.members.trusted
                    connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=5, context=context)
                body = {"key": encoded(f"load/{done % 500:04}")}
                if path == "kv/put":
                    body["value"] = encoded(f"{member} {done} " + "x" * (done % 300))
                connection.request("POST", f"/v3/{path}", json.dumps(body), headers)
                connection.getresponse().read()
                done += 1
            except (OSError, http.client.HTTPException):
                connection = None
            swing = 1 + 0.45 * math.sin(time.monotonic() / 17 + 1.3 * number) + 0.15 * math.sin(time.monotonic() / 3.1)
            self.stopped.wait(1 / (rate * swing))

    def end(self):
        self.stopped.set()
        for thread in self.threads:
            thread.join(10)
