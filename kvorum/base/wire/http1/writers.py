"""The two ways to encode an HTTP/1.1 response. A response is written by the parser that has read its request."""

import asyncio
import time
from typing import Protocol

import h11

from kvorum.base.wire.dates import http_date
from kvorum.base.wire.http1 import simple
from kvorum.base.wire.http1.output import OutputBuffer
from kvorum.base.wire.http1.simple import REASONS, Headers
from kvorum.base.wire.transport.socket_transport import SocketTransport

_CLOSE = (b"connection", b"close")


class ResponseWriter(Protocol):
    """Writes one response at a time: a head, any number of chunks, and the end."""

    def write_head(self, status: int, headers: Headers, *, is_whole: bool, is_last: bool) -> bool:
        """Writes the status and the headers. `is_whole` means that the whole body follows at once, and `is_last` that
        the client must send no further request. Returns True if the caller must close the connection after this
        response; a writer may also leave that to h11's state."""

    def write_chunk(self, chunk: bytes) -> None:
        """Writes a part of the body, which must not be empty."""

    def write_end(self) -> None:
        """Writes the end of the body, if its framing has one."""


class SimpleWriter:
    """Responds to a simple request (`simple.py`), which h11 has not seen."""

    __slots__ = ("_is_chunked", "_output")

    def __init__(self, output: OutputBuffer) -> None:
        self._output = output
        self._is_chunked = False

    def write_head(self, status: int, headers: Headers, *, is_whole: bool, is_last: bool) -> bool:
        fields = [*headers, _CLOSE] if is_last else headers
        head, self._is_chunked, closes = simple.response_head(status, fields, time.time())
        self._output.write(head)
        return closes

    def write_chunk(self, chunk: bytes) -> None:
        self._output.write(b"%x\r\n%b\r\n" % (len(chunk), chunk) if self._is_chunked else chunk)

    def write_end(self) -> None:
        if self._is_chunked:
            self._output.write(b"0\r\n\r\n")


class H11Writer:
    """Responds through h11, which chooses the framing and enters MUST_CLOSE after the connection's last response."""

    __slots__ = ("_h11", "_output", "_transport")

    def __init__(self, output: OutputBuffer, connection: h11.Connection, transport: asyncio.Transport) -> None:
        self._output = output
        self._h11 = connection
        self._transport = transport

    def write_head(self, status: int, headers: Headers, *, is_whole: bool, is_last: bool) -> bool:
        if not is_whole and self._h11.their_http_version == b"1.0" and isinstance(self._transport, SocketTransport):
            self._transport.set_resets(True)  # a normal close would mark the end of the body
        fields = [(b"date", http_date(time.time())), *headers]
        if is_last or self._h11.they_are_waiting_for_100_continue:
            fields.append(_CLOSE)
        response = h11.Response(status_code=status, headers=fields, reason=REASONS.get(status, b""))
        self._output.write(self._h11.send(response))
        return False

    def write_chunk(self, chunk: bytes) -> None:
        self._output.write(self._h11.send(h11.Data(data=chunk)))

    def write_end(self) -> None:
        self._output.write(self._h11.send(h11.EndOfMessage()))

    def write_interim(self, status: int, headers: Headers = ()) -> None:
        """Writes a 1xx response. A request that needs one is never simple."""
        response = h11.InformationalResponse(status_code=status, headers=list(headers), reason=REASONS[status])
        self._output.write(self._h11.send(response))
