"""The helper functions of python-etcd3's `utils`."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.client.requests import lease_id
from kvorum.etcd3.events import Event, WatchResponse


def to_bytes(maybe_bytes: str | bytes) -> bytes:
    """Text as UTF-8."""
    return maybe_bytes if isinstance(maybe_bytes, bytes) else maybe_bytes.encode()


def prefix_range_end(prefix: bytes) -> bytes:
    """The end of the range of all keys with a prefix. Unlike python-etcd3's it is right for one that ends in 0xff."""
    return end_of_prefix(prefix)


increment_last_byte = prefix_range_end


def lease_to_id(lease: Any) -> int:
    """The ID of a lease that is given as an object, a number, decimal text or None."""
    if hasattr(lease, "open"):  # a lease of `kvorum.Client`, which may not be granted yet
        return lease_id(lease)
    return 0 if lease is None else int(getattr(lease, "id", lease))


def response_to_event_iterator(response_iterator: Iterable[WatchResponse]) -> Iterator[Event]:
    """The events of all responses."""
    # A generator would end silently after an interrupted wait.
    return _Events(iter(response_iterator))


class _Events(Iterator[Event]):
    def __init__(self, responses: Iterator[WatchResponse]) -> None:
        self._responses = responses
        self._ready: deque[Event] = deque()

    def __next__(self) -> Event:
        while not self._ready:
            self._ready += self._responses.__next__().events  # signals are handled after calls to builtins
        return self._ready.popleft()

    def close(self) -> None:
        self._responses, self._ready = iter(()), deque()
