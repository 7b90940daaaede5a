"""Connects to the first responsive address of a name, without an event loop."""

import socket
import threading
from collections.abc import Callable
from typing import Any, Final, Protocol

from kvorum.base.runtime.platforms import unix_family
from kvorum.client.interfaces import Deadline
from kvorum.client.interrupts import reraise_from_signal

STAGGER_S: Final = 0.25
"""How long an attempt runs before the next address is tried too."""

MAX_ATTEMPT_S: Final = 20.0
"""Ends the thread of an attempt whose caller has no timeout."""

SocketAddress = tuple[int, Any]
"""An address family, and the argument of `connect`."""


class _Closable(Protocol):
    def close(self) -> None: ...


def dial[C: _Closable](
    address: str, attempt: Callable[[SocketAddress, float | None], C], timeout_s: float | None, skip: int
) -> C:
    """`attempt` includes the handshakes, because the kernel accepts connections for a hung process. The first `skip`
    addresses are tried last. Raises OSError."""
    addresses = _resolve(address)
    skip %= len(addresses)
    addresses = addresses[skip:] + addresses[:skip]
    while len(addresses) > 1:  # no thread is needed while addresses accept or refuse promptly
        first = addresses.pop(0)
        try:
            return attempt(first, STAGGER_S if timeout_s is None else min(STAGGER_S, timeout_s / 2))
        except OSError as error:
            reraise_from_signal(error)
            if isinstance(error, TimeoutError):  # it may only be distant or busy, so it stays in the race
                return _race([*addresses, first], attempt, timeout_s and max(timeout_s - STAGGER_S, timeout_s / 2))
    return attempt(addresses[0], timeout_s)


def _resolve(address: str) -> list[SocketAddress]:
    if address.startswith("unix:"):
        return [(unix_family(), address.removeprefix("unix:"))]
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    # A str would be IDNA-encoded, which imports a module and rejects names with empty labels.
    name = host.encode() if host.isascii() else host
    return [(info[0], info[4]) for info in socket.getaddrinfo(name, int(port), 0, socket.SOCK_STREAM)]


def _race[C: _Closable](
    addresses: list[SocketAddress], attempt: Callable[[SocketAddress, float | None], C], timeout_s: float | None
) -> C:
    from concurrent.futures import FIRST_COMPLETED, Future, wait

    def run(address: SocketAddress, outcome: Future[C]) -> None:
        try:
            outcome.set_result(attempt(address, timeout_s or MAX_ATTEMPT_S))
        except Exception as error:
            outcome.set_exception(error)

    def close_loser(outcome: Future[C]) -> None:
        if outcome.exception() is None:
            outcome.result().close()

    deadline = Deadline(timeout_s)
    stagger_s = STAGGER_S if timeout_s is None else min(STAGGER_S, timeout_s / (len(addresses) + 1))
    running: set[Future[C]] = set()
    try:
        while not deadline.is_expired:
            if addresses:
                running.add(started := Future[C]())
                threading.Thread(target=run, args=(addresses.pop(0), started), name="kvorum-dial", daemon=True).start()
            for outcome in wait(running, stagger_s if addresses else deadline.remaining_s, FIRST_COMPLETED).done:
                running.remove(outcome)
                if outcome.exception() is None or not (running or addresses):
                    return outcome.result()
        raise TimeoutError("timed out")
    finally:
        for outcome in running:
            outcome.add_done_callback(close_loser)
