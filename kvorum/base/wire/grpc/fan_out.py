"""Writes one gRPC message directly to the sockets of many streams, for watch fan-out.

An event for a thousand connections is a thousand writes of about 11 us each, kernel included. Buffering each
connection's output and flushing it later would add 4 us, because by then it has left the CPU caches.
"""

from collections.abc import Sequence

from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.routes import ReplyStream


def write_each(streams: Sequence[ReplyStream], framed: bytes, messages: int) -> list[int]:
    """Writes length-prefixed messages directly to streams that have no other output in this event loop iteration.

    Returns the indexes of the skipped streams, which need the normal send path: their window is too small, or their
    connection already has output in this iteration and should need at most one more write.
    """
    size = len(framed)
    total = size + frames.HEADER_SIZE
    if size > frames.DEFAULT_FRAME_SIZE:  # the frame size that every peer accepts
        return list(range(len(streams)))
    skipped: list[int] = []
    stream_id = 0
    frame = b""
    for index, stream in enumerate(streams):
        if type(stream) is not ServerStream:
            skipped.append(index)
            continue
        connection = stream.connection
        shared = connection.shared
        write = connection.write_direct
        if (
            connection.dirty
            or write is None
            or connection.direct_write_flush_count == shared.flush_count
            or not stream.response_started
            or not connection.try_charge(stream, size)
        ):
            skipped.append(index)
            continue
        connection.direct_write_flush_count = shared.flush_count
        stream.route.sent += messages
        if stream.id != stream_id:  # most clients watch on their connection's first stream
            stream_id = stream.id
            frame = frames.pack_head(size << 8, 0, stream_id) + framed
        shared.sent_bytes += total
        write(frame)
    return skipped
