"""Writes a history that is known in advance, and compares the responses of members with it.

Each write is a transaction that changes the key `k/sequence` and compares its previous value. It can therefore be
repeated after any error, and it creates exactly one revision. Each response has one correct content for its revision.
"""

import base64
import contextlib
import http.client
import json

PREFIX = {"key": b"k/", "range_end": b"k0"}
SEQUENCE = b"k/sequence"
KEYS = [b"k/%03d" % number for number in range(120)]
LEASE, USER, ROLE = 77, "reader", "readers"


class Refused(Exception):
    """A member has returned an error, or no response."""


class Wrong(Exception):
    """A member has violated a guarantee."""


class Lost(Wrong):
    """A member lacks an acknowledged write."""


def encode(value):
    return base64.b64encode(value).decode()


def record(kv):
    """Returns a key-value pair of a response as key, value, create revision, mod revision, version and lease."""
    numbers = (int(kv.get(name, 0)) for name in ("create_revision", "mod_revision", "version", "lease"))
    return (base64.b64decode(kv["key"]), base64.b64decode(kv.get("value", "")), *numbers)


def revision_of(response):
    return int(response["header"]["revision"])


def expect(what, found, expected):
    if found == expected:
        return
    if isinstance(found, list) and len(found) == len(expected):
        found, expected = next(pair for pair in zip(found, expected, strict=True) if pair[0] != pair[1])
    raise Wrong(f"{what}: {found!r:.300} instead of {expected!r:.300}")


class Client:
    """A client of the JSON gateway of one member."""

    def __init__(self, member, seconds=10):
        self.name, self.port, self.seconds = member.name, member.port, seconds

    @contextlib.contextmanager
    def request(self, path, body=None):
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=self.seconds)
        try:
            text = None if body is None else json.dumps(body, default=encode).encode()
            connection.request("GET" if body is None else "POST", path, text)
            with connection.getresponse() as response:
                if response.status != 200:
                    raise Refused(f"{self.name}{path}: {response.read().decode()}")
                yield response
        except (OSError, http.client.HTTPException) as error:
            raise Refused(f"{self.name}{path}: {error!r}") from None
        finally:
            connection.close()

    def get(self, path):
        with self.request(path) as response:
            return response.read().decode()

    def call(self, path, **body):
        with self.request(f"/v3/{path}", body) as response:
            return json.load(response)

    def stream(self, path, **body):
        """Yields the messages of a stream. Its end is an error."""
        with self.request(f"/v3/{path}", body) as response:
            while (line := response.readline()).endswith(b"\n") and "result" in (message := json.loads(line)):
                yield message["result"]
        raise Refused(f"{self.name}/v3/{path}: the stream has ended: {line[:200]!r}")

    def metrics(self):
        """Returns the metrics of fated by name, without their labels."""
        lines = (line for line in self.get("/metrics").splitlines() if line.startswith("fated_"))
        return {line.split()[0].partition("{")[0]: float(line.split()[-1]) for line in lines}


