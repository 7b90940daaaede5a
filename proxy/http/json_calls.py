"""Adapts the proxy's gRPC handlers to the JSON gateway, so JSON clients get the same identity and limits.

`kvorum.server.json_api` has no connection objects, but handlers need one to identify the caller. Each call gets a
stand-in.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import Sink, StreamHandler, StreamOpen, UnaryHandler
from kvorum.server.json_api.call import JsonHead
from kvorum.server.json_api.gateway import JsonCall
from kvorum.server.json_api.stream import BodyStream

STREAM_ID: Final = 0
"""The stream id of a connection's only call."""


class JsonConnection(Sink):
    """A stand-in connection for one JSON call. `sink` receives a unary response."""

    __slots__ = ("_sink", "context", "peer")

    streams: Collection[int] = (STREAM_ID,)
    """A briefly queued call is executed even if its client has disconnected."""

    def __init__(self, peer: Peer, sink: Sink | None = None) -> None:
        self._sink = sink
        self.context: Any = None
        self.peer = peer

    def reply(self, stream_id: int, message: bytes) -> None:
        assert self._sink is not None
        self._sink.reply(stream_id, message)

    def begin_reply(self, stream_id: int, size_bytes: int) -> bool:
        return self._sink is not None and self._sink.begin_reply(stream_id, size_bytes)

    def reply_piece(self, stream_id: int, piece: memoryview, is_last: bool) -> None:
        assert self._sink is not None
        self._sink.reply_piece(stream_id, piece, is_last)

    def when_writable(self, stream_id: int, callback: Callable[[], None]) -> None:
        assert self._sink is not None
        self._sink.when_writable(stream_id, callback)

    def fail(self, stream_id: int, code: int, text: str) -> None:
        assert self._sink is not None
        self._sink.fail(stream_id, code, text)

    def on_abandon(self, stream_id: int, on_cancel: Callable[[], None]) -> None:
        assert self._sink is not None
        self._sink.on_abandon(stream_id, on_cancel)

    def detach_reservation(self, stream_id: int) -> Callable[[], None] | None:
        assert self._sink is not None
        return self._sink.detach_reservation(stream_id)


class JsonStream:
    def __init__(self, stream: BodyStream) -> None:
        self._stream = stream
        self.connection = JsonConnection(stream.peer)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def try_send_framed(self, framed: bytes, messages: int) -> bool:
        if not self._stream.writable:
            return False
        self._stream.send_framed(framed, messages)
        return True


def unary_for_json(handlers: Mapping[str, UnaryHandler]) -> dict[str, UnaryHandler]:
    """Adapts unary handlers to the JSON gateway."""
    return {path: _unary(handler) for path, handler in handlers.items()}


def streams_for_json(openers: Mapping[str, StreamOpen]) -> dict[str, StreamOpen]:
    return {path: _stream(opener) for path, opener in openers.items()}


def _unary(handler: UnaryHandler) -> UnaryHandler:
    def handle(sink: JsonCall, _token: int, head: JsonHead, message: bytes) -> None:
        connection = JsonConnection(sink.peer, sink)
        handler(connection, STREAM_ID, head, message)  # type: ignore[arg-type]  # duck-typed stand-in

    return handle  # type: ignore[return-value]  # the gateway passes its own sink and head


def _stream(opener: StreamOpen) -> StreamOpen:
    def open_(stream: BodyStream, head: JsonHead) -> StreamHandler | None:
        return opener(JsonStream(stream), head)  # type: ignore[arg-type]  # duck-typed stand-in

    return open_  # type: ignore[return-value]  # as above
