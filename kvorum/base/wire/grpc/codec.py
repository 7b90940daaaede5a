"""gRPC over HTTP/2: messages, statuses, timeouts and metadata (grpc/grpc, doc/PROTOCOL-HTTP2.md)."""

import binascii
import zlib
from collections.abc import Callable, Iterable, Mapping
from struct import Struct
from types import MappingProxyType
from typing import Final

from kvorum.base.wire.http2 import hpack
from kvorum.base.wire.http2.frames import DEFAULT_FRAME_SIZE
from kvorum.errors import Code

PREFIX_SIZE: Final = 5
"""Octets before each message: the compressed flag and the length."""

pack_prefix: Final = Struct(">BI").pack
unpack_prefix: Final = Struct(">BI").unpack_from

CONTENT_TYPE: Final = b"application/grpc"

Metadata = Mapping[str, tuple[str | bytes, ...]]
"""Lower-case names; values of names that end in -bin are bytes, the others str."""

NO_METADATA: Final[Metadata] = MappingProxyType({})

MAX_TIMEOUT_S: Final = 99_999_999 * 3600.0

MIN_PIECE_BYTES: Final = 64 << 10
MAX_PIECE_BYTES: Final = 1 << 20
"""A paused call may have buffered a whole window, which is large on a long link. Its consumer copies each piece, and
must be able to pause again while the rest still counts as the connection's input."""

PieceConsumer = Callable[[bytes, bool], None]
"""Gets each piece of a message, and whether it is the last. It can fail the call by raising MessageError."""

DEADLINE_TEXT: Final = "context deadline exceeded"

_TIMEOUT_UNITS: Final = {0x48: 3600.0, 0x4D: 60.0, 0x53: 1.0, 0x6D: 1e-3, 0x75: 1e-6, 0x6E: 1e-9}  # H M S m u n


class MessageError(Exception):
    """A message cannot be read: the call ends with this status."""

    def __init__(self, code: Code, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


def frame(message: bytes) -> bytes:
    return pack_prefix(0, len(message)) + message


def frame_gzip(message: bytes) -> bytes:
    """The message with its prefix, compressed. Level 1: twice the speed for a tenth more octets."""
    packer = zlib.compressobj(1, zlib.DEFLATED, 31)
    packed = packer.compress(message) + packer.flush()
    return pack_prefix(1, len(packed)) + packed


def gunzip(packed: bytes, limit_bytes: int) -> bytes:
    """Decompresses a message, never beyond `limit_bytes`. Raises MessageError."""
    unpacker = zlib.decompressobj(31)
    try:
        message = unpacker.decompress(packed, limit_bytes + 1)
    except zlib.error as error:
        raise MessageError(Code.INTERNAL, f"grpc: failed to decompress the received message: {error}") from None
    if len(message) > limit_bytes:
        raise MessageError(
            Code.RESOURCE_EXHAUSTED, f"grpc: received message after decompression larger than max {limit_bytes}"
        )
    if not unpacker.eof:
        raise MessageError(Code.INTERNAL, "grpc: failed to decompress the received message: unexpected EOF")
    return message


def too_large(size_bytes: int, limit_bytes: int) -> MessageError:
    return MessageError(
        Code.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size_bytes} vs. {limit_bytes})"
    )


