#!/usr/bin/env python3
"""Compares which clients a real etcd and fated accept over TLS, and which flags they reject.

Both servers receive the same requests from the same clients. A client that one accepts must be accepted by
the other, and flags that one rejects must be rejected by the other with the same message.

SERVERS lists the flags, VISITORS the certificates and options of etcdctl and curl, and REFUSED the invalid
flags. The exit code is 1 if a verdict differs.
"""
import argparse
import concurrent.futures
import datetime
import ipaddress
import itertools
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

from launcher import CLIENTS, ROOT, Broken, Member, environment

PYTHON = CLIENTS / "venv" / "bin" / "python"
if PYTHON.exists() and pathlib.Path(sys.prefix).resolve() != (CLIENTS / "venv").resolve():
    os.execv(PYTHON, [str(PYTHON), *sys.argv])

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from ports import free_port

# A second address of the machine. Kubernetes members listen on one besides loopback.
MACHINE = "127.0.0.2"
# Servers share a directory, so each has its own name.
NUMBERS = itertools.count(1)
DAY = datetime.timedelta(days=1)
NOW = datetime.datetime.now(datetime.UTC)
PEM = serialization.Encoding.PEM
TRADITIONAL = serialization.PrivateFormat.TraditionalOpenSSL
PKCS8 = serialization.PrivateFormat.PKCS8


class Authority:
    """A CA that writes its certificates into its directory."""

    def __init__(self, directory, name):
        self.directory, self.name = directory, name
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        self.certificate = self.sign(self.subject, self.key.public_key(), 1, (-1, 9), [], True)
        (directory / f"{name}.crt").write_bytes(self.certificate.public_bytes(PEM))

    def sign(self, subject, key, serial, days, hosts, is_ca):
        usage = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = (
            x509.CertificateBuilder().subject_name(subject).issuer_name(self.subject).public_key(key)
            .serial_number(serial).not_valid_before(NOW + days[0] * DAY).not_valid_after(NOW + days[1] * DAY)
            .add_extension(x509.BasicConstraints(is_ca, None), True)
        )
        if hosts:
            names = [x509.DNSName(h) if h[0].isalpha() else x509.IPAddress(ipaddress.ip_address(h)) for h in hosts]
            builder = builder.add_extension(x509.SubjectAlternativeName(names), False)
        if not is_ca:
            builder = builder.add_extension(x509.ExtendedKeyUsage(usage), False)
        return builder.sign(self.key, hashes.SHA256())

    def issue(self, name, serial=1000, days=(-1, 9), hosts=(), key=None, form=PKCS8, is_ca=False):
        key = key or ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        certificate = self.sign(subject, key.public_key(), serial, days, hosts, is_ca)
        (self.directory / f"{name}.crt").write_bytes(certificate.public_bytes(PEM))
        plain = serialization.NoEncryption()
        (self.directory / f"{name}.key").write_bytes(key.private_bytes(PEM, form, plain))

    def revoke(self, name, serials):
        builder = x509.CertificateRevocationListBuilder().issuer_name(self.subject)
        builder = builder.last_update(NOW - DAY).next_update(NOW + DAY)
        for serial in serials:
            revoked = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(NOW - DAY)
            builder = builder.add_revoked_certificate(revoked.build())
        signed = builder.sign(self.key, hashes.SHA256())
        (self.directory / name).write_bytes(signed.public_bytes(serialization.Encoding.DER))


