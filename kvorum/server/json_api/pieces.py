"""Converts large responses to JSON piece by piece, as the client reads them, so that none is ever whole in memory."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from google.protobuf.message_factory import GetMessageClass

from kvorum.base.compact_json import JsonLibrary
from kvorum.base.protocol.fields import complete_fields_end, field_at
from kvorum.base.wire.exchange import Exchange
from kvorum.base.wire.grpc import codec
from kvorum.pb.pool import is_repeated
from kvorum.server.json_api.call import LARGE_BODY_BYTES, THREAD_THRESHOLD_BYTES, CallSettings
from kvorum.server.json_api.messages import encode, to_dict

PIECE_BYTES: Final = 256 << 10
"""Converted at a time. A nested message above this size is converted in pieces too."""


@dataclass(slots=True)
class _Object:
    """A message whose JSON object is open."""

    kind: Any
    missing_bytes: int
    has_fields: bool = False
    open_array: str = ""

    def begin_field(self, name: str, *, is_array: bool) -> bytes:
        """What precedes the field's value, or the next elements of its array."""
        if is_array and name == self.open_array:
            return b","
        separator = b"]," if self.open_array else b"," if self.has_fields else b""
        self.has_fields = True
        self.open_array = name if is_array else ""
        return b'%b"%b":%b' % (separator, name.encode(), b"[" if is_array else b"")


class Transcoder:
    """Turns length-prefixed messages of one type, cut anywhere, into the JSON that `messages.encode` gives for each.
    With `is_stream`, each is a line with its `result`."""

    def __init__(self, kind: Any, json: JsonLibrary, *, is_stream: bool) -> None:
        self._kind = kind
        self._json = json
        self._before, self._after = (b'{"result":', b"}\n") if is_stream else (b"", b"")
        self._rest = b""
        self._open: list[_Object] = []

    def feed(self, piece: bytes | memoryview) -> bytes:
        data = self._rest + piece
        offset = 0
        out: list[bytes] = []
        while (after := self._step(data, offset, out)) is not None:
            offset = after
        self._rest = data[offset:]
        return b"".join(out)

    def _step(self, data: bytes, offset: int, out: list[bytes]) -> int | None:
        """Returns the offset after what it has converted, or None if it needs more data."""
        if not self._open:
            if len(data) - offset < codec.PREFIX_SIZE:
                return None
            start = offset + codec.PREFIX_SIZE
            end: int = start + codec.unpack_prefix(data, offset)[1]
            if end <= len(data):  # most messages arrive whole
                out += (self._before, encode(self._kind.FromString(data[start:end]), self._json), self._after)
                return end
            self._open.append(_Object(self._kind, end - start))
            out += (self._before, b"{")
            return start
        current = self._open[-1]
        if not current.missing_bytes:
            self._open.pop()
            out += (b"]}" if current.open_array else b"}", b"" if self._open else self._after)
            return offset
        end = offset + current.missing_bytes
        end = end if end <= len(data) else complete_fields_end(data, offset, len(data))
        if end == offset:
            return self._open_nested(data, offset, out)
        for name, value in to_dict(current.kind.FromString(data[offset:end])).items():
            is_array = isinstance(value, list)
            text = self._json.dumps(value)
            out += (current.begin_field(name, is_array=is_array), text[1:-1] if is_array else text)
        current.missing_bytes -= end - offset
        return end

    def _open_nested(self, data: bytes, offset: int, out: list[bytes]) -> int | None:
        current = self._open[-1]
        number, start, end = field_at(data, offset) or (0, 0, 0)
        field = current.kind.DESCRIPTOR.fields_by_number.get(number)
        if end - start <= PIECE_BYTES or field is None or field.message_type is None:
            return None
        out += (current.begin_field(field.name, is_array=is_repeated(field)), b"{")
        current.missing_bytes -= end - offset
        self._open.append(_Object(GetMessageClass(field.message_type), end - start))
        return start


class JsonWriter:
    """Converts queued output, and writes it: a tenant's small pieces in steps of its time, and all others in a thread.

    `on_output` precedes each write, and `on_idle` follows the last. The owner must drop the writer, which refers to it,
    when it is idle or the client has disconnected.
    """

    def __init__(
        self,
        settings: CallSettings,
        exchange: Exchange,
        transcoder: Transcoder,
        on_output: Callable[[], None],
        on_idle: Callable[[], None],
    ) -> None:
        self._settings = settings
        self._exchange = exchange
        self._transcoder = transcoder
        self._on_output = on_output
        self._on_idle = on_idle
        self._pieces: deque[bytes | memoryview] = deque()
        """The first is being converted or written."""
        self.queued_bytes = 0
        self.largest_bytes = 0

    def write(self, framed: bytes | memoryview) -> None:
        """Output up to `LARGE_BODY_BYTES` becomes one HTTP chunk, because some clients parse each chunk alone."""
        is_idle = not self._pieces
        size_bytes = len(framed)
        self.queued_bytes += size_bytes
        self.largest_bytes = max(self.largest_bytes, size_bytes)
        if size_bytes <= LARGE_BODY_BYTES:
            self._pieces.append(framed)
        else:
            view = memoryview(framed)
            self._pieces += (view[start : start + PIECE_BYTES] for start in range(0, size_bytes, PIECE_BYTES))
        self._settings.bodies.hold(self._exchange, self._pieces)
        if is_idle:
            self._convert()

    def _convert(self) -> None:
        piece = self._pieces[0]
        tenant_time = self._exchange.peer.session.tenant_time
        if tenant_time is not None and len(piece) <= THREAD_THRESHOLD_BYTES:
            tenant_time.defer(self._convert_in_step)
        else:
            self._settings.run_in_thread(partial(self._transcoder.feed, piece), self._on_converted)

    def _convert_in_step(self) -> None:
        if not self._exchange.ended:
            self._on_converted(self._transcoder.feed(self._pieces[0]))

    def _on_converted(self, json: bytes) -> None:
        if not self._exchange.ended:
            self._on_output()
            piece_bytes = LARGE_BODY_BYTES if len(json) <= LARGE_BODY_BYTES else 0
            self._settings.bodies.write(self._exchange, json, self._on_written, piece_bytes)

    def _on_written(self) -> None:
        if self._exchange.ended:
            return
        if len(self._pieces) > 1 and not self._exchange.writable:
            self._exchange.on_writable = self._on_written
            return
        self._exchange.on_writable = None
        self.queued_bytes -= len(self._pieces.popleft())
        if self._pieces:
            self._convert()
        else:
            self._on_idle()
