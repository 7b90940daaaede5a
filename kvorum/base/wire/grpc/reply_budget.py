"""A budget for the large replies that a server holds in memory, shared fairly among its clients.

The size of a reply is not known before the read has begun. But reads are idempotent: one that turns out large while
there is no capacity is dropped, waits here without holding data, and is executed again.

A body that many calls share is in memory once, so it counts once: for the oldest call that is still sending it.
"""

from collections import Counter, deque
from collections.abc import Callable, Hashable
from typing import Any, Final, NamedTuple

from kvorum.base.timers import CallLater
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.http2.flow import Stream
from kvorum.base.wire.http2.frames import DEFAULT_FRAME_SIZE
from kvorum.base.wire.limits import KIB, MIB
from kvorum.base.wire.routes import Sink

LARGE_REPLY_BYTES: Final = 256 * KIB
"""Smaller replies never wait."""

SLOTS: Final = 2
"""Large replies that are built concurrently, one per client. More would only share the same core."""

CLIENT_BYTES: Final = 24 * MIB
BUDGET_BYTES: Final = 4 * CLIENT_BYTES
"""Unsent bytes at which the reads of one client wait, and those of all. A client counts with at most `CLIENT_BYTES`,
so that one huge reply to a slow client does not hold up the others."""

EXEMPT_REPLY_BYTES: Final = 2 * MIB
"""A connection with nothing unsent always gets a reply of this size."""

SLOW_READER_S: Final = 1.0
CEILING_FACTOR: Final = 8
"""Replies that are unsent for so long have slow readers. They delay a connection with nothing unsent only at this
multiple of the budget."""

STREAM_BYTES: Final = 8 * MIB
"""Reserved for an open stream, whose next messages are buffered upstream."""

UPSTREAM_WEIGHT: Final = 3
"""Reserved bytes count so many more times against the ceiling: the upstream connection, which all clients share,
rejects calls at 64 MiB."""

STALL_S: Final = 3.0
STALL_BYTES: Final = 256 * KIB
"""A connection that reads less in this time loses its replies if others wait for the memory."""

MAX_WAITING: Final = 10_000

POLL_S: Final = 0.005
"""Queues are polled while reads wait, so that the write path needs no callbacks."""

Start = Callable[[], bool]
"""Executes a read, which then holds a slot until `release`. Returns False if it needs no slot, or its call is
closed."""


def is_call_closed(sink: Sink, stream_id: int) -> bool:
    """Whether a call is known to be cancelled, expired or disconnected."""
    connection = sink.grpc_connection
    return connection is not None and stream_id not in connection.streams


def reply_shared(sink: Any, token: int, prefix: bytes, body: bytes) -> None:
    """Replies with the message `prefix + body`. A gRPC connection sends views of `body`, so that slow readers share one
    copy. The JSON gateway and gzip clients get the joined message."""
    size_bytes = len(prefix) + len(body)
    if size_bytes > DEFAULT_FRAME_SIZE and sink.grpc_connection is not None and sink.begin_reply(token, size_bytes):
        sink.reply_piece(token, memoryview(prefix), False)
        sink.reply_piece(token, memoryview(body), True)
    else:
        sink.reply(token, prefix + body)


class _Reader(NamedTuple):
    """A call that is sending a shared body, with its state when the body was queued."""

    client: Hashable
    connection: ServerConnection
    call: Stream
    queued_at: float
    queued_bytes: int


class _Readers:
    """The calls that are sending one shared body, oldest first. The first one is charged for it."""

    def __init__(self, first: _Reader) -> None:
        self.queue = deque((first,))
        self._prune_at = 0

    def add(self, reader: _Reader) -> None:
        queue = self.queue
        if len(queue) >= self._prune_at:  # finished calls must not accumulate behind a slow one
            first = queue.popleft()
            queue = self.queue = deque((first, *(other for other in queue if not other.call.local_closed)))
            self._prune_at = 2 * len(queue)
        queue.append(reader)


