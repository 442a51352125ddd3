"""Runs three members with TLS and users, optionally behind a proxy, and kills their leader.

Members, proxies and certificates use one directory, which the caller removes. All processes listen on
loopback, and `close` ends them.
"""
import base64
import json
import os
import pathlib
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1]))
from launcher import Broken, Member, Process, form_cluster
from ports import free_port

ROOT_PASSWORD = "root's own"
APP_PASSWORD = "one for the app"
EXTENSIONS = """
[ca]
basicConstraints = critical, CA:true
keyUsage = critical, keyCertSign
[server]
basicConstraints = critical, CA:false
extendedKeyUsage = serverAuth, clientAuth
subjectAltName = DNS:localhost, IP:127.0.0.1
"""


def make_certificates(directory):
    """Creates `ca.crt`, `server.crt` for members and proxies, and `proxy.crt`, which proxies send to
    members."""
    if not shutil.which("openssl"):
        raise Broken("openssl is missing: apt-get install openssl")

    def openssl(*argv):
        made = subprocess.run(["openssl", *argv], cwd=directory, capture_output=True, text=True, check=False)
        if made.returncode:
            raise Broken(f"openssl {argv[0]}: {made.stderr}")

    (directory / "extensions").write_text(EXTENSIONS)
    curve = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    # The proxy's certificate has no common name, because members would treat it as a user name.
    for name, subject in (("ca", "/CN=ca"), ("server", "/CN=server"), ("proxy", "/O=proxy")):
        openssl("req", "-new", *curve, "-subj", subject, "-keyout", f"{name}.key", "-out", f"{name}.csr")
    own = ["-signkey", "ca.key"]
    signed = ["-CA", "ca.crt", "-CAkey", "ca.key", "-set_serial", "2"]
    for name, by, kind in (("ca", own, "ca"), ("server", signed, "server"), ("proxy", signed, "server")):
        openssl("x509", "-req", "-in", f"{name}.csr", *by, "-days", "9", "-extfile", "extensions",
                "-extensions", kind, "-out", f"{name}.crt")
    # Keys that sign tokens.
    openssl("ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", "token.key")
    openssl("ec", "-in", "token.key", "-pubout", "-out", "token.pub")


