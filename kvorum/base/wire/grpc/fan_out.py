"""Writes one gRPC message directly to the sockets of many streams, for watch fan-out.

An event for a thousand connections is a thousand writes of about 11 us each, kernel included. Buffering each
connection's output and flushing it later would add 4 us, because by then it has left the CPU caches.
"""

from collections.abc import Sequence
from typing import Final

from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.routes import ReplyStream
from kvorum.base.wire.transport.socket_transport import SocketTransport

MIN_BATCH_STREAMS: Final = 16
"""Fewer streams do not repay the setup of a batch."""

BATCH_CONNECTIONS: Final = 64
"""Their encrypted copies stay in the CPU's caches, and take at most 1 MiB."""


def write_each(streams: Sequence[ReplyStream], framed: bytes, messages: int, *, in_batches: bool = True) -> list[int]:
    """Writes length-prefixed messages directly to streams that have no other output in this event loop iteration.

    Returns the indexes of the skipped streams, which need the normal send path: their window is too small, or their
    connection already has output in this iteration and should need at most one more write.
    """
    size = len(framed)
    if size > frames.DEFAULT_FRAME_SIZE:  # the frame size that every peer accepts
        return list(range(len(streams)))
    skipped: list[int] = []
    stream_id = 0
    frame = b""
    first: ServerStream | None = None  # of a run of streams with one route and server, whose writes count together
    route = None
    writes = flush_count = 0
    batch: list[SocketTransport] | None = [] if in_batches and len(streams) >= MIN_BATCH_STREAMS else None
    for index, stream in enumerate(streams):
        if type(stream) is not ServerStream:
            skipped.append(index)
            continue
        connection = stream.connection
        if stream.route is not route:
            _count(first, writes, size, messages)
            first, route, writes, flush_count = stream, stream.route, 0, connection.shared.flush_count
        transport = connection.transport
        if (
            connection.dirty
            or transport is None
            or connection.direct_write_flush_count == flush_count
            or not stream.is_direct
            or stream.throttled
            or not connection.try_charge(stream, size)
        ):
            skipped.append(index)
            continue
        connection.direct_write_flush_count = flush_count
        writes += 1
        if stream.id != stream_id:  # most clients watch on their connection's first stream
            if batch:
                _write_batch(batch, frame)
            stream_id = stream.id
            frame = frames.pack_head(size << 8, 0, stream_id) + framed
            transport.write(frame)
        elif batch is None:
            transport.write(frame)
        else:
            batch.append(transport)
            if len(batch) == BATCH_CONNECTIONS:
                _write_batch(batch, frame)
    if batch:
        _write_batch(batch, frame)
    _count(first, writes, size, messages)
    return skipped


def _write_batch(batch: list[SocketTransport], frame: bytes) -> None:
    if len(batch) >= MIN_BATCH_STREAMS:
        SocketTransport.write_batch(batch, frame)
    else:
        for transport in batch:
            transport.write(frame)
    batch.clear()


def _count(stream: ServerStream | None, writes: int, size: int, messages: int) -> None:
    if stream is not None:
        stream.route.sent += writes * messages
        stream.connection.shared.sent_bytes += writes * (size + frames.HEADER_SIZE)