class MessageReader:
    """Reassembles the messages of one stream from DATA payloads."""

    __slots__ = ("_buffer", "_chunk_bytes", "_chunks", "_gzip", "_limit", "consume")

    def __init__(self, limit_bytes: int, *, gzip: bool) -> None:
        self._buffer = bytearray()
        self._chunks: list[bytes] | None = None
        """The data behind `_buffer`, while `feed_request` waits for the end of a message."""
        self._chunk_bytes = 0
        self._limit = limit_bytes
        self._gzip = gzip
        self.consume: PieceConsumer | None = None
        """Set by the reader's owner while it takes a message in pieces."""

    @property
    def held_bytes(self) -> int:
        return len(self._buffer) + self._chunk_bytes

    @property
    def missing_bytes(self) -> int:
        """The bytes needed to complete the current message or its prefix."""
        held = self.held_bytes
        size: int = unpack_prefix(self._buffer)[1] if held >= PREFIX_SIZE else 0
        return PREFIX_SIZE + size - held

    @property
    def announced_bytes(self) -> int:
        """The most that the incomplete message can need, or 0 if that is not known yet. A compressed one in a single
        frame is complete soon, and then its trailer has its size."""
        if len(self._buffer) < PREFIX_SIZE:
            return 0
        flag, size = unpack_prefix(self._buffer)
        return int(self._limit if flag and size > DEFAULT_FRAME_SIZE else size)

    def next_size(self) -> int | None:
        """The size of the next message if it is complete; for gzip, as its trailer claims. Raises as `next`."""
        buffer = self._buffer
        if len(buffer) < PREFIX_SIZE:
            return None
        flag, size = unpack_prefix(buffer)
        check_prefix(flag, size, self._limit, gzip=self._gzip)
        end = PREFIX_SIZE + size
        if len(buffer) < end:
            return None
        return int(max(size, min(int.from_bytes(buffer[end - 4 : end], "little"), self._limit)) if flag else size)

    def feed(self, data: bytes | memoryview) -> None:
        self._buffer += data

    def feed_request(self, data: memoryview) -> None:
        """`feed` for a unary call. Hundreds of buffers that grow at once would leave holes of half their size in the
        heap, so it holds a large message in chunks until that is complete."""
        chunks = self._chunks
        if len(self._buffer) > DEFAULT_FRAME_SIZE and len(data) < self.missing_bytes:
            if chunks and len(chunks[-1]) < DEFAULT_FRAME_SIZE // 4:  # each chunk has an overhead
                chunks[-1] += data
            elif chunks:
                chunks.append(bytes(data))
            else:
                self._chunks = [bytes(data)]
            self._chunk_bytes += len(data)
        elif chunks:
            self._buffer, self._chunks, self._chunk_bytes = bytearray().join([self._buffer, *chunks, data]), None, 0
        else:
            self._buffer += data

    def next(self) -> bytes | None:
        """The next message, if complete. Raises MessageError as soon as an invalid prefix arrives."""
        if self.next_size() is None:
            return None
        buffer = self._buffer
        flag, size = unpack_prefix(buffer)
        end = PREFIX_SIZE + size
        with memoryview(buffer) as view:
            message = bytes(view[PREFIX_SIZE:end])
        del buffer[:end]
        return gunzip(message, self._limit) if flag else message

    @property
    def plain_bytes(self) -> int:
        """The size of the next message if it is known, acceptable and uncompressed; otherwise 0."""
        flag, size = unpack_prefix(self._buffer) if len(self._buffer) >= PREFIX_SIZE else (0, 0)
        return 0 if flag or size > self._limit else int(size)

    def next_piece(self) -> tuple[bytes, bool] | None:
        """The next part of a plain message, unless little is buffered, and whether it is the last."""
        buffer, size = self._buffer, self.plain_bytes
        end = min(len(buffer), PREFIX_SIZE + size, MAX_PIECE_BYTES)
        remaining_bytes = PREFIX_SIZE + size - end
        if remaining_bytes and end < MIN_PIECE_BYTES:
            return None
        with memoryview(buffer) as view:
            piece = bytes(view[PREFIX_SIZE:end])
        buffer[:end] = pack_prefix(0, remaining_bytes) if remaining_bytes else b""  # the rest is a shorter message
        return piece, not remaining_bytes


