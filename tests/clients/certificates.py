#!/usr/bin/env python3
"""Compares which generated certificates a real etcd and fated accept.

Each certificate of CERTIFICATES is used as that of a client, and as that of a server to which the
tools connect. FILES lists file formats for certificates and keys, which the tools read. DIFFERENT
lists intentional differences with their reasons. The exit code is 1 if another verdict differs, or if
a listed difference no longer exists.
"""
import argparse
import base64
import concurrent.futures
import datetime
import os
import pathlib
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile

from launcher import CLIENTS, ROOT, environment
from tls import Server, Verdicts

# isort: split
# If packages were missing, importing `tls` has restarted this script with a Python that has them.
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding, rsa

DAY = datetime.timedelta(days=1)
NOW = datetime.datetime.now(datetime.UTC).replace(microsecond=0)
HOSTS = ["localhost", "127.0.0.1"]

# Intentional differences, by the end of the name.
DIFFERENT = {
    "a key on P-224": "the TLS library has no P-224",
    "a CA on P-224": "the TLS library has no P-224",
    "a negative serial number": "Go has accepted it until 1.23, and old CAs have made it",
}


# DER encoding, for certificates that no library can create.

def tlv(tag, *parts):
    body = b"".join(parts)
    size = len(body)
    if size < 128:
        return bytes([tag, size]) + body
    length = size.to_bytes((size.bit_length() + 7) // 8)
    return bytes([tag, 0x80 | len(length)]) + length + body


def sequence(*parts):
    return tlv(0x30, *parts)


def integer(value):
    return tlv(2, value.to_bytes(value.bit_length() // 8 + 1, signed=True))


def identifier(text):
    first, second, *rest = map(int, text.split("."))
    out = bytearray()
    for number in [40 * first + second, *rest]:
        digits = [number & 0x7F]
        while number := number >> 7:
            digits.append(0x80 | number & 0x7F)
        out += bytes(reversed(digits))
    return tlv(6, bytes(out))


def moment(time):
    if time.year < 2050:
        return tlv(0x17, time.strftime("%y%m%d%H%M%SZ").encode())
    return tlv(0x18, time.strftime("%Y%m%d%H%M%SZ").encode())


def name(text, tag=0x0C):
    text = text if isinstance(text, bytes) else text.encode()
    return sequence(tlv(0x31, sequence(identifier("2.5.4.3"), tlv(tag, text))))


def extension(number, value, critical=False):
    number = number if isinstance(number, str) else f"2.5.29.{number}"
    return sequence(identifier(number), tlv(1, b"\xff") if critical else b"", tlv(4, value))


# Extensions. `critical` is always the last argument.

def alternative(*names, critical=False):
    tags = {"email": 0x81, "dns": 0x82, "uri": 0x86, "ip": 0x87, "directory": 0xA4}
    names = [tlv(tags[kind], value if isinstance(value, bytes) else value.encode()) for kind, value in names]
    return extension(17, sequence(*names), critical)


def hosts(*more):
    return alternative(("dns", "localhost"), ("ip", b"\x7f\0\0\1"), *more)


def basic(is_ca, length=None, critical=True):
    parts = [tlv(1, b"\xff")] if is_ca else []
    parts += [integer(length)] if length is not None else []
    return extension(19, sequence(*parts), critical)


def usage(bits, critical=True):
    return extension(15, tlv(3, b"\0", bytes([bits])), critical)


def purposes(*numbers, critical=False):
    ids = [identifier(n if "." in n else f"1.3.6.1.5.5.7.3.{n}") for n in numbers]
    return extension(37, sequence(*ids), critical)


def policies(*ids, critical=True):
    return extension(32, sequence(*[sequence(identifier(one)) for one in ids]), critical)


def policy_limits(require=None, mapping=None, critical=True):
    parts = [tlv(0x80, bytes([require]))] if require is not None else []
    parts += [tlv(0x81, bytes([mapping]))] if mapping is not None else []
    return extension(36, sequence(*parts), critical)


def constraints(permitted=(), excluded=(), critical=True):
    tags = {"email": 0x81, "dns": 0x82, "uri": 0x86, "ip": 0x87, "directory": 0xA4}
    def tree(tag, names):
        names = [sequence(tlv(tags[kind], value if isinstance(value, bytes) else value.encode())) for kind, value in names]
        return tlv(tag, *names) if names else b""
    return extension(30, sequence(tree(0xA0, permitted), tree(0xA1, excluded)), critical)


KINDS = {
    "P-224": lambda: ec.generate_private_key(ec.SECP224R1()),
    "P-256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "P-384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "P-521": lambda: ec.generate_private_key(ec.SECP521R1()),
    "secp256k1": lambda: ec.generate_private_key(ec.SECP256K1()),
    "Ed25519": ed25519.Ed25519PrivateKey.generate,
    "Ed448": ed448.Ed448PrivateKey.generate,
    "RSA 1024": lambda: rsa.generate_private_key(65537, 1024),
    "RSA 2048": lambda: rsa.generate_private_key(65537, 2048),
    "RSA 3072": lambda: rsa.generate_private_key(65537, 3072),
}
KEYS = {}


def key_of(kind, owner=""):
    """Returns the key of a kind. Certificates share one for each kind, and each CA has its own,
    because generating keys is slow."""
    if (kind, owner) not in KEYS:
        KEYS[kind, owner] = KINDS[kind]()
    return KEYS[kind, owner]


def digest_id(text):
    return sequence(identifier({"SHA1": "1.3.14.3.2.26", "SHA256": "2.16.840.1.101.3.4.2.1",
                                "SHA384": "2.16.840.1.101.3.4.2.2", "SHA512": "2.16.840.1.101.3.4.2.3"}[text]), tlv(5))


def sign(key, digest, is_pss, content):
    """Returns the signature and its algorithm identifier, which is part of the signed content."""
    used = getattr(hashes, digest)()
    if isinstance(key, (ed25519.Ed25519PrivateKey, ed448.Ed448PrivateKey)):
        algorithm = sequence(identifier("1.3.101.112" if isinstance(key, ed25519.Ed25519PrivateKey) else "1.3.101.113"))
        return algorithm, lambda data: key.sign(data)
    if isinstance(key, ec.EllipticCurvePrivateKey):
        number = {"SHA1": "1", "SHA256": "3.2", "SHA384": "3.3", "SHA512": "3.4"}[digest]
        return sequence(identifier(f"1.2.840.10045.4.{number}")), lambda data: key.sign(data, ec.ECDSA(used))
    if is_pss:
        hashed = digest_id(digest)
        masked = sequence(identifier("1.2.840.113549.1.1.8"), hashed)
        limits = sequence(tlv(0xA0, hashed), tlv(0xA1, masked), tlv(0xA2, integer(used.digest_size)))
        scheme = padding.PSS(padding.MGF1(used), used.digest_size)
        return sequence(identifier("1.2.840.113549.1.1.10"), limits), lambda data: key.sign(data, scheme, used)
    number = {"MD5": 4, "SHA1": 5, "SHA256": 11, "SHA384": 12, "SHA512": 13}[digest]
    algorithm = sequence(identifier(f"1.2.840.113549.1.1.{number}"), tlv(5))
    return algorithm, lambda data: key.sign(data, padding.PKCS1v15(), used)


class Made:
    """A generated certificate and its key."""

    def __init__(self, subject, issuer=None, *extensions, kind="P-256", owner="", version=3, serial=4711,
                 days=(-1, 9), digest="SHA256", is_pss=False):
        self.subject = name(subject) if isinstance(subject, str) else subject
        self.key = key_of(kind, owner)
        issuer = issuer or self
        algorithm, signed = sign(issuer.key, digest, is_pss, None)
        public = self.key.public_key().public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
        content = sequence(
            tlv(0xA0, integer(version - 1)) if version > 1 else b"", integer(serial), algorithm, issuer.subject,
            sequence(moment(NOW + days[0] * DAY), moment(NOW + days[1] * DAY)), self.subject, public,
            tlv(0xA3, sequence(*extensions)) if extensions else b"")
        self.der = sequence(content, algorithm, tlv(3, b"\0", signed(content)))


def pem(der, label="CERTIFICATE"):
    lines = base64.encodebytes(der).decode().replace("\n", "")
    lines = "\n".join(lines[at:at + 64] for at in range(0, len(lines), 64))
    return f"-----BEGIN {label}-----\n{lines}\n-----END {label}-----\n"


def key_pem(key, form=serialization.PrivateFormat.PKCS8, password=None):
    locked = serialization.BestAvailableEncryption(password) if password else serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, form, locked).decode()


def authority(text, *extensions, issuer=None, **settings):
    return Made(text, issuer, *(extensions or [basic(True)]), owner=text, **settings)


def make_certificates():
    """Returns all certificates by name, each with the chain that is sent with it, and the trusted
    CAs."""
    ca, old = authority("ca"), authority("old ca", version=1)
    of_rsa = authority("rsa ca", kind="RSA 2048")
    trusted = [ca, old, of_rsa]

    def leaf(*extensions, issuer=ca, subject="client", **settings):
        return Made(subject, issuer, hosts(), *extensions, **settings)

    def by(text, *extensions, issuer=None, is_trusted=True, **settings):
        made = authority(text, *extensions, issuer=issuer, **settings)
        if is_trusted:
            trusted.append(made)
        return made

    def between(text, *extensions, issuer=ca, **settings):
        return by(text, *(extensions or [basic(True)]), issuer=issuer, is_trusted=False, **settings)

    found = {"nothing special": [leaf()]}
    any_policy, policy, other = "2.5.29.32.0", "1.2.3.4", "1.2.3.5"
    found |= {f"extensions: {text}": [leaf(*extensions)] for text, extensions in {
        "policies, critical": [policies(policy)],
        "policies twice the same": [policies(policy, policy)],
        "any policy": [policies(any_policy, critical=False)],
        "policies required later, critical": [policy_limits(3)],
        "policies required now without any": [policy_limits(0)],
        "policies required now": [policy_limits(0), policies(policy)],
        "no mappings of policies": [policy_limits(None, 0)],
        "any policy inhibited, critical": [extension(54, integer(0), True)],
        "distribution points, critical": [extension(31, sequence(sequence(tlv(0xA0, tlv(0xA0, tlv(0x86, b"http://a/crl"))))), True)],
        "must staple": [extension("1.3.6.1.5.5.7.1.24", sequence(integer(5)))],
        "must staple, critical": [extension("1.3.6.1.5.5.7.1.24", sequence(integer(5)), True)],
        "a comment": [extension("2.16.840.1.113730.1.13", tlv(0x16, b"made by IT"))],
        "unknown": [extension("1.2.3.4.5", b"\5\0")],
        "unknown, critical": [extension("1.2.3.4.5", b"\5\0", True)],
        "unknown number of the standard, critical": [extension(99, b"\5\0", True)],
        "issuer's names, critical": [extension(18, sequence(tlv(0x82, b"a")), True)],
        "the key's identifier, critical": [extension(14, tlv(4, b"abcd"), True)],
        "the same extension twice": [policies(policy), policies(other)],
        "the flag of a CA": [basic(True)],
        "no CA": [basic(False)],
        "no CA with a path length": [basic(False, 0)],
        "everything critical": [usage(0xA0), purposes("1", "2", critical=True), basic(False), policies(policy)],
        "constraints of names": [constraints([("dns", "localhost")])],
    }.items()}
    found |= {f"usage: {text}": [leaf(*extensions)] for text, extensions in {
        "to sign certificates only": [usage(0x04)], "none": [usage(0)], "to encipher": [usage(0x20)],
        "server": [purposes("1")], "client": [purposes("2")], "both": [purposes("1", "2")],
        "any": [purposes("2.5.29.37.0")], "code signing": [purposes("3")], "an unknown one": [purposes("1.2.3.4")],
        "an unknown one and both": [purposes("1.2.3.4", "1", "2")], "an empty list": [purposes()],
        "any, critical": [purposes("2.5.29.37.0", critical=True)],
    }.items()}
    found |= {f"keys: {'an RSA key of ' + kind[4:] + ' bits' if kind[:3] == 'RSA' else 'a key on ' + kind}": [leaf(kind=kind)]
              for kind in KINDS}
    found |= {f"signature: RSA with {digest}{' PSS' * is_pss}": [leaf(issuer=of_rsa, digest=digest, is_pss=is_pss)]
              for digest in ("MD5", "SHA1", "SHA256", "SHA384", "SHA512") for is_pss in (False, True)
              if digest != "MD5" or not is_pss}
    found |= {f"signature: ECDSA with {digest}": [leaf(digest=digest)] for digest in ("SHA1", "SHA384", "SHA512")}
    for kind in ("RSA 1024", "P-224", "P-384", "P-521", "Ed25519"):
        text = "a CA with an RSA key of 1024 bits" if kind == "RSA 1024" else f"a CA on {kind}"
        found[f"signature: {text}"] = [leaf(issuer=by(f"{kind} ca", kind=kind))]

    def chain(*issuers, **settings):
        return [leaf(issuer=issuers[0], **settings), *issuers]

    inner, constrained = between("inner"), by("constrained", basic(True), constraints([("dns", "localhost"), ("ip", b"\x7f\0\0\0\xff\0\0\0")]))
    second, short = between("second", issuer=inner), between("short", basic(True, 0))
    strict = between("strict", basic(True), policies(policy), policy_limits(0))
    free = between("free", basic(True), policies(any_policy), policy_limits(0))
    found |= {f"chain: {text}": made for text, made in {
        "one CA between": chain(inner), "two CAs between": chain(second, inner),
        "two CAs in the wrong order": [chain(second)[0], inner, second], "a CA is missing": [leaf(issuer=inner)],
        "the trusted CA too": [*chain(inner), ca], "a path length of zero": chain(short),
        "a path length too short": chain(between("third", issuer=short), short),
        "one between that is no CA": chain(between("no ca", basic(False))),
        "one between without basic constraints": chain(between("bare", policies(policy))),
        "one between of version 1": chain(between("v1", version=1)),
        "one between that may not sign": chain(between("mute", basic(True), usage(0x80))),
        "one between for servers and clients": chain(between("both", basic(True), purposes("1", "2"))),
        "one between for code": chain(between("code", basic(True), purposes("3"))),
        "one between that has expired": chain(between("late", days=(-9, -1))),
        "one between with SHA-1": chain(between("sha1", digest="SHA1")),
        "one between with an unknown critical extension": chain(between("odd", basic(True), extension("1.2.3.4", b"\5\0", True))),
        "policies required by a CA": chain(strict),
        "policies required and there": [leaf(policies(policy), issuer=strict), strict],
        "other policies than required": [leaf(policies(other), issuer=strict), strict],
        "policies required, any between": [leaf(policies(other), issuer=free), free],
        "an expired CA": [leaf(issuer=by("expired ca", days=(-9, -1)))],
        "a CA that may not sign": [leaf(issuer=by("mute ca", basic(True), usage(0x80)))],
        "a CA without basic constraints": [leaf(issuer=by("bare ca", policies(policy)))],
        "a CA for clients only": [leaf(issuer=by("client ca", basic(True), purposes("2")))],
        "a CA of version 1": [leaf(issuer=old)],
        "a CA that is unknown": [leaf(issuer=authority("stranger"))],
        "another CA of the same name": [leaf(issuer=Made("ca", None, basic(True), owner="forger"))],
        "names that a CA may sign": [leaf(issuer=constrained)],
        "a name that a CA may not sign": [Made("client", constrained, hosts(("dns", "other.example")))],
        "a URI beside constraints of names": [Made("client", constrained, hosts(("uri", "urn:a")))],
    }.items()}
    for text, extensions in {"that says it is no CA": [basic(False)], "that says it is a CA": [basic(True)], "with nothing else": []}.items():
        own = Made(f"alone {text}", None, hosts(), *extensions, owner=text)
        trusted.append(own)
        found[f"chain: a certificate {text} and is trusted itself"] = [own]

    found |= {f"names: {text}": [Made(subject, ca, *extensions)] for text, (subject, extensions) in {
        "no subject": (sequence(), [hosts()]), "accents": ("Jörg Müller", [hosts()]),
        "accents of Latin-1": (name("Jörg".encode("latin-1"), 0x14), [hosts()]),
        "accents of UTF-16": (name("Jörg".encode("utf-16-be"), 0x1E), [hosts()]),
        "a star in a printable text": (name("*.example", 0x13), [hosts()]),
        "no alternative names": ("localhost", []), "an empty list of them": ("localhost", [alternative()]),
        "only a directory's, critical": ("localhost", [alternative(("directory", name("a")), critical=True)]),
        "others only": ("localhost", [alternative(("dns", "other.example"))]),
        "an address as a name": ("a", [alternative(("dns", "127.0.0.1"), ("dns", "https://localhost:2379"))]),
        "a URL and blanks": ("a", [hosts(("dns", "https://node-1:2379"), ("dns", "node 2"), ("dns", "node_3"))]),
        "a URI and an email": ("a", [hosts(("uri", "spiffe://cluster/etcd"), ("email", "a@example.test"))]),
        "capital letters": ("a", [alternative(("dns", "LocalHost"))]),
        "critical": ("a", [alternative(("dns", "localhost"), critical=True)]),
        "a wildcard that fits nothing": ("a", [alternative(("dns", "*"))]),
        "an address of five bytes": ("a", [hosts(("ip", b"12345"))]),
    }.items()}
    found |= {f"validity: {text}": [leaf(days=days)] for text, days in {
        "expired": (-9, -1), "not yet valid": (1, 9), "a hundred years": (-1, 36500), "until 9999": (-1, 2900000),
        "since 1951": (-27000, 9), "ends before it begins": (1, -1)}.items()}
    found |= {f"serial number: {text}": [leaf(serial=serial)] for text, serial in {
        "0": 0, "a long one": 1 << 150, "a longer one than allowed": 1 << 250, "a negative serial number": -5}.items()}
    found["version 1"] = [Made("client", ca, version=1)]
    found["version 2"] = [Made("client", ca, version=2)]
    return found, trusted


def asks(port, certificate, key, version):
    """Returns whether a member accepts a client with this certificate, or None if the client cannot
    send it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_ciphers("DEFAULT:@SECLEVEL=0")
    context.minimum_version = context.maximum_version = version
    try:
        context.load_cert_chain(certificate, key)
    except ssl.SSLError:
        return None
    try:
        with socket.create_connection(("127.0.0.1", port), 10) as plain, context.wrap_socket(plain) as secure:
            secure.sendall(b"GET /health HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            return secure.recv(100).startswith(b"HTTP/1.1 200")
    except OSError:
        return False


def is_believed(tool, directory, host, certificate, key):
    """Returns whether a tool accepts a server with this certificate, or None if the server cannot send
    it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_ciphers("DEFAULT:@SECLEVEL=0")
    context.set_alpn_protocols(["h2"])
    try:
        context.load_cert_chain(certificate, key)
    except ssl.SSLError:
        return None
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(20)
        argv = [tool, f"--endpoints=https://{host}:{listener.getsockname()[1]}", "--cacert=trusted.crt",
                "--dial-timeout=15s", "--command-timeout=15s", "get", "a"]
        with subprocess.Popen(argv, cwd=directory, env=environment(), stdin=subprocess.DEVNULL,
                              stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
            try:
                plain = listener.accept()[0]
                plain.settimeout(10)
                with context.wrap_socket(plain, server_side=True) as secure:
                    return secure.recv(3) == b"PRI"
            except OSError:
                return False
            finally:
                process.kill()


def make_files(directory, good):
    """Returns pairs of certificate and key files, and whether a CA file may have the same format."""
    certificate, key = pem(good.der), key_pem(good.key)
    traditional = key_pem(good.key, serialization.PrivateFormat.TraditionalOpenSSL)
    parameters = pem(identifier("1.2.840.10045.3.1.7"), "EC PARAMETERS")
    both = lambda change: (change(certificate), change(key))
    found = {
        "as they should be": (certificate, key), "SEC1": (certificate, traditional),
        "SEC1 with its parameters": (certificate, parameters + traditional), "both in one file": (certificate + key,) * 2,
        "the key first": (key + certificate,) * 2, "Windows line ends": both(lambda text: text.replace("\n", "\r\n")),
        "text in front": both(lambda text: "Bag Attributes\n    friendlyName: a\n" + text), "empty lines": both(lambda text: "\n\n" + text + "\n\n"),
        "no line end at the end": both(str.rstrip), "typed line ends": both(lambda text: text.replace("\n", "\\n")),
        "blanks for line ends": both(lambda text: text.replace("\n", " ")), "exchanged": (key, certificate),
        "a key of another certificate": (certificate, key_pem(key_of("P-384"))), "empty": ("", ""), "DER": (good.der, key),
        "a key with a password": (certificate, key_pem(good.key, password=b"secret")),
        "cut off": (certificate[:300], key), "one letter less": (certificate.replace("MII", "MI", 1), key),
        "a damaged second certificate": (certificate + certificate[:300], key),
    }
    for number, pair in enumerate(found.values()):
        for content, end in zip(pair, ("crt", "key")):
            (directory / f"file{number}.{end}").write_bytes(content if isinstance(content, bytes) else content.encode())
    return found


def compare_clients(pool, servers, directory, verdicts, made):
    for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
        asked = {(text, side): pool.submit(asks, server.port, directory / f"{number}.crt", directory / f"{number}.key", version)
                 for number, text in enumerate(made) for side, server in enumerate(servers)}
        for text in made:
            verdicts.judge(f"client, {version.name}, {text}", asked[text, 0].result(), asked[text, 1].result())


def compare_tools(pool, tools, directory, verdicts, made):
    asked = {}
    for number, text in enumerate(made):
        for host in HOSTS if text.startswith("names") else HOSTS[:1]:
            for tool in tools:
                asked.setdefault(f"server {host}, {text}", []).append(
                    pool.submit(is_believed, tool, directory, host, directory / f"{number}.crt", directory / f"{number}.key"))
    for text, (etcds, ours) in asked.items():
        verdicts.judge(text, etcds.result(), ours.result())


def compare_files(pool, server, tools, directory, verdicts, files):
    def get(tool, number):
        argv = [tool, f"--endpoints=https://127.0.0.1:{server.port}", "--cacert=trusted.crt", f"--cert=file{number}.crt",
                f"--key=file{number}.key", "--command-timeout=10s", "get", "a"]
        return subprocess.run(argv, cwd=directory, env=environment(), capture_output=True, timeout=60, check=False)

    secret = key_pem(key_of("P-256")).splitlines()[1]
    asked = {text: [pool.submit(get, tool, number) for tool in tools] for number, text in enumerate(files)}
    for text, outs in asked.items():
        etcds, ours = (out.result() for out in outs)
        verdicts.judge(f"files: {text}", etcds.returncode == 0, ours.returncode == 0)
        printed = (ours.stdout + ours.stderr).decode()
        verdicts.compare(f"files: {text}: no key is printed", False, secret[20:40] in printed or len(printed) > 1000)


class Known(Verdicts):
    """Verdicts in which the intentional differences pass as long as they exist."""

    def judge(self, text, etcds, ours):
        verdict = {True: "accepted", False: "refused", None: "cannot be shown"}
        reason = next((reason for end, reason in DIFFERENT.items() if text.endswith(end)), None)
        if reason and etcds != ours:
            self.passed += 1
            print(f"ok    {text}: etcd {verdict[etcds]}, fated {verdict[ours]}: {reason}", flush=True)
        else:
            self.compare(f"{text}: {verdict[etcds]}", etcds, ours)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--reference", default=str(CLIENTS / "etcd"), help="folder of etcd and etcdctl")
    parser.add_argument("--subject", default=str(ROOT / "target" / "debug"), help="folder of fated and fatedctl")
    options = parser.parse_args()
    reference, subject = os.path.abspath(options.reference), os.path.abspath(options.subject)
    tools = [f"{reference}/etcdctl", f"{subject}/fatedctl"]
    directory = pathlib.Path(tempfile.mkdtemp(prefix="certificates-"))
    verdicts, servers = Known(), []
    try:
        made, trusted = make_certificates()
        for number, chain in enumerate(made.values()):
            (directory / f"{number}.crt").write_text("".join(pem(one.der) for one in chain))
            (directory / f"{number}.key").write_text(key_pem(chain[0].key))
        (directory / "trusted.crt").write_text("".join(pem(one.der) for one in trusted))
        files = make_files(directory, made["nothing special"][0])
        flags = ["--cert-file=0.crt", "--key-file=0.key", "--client-cert-auth", "--trusted-ca-file=trusted.crt"]
        for binary in (f"{reference}/etcd", f"{subject}/fated"):
            servers.append(Server(binary, directory, flags))
        verdicts.compare("servers start", [True, True], [server.wait() for server in servers])
        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            compare_clients(pool, servers, directory, verdicts, made)
            compare_tools(pool, tools, directory, verdicts, made)
            compare_files(pool, servers[0], tools, directory, verdicts, files)
    finally:
        for server in servers:
            server.end()
        shutil.rmtree(directory, ignore_errors=True)
    print(f"{verdicts.passed} passed, {verdicts.failed} failed")
    return 1 if verdicts.failed or not verdicts.passed else 0


if __name__ == "__main__":
    sys.exit(main())
