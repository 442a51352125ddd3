"""Cases for the JSON gateway: curl sends the same request to both servers, and the responses are
compared.

etcd before 3.6 has an older gateway. If the reference is such an etcd, `as_newer` converts its
responses to those of the newer gateway. The field `error`, which repeats `message` for older
clients, may be missing on either side, and so may `grpc_code` and `http_code` in the error of a
stream. Everything else must be equal.
"""

import base64
import json
import re
import subprocess

TIME_LIMIT = 30
# Numbers that differ between servers. JSON encodes them as strings and omits zeros.
NUMBERS = r'"(raft_term|raftTerm|raftIndex|raftAppliedIndex|dbSize|dbSizeInUse)":"[1-9]\d*"'


def b64(text):
    return base64.b64encode(text.encode()).decode()


def curl(url, body, extra=(), seconds=TIME_LIMIT):
    """Sends a request. Returns its status, content type and body. A stream is ended after
    `seconds`."""
    argv = ["curl", "-s", "-N", "-m", str(seconds), "-w", "\n%{http_code} %{content_type}", *extra, url]
    if body is not None:
        argv += ["-d", body]
    out = subprocess.run(argv, check=False, capture_output=True, text=True, timeout=TIME_LIMIT + 5)
    text, _, last = out.stdout.rpartition("\n")
    status, _, kind = last.partition(" ")
    return int(status or 0), kind, text


def read_stream(url, body, extra, messages):
    """Reads an endless stream for a second, and again for longer if it had too few messages."""
    for seconds in (1, 5, TIME_LIMIT):
        status, kind, text = curl(url, body, extra, seconds)
        if text.count("\n") >= messages:
            break
    return status, kind, text


def as_newer(status, kind, text):
    """Converts a response of an older etcd to that of etcd 3.6 and later."""
    if status == 404 and text.strip() == "Not Found":
        return 404, "application/json", '{"code":5,"message":"Not Found"}'
    if status == 405:
        return 501, "application/json", '{"code":12,"message":"Method Not Allowed"}'
    try:
        answer = json.loads(text)
    except ValueError:
        return status, kind, text
    # Older versions had a separate HTTP status for FailedPrecondition.
    if isinstance(answer, dict) and answer.get("code") == 9:
        return 400, kind, text
    return status, kind, text


def canonical(line, quiet):
    """Returns a line of JSON with sorted keys, so that the order of the fields does not matter."""
    try:
        answer = json.loads(line)
    except ValueError:
        return line
    if isinstance(answer, dict) and "code" in answer:
        if answer.get("error") == answer.get("message"):
            answer.pop("error", None)
        if quiet:
            answer.pop("message", None)
    error = answer.get("error") if isinstance(answer, dict) else None
    if isinstance(error, dict) and error.get("grpc_code") == error.get("code"):
        error.pop("grpc_code", None)
        error.pop("http_code", None)
    text = json.dumps(answer, sort_keys=True, separators=(",", ":"))
    return re.sub(NUMBERS, r'"\1":"<number>"', text)


def post(t, path, body=None, quiet=False, raw=None, extra=(), messages=0):
    """Sends a request to both servers. quiet: ignores the text of errors; raw: sends a body that is
    not JSON; messages: the number to wait for, if the response is an endless stream."""
    text = raw if raw is not None else json.dumps(body if body is not None else {})

    def one(side):
        url = "http://" + t.fill(side, "{EP1}") + path
        status, kind, answer = read_stream(url, text, extra, messages) if messages else curl(url, text, extra)
        if side == 0 and t.runner.versions[0] < (3, 6):
            status, kind, answer = as_newer(status, kind, answer)
        lines = [canonical(line, quiet) for line in answer.splitlines()]
        return f"{status} {kind}\n" + "\n".join(lines)

    for side, answer in enumerate(t.both(one)):
        t.write(side, f"$ curl {path} -d {text!r} {' '.join(extra)}".rstrip(), answer)


def header(t, path, extra, names):
    """Compares the named headers of a response, in any letter case and order."""
    def one(side):
        url = "http://" + t.fill(side, "{EP1}") + path
        out = subprocess.run(["curl", "-s", "-i", "-m", str(TIME_LIMIT), *extra, url],
                             check=False, capture_output=True, text=True, timeout=TIME_LIMIT + 5)
        head = out.stdout.replace("\r", "").split("\n\n")[0].splitlines()
        found = sorted(line.lower() for line in head[1:] if line.split(":")[0].lower() in names)
        return "\n".join([" ".join(head[0].split()[:2]), *found])

    for side, answer in enumerate(t.both(one)):
        t.write(side, f"$ curl -i {path} {' '.join(extra)}".rstrip(), answer)


