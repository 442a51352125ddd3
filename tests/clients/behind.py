#!/usr/bin/env python3
"""Starts a member behind a proxy, for tests that connect to a member directly:

    BEHIND=grpc-proxy tests/clients/differential.py --subject tests/clients/behind.py

Takes the flags of the server. The proxy listens on the member's client address, and the member on a
free port. BINARY sets the server binary; the default is the one that `cargo test` builds.
"""
import os
import pathlib
import signal
import subprocess
import sys

from ports import free_port

ROOT = pathlib.Path(__file__).resolve().parent.parent.parent
BINARY = os.environ.get("BINARY", str(ROOT / "target" / "debug" / "fated"))
FLAG = "--listen-client-urls=http://"
# The kernel kills the member and the proxy when this process is killed.
TOGETHER = ["setpriv", "--pdeathsig", "KILL"]


def main():
    flags = sys.argv[1:]
    places = [at for at, flag in enumerate(flags) if flag.startswith(FLAG)]
    if not places:
        os.execv(BINARY, [BINARY, *flags])
    clients = flags[places[-1]].removeprefix(FLAG)
    own = f"127.0.0.1:{free_port()}"
    flags[places[-1]] = FLAG + own
    kind = os.environ.get("BEHIND", "grpc-proxy")
    front = [BINARY, kind, "start", f"--endpoints={own}", f"--listen-addr={clients}"]
    # With the empty URL, the gRPC proxy returns the real members to clients. The gateway may start
    # before the member, so it retries soon.
    front += ["--advertise-client-url="] if kind == "grpc-proxy" else ["--retry-delay=100ms"]
    quiet = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([*TOGETHER, *front], **quiet) as proxy:
        with subprocess.Popen([*TOGETHER, BINARY, *flags]) as member:
            for name in (signal.SIGTERM, signal.SIGINT):
                signal.signal(name, lambda number, _: member.send_signal(number))
            code = member.wait()
        proxy.kill()
    sys.exit(code if code >= 0 else 128 - code)


if __name__ == "__main__":
    main()
