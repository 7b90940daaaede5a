"""HTTP/1.1 connections to members, with streamed responses, and a pool of idle ones."""

import asyncio
import socket
import ssl
from typing import Final

import h11

from kvorum.base.net.urls import Url
from kvorum.base.wire.staggered import connect_any, connect_socket
from kvorum.node.config import V2Proxy

CONNECTION_ERRORS: Final = (OSError, UnicodeError, h11.RemoteProtocolError)
"""The errors of a connection. OSError includes timeouts and TLS; UnicodeError comes from an invalid host name."""

READ_BYTES: Final = 64 * 1024
"""Also the limit on a response's headers. Reading from the socket pauses when twice as much is buffered."""

HANDSHAKE_TIMEOUT_S: Final = 10.0

IDLE_MAX: Final = 128
"""Idle connections per URL."""

IDLE_TIMEOUT_S: Final = 30.0
"""Well below a member's idle timeout: a write that crosses the member's close fails and cannot be repeated."""


def error_text(error: BaseException) -> str:
    return str(error) or ("timed out" if isinstance(error, TimeoutError) else type(error).__name__)


class Connection:
    """One request at a time. Methods raise CONNECTION_ERRORS."""

    def __init__(self, url: Url, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, settings: V2Proxy) -> None:
        self.url = url
        self.is_reused = False
        self._reader = reader
        self._writer = writer
        self._settings = settings
        self._h11 = h11.Connection(h11.CLIENT, max_incomplete_event_size=READ_BYTES)

    @property
    def is_open(self) -> bool:
        return not (self._reader.at_eof() or self._writer.is_closing())

    async def send_request(self, request: h11.Request, body: bytes | bytearray) -> h11.Response:
        """Sends a request, and returns the head of the response."""
        if self._writer.is_closing():  # uvloop would raise RuntimeError
            raise ConnectionResetError("connection closed")
        events = (request, h11.Data(data=bytes(body)), h11.EndOfMessage())
        self._writer.write(b"".join(self._h11.send(event) or b"" for event in events))
        async with asyncio.timeout(self._settings.write_timeout_s):
            await self._writer.drain()
        response = await self._next_event()
        if not isinstance(response, h11.Response):  # Expect and Upgrade are not forwarded
            raise h11.RemoteProtocolError("unexpected informational response")
        return response

    async def read(self) -> bytes:
        """The next part of the response's body; empty at its end."""
        event = await self._next_event()
        return bytes(event.data) if isinstance(event, h11.Data) else b""

    async def read_all(self, limit_bytes: int) -> bytes:
        body = bytearray()
        while part := await self.read():
            body += part
            if len(body) > limit_bytes:
                raise h11.RemoteProtocolError(f"the response exceeds {limit_bytes} bytes")
        return bytes(body)

    def recycle(self) -> bool:
        """Prepares for another request, if the last one has ended cleanly."""
        states = (self._h11.our_state, self._h11.their_state)
        if states != (h11.DONE, h11.DONE) or self._h11.trailing_data[0] or not self.is_open:
            return False
        self._h11.start_next_cycle()
        self.is_reused = True
        return True

    def close(self) -> None:
        """The member cancels an open request when it sees this."""
        self._writer.transport.abort()

    async def _next_event(self) -> object:
        while (event := self._h11.next_event()) is h11.NEED_DATA:
            async with asyncio.timeout(self._settings.read_timeout_s):
                data = await self._reader.read(READ_BYTES)
            if not data and self._h11.their_state is h11.SEND_RESPONSE:
                raise ConnectionResetError("connection closed before the response")
            self._h11.receive_data(data)
        return event


async def connect(url: Url, tls: ssl.SSLContext, settings: V2Proxy, local_host: str = "") -> Connection:
    """`local_host` is the source address, if it is set and of the URL's address family. Raises CONNECTION_ERRORS."""
    async with asyncio.timeout(settings.dial_timeout_s):
        sock = await _dial(url, local_host)
    if not url.is_secure:
        return Connection(url, *await asyncio.open_connection(sock=sock), settings)
    # The handshake has its own timeout: a burst of them takes longer than a dial, even at a healthy member.
    name = "localhost" if url.is_unix else url.address[0]
    streams = await asyncio.open_connection(
        sock=sock, ssl=tls, server_hostname=name, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S
    )
    return Connection(url, *streams, settings)


async def _dial(url: Url, local_host: str) -> socket.socket:
    if url.is_unix:
        return await connect_socket(socket.AF_UNIX, url.socket_path)
    host, port = url.address
    if len(port) > 5 or int(port or "0") > 65535:
        raise OSError(f"invalid port {port}")
    return await connect_any(host, int(port or "0"), local_host)


def host_header(url: Url) -> bytes:
    return b"localhost" if url.is_unix else url.host.encode()


class Pool:
    """Idle connections by URL, the most recently used last."""

    def __init__(self, tls: ssl.SSLContext, settings: V2Proxy) -> None:
        self._tls = tls
        self._settings = settings
        self._idle: dict[Url, list[tuple[float, Connection]]] = {}

    async def acquire(self, url: Url, *, fresh: bool = False) -> Connection:
        """Raises CONNECTION_ERRORS, with nothing sent."""
        while not fresh and self._idle.get(url):
            _, connection = self._idle[url].pop()
            if connection.is_open:
                return connection
            connection.close()
        return await connect(url, self._tls, self._settings)

    def release(self, connection: Connection, now_s: float) -> None:
        """Keeps the connection if its response has ended, and closes it otherwise."""
        idle = self._idle.setdefault(connection.url, [])
        if len(idle) < IDLE_MAX and connection.recycle():
            idle.append((now_s + IDLE_TIMEOUT_S, connection))
        else:
            connection.close()

    def expire(self, now_s: float) -> None:
        for url, idle in list(self._idle.items()):
            while idle and idle[0][0] <= now_s:
                idle.pop(0)[1].close()
            if not idle:
                del self._idle[url]