def register(case):
    @case("gateway/kv", once=True)
    def _(t):
        post(t, "/v3/kv/put", {"key": b64("a"), "value": b64("1")})
        post(t, "/v3/kv/put", {"key": b64("a"), "value": b64("2"), "prev_kv": True})
        post(t, "/v3/kv/put", {"key": b64("b"), "value": ""})
        post(t, "/v3/kv/range", {"key": b64("a")})
        post(t, "/v3/kv/range", {"key": b64("a"), "range_end": b64("z"), "limit": "1"})
        post(t, "/v3/kv/range", {"key": b64("a"), "rangeEnd": b64("z"), "sortOrder": "DESCEND", "sort_target": "MOD"})
        post(t, "/v3/kv/range", {"key": b64("a"), "range_end": b64("z"), "sort_order": 2, "keys_only": True})
        post(t, "/v3/kv/range", {"key": b64("a"), "range_end": b64("z"), "count_only": True, "nonsense": [1]})
        post(t, "/v3/kv/range", {"key": b64("none")})
        post(t, "/v3/kv/range", {"key": b64("a"), "revision": t.R + 1, "serializable": True})
        post(t, "/v3/kv/deleterange", {"key": b64("a"), "prev_kv": True})
        post(t, "/v3/kv/deleterange", {"key": b64("a")})
        post(t, "/v3beta/kv/range", {"key": b64("b")})

    @case("gateway/txn", once=True)
    def _(t):
        post(t, "/v3/kv/put", {"key": b64("a"), "value": b64("1")})
        post(t, "/v3/kv/txn", {
            "compare": [{"key": b64("a"), "target": "VALUE", "result": "EQUAL", "value": b64("1")},
                        {"key": b64("a"), "target": "MOD", "result": "GREATER", "mod_revision": "0"}],
            "success": [{"request_put": {"key": b64("b"), "value": b64("2")}},
                        {"requestRange": {"key": b64("a"), "range_end": b64("z")}},
                        {"request_delete_range": {"key": b64("none")}}]})
        post(t, "/v3/kv/txn", {
            "compare": [{"key": b64("a"), "target": 0, "result": 3, "version": 1}],
            "success": [],
            "failure": [{"request_txn": {"success": [{"request_range": {"key": b64("b")}}]}}]})
        post(t, "/v3/kv/txn", {})
        post(t, "/v3/kv/txn", {"success": [{"request_put": {"key": b64("a")}}, {"request_put": {"key": b64("a")}}]})
        post(t, "/v3/kv/txn", {"success": [{"request_put": {}}]})

    @case("gateway/errors", fresh=True, once=True)
    def _(t):
        post(t, "/v3/kv/range", {})
        post(t, "/v3/kv/put", {"key": b64("a"), "lease": "9"})
        post(t, "/v3/kv/put", {"key": b64("none"), "ignore_value": True})
        post(t, "/v3/kv/range", {"key": b64("a"), "revision": 999})
        post(t, "/v3/kv/range", {"key": b64("a"), "sort_order": 77})
        post(t, "/v3/kv/compaction", {"revision": 999})
        post(t, "/v3/kv/put", {"key": b64("a"), "value": b64("1")})
        post(t, "/v3/kv/put", {"key": b64("a"), "value": b64("2")})
        post(t, "/v3/kv/compaction", {"revision": 3})
        post(t, "/v3/kv/range", {"key": b64("a"), "revision": 2})
        post(t, "/v3/lease/revoke", {"ID": 12345})
        post(t, "/v3/lease/grant", {"TTL": "9000000001"})
        post(t, "/v3/cluster/member/remove", {"ID": 1})
        post(t, "/v3/cluster/member/add", {"peerURLs": ["nonsense"]})
        post(t, "/v3/maintenance/transfer-leadership", {"targetID": 1})
        post(t, "/v3/kv/nothing", {})
        post(t, "/v3/", {})

    @case("gateway/bad bodies", once=True)
    def _(t):
        # The texts of parser errors differ even between builds of etcd.
        for raw in ("{", '{"key":', "x", '{"key":"!"}', '{"key":1}', '{"limit":"x"}', '{"key" "a"}', "[]", '"a"',
                    '{"key":"YQ==","limit":1.5}', '{"serializable":"yes"}', '{"key":"YQ==","sort_order":[]}'):
            post(t, "/v3/kv/range", raw=raw, quiet=True)
        post(t, "/v3/kv/range", raw="")
        post(t, "/v3/kv/range", raw='{"key":"YQ=="} trailing')
        post(t, "/v3/kv/range", raw='{"key":null,"limit":null}')

    @case("gateway/lease", fresh=True, once=True)
    def _(t):
        post(t, "/v3/lease/grant", {"TTL": "600", "ID": "77"})
        post(t, "/v3/lease/grant", {"TTL": 600, "ID": 77})
        post(t, "/v3/kv/put", {"key": b64("k"), "lease": 77})
        post(t, "/v3/lease/leases", {})
        post(t, "/v3/kv/lease/leases", {})
        post(t, "/v3/lease/timetolive", {"ID": 78, "keys": True})
        post(t, "/v3/lease/keepalive", raw='{"ID":"77"}{"ID":78} ')
        post(t, "/v3/lease/keepalive", {})
        post(t, "/v3/kv/lease/revoke", {"ID": 77})
        post(t, "/v3/kv/range", {"key": b64("k")})

    @case("gateway/lock and election", fresh=True, once=True)
    def _(t):
        post(t, "/v3/lease/grant", {"TTL": 600, "ID": 77})
        post(t, "/v3/lease/grant", {"TTL": 600, "ID": 78})
        post(t, "/v3/lock/lock", {"name": b64("m"), "lease": 77})
        post(t, "/v3/lock/lock", {"name": b64("m"), "lease": 77})
        post(t, "/v3/lock/lock", {"name": b64("m"), "lease": 79})
        post(t, "/v3/lock/unlock", {"key": b64("m/4d")})
        post(t, "/v3/lock/unlock", {"key": b64("m/4d")})
        post(t, "/v3/lock/unlock", {})
        post(t, "/v3/election/leader", {"name": b64("e")})
        post(t, "/v3/election/campaign", {"name": b64("e"), "lease": 77, "value": b64("one")})
        post(t, "/v3/election/leader", {"name": b64("e")})
        post(t, "/v3/election/observe", {"name": b64("e")}, messages=1)
        leader = {"name": b64("e"), "key": b64("e/4d"), "rev": "3", "lease": "77"}
        post(t, "/v3/kv/range", {"key": b64("e/"), "range_end": b64("e0")})
        post(t, "/v3/election/proclaim", {"leader": {**leader, "rev": t.R + 3}, "value": b64("two")})
        post(t, "/v3/election/proclaim", {"leader": {**leader, "rev": 1}, "value": b64("no")})
        post(t, "/v3/election/proclaim", {})
        post(t, "/v3/election/resign", {"leader": {**leader, "rev": t.R + 3}})
        post(t, "/v3/election/resign", {"leader": {**leader, "rev": 1}})
        post(t, "/v3/election/resign", {})
        post(t, "/v3/election/leader", {"name": b64("e")})

    @case("gateway/watch", once=True)
    def _(t):
        post(t, "/v3/kv/put", {"key": b64("a"), "value": b64("1")})
        post(t, "/v3/kv/put", {"key": b64("a"), "value": b64("2"), "lease": 0})
        post(t, "/v3/kv/deleterange", {"key": b64("a")})
        first = {"key": b64("a"), "start_revision": t.R + 1}
        post(t, "/v3/watch", {"create_request": first}, messages=2)
        post(t, "/v3/watch", {"create_request": {**first, "prev_kv": True, "filters": ["NODELETE"]}}, messages=2)
        post(t, "/v3/watch", {"create_request": {"key": b64("b"), "range_end": b64("a")}}, messages=1)
        post(t, "/v3/watch", {"create_request": {**first, "watch_id": 7}}, messages=2)

    @case("gateway/cluster and maintenance", fresh=True, once=True)
    def _(t):
        post(t, "/v3/cluster/member/list", {})
        post(t, "/v3/cluster/member/list", {"linearizable": True})
        post(t, "/v3/maintenance/alarm", {})
        post(t, "/v3/maintenance/alarm", {"action": "ACTIVATE", "memberID": 1, "alarm": "NOSPACE"})
        post(t, "/v3/maintenance/alarm", {"action": 2, "memberID": "1", "alarm": 1})
        post(t, "/v3/kv/put", {"key": b64("a"), "value": b64("1")})
        post(t, "/v3/maintenance/defragment", {})

    @case("gateway/headers and methods", once=True)
    def _(t):
        names = {"content-type", "grpc-metadata-content-type", "access-control-allow-origin",
                 "access-control-allow-methods", "access-control-allow-headers", "allow"}
        header(t, "/v3/kv/range", ["-d", '{"key":"YQ=="}'], names)
        header(t, "/v3/kv/range", ["-d", "{}"], names)
        header(t, "/v3/kv/range", ["-X", "OPTIONS"], names)
        header(t, "/nothing", [], names)
        post(t, "/v3/kv/range", extra=["-X", "GET"])
        post(t, "/v3/kv/range", extra=["-X", "PUT"])
        post(t, "/v3/kv/range", {"key": b64("a")}, extra=["-H", "Content-Type: text/plain"])
        post(t, "/v3/kv/range", {"key": b64("a")}, extra=["-H", "Grpc-Metadata-hasleader: true"])
        post(t, "/v3/kv/range", {"key": b64("a")}, extra=["-H", "Grpc-Timeout: nonsense"], quiet=True)
