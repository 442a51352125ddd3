"""Submits jobs to the scheduler through the JSON gateway, with Python's standard library only."""

import base64
import http.client
import itertools
import json
import time
import urllib.error
import urllib.request

RETRY_SECONDS = 120
TEMPORARY_STATUSES = (408, 429, 499, 500, 503, 504)


def encode(text):
    return base64.b64encode(text.encode()).decode()


class Jobs:
    """The jobs below a prefix."""

    def __init__(self, endpoints, prefix):
        self.endpoints = itertools.cycle(endpoints)
        self.directory = f"{prefix}jobs"

    def submit(self, name, text):
        """Stores a job unless its name is taken. Returns whether the job has this input."""
        key, value = encode(f"{self.directory}/{name}"), encode(text)
        request = {
            "compare": [{"key": key, "target": "CREATE", "create_revision": 0}],
            "success": [{"request_put": {"key": key, "value": value}}],
            "failure": [{"request_range": {"key": key}}],
        }
        reply = self.call("kv/txn", request)
        if reply.get("succeeded"):
            return True
        # The condition also fails if an earlier attempt was applied and its response was lost.
        return reply["responses"][0]["response_range"]["kvs"][0].get("value", "") == value

    def inputs(self):
        """Returns the inputs of all jobs, ordered by name."""
        request = {"key": encode(f"{self.directory}/"), "range_end": encode(f"{self.directory}0")}
        found = self.call("kv/range", request).get("kvs", [])
        return [base64.b64decode(job.get("value", "")).decode() for job in found]

    def call(self, path, request):
        """Sends an idempotent request to one member after the other until it succeeds."""
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            url = f"{next(self.endpoints)}/v3/{path}"
            try:
                with urllib.request.urlopen(url, json.dumps(request).encode(), timeout=3) as reply:
                    return json.load(reply)
            except (OSError, http.client.HTTPException) as error:
                has_status = isinstance(error, urllib.error.HTTPError)
                is_final = has_status and error.code not in TEMPORARY_STATUSES
                if is_final or time.monotonic() > deadline:
                    raise
            time.sleep(0.1)
