"""Lets a thread wake the gateway's event loop. It uses a pipe, since not every host has eventfd(2)."""

import os
from contextlib import suppress


class Wakeup:
    """`fd` is readable from `set` until `clear`."""

    def __init__(self) -> None:
        self.fd, self._write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def set(self) -> None:
        with suppress(BlockingIOError):  # A full pipe is readable already.
            os.write(self._write_fd, b"\0")

    def clear(self) -> None:
        os.read(self.fd, 4096)

    def close(self) -> None:
        os.close(self.fd)
        os.close(self._write_fd)
