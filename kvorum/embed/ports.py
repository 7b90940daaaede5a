"""Reserves free loopback ports, also against other processes that do the same."""

import errno
import os
import socket
from typing import Final, Self

PORTS: Final = range(20000, 30000)
"""Below the kernel's ephemeral ports, so that no outgoing connection takes the port of a stopped member."""


class Port:
    """A loopback TCP port that is reserved until `release`.

    The reservation is an abstract Unix socket: like the port, it belongs to the network namespace, and the kernel
    releases it when the process exits.
    """

    def __init__(self) -> None:
        for offset in range(len(PORTS)):
            self.number = PORTS[(os.getpid() * 7 + offset) % len(PORTS)]
            self._reservation = socket.socket(socket.AF_UNIX)
            try:
                self._reservation.bind(f"\0kvorum-port-{self.number}")
                with socket.socket() as probe:
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    probe.bind(("127.0.0.1", self.number))
            except OSError as error:
                self.release()
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                return
        raise OSError(errno.EADDRINUSE, f"no free port in {PORTS[0]}-{PORTS[-1]}")

    def release(self) -> None:
        self._reservation.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()
