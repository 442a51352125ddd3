"""Object stores on the loopback interface, each with its URL and explicit credentials."""

import base64
import email.utils
import hmac
import http.server
import json
import sys
import threading
import time
import urllib.parse
import urllib.request
from xml.sax.saxutils import escape

from launcher import CLIENTS, Broken, Process
from ports import free_port

SECRET = "c2VjcmV0LW9mLXRoZS10ZXN0"


def eventually(what, condition, seconds=120):
    """Returns the first true result of `condition`. Errors of connections count as false."""
    end, error = time.monotonic() + seconds, None
    while time.monotonic() < end:
        try:
            if result := condition():
                return result
        except OSError as caught:
            error = caught
        time.sleep(0.3)
    raise Broken(f"not in time: {what} ({error})")


def send(url, method, headers=None):
    request = urllib.request.Request(url, method=method, headers=headers or {})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10):
        return True


class SeaweedFS(Process):
    """A real server with the API of S3, which checks signatures."""

    def __init__(self, directory):
        names = ("master", "volume", "filer", "s3")
        ports = {f"{name}.port{kind}": free_port() for name in names for kind in ("", ".grpc")}
        credentials = [{"accessKey": "backups", "secretKey": SECRET}]
        identity = {"name": "backups", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        (directory / "weed").mkdir()
        flags = ["-dir=weed", "-ip=127.0.0.1", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-volume.max=100"]
        flags += ["-master.telemetry=false", "-master.volumeSizeLimitMB=1024", "-volume.preStopSeconds=0"]
        flags += [f"-{name}={port}" for name, port in ports.items()]
        super().__init__(directory, "seaweedfs", [CLIENTS / "seaweedfs/bin/weed", "server", *flags])
        self.filer, self.endpoint = (f"http://127.0.0.1:{ports[f'{name}.port']}" for name in ("filer", "s3"))
        self.credentials = {"AWS_ACCESS_KEY_ID": "backups", "AWS_SECRET_ACCESS_KEY": SECRET}

    def start(self):
        super().start()
        eventually("SeaweedFS creates a bucket", lambda: send(f"{self.filer}/buckets/bucket/", "POST"))
        eventually("SeaweedFS serves S3", lambda: send(f"{self.endpoint}/status", "GET"))
        return self

    def url(self, path):
        return f"s3://bucket/{path}?endpoint={self.endpoint}"


class Azurite(Process):
    """Microsoft's emulator of Azure Blob Storage."""

    def __init__(self, directory):
        port = free_port()
        flags = ["--blobHost=127.0.0.1", f"--blobPort={port}", "--inMemoryPersistence", "--disableTelemetry"]
        program = CLIENTS / "azurite/node_modules/.bin/azurite-blob"
        super().__init__(directory, "azurite", [program, *flags, "--skipApiVersionCheck", "--silent"])
        self.variables["AZURITE_ACCOUNTS"] = f"backups:{SECRET}"
        self.endpoint = f"http://127.0.0.1:{port}/backups"
        self.credentials = {"AZURE_STORAGE_ACCOUNT": "backups", "AZURE_STORAGE_KEY": SECRET}

    def start(self):
        super().start()
        headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
        lines = [f"{name}:{value}" for name, value in headers.items()]
        text = "\n".join(["PUT", *[""] * 11, *lines, "/backups/backups/bucket", "restype:container"])
        signature = base64.b64encode(hmac.digest(base64.b64decode(SECRET), text.encode(), "sha256")).decode()
        headers["Authorization"] = f"SharedKey backups:{signature}"
        url = f"{self.endpoint}/bucket?restype=container"
        eventually("Azurite creates a container", lambda: send(url, "PUT", headers))
        return self

    def url(self, path):
        return f"az://bucket/{path}?endpoint={self.endpoint}"


class GoogleMock(http.server.ThreadingHTTPServer):
    """The part of the XML API of Google Cloud Storage that a backup uses. Pages have two names.

    Each status in `failures` answers one write, and errors repeat the credential of their request.
    Each status in `page_failures` answers one request for a later page, except for 200.
    """

    def __init__(self, _directory=None):
        super().__init__(("127.0.0.1", 0), GoogleHandler)
        self.files, self.failures, self.requests, self.lock = {}, [], 0, threading.Lock()
        self.credentials = {"GOOGLE_BEARER_TOKEN": SECRET}
        self.page_failures: list[int] = []

    def __enter__(self):
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def handle_error(self, request, client_address):
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)

    def url(self, path):
        return f"gs://bucket/{path}?endpoint=http://127.0.0.1:{self.server_port}"


class GoogleHandler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def handle_request(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        with self.server.lock:
            self.server.requests += 1
            status, content = self.answer(body)
        if status >= 400:
            token = self.headers["authorization"]
            content = f"<Error><Code>Status{status}</Code><Details>{token}</Details></Error>".encode()
        self.send_response(status)
        self.send_header("content-length", str(len(content)))
        self.send_header("etag", '"1"')
        self.send_header("last-modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_DELETE = handle_request

    def answer(self, body):
        url, files = urllib.parse.urlsplit(self.path), self.server.files
        name = urllib.parse.unquote(url.path).removeprefix("/bucket").lstrip("/")
        if self.headers["authorization"] != f"Bearer {SECRET}":
            return 401, b""
        if self.command == "PUT":
            if self.server.failures:
                return self.server.failures.pop(), b""
            if name in files and self.headers["x-goog-if-generation-match"] == "0":
                return 412, b""
            files[name] = body
            return 200, b""
        failures = self.server.page_failures
        if "continuation-token" in url.query and failures and (status := failures.pop()) != 200:
            return status, b""
        if not name:
            return 200, self.page(dict(urllib.parse.parse_qsl(url.query))).encode()
        if name not in files:
            return 404, b""
        if self.command == "DELETE":
            del files[name]
            return 204, b""
        return 200, files[name]

    def page(self, query):
        after = query.get("continuation-token") or query.get("start-after", "")
        names = sorted(name for name in self.server.files if name.startswith(query["prefix"]) and name > after)
        about = "<Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>"
        entries = "".join(f"<Contents><Key>{escape(name)}</Key>{about}</Contents>" for name in names[:2])
        token = f"<NextContinuationToken>{escape(names[1])}</NextContinuationToken>" if names[2:] else ""
        return f"<ListBucketResult>{entries}{token}</ListBucketResult>"
