"""Free loopback ports that no concurrent test process receives.

A port that is free when it is probed can be taken before the server binds it, or while the server restarts. Each
process therefore reserves blocks of ports, by holding the UDP port at the start of the block until it ends.
tests/support/launcher/ports.rs uses the same blocks. They lie below the range for outgoing connections.
"""

import os
import socket
import threading
from collections.abc import Iterator

FIRST_PORT, BLOCKS, BLOCK_PORTS = 12_000, 400, 50


def _bind(kind: socket.SocketKind, port: int) -> socket.socket | None:
    bound = socket.socket(type=kind)
    try:
        bound.bind(("127.0.0.1", port))
    except OSError:
        bound.close()
        return None
    return bound


def _free_ports() -> Iterator[int]:
    reservations = []
    for step in range(BLOCKS):
        first = FIRST_PORT + (os.getpid() + step) % BLOCKS * BLOCK_PORTS
        if reservation := _bind(socket.SOCK_DGRAM, first):
            reservations.append(reservation)
            for port in range(first + 1, first + BLOCK_PORTS):
                if probe := _bind(socket.SOCK_STREAM, port):
                    probe.close()
                    yield port
    raise OSError("no free port on loopback")


_ports, _lock = _free_ports(), threading.Lock()


def free_port() -> int:
    """Returns a free port. A process never returns the same port twice."""
    with _lock:
        return next(_ports)