class Cluster:
    """Starts the members, enables authentication, and provides the URLs for clients."""

    def __init__(self, binary, directory, prefixes, signed):
        self.directory = directory
        make_certificates(directory)
        tokens = "jwt,pub-key=token.pub,priv-key=token.key,sign-method=ES256,ttl=10m" if signed else "simple"
        self.trusted = ssl.create_default_context(cafile=str(directory / "ca.crt"))
        flags = ["--cert-file=server.crt", "--key-file=server.key",
                 "--peer-cert-file=server.crt", "--peer-key-file=server.key", "--peer-trusted-ca-file=ca.crt",
                 "--peer-client-cert-auth", f"--auth-token={tokens}", "--watch-progress-notify-interval=1s"]
        self.members = {name: Member(binary, directory, name, flags, schemes=("https", "https"))
                        for name in ("m1", "m2", "m3")}
        self.urls = {name: member.url for name, member in self.members.items()}
        self.proxy, self.killed, self.ids = None, None, {}
        self.users, self.token = False, None
        form_cluster(list(self.members.values()))
        try:
            for member in self.members.values():
                member.start()
            self.until_all_answer()
            self.until("the members are known", self.leader)
            self.turn_users_on(prefixes)
        except BaseException:
            self.close()
            raise

    def ask(self, member, path, body, seconds=5):
        """Calls the JSON gateway, as root once authentication is enabled."""
        if self.users and not self.token and path != "auth/authenticate":
            root = {"name": "root", "password": ROOT_PASSWORD}
            self.token = self.ask(member, "auth/authenticate", root)["token"]
        headers = {"Authorization": self.token} if self.token else {}
        url, sent = f"{self.urls[member]}/v3/{path}", json.dumps(body).encode()
        request = urllib.request.Request(url, sent, headers)
        with urllib.request.urlopen(request, timeout=seconds, context=self.trusted) as answer:
            return json.load(answer)

    def until(self, what, asked, seconds=30):
        """Repeats a call until its result is true. Errors count as false."""
        end, refused = time.monotonic() + seconds, None
        while time.monotonic() < end:
            try:
                if found := asked():
                    return found
            except urllib.error.HTTPError as error:
                refused = error.read().decode(errors="replace")
                if "token" in refused or "revision of auth store" in refused:
                    self.token = None
            except (OSError, ValueError) as error:
                refused = error
            self.check()
            time.sleep(0.1)
        raise Broken(f"{what}: not in {seconds} seconds; the last refusal: {refused}")

    def until_all_answer(self):
        def leaders():
            seen = {self.ask(name, "maintenance/status", {}).get("leader", "0") for name in self.urls}
            return len(seen) == 1 and seen != {"0"}
        self.until("all members know one leader", leaders)

    def turn_users_on(self, prefixes):
        encoded = lambda text: base64.b64encode(text.encode()).decode()
        ask = lambda path, **body: self.ask("m1", f"auth/{path}", body)
        ask("user/add", name="root", password=ROOT_PASSWORD)
        ask("user/add", name="app", password=APP_PASSWORD)
        ask("role/add", name="root")
        ask("role/add", name="app")
        for prefix in prefixes:
            end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
            ask("role/grant", name="app", perm={
                "permType": "READWRITE", "key": encoded(prefix), "range_end": encoded(end)})
        ask("user/grant", user="root", role="root")
        ask("user/grant", user="app", role="app")
        ask("enable")
        self.users = True

    def put_before(self, binary, kind):
        """Starts a proxy and returns its URL, which clients use from now on."""
        address = f"127.0.0.1:{free_port()}"
        argv = [binary, kind, "start", f"--listen-addr={address}", f"--endpoints={','.join(self.urls.values())}"]
        if kind == "grpc-proxy":
            argv += ["--cacert=ca.crt", "--cert=proxy.crt", "--key=proxy.key", "--cert-file=server.crt", "--key-file=server.key",
                     f"--advertise-client-url=https://{address}", "--data-dir=proxy"]
        else:
            # The gateway retries a restarted member soon.
            argv += ["--retry-delay=1s"]
        self.proxy = Process(self.directory, kind, argv).start()

        def listens():
            with socket.create_connection(address.split(":"), timeout=1):
                return True
        self.until(f"the {kind} listens", listens)
        return [f"https://{address}"]

    def leader(self):
        """Returns the name of the leader, if all running members agree on it."""
        alive = [name for name in self.urls if name != self.killed]
        answers = {name: self.ask(name, "maintenance/status", {}) for name in alive}
        ids = {answer["header"]["member_id"]: name for name, answer in answers.items()}
        seen = {answer.get("leader", "0") for answer in answers.values()}
        self.ids = {name: number for number, name in ids.items()}
        return ids.get(seen.pop()) if len(seen) == 1 else None

    def kill_leader(self, spared):
        """Kills the leader with SIGKILL. If `spared` is the leader, it first transfers its
        leadership."""
        leader = self.until("a leader before the kill", self.leader)
        if leader == spared:
            transferee = next(name for name in self.urls if name != spared)
            self.ask(leader, "maintenance/transfer-leadership", {"targetID": self.ids[transferee]})
            leader = self.until("a leader that may die", lambda: (now := self.leader()) != spared and now)
        self.killed = leader
        self.members[leader].end(signal.SIGKILL)

    def suspend(self, member_id):
        """Stops a member with SIGSTOP for the rest of the run. Its connections stay open."""
        names = {number: name for name, number in self.ids.items()}
        if member_id not in names:
            raise Broken(f"no member has the id {member_id}")
        process = self.members[names[member_id]].process
        process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def bring_back(self):
        self.members[self.killed].start()
        self.killed = None
        self.until("all members know one leader again", self.leader)

    def check(self):
        """Raises an error if a process ended unexpectedly."""
        for process in [*self.members.values(), *([self.proxy] if self.proxy else [])]:
            process.check()

    def close(self):
        for process in [*([self.proxy] if self.proxy else []), *self.members.values()]:
            process.end(signal.SIGKILL)


def new_directory(parent, name):
    directory = pathlib.Path(parent) / name
    directory.mkdir(parents=True)
    return directory