def check_prefix(flag: int, size_bytes: int, limit_bytes: int, *, gzip: bool) -> None:
    """Raises MessageError for an unacceptable message prefix."""
    if flag > 1:
        raise MessageError(Code.INTERNAL, f"grpc: received unexpected payload format {flag}")
    if flag and not gzip:
        raise MessageError(Code.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
    if size_bytes > limit_bytes:
        raise too_large(size_bytes, limit_bytes)


def parse_timeout(text: bytes) -> float | None:
    """grpc-timeout in seconds; None when it is malformed."""
    digits = text[:-1]
    unit = _TIMEOUT_UNITS.get(text[-1]) if text else None
    if unit is None or not 1 <= len(digits) <= 8 or not digits.isdigit():
        return None
    return int(digits) * unit


def format_timeout(timeout_s: float) -> bytes:
    """A grpc-timeout of at most eight digits, rounded up; an expired timeout becomes 1 nanosecond."""
    for unit, per_s in (("n", 1e9), ("u", 1e6), ("m", 1e3), ("S", 1.0), ("M", 1 / 60), ("H", 1 / 3600)):
        count = timeout_s * per_s
        if count <= 99_999_999:
            whole = int(count)
            return f"{max(1, whole + (whole < count))}{unit}".encode()
    return b"99999999H"


def encode_status_message(text: str) -> bytes:
    """grpc-message: UTF-8, percent-encoded outside of printable ASCII."""
    raw = text.encode("utf-8", "replace")
    if raw.isascii() and text.isprintable() and b"%" not in raw:
        return raw
    return b"".join(
        [bytes((octet,)) if 0x20 <= octet <= 0x7E and octet != 0x25 else b"%%%02X" % octet for octet in raw]
    )


def decode_status_message(raw: bytes) -> str:
    """Decodes grpc-message, leaving invalid escapes unchanged."""
    if b"%" not in raw:
        return raw.decode("utf-8", "replace")
    pieces = raw.split(b"%")
    text = bytearray(pieces[0])
    for piece in pieces[1:]:
        try:
            text += bytes((int(piece[:2], 16),)) if len(piece) >= 2 and piece[:2].isalnum() else b"%" + piece[:2]
        except ValueError:
            text += b"%" + piece[:2]
        text += piece[2:]
    return text.decode("utf-8", "replace")


def decode_metadata(fields: Iterable[hpack.Field]) -> Metadata:
    """Custom metadata from header fields; raises ValueError with the name of a -bin field that is not base64."""
    metadata: dict[str, tuple[str | bytes, ...]] = {}
    for raw_name, raw_value in fields:
        name = raw_name.decode("latin-1")
        values: tuple[str | bytes, ...]
        if raw_name.endswith(b"-bin"):
            # Several values may be joined by commas; padding is optional.
            try:
                values = tuple([_decode_bin(part) for part in raw_value.split(b",")])
            except binascii.Error:
                raise ValueError(name) from None
        else:
            # Surrogate escapes keep invalid UTF-8 detectable (`invalid client api version`).
            values = (raw_value.decode("utf-8", "surrogateescape"),)
        metadata[name] = metadata[name] + values if name in metadata else values
    return MappingProxyType(metadata) if metadata else NO_METADATA


def _decode_bin(text: bytes) -> bytes:
    text = text.strip().rstrip(b"=")
    return binascii.a2b_base64(text + b"=" * (-len(text) % 4), strict_mode=True)


def encode_metadata(metadata: Mapping[str, str | bytes | Iterable[str | bytes]]) -> list[hpack.Field]:
    """Encodes custom metadata as header fields; a name that ends in -bin takes bytes.

    Raises ValueError for a name or value that is invalid in HTTP/2, or a name that gRPC reserves.
    """
    fields = []
    for name, values in metadata.items():
        raw_name = name.encode("ascii").lower()
        if not raw_name or not _NAME_OCTETS.issuperset(raw_name) or raw_name.startswith(b"grpc-"):
            raise ValueError(f"metadata name {name!r}")
        for value in (values,) if isinstance(values, (str, bytes)) else values:
            raw = value if isinstance(value, bytes) else value.encode("utf-8", "surrogateescape")
            if raw_name.endswith(b"-bin"):
                raw = binascii.b2a_base64(raw, newline=False).rstrip(b"=")
            elif b"\0" in raw or b"\r" in raw or b"\n" in raw or raw != raw.strip():
                raise ValueError(f"metadata value of {name!r}")
            fields.append((raw_name, raw))
    return fields


_NAME_OCTETS: Final = frozenset(b"0123456789abcdefghijklmnopqrstuvwxyz_-.")
