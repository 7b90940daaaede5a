"""Staggered connection attempts to the addresses of one name (RFC 8305, section 5).

The event loops' own versions end at the TCP handshake, which the kernel of a hung server completes too, and uvloop has
none.
"""

import asyncio
import socket
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final

from kvorum.base.net.tcp_keepalive import enable_keepalive

STAGGER_S: Final = 0.25

Attempt = Callable[[], Coroutine[Any, Any, str]]
"""Returns the error, or an empty string on success. An exception in a task would form a reference cycle."""


async def run_staggered(attempts: Sequence[Attempt], errors: list[str]) -> bool:
    """Starts each attempt when an earlier one fails or is slow, and cancels the rest at the first success.

    Failures are appended to `errors`, where the caller also finds them after a timeout.
    """
    waiting = list(reversed(attempts))
    running: set[asyncio.Task[str]] = set()
    try:
        while waiting or running:
            if waiting:
                running.add(asyncio.create_task(waiting.pop()()))
            timeout_s = STAGGER_S if waiting else None
            done, running = await asyncio.wait(running, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            results = [task.result() for task in done]
            if "" in results:
                return True
            errors += results
        return False
    except asyncio.CancelledError as error:
        # The frame of `asyncio.wait` holds the current task. A cancelled task keeps its error, so the traceback
        # would close a reference cycle.
        error.with_traceback(None)
        raise
    finally:
        for task in running:
            task.cancel()
        if running:
            await asyncio.wait(running)


async def connect_any(host: str, port: int, local_host: str = "") -> socket.socket:
    """A socket to the first address that completes the TCP handshake. Raises OSError."""
    infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    if len(infos) == 1:
        return await connect_socket(infos[0][0], infos[0][4], local_host)
    connected: list[socket.socket] = []
    errors: list[str] = []

    async def attempt(family: int, address: Any) -> str:
        try:
            connected.append(await connect_socket(family, address, local_host))
        except OSError as error:
            return str(error) or repr(error)
        return ""

    try:
        if await run_staggered([partial(attempt, info[0], info[4]) for info in infos], errors):
            return connected.pop(0)
        raise OSError(errors[-1])
    finally:
        for sock in connected:
            sock.close()


async def connect_socket(family: int, address: Any, local_host: str = "") -> socket.socket:
    """`local_host` is the source address, if it is of this family."""
    sock = socket.socket(family)
    try:
        sock.setblocking(False)
        enable_keepalive(sock)
        if local_host and (":" in local_host) == (family == socket.AF_INET6):
            sock.bind((local_host, 0))
        await asyncio.get_running_loop().sock_connect(sock, address)
    except BaseException:
        sock.close()
        raise
    return sock