def make_certificates(directory):
    hosts = ["localhost", "127.0.0.1", MACHINE]
    ca, other = Authority(directory, "ca"), Authority(directory, "other")
    ca.issue("server", hosts=hosts)
    ca.issue("rsa", hosts=hosts, key=rsa.generate_private_key(65537, 2048), form=TRADITIONAL)
    ca.issue("sec1", hosts=hosts, form=TRADITIONAL)
    ca.issue("good")
    ca.issue("named", hosts=["named.example"])
    ca.issue("late", days=(-9, -1))
    ca.issue("early", days=(1, 9))
    ca.issue("revoked", serial=77)
    ca.issue("accident", is_ca=True)
    other.issue("stranger")
    ca.revoke("list.crl", [77])
    # A self-signed certificate for all purposes, as many guides describe.
    alone = Authority(directory, "alone")
    alone.certificate = alone.sign(alone.subject, alone.key.public_key(), 5, (-1, 9), hosts, True)
    (directory / "alone.crt").write_bytes(alone.certificate.public_bytes(PEM))
    plain = serialization.NoEncryption()
    (directory / "alone.key").write_bytes(alone.key.private_bytes(PEM, PKCS8, plain))
    # Without an extensions file, older openssl versions create version 1 certificates.
    run = lambda *argv: subprocess.run(argv, cwd=directory, capture_output=True, check=False)
    key = ca.key.private_bytes(PEM, PKCS8, plain)
    (directory / "ca.key").write_bytes(key)
    run("openssl", "req", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=old", "-keyout", "old.key", "-out", "old.csr")
    run("openssl", "x509", "-req", "-in", "old.csr", "-CA", "ca.crt", "-CAkey", "ca.key", "-set_serial", "9",
        "-days", "9", "-out", "old.crt")


def pair(name, prefix=""):
    return [f"--{prefix}cert-file={name}.crt", f"--{prefix}key-file={name}.key"]


MUTUAL = [*pair("server"), "--client-cert-auth", "--trusted-ca-file=ca.crt"]
PEERS = [*pair("server", "peer-"), "--peer-client-cert-auth=true", "--peer-trusted-ca-file=ca.crt"]

# Flags besides names, URLs and directories.
SERVERS = {
    "a certificate": pair("server"),
    "a key in PKCS#1": pair("rsa"),
    "a key in SEC1": pair("sec1"),
    "certificates of clients": MUTUAL,
    "a list of revoked ones": [*MUTUAL, "--client-crl-file=list.crl"],
    "names of clients": [*MUTUAL, "--client-cert-allowed-hostname=named.example"],
    "one certificate for all": [*pair("alone"), "--client-cert-auth", "--trusted-ca-file=alone.crt"],
    "TLS 1.2": [*pair("rsa"), "--tls-max-version=TLS1.2", "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"],
    "TLS 1.3": [*MUTUAL, "--tls-min-version=TLS1.3"],
    "TLS 1.2 and certificates": [*MUTUAL, "--tls-max-version=TLS1.2"],
    "its own certificate": ["--auto-tls"],
}

# Clients: certificate, CA.
VISITORS = {
    "nobody": (None, "ca"),
    "good": ("good", "ca"),
    "named": ("named", "ca"),
    "late": ("late", "ca"),
    "early": ("early", "ca"),
    "revoked": ("revoked", "ca"),
    "accident": ("accident", "ca"),
    "old": ("old", "ca"),
    "stranger": ("stranger", "ca"),
    "distrustful": ("good", "other"),
    "trusting": ("good", None),
    "alone": ("alone", "alone"),
}

# Flags with which the server does not start, and a part of the message.
SECURE = ["--listen-client-urls=https://127.0.0.1:{port}", "--advertise-client-urls=https://127.0.0.1:{port}"]
REFUSED = [
    (SECURE, "TLS key/cert (--cert-file, --key-file) must be provided for client url"),
    (["--listen-peer-urls=https://127.0.0.1:{port}"], "KeyFile and CertFile are not presented"),
    ([*SECURE, "--cert-file=server.crt"], "KeyFile and CertFile must both be present"),
    ([*SECURE, *pair("server"), "--client-cert-file=good.crt"], "ClientKeyFile and ClientCertFile must both"),
    ([*SECURE, "--cert-file=server.crt", "--key-file=good.key"], "private key does not match public key"),
    (["--cipher-suites=TLS_NONE"], 'unexpected TLS cipher suite'),
    (["--tls-min-version=TLS1.1"], "unexpected TLS version"),
    (["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"], "is greater than max version"),
    (["--tls-min-version=TLS1.3", "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"],
     "cipher suites cannot be configured when only TLS1.3 is enabled"),
    (["--listen-peer-urls=https://127.0.0.1:{port}", *PEERS, "--peer-cert-allowed-cn=a",
      "--peer-cert-allowed-hostname=b"], "AllowedCNs and AllowedHostnames are mutually exclusive"),
]


class Server(Member):
    """A started member that runs in the directory with the certificates."""

    def __init__(self, binary, directory, flags, ports=None, asks=None):
        super().__init__(binary, directory, f"m{next(NUMBERS)}", flags, schemes=("https", "http"), ports=ports)
        self.asks = asks or CLIENTS / "etcd" / "etcdctl"
        self.start()

    def wait(self):
        try:
            self.wait_ready()
        except Broken as error:
            print(error)
            return False
        return True


def etcdctl(server, directory, visitor, *command, seconds=2):
    """Runs etcdctl. Returns the exit code and the output, without parts that differ between calls."""
    own, trusted = visitor
    argv = [server.asks, f"--endpoints=https://127.0.0.1:{server.port}",
            f"--command-timeout={seconds}s", f"--dial-timeout={seconds}s"]
    argv += [f"--cert={own}.crt", f"--key={own}.key"] if own else []
    argv += [f"--cacert={trusted}.crt"] if trusted else ["--insecure-skip-tls-verify"]
    out = subprocess.run([*argv, *command], cwd=directory, capture_output=True, text=True, timeout=90, check=False,
                         env=environment())
    return out.returncode, out.stdout


def curl(server, directory, visitor, version):
    own, trusted = visitor
    argv = ["curl", "--silent", "--max-time", "30", version]
    argv += ["--cert", f"{own}.crt", "--key", f"{own}.key"] if own else []
    argv += ["--cacert", f"{trusted}.crt"] if trusted else ["--insecure"]
    argv.append(f"https://localhost:{server.port}/health")
    out = subprocess.run(argv, cwd=directory, capture_output=True, text=True, timeout=60, check=False)
    return out.returncode == 0, out.stdout


def ask(server, directory, visitor, seconds=2):
    return [
        etcdctl(server, directory, visitor, "put", "a", "1", seconds=seconds),
        etcdctl(server, directory, visitor, "get", "a", seconds=seconds),
        curl(server, directory, visitor, "--http1.1"),
        curl(server, directory, visitor, "--http2"),
    ]


class Verdicts:
    """Counts equal verdicts and prints differences."""

    def __init__(self):
        self.passed = self.failed = 0

    def compare(self, name, etcds, ours):
        if etcds == ours:
            self.passed += 1
            print(f"ok    {name}", flush=True)
        else:
            self.failed += 1
            print(f"DIFF  {name}\n      etcd:  {etcds}\n      fated: {ours}", flush=True)


def compare_servers(pool, binaries, directory, verdicts, options):
    for name, flags in SERVERS.items():
        if options.only not in name:
            continue
        clients = (None, options.fatedctl)
        servers = [Server(binary, directory, flags, asks=asks) for binary, asks in zip(binaries, clients)]
        try:
            waited = [server.wait() for server in servers]
            if not all(waited):
                verdicts.compare(f"{name}: servers start", True, False)
                continue
            asked = {
                (who, side): pool.submit(ask, server, directory, visitor)
                for who, visitor in VISITORS.items()
                for side, server in enumerate(servers)
            }
            let_in = []
            for who, visitor in VISITORS.items():
                etcds, ours = asked[who, 0].result(), asked[who, 1].result()
                if etcds != ours:
                    # Rejected clients and timeouts print the same message. On a busy machine, only a
                    # longer timeout distinguishes them.
                    etcds, ours = (ask(server, directory, visitor, seconds=15) for server in servers)
                verdicts.compare(f"{name}: {who}", etcds, ours)
                let_in += [who] if etcds[0][0] == 0 else []
            # If a server accepted no client or all clients, equal verdicts would prove little.
            verdicts.compare(f"{name}: lets in {', '.join(let_in)}", True, 0 < len(let_in) < len(VISITORS))
        finally:
            for server in servers:
                server.end()


def compare_refusals(pool, binaries, directory, verdicts):
    def refuse(binary, flags):
        data = tempfile.mkdtemp(dir=directory)
        flags = [flag.replace("{port}", str(free_port())) for flag in flags]
        rest = [] if any("listen-client" in flag for flag in flags) else [
            f"--{kind}-client-urls=http://127.0.0.1:{{}}".format(0) for kind in ("listen", "advertise")]
        rest += [] if any("listen-peer" in flag for flag in flags) else [
            f"--listen-peer-urls=http://127.0.0.1:{free_port()}"]
        argv = [binary, f"--data-dir={data}/data", *rest, *flags]
        try:
            out = subprocess.run(argv, cwd=directory, capture_output=True, text=True, timeout=60, check=False,
                                 env=environment())
        except subprocess.TimeoutExpired:
            return "it runs", ""
        return out.returncode != 0, out.stdout + out.stderr

    for flags, reason in REFUSED:
        outs = [pool.submit(refuse, binary, flags).result() for binary in binaries]
        found = [(code, reason in text.replace("\\", "")) for code, text in outs]
        verdicts.compare(f"refused: {reason}", [(True, True)] * 2, found)
        if found[1] != (True, True):
            print("      " + outs[1][1][-500:])


def start_as_kubeadm_does(binary, directory, verdicts):
    """Starts a member with the unchanged flags of a static pod that kubeadm writes."""
    client, peer, metrics = free_port(), free_port(), free_port()
    flags = [
        f"--advertise-client-urls=https://{MACHINE}:{client}", "--cert-file=server.crt", "--client-cert-auth=true",
        "--feature-gates=InitialCorruptCheck=true", f"--initial-advertise-peer-urls=https://{MACHINE}:{peer}",
        f"--initial-cluster=node=https://{MACHINE}:{peer}", "--key-file=server.key",
        f"--listen-client-urls=https://127.0.0.1:{client},https://{MACHINE}:{client}",
        f"--listen-metrics-urls=http://127.0.0.1:{metrics}", f"--listen-peer-urls=https://{MACHINE}:{peer}",
        "--name=node", *PEERS, "--snapshot-count=10000", "--trusted-ca-file=ca.crt",
        "--watch-progress-notify-interval=5s",
    ]
    server = Server(binary, directory, flags, ports=(client, peer))
    try:
        ready = server.wait()
        probe = ["curl", "--silent", "--max-time", "30", f"http://127.0.0.1:{metrics}/readyz"]
        probed = subprocess.run(probe, capture_output=True, text=True, timeout=60, check=False).stdout
        put = etcdctl(server, directory, VISITORS["good"], "put", "a", "1", seconds=30)
        verdicts.compare(f"as kubeadm starts it: {pathlib.Path(binary).name}", (True, "ok\n", (0, "OK\n")), (ready, probed, put))
    finally:
        server.end()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--reference", default=str(CLIENTS / "etcd" / "etcd"), help="etcd binary")
    parser.add_argument("--subject", default=str(ROOT / "target" / "debug" / "fated"), help="server under test")
    parser.add_argument("--fatedctl", help="ask the server under test with this client")
    parser.add_argument("--only", default="", help="only servers whose name has this text")
    options = parser.parse_args()
    options.fatedctl = options.fatedctl and os.path.abspath(options.fatedctl)
    binaries = [os.path.abspath(options.reference), os.path.abspath(options.subject)]
    directory = pathlib.Path(tempfile.mkdtemp(prefix="tls-"))
    verdicts = Verdicts()
    try:
        make_certificates(directory)
        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            compare_servers(pool, binaries, directory, verdicts, options)
            if not options.only:
                compare_refusals(pool, binaries, directory, verdicts)
                for binary in binaries:
                    start_as_kubeadm_does(binary, directory, verdicts)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    print(f"{verdicts.passed} passed, {verdicts.failed} failed")
    return 1 if verdicts.failed or not verdicts.passed else 0


if __name__ == "__main__":
    sys.exit(main())