class Workload:
    """The history, with its acknowledged part. One thread at a time writes."""

    def __init__(self, rng):
        self.rng = rng
        # Records by key and events for each revision, including that of the next write.
        self.states, self.events = {1: {}}, {}
        self.acknowledged, self.compacted = 1, 1

    def prepare(self, client):
        """Fills the tables other than that of the keys. It can be repeated."""
        permission = {"permType": "READ", **PREFIX}
        for path, body in (
            ("lease/grant", {"ID": LEASE, "TTL": 3600}),
            ("auth/role/add", {"name": ROLE}),
            ("auth/role/grant", {"name": ROLE, "perm": permission}),
            ("auth/user/add", {"name": USER, "options": {"no_password": True}}),
            ("auth/user/grant", {"user": USER, "role": ROLE}),
        ):
            try:
                client.call(path, **body)
            except Refused as error:
                if "already exists" not in str(error):
                    raise

    def plan(self, revision):
        """Determines the changes of a revision."""
        rng, state, events = self.rng, dict(self.states[revision - 1]), []
        for key in [SEQUENCE, *rng.sample(KEYS, rng.randint(1, 12))]:
            if key != SEQUENCE and key in state and rng.random() < 0.15:
                del state[key]
                events.append(("DELETE", (key, b"", 0, revision, 0, 0)))
                continue
            value, lease = b"%d" % revision, 0
            if key != SEQUENCE:
                value = rng.randbytes(rng.choices([8, 100, 700, 6000], [10, 10, 4, 1])[0])
                lease = LEASE if rng.random() < 0.1 else 0
            _, _, created, _, version, _ = state.get(key, (key, b"", revision, 0, 0, 0))
            state[key] = (key, value, created, revision, version + 1, lease)
            events.append(("PUT", state[key]))
        self.states[revision], self.events[revision] = state, events

    def write(self, client, filler=()):
        """Sends the next write, with puts of `filler` outside of the prefix. Its compares must all hold."""
        revision = self.acknowledged + 1
        if revision not in self.states:
            self.plan(revision)
        before = self.states[revision - 1]
        keys = [kv[0] for _, kv in self.events[revision]]
        compares = [
            {"key": key, "target": "VALUE", "value": before[key][1]}
            if key in before
            else {"key": key, "target": "VERSION", "version": 0}
            for key in keys
        ]
        operations = [
            {"request_put": {"key": key, "value": value, "lease": lease}}
            if kind == "PUT"
            else {"request_delete_range": {"key": key}}
            for kind, (key, value, *_, lease) in self.events[revision]
        ]
        operations += [{"request_put": {"key": key, "value": value}} for key, value in filler]
        try:
            response = client.call("kv/txn", compare=compares, success=operations)
        except Refused as error:
            if "lease not found" in str(error):
                raise Lost(f"the lease is missing: {error}") from None
            raise
        # If a compare fails, an earlier attempt must have created the revision.
        found = revision_of(response)
        if found < self.acknowledged:
            raise Lost(f"{client.name} is at revision {found} after {self.acknowledged} was acknowledged")
        expect(f"revision after a txn at {client.name}, succeeded={response.get('succeeded')}", found, revision)
        self.acknowledged = revision

    def compact(self, client):
        revision = self.acknowledged
        try:
            client.call("kv/compaction", revision=revision)
        except Refused as error:
            if "has been compacted" not in str(error):
                raise
        self.compacted = revision

    def check_range(self, client, serializable=False, revision=0):
        """Compares all keys with the history, and returns the revision of the member."""
        acknowledged = self.acknowledged
        response = client.call("kv/range", serializable=serializable, revision=revision, **PREFIX)
        current = revision_of(response)
        if current not in self.states:
            raise Wrong(f"{client.name} is at revision {current}, which was never written")
        expected = sorted(self.states[revision or current].values())
        found = [record(kv) for kv in response.get("kvs", [])]
        expect(f"range at {client.name}, revision {revision or current}", found, expected)
        if not serializable and current < acknowledged:
            raise Lost(f"{client.name} reads revision {current} after {acknowledged} was acknowledged")
        return current

    def check_history(self, client, last):
        """Compares the events of a watch up to revision `last` with the history."""
        first = self.compacted + 1
        expected = [event for revision in range(first, last + 1) for event in self.events[revision]]
        found = []
        with contextlib.closing(client.stream("watch", create_request={"start_revision": first, **PREFIX})) as watch:
            while len(found) < len(expected):
                response = next(watch)
                if response.get("canceled"):
                    raise Refused(f"{client.name} has cancelled a watch: {response}")
                found += [(event.get("type", "PUT"), record(event["kv"])) for event in response.get("events", [])]
                expect(f"watch at {client.name}", found[: len(expected)], expected[: len(found)])

    def check_any(self, client, rng):
        """Checks one random read."""
        kind = rng.randrange(5)
        if kind == 0:
            self.check_history(client, self.acknowledged)
        else:
            old = rng.randint(self.compacted, self.acknowledged)
            self.check_range(client, serializable=kind > 2, revision=old if kind % 2 else 0)

    def check_all(self, client, is_backup=False):
        """Checks all tables of a member, while no writes are sent. A backup may lack the latest ones."""
        last = self.check_range(client, serializable=is_backup)
        if last >= self.compacted:
            self.check_range(client, serializable=is_backup, revision=self.compacted)
            self.check_history(client, last)
        leased = sorted(key for key, *_, lease in self.states[last].values() if lease)
        lease = client.call("lease/timetolive", ID=LEASE, keys=True)
        expect(f"lease at {client.name}", lease.get("grantedTTL"), "3600")
        expect(f"keys of the lease at {client.name}", sorted(map(base64.b64decode, lease.get("keys", []))), leased)
        expect(f"user at {client.name}", client.call("auth/user/get", name=USER).get("roles"), [ROLE])
        permissions = client.call("auth/role/get", role=ROLE).get("perm")
        expect(f"role at {client.name}", permissions, [{name: encode(key) for name, key in PREFIX.items()}])
