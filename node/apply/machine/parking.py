"""Parked requests: committed requests that wait in their keyspace's queue, while the log's cursor moves on.

The queues are stored with the cursor, so a restart or a follower that receives a snapshot continues them. A row is
PARKED + the request's number (8 bytes, big-endian) -> `_STORED`, caller and body. A request that has made part of its
writes also has the row with the suffix `p` -> `WriteTxn.progress`.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass
from math import inf
from struct import Struct
from typing import Final, Protocol

from kvorum.base.runtime.memory import shares
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.rows import PARKED, PARKED_END
from kvorum.node.apply.mvcc.steps import Steps
from kvorum.node.apply.mvcc.store import Store

MAX_STORED_BYTES: Final = 1 << 30
"""The limits for all queues in memory and on disk, above which the log waits. Fronts admit less, so only a member that
lags gets there."""

REQUEST_BYTES: Final = 512
"""The memory of a parked request besides its caller and body."""

UNLOADED_BYTES: Final = 4096
"""Once a request is stored, a body of this size leaves the memory until the request is executed."""

NO_CLIENT: Final = 0

_STORED: Final = Struct(">QIBBI")  # entry, position in it, op, record flags, length of the caller
_PROGRESS: Final = b"p"

Hold = tuple[int, int | bytes | None]
"""A part of a keyspace's state (`node/links/ops.py`), and the lease, user or log entry if the part has several."""


@dataclass(slots=True)
class LoggedRequest:
    index: int
    position: int
    op: int
    flags: int
    caller: bytes
    body: bytes
    origin: int = NO_CLIENT
    """The process that waits for the response, if it belongs to this generation."""
    sequence: int = 0
    number: int = 0
    """Orders the parked requests."""
    steps: Steps[list[bytes]] | None = None
    """The rest of a request that has begun."""
    progress: bytes = b""
    """As last stored."""

    holds: tuple[Hold, ...] = ()
    parked_at: float = -inf
    """On the monotonic clock; unknown for a request from before the start."""
    unloaded_bytes: int = 0
    """The size of the body while only the store has it."""

    @property
    def size_bytes(self) -> int:
        return len(self.caller) + len(self.body) + self.unloaded_bytes + REQUEST_BYTES


class WriteQueue:
    """The parked requests of one keyspace, in log order. It is never empty."""

    __slots__ = ("holds", "requests", "size_bytes")

    def __init__(self) -> None:
        self.requests: deque[LoggedRequest] = deque()
        self.size_bytes = 0
        self.holds: Counter[Hold] = Counter()
        """What the requests will change. Another member may have applied and acknowledged that already."""

    @property
    def has_begun(self) -> bool:
        """Whether the first request is in progress, so that the keyspace must not be read."""
        first = self.requests[0]
        return first.steps is not None or bool(first.progress)

    def is_holding(self, part: int, subject: int | bytes | None = None) -> bool:
        return (part, subject) in self.holds

    def count(self, request: LoggedRequest, sign: int) -> None:
        self.size_bytes += sign * request.size_bytes
        for hold in request.holds:
            self.holds[hold] += sign
            if not self.holds[hold]:
                del self.holds[hold]


class Keyspace(Protocol):
    queue: WriteQueue | None

    @property
    def store(self) -> Store: ...


class Parking[K: Keyspace]:
    """The queues of all keyspaces, and their rows."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.queues: dict[K, WriteQueue] = {}
        self.last_number = 0
        self._size_bytes = self._unloaded_bytes = 0
        self.unstored: dict[int, LoggedRequest] = {}

    @property
    def is_full(self) -> bool:
        return self._size_bytes - self._unloaded_bytes > shares.parked or self._size_bytes > MAX_STORED_BYTES

    def has_executed(self, number: int, keyspace: K | None = None) -> bool:
        """Whether the requests that were parked up to this number are complete, in one keyspace or in all."""
        queues = self.queues.values() if keyspace is None else filter(None, [keyspace.queue])
        return all(queue.requests[0].number > number for queue in queues)

    def stored_requests(self) -> Iterator[LoggedRequest]:
        """At startup. Pass each to `add`."""
        for row, value in (
            self._database.scan_committed(PARKED, PARKED_END) if self._database.has_parked_requests else ()
        ):
            if len(row) == len(PARKED) + 8:
                request = _parse_row(value)
                request.number = int.from_bytes(row[len(PARKED) :])
                request.progress = self._database.get(row + _PROGRESS) or b""
                yield request

    def add(self, keyspace: K, request: LoggedRequest) -> None:
        if keyspace.queue is None:
            keyspace.queue = self.queues[keyspace] = WriteQueue()
        keyspace.queue.requests.append(request)
        keyspace.queue.count(request, 1)
        self._size_bytes += request.size_bytes
        if request.number:
            self._unload(request)
        else:
            request.number = self.last_number + 1
            self.unstored[request.number] = request
        self.last_number = request.number

    def _unload(self, request: LoggedRequest) -> None:
        if len(request.body) >= UNLOADED_BYTES and request.steps is None:
            request.unloaded_bytes, request.body = len(request.body), b""
            self._unloaded_bytes += request.unloaded_bytes

    def body_of(self, request: LoggedRequest) -> bytes:
        """Raises the database's error."""
        if not request.unloaded_bytes:
            return request.body
        if (value := self._database.get(_row_of(request))) is None:
            raise self._database.missing_row_error(_row_of(request))
        return _parse_row(value).body

    def load_first(self, keyspace: K) -> LoggedRequest:
        """The keyspace's next request, with its body. Raises the database's error."""
        request = self.queues[keyspace].requests[0]
        request.body = self.body_of(request)
        self._unloaded_bytes -= request.unloaded_bytes
        request.unloaded_bytes = 0
        return request

    def remove_first(self, keyspace: K) -> None:
        queue = self.queues[keyspace]
        request = queue.requests.popleft()
        queue.count(request, -1)
        self._size_bytes -= request.size_bytes
        self._unloaded_bytes -= request.unloaded_bytes
        if self.unstored.pop(request.number, None) is None:
            self._database.pending[_row_of(request)] = None
            if request.progress:
                self._database.pending[_row_of(request) + _PROGRESS] = None
        if not queue.requests:
            keyspace.queue = None
            del self.queues[keyspace]

    def before_commit(self) -> None:
        """Adds the rows to the pending batch."""
        pending = self._database.pending
        for request in self.unstored.values():
            head = _STORED.pack(request.index, request.position, request.op, request.flags, len(request.caller))
            pending[_row_of(request)] = head + request.caller + request.body
            self._unload(request)
        self.unstored.clear()
        for keyspace, queue in self.queues.items():
            if (txn := keyspace.store.partial) is not None:
                first = queue.requests[0]
                first.progress = pending[_row_of(first) + _PROGRESS] = txn.progress
        self._database.set_has_parked_requests(bool(self.queues))

    def close(self) -> None:
        """Releases the views of the database that unfinished requests hold."""
        for queue in self.queues.values():
            queue.requests[0].steps = None


def _parse_row(value: bytes) -> LoggedRequest:
    index, position, op, flags, caller_bytes = _STORED.unpack_from(value)
    body_at = _STORED.size + caller_bytes
    return LoggedRequest(index, position, op, flags, value[_STORED.size : body_at], value[body_at:])


def _row_of(request: LoggedRequest) -> bytes:
    return PARKED + request.number.to_bytes(8)
