"""Splits a huge watch response while it arrives, so that a catch-up does not need memory for all of it.

etcd sends a watcher that is behind 1,000 revisions in one message, whatever their size. It could fragment them, but
that takes it quadratic time in the number of events. So the replicator, which copies these events to another cluster,
cuts an uncompressed response above 8 MiB into *parts* of about 2 MiB. Each part is a valid WatchResponse with whole
revisions. No event is dropped or reordered, and a malformed response fails the stream.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.base.wire.grpc import codec
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import WatchResponse
from kvorum.pb.varint import read_varint
from kvorum.tools.source.batches import EVENTS_TAG

WHOLE_BYTES: Final = 8 << 20
"""A response up to this size stays whole: `EtcdSource` recognizes a backlog by a response of 1,000 revisions."""
PART_BYTES: Final = 2 << 20

_MAX_MESSAGE_BYTES: Final = 2**31 - 1


class WatchSplitter(codec.MessageReader):
    """A gRPC message reader that returns a large response as several, each with the original's header.

    It is either reading an ordinary message, or *splitting* a large one until the last part of that has been returned.

    Invariants:
    - The buffer always starts with an ordinary gRPC message: when a part is removed, the length prefix is reduced by
      its size.
    - A part ends between two revisions.
    """

    __slots__ = ("_is_splitting", "_offsets", "_part_bytes", "_whole_bytes")

    def __init__(self, whole_bytes: int = WHOLE_BYTES, part_bytes: int = PART_BYTES) -> None:
        super().__init__(_MAX_MESSAGE_BYTES, gzip=True)
        self._whole_bytes = whole_bytes
        self._part_bytes = part_bytes
        self._is_splitting = False
        self._offsets = array("Q", (codec.PREFIX_SIZE,))
        """The start of each complete event in the buffer, followed by the end of the last complete field."""

    @property
    def missing_bytes(self) -> int:
        """The number of bytes by which the connection opens the stream's window.

        It is limited to one part, because a paused stream buffers a whole window.
        """
        return min(super().missing_bytes, self._part_bytes)

    def next(self) -> bytes | None:
        if (message := super().next()) is not None:
            self._is_splitting, self._offsets = False, array("Q", (codec.PREFIX_SIZE,))
            return message
        if len(self._buffer) < max(codec.PREFIX_SIZE, self._part_bytes):
            return None
        is_compressed, size_bytes = codec.unpack_prefix(self._buffer)
        self._is_splitting = self._is_splitting or (size_bytes > self._whole_bytes and not is_compressed)
        try:
            return self._take_part(size_bytes) if self._is_splitting else None
        except DecodeError as error:
            raise codec.MessageError(Code.INTERNAL, f"malformed watch response: {error}") from None

    def _take_part(self, size_bytes: int) -> bytes | None:
        """Removes and returns the events before the buffer's last revision, which may still be incomplete."""
        self._index_events()
        buffer, offsets = self._buffer, self._offsets
        count = len(offsets) - 1
        if count < 2 or self._revision_at(0) == (last := self._revision_at(count - 1)):
            return None
        index = bisect_left(range(count), last, key=self._revision_at)
        start, end = offsets[0], offsets[index]
        with memoryview(buffer) as view:
            part = bytes(view[codec.PREFIX_SIZE : end])
        del buffer[start:end]
        buffer[: codec.PREFIX_SIZE] = codec.pack_prefix(0, size_bytes - (end - start))
        self._offsets = array("Q", [offset - (end - start) for offset in offsets[index:]])
        return part

    def _index_events(self) -> None:
        """Extends `_offsets` by the events that have arrived completely."""
        buffer, offsets = self._buffer, self._offsets
        while (start := offsets[-1]) < len(buffer):
            tag = buffer[start]
            try:
                number, end = read_varint(buffer, start + 1)
            except IndexError:
                return  # The rest of the field has not arrived yet.
            end += number if tag & 7 == 2 else 0
            if end > len(buffer) or (tag != EVENTS_TAG and len(offsets) > 1):
                return
            if tag == EVENTS_TAG:
                offsets.append(end)
            else:
                offsets[0] = end

    def _revision_at(self, index: int) -> int:
        event = bytes(self._buffer[self._offsets[index] : self._offsets[index + 1]])
        return WatchResponse.FromString(event).events[0].kv.mod_revision
