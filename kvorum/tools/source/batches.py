"""Watches all keys of a source, and cuts the responses into batches that a replica can apply.

A *replica* is a copy of a keyspace that applies the source's events at the same revisions. A *batch* is a run of whole
revisions, small enough for one write to it. The events have the same field number in a WatchResponse and in the
replica's `Changes` message, so a batch is a slice of the response's bytes and nothing is encoded again.

Only events that the caller already has are skipped. The watch fails with SourceCompacted if the source has compacted
the requested revisions, and with TransientError if the source cancels it for another reason.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from typing import Final, NamedTuple

from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchResponse
from kvorum.pb.varint import read_varint
from kvorum.tools.source.interfaces import Connection, Diverged, TransientError

BATCH_BYTES: Final = 65_000
"""The size limit of a batch. It fits a member's HTTP/2 stream window, so that an upload needs no round trip."""
BATCH_EVENTS: Final = 1000
"""The limit on a batch's events, since a member applies a batch in one step.

Only a batch of a single revision can exceed these two limits. The member applies that in slices.
"""
KEYSPACE_BATCH_EVENTS: Final = 250
"""The lower limit for a named keyspace, because the cluster's other keyspaces wait while a batch is applied."""

HISTORY_TIMEOUT_S: Final = 60.0
"""The timeout for reading a few past revisions with a watch, for which etcd scans its history."""

EVENTS_TAG: Final = 11 << 3 | 2
_PAST_REPLICA: Final = "past the replica"


class Batch(NamedTuple):
    """The revisions from `first` to `last`. `data` is a serialized `Changes`, and so is any concatenation of them."""

    first: int
    last: int
    events: int
    data: bytes


class RawWatchResponse:
    """One serialized WatchResponse with `count` events, from revision `first` to `last`.

    A response can be huge, so this class only indexes its events, and parses those at the boundaries of batches.
    """

    def __init__(self, response: bytes) -> None:
        self.response = response
        self.size = size = len(response)
        offset = 0
        while offset < size and (tag := response[offset]) != EVENTS_TAG:
            number, offset = read_varint(response, offset + 1)
            offset += number if tag & 7 == 2 else 0
        self._offsets = offsets = array("Q", (offset,))
        while offset < size and response[offset] == EVENTS_TAG:
            number, offset = read_varint(response, offset + 1)
            offset += number
            offsets.append(offset)
        self.head = WatchResponse.FromString(response[: offsets[0]] + response[offset:])
        """The parsed response without its events."""
        self.count = len(offsets) - 1
        self.first = self._revision_at(0) if self.count else 0
        self.last = self._revision_at(self.count - 1) if self.count > 1 else self.first

    def batches(self, after: int, max_bytes: int, max_events: int = BATCH_EVENTS) -> Iterator[Batch]:
        """Yields the revisions above `after`, in batches within these limits. A revision is never split."""
        offsets = self._offsets
        if self.first > after and self.size <= max_bytes and self.count <= max_events:
            yield Batch(self.first, self.last, self.count, self.response[offsets[0] : offsets[-1]])
            return
        start = self._index_after(after)
        while start < self.count:
            first = self._revision_at(start)
            end = min(start + max_events, bisect_right(offsets, offsets[start] + max_bytes) - 1)
            if end < self.count:
                end = self._index_after(max(first, self._revision_at(end) - 1), end)
            yield Batch(first, self._revision_at(end - 1), end - start, self.response[offsets[start] : offsets[end]])
            start = end

    def up_to(self, revision: int) -> WatchResponse:
        """Returns the parsed events of this revision and of earlier ones."""
        return WatchResponse.FromString(self.response[self._offsets[0] : self._offsets[self._index_after(revision)]])

    def _index_after(self, revision: int, guess: int = 0) -> int:
        """Returns the index of the first event above `revision`. A correct `guess` saves the binary search."""
        if self._revision_at(guess) > revision and (not guess or self._revision_at(guess - 1) <= revision):
            return guess
        return bisect_right(range(self.count), revision, key=self._revision_at)

    def _revision_at(self, index: int) -> int:
        event = self.response[self._offsets[index] : self._offsets[index + 1]]
        return WatchResponse.FromString(event).events[0].kv.mod_revision


class SourceCompacted(Diverged):
    """The source has compacted revisions that the replica still needs."""

    def __init__(self, compact_revision: int) -> None:
        super().__init__(f"the source has compacted its history up to revision {compact_revision}, {_PAST_REPLICA}")
        self.compact_revision = compact_revision

    @staticmethod
    def is_cause_of(error: str) -> bool:
        """Returns whether this exception produced `error`. A replica's entry stores only the text of its failure."""
        return error.endswith(_PAST_REPLICA)


async def watch_all(connection: Connection, path: str, start: int) -> AsyncGenerator[RawWatchResponse]:
    """Yields the events of all keys from revision `start` on. It requests no fragments, which cost etcd quadratic
    time."""
    request = WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=start)
    async with aclosing(connection.watch(path, request)) as responses:
        async for response in responses:
            events = RawWatchResponse(response)
            if events.count:
                yield events
                del response, events  # Thousands of idle watches must not each retain their last response.
            elif events.head.compact_revision:
                raise SourceCompacted(events.head.compact_revision)
            elif events.head.canceled:
                raise TransientError(f"the watch was cancelled: {events.head.cancel_reason}")
