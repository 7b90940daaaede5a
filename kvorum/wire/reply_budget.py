"""A budget for the large replies that a server holds in memory, shared fairly among its clients.

The size of a reply is not known before the read has begun. But reads are idempotent: one that turns out large while
there is no capacity is dropped, waits here without holding data, and is executed again.
"""

from collections import Counter, deque
from collections.abc import Callable, Hashable
from typing import Any, Final

from kvorum.timers import CallLater
from kvorum.wire.flow import Stream
from kvorum.wire.limits import KIB, MIB
from kvorum.wire.server_connection import ServerConnection

COUNTED_BYTES: Final = 256 * KIB
"""Smaller replies never wait."""

SLOTS: Final = 2
"""Large replies that are built concurrently, one per client. More would only share the same core."""

CLIENT_BYTES: Final = 24 * MIB
BUDGET_BYTES: Final = 4 * CLIENT_BYTES
"""Unsent bytes at which the reads of one client wait, and those of all. A client counts with at most `CLIENT_BYTES`,
so that one huge reply to a slow client does not hold up the others."""

STALL_S: Final = 3.0
STALL_BYTES: Final = 256 * KIB
"""A connection that reads less in this time loses its replies if others wait for the memory."""

MAX_WAITING: Final = 10_000
"""Reads of one client."""

POLL_S: Final = 0.005
"""Queues are polled while reads wait, so that the write path needs no callbacks."""

Start = Callable[[], bool]
"""Executes a read, which then holds a slot until `release`. False: its caller has gone."""


def connection_of(sink: Any) -> ServerConnection | None:
    """The gRPC connection behind a sink and its wrappers; None for a call of the JSON gateway."""
    return getattr(sink, "grpc_connection", None)


def is_gone(sink: Any, stream_id: int) -> bool:
    """Whether a call is known to be cancelled, expired or disconnected."""
    connection = connection_of(sink)
    return connection is not None and stream_id not in connection.streams


class _Unsent:
    """The queued replies of one client on one connection."""

    def __init__(self, now: float) -> None:
        self.calls: list[Stream] = []
        self.progress_at = now
        self.progress_bytes = 0
        """What would be queued if nothing had been read since `progress_at`."""

    def measure(self, now: float) -> int:
        self.calls = [call for call in self.calls if call.queued_bytes]
        size_bytes = sum(call.queued_bytes for call in self.calls)
        if self.progress_bytes - size_bytes >= STALL_BYTES:
            self.progress_at, self.progress_bytes = now, size_bytes
        return size_bytes


class ReplyBudget:
    """A client is the unit of fairness: a connection, or a tenant. Waiting clients are served round-robin."""

    def __init__(self, call_later: CallLater, now: Callable[[], float]) -> None:
        self._call_later = call_later
        self._now = now
        self._building: set[Hashable] = set()
        self._waiting: dict[Hashable, deque[Start]] = {}
        self._unsent: dict[tuple[Hashable, ServerConnection], _Unsent] = {}
        self._client_bytes: Counter[Hashable] = Counter()
        self._is_full = False
        self._is_polling = False

    def has_capacity(self, client: Hashable) -> bool:
        """Whether a reply that is already built may be sent."""
        self._admit()
        return self._fits(client)

    def acquire(self, client: Hashable) -> bool:
        """Takes a slot if one is free now."""
        if not self.has_capacity(client) or client in self._building or len(self._building) >= SLOTS:
            return False
        self._building.add(client)
        return True

    def wait(self, client: Hashable, start: Start) -> bool:
        """Calls `start` when a slot is free, possibly now. False: too many reads of this client wait."""
        waiting = self._waiting.setdefault(client, deque())
        if len(waiting) >= MAX_WAITING:
            return False
        waiting.append(start)
        self._admit()
        return True

    def count(self, client: Hashable, sink: Any, stream_id: int) -> None:
        """A reply has been written to the sink: it counts until it has left."""
        connection = connection_of(sink)
        if connection is not None and (call := connection.streams.get(stream_id)) is not None:
            unsent = self._unsent.setdefault((client, connection), _Unsent(self._now()))
            unsent.calls.append(call)
            unsent.progress_bytes += call.queued_bytes

    def release(self, client: Hashable) -> None:
        """Frees the client's slot. Call `count` first."""
        self._building.remove(client)
        if client in self._waiting:
            self._waiting[client] = self._waiting.pop(client)
        self._admit()

    def _fits(self, client: Hashable) -> bool:
        return not self._is_full and self._client_bytes[client] < CLIENT_BYTES

    def _measure(self) -> None:
        now = self._now()
        self._client_bytes.clear()
        for key, unsent in list(self._unsent.items()):
            if size_bytes := unsent.measure(now):
                self._client_bytes[key[0]] += size_bytes
            else:
                del self._unsent[key]
        self._is_full = sum(min(size, CLIENT_BYTES) for size in self._client_bytes.values()) >= BUDGET_BYTES

    def _admit(self) -> None:
        self._measure()
        while not self._is_full and len(self._building) < SLOTS:
            client = next((one for one in self._waiting if one not in self._building and self._fits(one)), None)
            if client is None:
                break
            start = self._waiting[client].popleft()
            if not self._waiting[client]:
                del self._waiting[client]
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
            if unsent.progress_at < stalled_before and self._holds_up_others(client, connection):
                for call in unsent.calls:
                    connection.drop_reply(call)
                return  # that may have freed enough

    def _holds_up_others(self, client: Hashable, connection: ServerConnection) -> bool:
        if self._is_full and any(one is not connection for one in self._waiting):
            return True
        return client is not connection and client in self._waiting and not self._fits(client)