class _Unsent:
    """The queued replies of one client on one connection."""

    def __init__(self, now: float) -> None:
        self.calls: dict[Stream, int] = {}
        """With the bytes reserved for each."""
        self.added_at = self.progress_at = now
        self.progress_bytes = 0
        """What would be queued if nothing had been read since `progress_at`."""

    def measure(self, now: float) -> int:
        self.calls = {call: reserved for call, reserved in self.calls.items() if not call.local_closed}
        size_bytes = sum(call.queued_bytes for call in self.calls)
        if not size_bytes or self.progress_bytes - size_bytes >= STALL_BYTES:
            self.progress_at, self.progress_bytes = now, size_bytes
        return size_bytes + sum(self.calls.values())


class _Load:
    """Unsent bytes by client, measured against a multiple of the budget."""

    def __init__(self, sizes: Counter[Hashable], factor: int = 1) -> None:
        self._sizes = sizes
        self._client_bytes = factor * CLIENT_BYTES
        self.is_full = sum(min(size, self._client_bytes) for size in sizes.values()) >= factor * BUDGET_BYTES

    def fits(self, client: Hashable) -> bool:
        return not self.is_full and self._sizes[client] < self._client_bytes


class ReplyBudget:
    """A client is the unit of fairness: a connection, or a tenant. Waiting clients are served round-robin, and so
    are the connections of each."""

    def __init__(self, call_later: CallLater, now: Callable[[], float]) -> None:
        self._call_later = call_later
        self._now = now
        self._building: set[Hashable] = set()
        self._waiting: dict[Hashable, dict[ServerConnection | None, deque[Start]]] = {}
        self._unsent: dict[tuple[Hashable, ServerConnection], _Unsent] = {}
        self._readers: dict[int, _Readers] = {}
        """By the `id` of the body, which is alive while one of the calls is open."""
        self._total_load = self._recent_load = self._ceiling_load = _Load(Counter())
        self._is_polling = False

    def has_capacity(self, client: Hashable, sink: Sink, size_bytes: int) -> bool:
        """Whether a reply that is already built may be sent."""
        self._admit()
        connection = sink.grpc_connection
        is_exempt = size_bytes <= EXEMPT_REPLY_BYTES and (client, connection) not in self._unsent
        return is_exempt or self._fits(client, connection)

    def can_share(self, client: Hashable, sink: Sink, stream_id: int, body: bytes) -> bool:
        """`has_capacity` for a shared body. One that other calls are still sending takes no more memory, unless this
        call needs its own copy."""
        if len(body) <= LARGE_REPLY_BYTES:
            return True
        connection = sink.grpc_connection
        call = None if connection is None else connection.streams.get(stream_id)
        takes_views = call is not None and not call.head.gzip
        return (takes_views and self._is_held(id(body))) or self.has_capacity(client, sink, len(body))

    def send_shared(self, client: Hashable, sink: Sink, stream_id: int, prefix: bytes, body: bytes) -> None:
        """`reply_shared` and `track_reply` in one. The body counts once, until its last call has sent it."""
        reply_shared(sink, stream_id, prefix, body)
        connection = sink.grpc_connection
        if len(body) <= LARGE_REPLY_BYTES or connection is None or (call := connection.streams.get(stream_id)) is None:
            return
        reader = _Reader(client, connection, call, self._now(), call.queued_bytes)
        if call.head.gzip:  # it has its own, compressed copy
            self._charge(reader)
        elif self._is_held(id(body)):
            self._readers[id(body)].add(reader)
        else:
            self._readers[id(body)] = _Readers(reader)
            self._charge(reader)

    def acquire(self, client: Hashable, sink: Sink) -> bool:
        """Takes a slot if one is free now."""
        self._admit()
        if not self._fits(client, sink.grpc_connection) or client in self._building or len(self._building) >= SLOTS:
            return False
        self._building.add(client)
        return True

    def add_waiter(self, client: Hashable, sink: Sink, start: Start) -> bool:
        """Calls `start` when a slot is free, possibly now. False: too many reads of this client wait."""
        waiting = self._waiting.setdefault(client, {})
        if sum(map(len, waiting.values())) >= MAX_WAITING:
            return False
        waiting.setdefault(sink.grpc_connection, deque()).append(start)
        self._admit()
        return True

    def track_reply(self, client: Hashable, sink: Sink, stream_id: int, reserved_bytes: int = 0) -> None:
        """A reply has been written to the sink: it counts until it has left. A stream counts from its start, with
        `reserved_bytes` on top, and reports each message."""
        connection = sink.grpc_connection
        if connection is not None and (call := connection.streams.get(stream_id)) is not None:
            self._charge(_Reader(client, connection, call, self._now(), call.queued_bytes), reserved_bytes)

    def release(self, client: Hashable) -> None:
        """Frees the client's slot. Call `track_reply` first."""
        self._building.remove(client)
        _move_to_end(self._waiting, client)
        self._admit()

    def _charge(self, reader: _Reader, reserved_bytes: int = 0) -> None:
        unsent = self._unsent.setdefault((reader.client, reader.connection), _Unsent(reader.queued_at))
        if reader.call not in unsent.calls:
            unsent.calls[reader.call] = reserved_bytes
            unsent.added_at = max(unsent.added_at, reader.queued_at)
        unsent.progress_bytes += reader.queued_bytes

    def _is_held(self, body_id: int) -> bool:
        """Whether a call is still sending this shared body. Charges the next call if the first has finished."""
        readers = self._readers.get(body_id)
        if readers is None:
            return False
        queue = readers.queue
        if queue[0].call.local_closed:
            while queue and queue[0].call.local_closed:
                queue.popleft()
            if not queue:
                del self._readers[body_id]
                return False
            self._charge(queue[0])
        return True

    def _fits(self, client: Hashable, connection: ServerConnection | None) -> bool:
        if (client, connection) in self._unsent:
            return self._total_load.fits(client)
        return self._recent_load.fits(client) and self._ceiling_load.fits(client)

    def _measure(self) -> None:
        for body_id in list(self._readers):
            self._is_held(body_id)
        now = self._now()
        sizes: Counter[Hashable] = Counter()
        recent: Counter[Hashable] = Counter()
        weighted: Counter[Hashable] = Counter()
        for key, unsent in list(self._unsent.items()):
            if size_bytes := unsent.measure(now):
                sizes[key[0]] += size_bytes
                weighted[key[0]] += size_bytes + UPSTREAM_WEIGHT * sum(unsent.calls.values())
                if now - unsent.added_at < SLOW_READER_S:
                    recent[key[0]] += size_bytes
            else:
                del self._unsent[key]
        self._total_load, self._recent_load = _Load(sizes), _Load(recent)
        self._ceiling_load = _Load(weighted, CEILING_FACTOR)

    def _take_next(self) -> tuple[Hashable, Start] | None:
        self._measure()
        if len(self._building) >= SLOTS:
            return None
        for client, waiting in self._waiting.items():
            if client in self._building:
                continue
            for connection, starts in waiting.items():
                if self._fits(client, connection):
                    start = starts.popleft()
                    _move_to_end(waiting, connection)
                    _move_to_end(self._waiting, client)
                    return client, start
        return None

    def _admit(self) -> None:
        while (admitted := self._take_next()) is not None:
            client, start = admitted
            self._building.add(client)
            if not start():
                self._building.remove(client)
        if self._waiting and not self._is_polling:
            self._is_polling = True
            self._call_later(POLL_S, self._poll)

    def _poll(self) -> None:
        self._is_polling = False
        self._admit()
        stalled_before = self._now() - STALL_S
        for (client, connection), unsent in self._unsent.items():
            if unsent.progress_at < stalled_before and self._blocks_others(client, connection):
                for call in [other for other in unsent.calls if other.queued_bytes]:
                    connection.drop_reply(call)
                return  # that may have freed enough

    def _blocks_others(self, client: Hashable, connection: ServerConnection) -> bool:
        if self._total_load.is_full and any(other is not connection for other in self._waiting):
            return True
        return client is not connection and client in self._waiting and not self._total_load.fits(client)


def _move_to_end(queues: dict[Any, Any], key: Hashable) -> None:
    """An empty queue is removed."""
    if queue := queues.pop(key, None):
        queues[key] = queue
