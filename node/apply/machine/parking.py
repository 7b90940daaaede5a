"""Parked requests: committed requests that wait in their keyspace's queue, while the log's cursor moves on.

The queues are stored with the cursor, so a restart or a follower that receives a snapshot continues them. A row is
PARKED + the request's number (8 bytes, big-endian) -> `_STORED`, caller and body. A request that has made part of its
writes also has the row with the suffix `p` -> `WriteTxn.progress`.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass
from struct import Struct
from typing import Final, Generic, Protocol, TypeVar

from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.rows import PARKED, PARKED_END
from kvorum.node.apply.mvcc.steps import Steps
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.links import ops
from kvorum.node.links.requests import Op
from kvorum.pb.rpc_pb2 import LeaseCheckpointRequest, LeaseRevokeRequest

MAX_BYTES: Final = 128 << 20
REQUEST_BYTES: Final = 512
"""Above this size of all queues, the log waits. Fronts admit less, so only a member that lags gets there."""

NO_CLIENT: Final = 0

_STORED: Final = Struct(">QIBBI")  # entry, position in it, op, record flags, length of the caller
_PROGRESS: Final = b"p"

_CHANGES_USERS: Final = ops.having(ops.CHANGES_USERS) | {Op.REPLICATE}
_AFFECTS_RENEWALS: Final = frozenset({Op.LEASE_REVOKE, Op.LEASE_CHECKPOINT})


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

    @property
    def size_bytes(self) -> int:
        return len(self.caller) + len(self.body) + REQUEST_BYTES

    def lease_ids(self) -> list[int]:
        if self.op == Op.LEASE_REVOKE:
            return [LeaseRevokeRequest.FromString(self.body).ID]
        return [checkpoint.ID for checkpoint in LeaseCheckpointRequest.FromString(self.body).checkpoints]


class WriteQueue:
    """The parked requests of one keyspace, in log order. It is never empty."""

    __slots__ = ("leases", "ops", "requests", "size_bytes", "user_changes")

    def __init__(self) -> None:
        self.requests: deque[LoggedRequest] = deque()
        self.size_bytes = 0
        self.ops: Counter[int] = Counter()
        self.user_changes = 0
        """Even a permission check has to wait for these."""
        self.leases: Counter[int] = Counter()
        """The leases with a revocation or checkpoint here. Another member may have applied it, so renewals wait."""

    @property
    def has_begun(self) -> bool:
        """Whether the first request is in progress, so that the keyspace must not be read."""
        first = self.requests[0]
        return first.steps is not None or bool(first.progress)

    def count(self, request: LoggedRequest, sign: int) -> None:
        self.size_bytes += sign * request.size_bytes
        self.ops[request.op] += sign
        if request.op in _CHANGES_USERS:
            self.user_changes += sign
        elif request.op in _AFFECTS_RENEWALS:
            for lease_id in request.lease_ids():
                self.leases[lease_id] += sign
                if not self.leases[lease_id]:
                    del self.leases[lease_id]


class Keyspace(Protocol):
    queue: WriteQueue | None

    @property
    def store(self) -> Store: ...


K = TypeVar("K", bound=Keyspace)


class Parking(Generic[K]):
    """The queues of all keyspaces, and their rows."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.queues: dict[K, WriteQueue] = {}
        self.last_number = 0
        self._size_bytes = 0
        self.unstored: dict[int, LoggedRequest] = {}

    @property
    def is_full(self) -> bool:
        return self._size_bytes > MAX_BYTES

    def stored_requests(self) -> Iterator[LoggedRequest]:
        """At startup. Pass each to `add`."""
        rows = dict(self._database.scan_committed(PARKED, PARKED_END)) if self._database.has_parked else {}
        for row, value in rows.items():
            if len(row) == len(PARKED) + 8:
                index, position, op, flags, caller_bytes = _STORED.unpack_from(value)
                body_at = _STORED.size + caller_bytes
                request = LoggedRequest(index, position, op, flags, value[_STORED.size : body_at], value[body_at:])
                request.number, request.progress = int.from_bytes(row[len(PARKED) :]), rows.get(row + _PROGRESS, b"")
                yield request

    def add(self, keyspace: K, request: LoggedRequest) -> None:
        if not request.number:
            request.number = self.last_number + 1
            self.unstored[request.number] = request
        self.last_number = request.number
        if keyspace.queue is None:
            keyspace.queue = self.queues[keyspace] = WriteQueue()
        keyspace.queue.requests.append(request)
        keyspace.queue.count(request, 1)
        self._size_bytes += request.size_bytes

    def remove_first(self, keyspace: K) -> None:
        queue = self.queues[keyspace]
        request = queue.requests.popleft()
        queue.count(request, -1)
        self._size_bytes -= request.size_bytes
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
        self.unstored.clear()
        for keyspace, queue in self.queues.items():
            if (txn := keyspace.store.partial) is not None:
                first = queue.requests[0]
                first.progress = pending[_row_of(first) + _PROGRESS] = txn.progress
        self._database.set_has_parked(bool(self.queues))

    def close(self) -> None:
        """Releases the views of the database that unfinished requests hold."""
        for queue in self.queues.values():
            queue.requests[0].steps = None


def _row_of(request: LoggedRequest) -> bytes:
    return PARKED + request.number.to_bytes(8)
