"""Client for the JSON gateway that needs only Python's standard library."""

import base64
import http.client
import itertools
import json
import os
import threading
import time

ENDPOINTS = os.environ.get("ETCDCTL_ENDPOINTS", "127.0.0.1:2379").split(",")
PAUSE = 0.1
# Statuses of a member that is overloaded, stops, or has no leader.
TRANSIENT = (408, 429, 499, 503, 504)
# Keeps bytes that are not UTF-8, which any other client may write.
BINARY = "surrogateescape"


def post(path, body, timeout):
    """Sends a request to the first endpoint. If that fails, the next request goes to another one."""
    endpoint = ENDPOINTS[0]
    connection = http.client.HTTPConnection(endpoint.removeprefix("http://"), timeout=timeout)
    try:
        # With this header, a member without a leader returns an error instead of waiting.
        headers = {"Grpc-Metadata-hasleader": "true"}
        connection.request("POST", f"/v3/{path}", json.dumps(body), headers)
        response = connection.getresponse()
    except OSError:
        move_to_end(endpoint)
        raise
    if response.status in TRANSIENT:
        move_to_end(endpoint)
    return response


def move_to_end(endpoint):
    """Makes an endpoint the last choice. Several threads may report the same failure."""
    ENDPOINTS[:] = sorted(ENDPOINTS, key=lambda other: other == endpoint)


def ask(path, body, accepted=(200,)):
    """Repeats a request until it gets a response. A lost response does not show whether a write was
    applied, so requests must be safe to repeat and to arrive late."""
    for attempt in itertools.count(1):
        try:
            with post(path, body, timeout=2) as response:
                answer = json.load(response)
            ask.answered = True
            if response.status in accepted:
                return answer
            # A full store has the status of an overload, and may need an operator.
            if response.status not in TRANSIENT or answer.get("message", "").endswith("space exceeded"):
                raise SystemExit(answer["message"])
        except (OSError, http.client.HTTPException, ValueError) as error:
            if not ask.answered and attempt >= len(ENDPOINTS):
                raise SystemExit(f"nobody answers at {', '.join(ENDPOINTS)}: {error}") from None
        time.sleep(PAUSE)


ask.answered = False


def coded(text):
    """Encodes a key or value in base64, as the gateway requires."""
    return base64.b64encode(text.encode(errors=BINARY)).decode()


def prefixed(prefix, **options):
    """Returns a range request for all keys with a prefix."""
    end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
    return {"key": coded(prefix), "range_end": coded(end), **options}


def pair(found):
    """Decodes a key-value pair. The gateway omits fields that are zero."""
    texts = {name: base64.b64decode(found.get(name, "")).decode(errors=BINARY) for name in ("key", "value")}
    numbers = ("create_revision", "mod_revision", "version", "lease")
    return texts | {name: int(found.get(name, 0)) for name in numbers}


def read(request):
    """Returns the pairs in a range, and the revision of the read."""
    answer = ask("kv/range", request)
    return [pair(found) for found in answer.get("kvs", [])], int(answer["header"]["revision"])


def equal(key, target, number):
    """Returns the condition that a field of a key has this value. A missing key has zeros."""
    return {"key": coded(key), "target": target.upper().removesuffix("_REVISION"), target: number}


def put(key, value, lease=0):
    return {"request_put": {"key": coded(key), "value": coded(value), "lease": lease}}


def get(key):
    return {"request_range": {"key": coded(key)}}


def delete(key):
    return {"request_delete_range": {"key": coded(key)}}


def txn(compare, success, failure=()):
    """Runs `success` if all conditions hold, otherwise `failure`. Returns whether they held, the
    pairs that the last read returned, and the revision."""
    request = {"compare": compare, "success": success, "failure": list(failure)}
    answer = ask("kv/txn", request)
    last = (answer.get("responses") or [{}])[-1].get("response_range", {})
    found = [pair(one) for one in last.get("kvs", [])]
    return answer.get("succeeded", False), found, int(answer["header"]["revision"])


def changes(prefix, revision):
    """Yields each change after a revision: `put` or `gone`, and the pair. Ends if some of the
    requested changes were compacted."""
    while True:
        try:
            request = prefixed(prefix, start_revision=revision + 1)
            # After a timeout the connection may be dead, so the next one continues after the last
            # received change.
            with post("watch", {"create_request": request}, timeout=10) as stream:
                for line in stream:
                    answer = json.loads(line)["result"]
                    if answer.get("canceled"):
                        return
                    for event in answer.get("events", []):
                        found = pair(event["kv"])
                        yield "gone" if event.get("type") == "DELETE" else "put", found
                        revision = found["mod_revision"]
        except (OSError, http.client.HTTPException, ValueError, KeyError):
            pass
        time.sleep(PAUSE)


def follow(prefix):
    """Yields all pairs with a prefix as a dictionary by key, and again after each change."""
    while True:
        found, revision = read(prefixed(prefix))
        known = {one["key"]: one for one in found}
        yield dict(known)
        for kind, one in changes(prefix, revision):
            if kind == "put":
                known[one["key"]] = one
            else:
                known.pop(one["key"], None)
            yield dict(known)


class Lease:
    """Keys written with a lease are deleted when the lease is no longer renewed. This is how other
    clients detect that a process has died."""

    def __init__(self, seconds, renewed=True):
        # Counted from before the request, so that the lease ends here before it ends on the server.
        asked = time.monotonic()
        granted = ask("lease/grant", {"TTL": seconds})
        self.id, self.seconds = int(granted["ID"]), int(granted["TTL"])
        self.ends = asked + self.seconds
        if renewed:
            threading.Thread(target=self.keep, daemon=True).start()

    def is_alive(self):
        return time.monotonic() < self.ends

    def keep(self):
        while self.is_alive():
            time.sleep(self.seconds / 3)
            asked = time.monotonic()
            answer = ask("lease/keepalive", {"ID": self.id})
            if int(answer["result"].get("TTL", 0)) == 0:
                self.ends = asked
            elif self.ends > asked:
                self.ends = asked + self.seconds

    def end(self):
        """Revokes the lease, which deletes all its keys immediately."""
        self.ends = 0
        # 404: the lease has expired, or the response to a first attempt was lost.
        ask("lease/revoke", {"ID": self.id}, accepted=(200, 404))
