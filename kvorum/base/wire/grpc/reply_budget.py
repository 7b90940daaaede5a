"""Decides which large reads a server executes next, fairly among its clients and within its memory pool.

The size of a reply is not known before the read has begun. But reads are idempotent: one that turns out large while
there is no capacity is dropped, waits here without holding data, and is executed again. It then holds one of a few
slots. A read whose dropped reply was medium may reserve that size instead, so that many run at once.
"""

from collections import Counter
from collections.abc import Callable, Container, Hashable
from functools import partial
from math import inf
from typing import Any, Final

from kvorum.base.timers import CallLater
from kvorum.base.wire.admission.accounts import REJECT, SMALL_BYTES, WAIT, Account
from kvorum.base.wire.admission.output import Output
from kvorum.base.wire.admission.retry_order import RetryQueue
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.server_calls import ServerStream, UnaryCall
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.http2.flow import Stream
from kvorum.base.wire.limits import KIB, MIB

LARGE_REPLY_BYTES: Final = 256 * KIB
"""Smaller replies wait only while the pool is short."""

MEDIUM_REPLY_BYTES: Final = 2 * MIB
"""A reply up to this size needs no slot unless it has had to wait. For a connection with little unsent, it has
priority."""

SLOTS: Final = 2
"""Large replies that are built concurrently, one per client. More would only share the same core."""

CLIENT_BYTES: Final = 24 * MIB
"""Unsent bytes at which the reads of one client wait, well before its connection rejects calls."""

RELAY_WINDOW_BYTES: Final = 2 * MEDIUM_REPLY_BYTES
"""While reads of a proxy wait, only this much of its medium replies has priority over its large ones."""

EXPECTED_SHARE: Final = 1 / 8
"""The part of the pool that the reads of one client may reserve. All together may reserve twice that."""

RESERVATION_S: Final = 0.5
"""A reservation lapses after one to two times this, because its read may be stuck, as in a frozen keyspace."""

MAX_GROWTH: Final = 1.25
"""A reply may exceed its reservation by this factor."""

MAX_WAITING: Final = 10_000

POLL_S: Final = 0.005
"""Queues are polled while reads wait, so that the write path needs no callbacks."""

Reader = ServerCall | ServerStream

Start = Callable[[], bool]
"""Executes a read, which then holds a slot until `release`. Returns False if it needs no slot, or its call is
closed."""


def reply_shared(call: ServerCall, prefix: bytes, body: bytes) -> None:
    """Replies with the message `prefix + body`. A call that takes pieces gets a view of `body`, so that slow readers
    share one copy."""
    size_bytes = len(prefix) + len(body)
    if size_bytes > SMALL_BYTES and call.begin_reply(size_bytes):
        call.reply_piece(memoryview(prefix), False)
        call.reply_piece(memoryview(body), True)
    else:
        call.reply(prefix + body)


class _Waiters(dict[Hashable, dict[ServerConnection | None, RetryQueue[tuple[Reader, Start]]]]):
    """The waiting reads by client and connection. Both are served round-robin."""

    def count(self, client: Hashable) -> int:
        return sum(map(len, self.get(client, {}).values()))

    def has(self, client: Hashable, connection: ServerConnection | None) -> bool:
        return connection in self.get(client, ())

    def add(self, client: Hashable, call: Reader, start: Start) -> None:
        self.setdefault(client, {}).setdefault(call.connection, RetryQueue()).append((call, start))

    def take(
        self, fits: Callable[[Hashable, ServerConnection | None, Account], bool], busy: Container[Hashable]
    ) -> tuple[Hashable, Start] | None:
        for client, waiting in self.items():
            if client in busy:
                continue
            for connection, starts in waiting.items():
                oldest = starts[0][0]
                if fits(client, connection, oldest.account):
                    _, start = starts.drop_oldest() if _is_abandoned_call(oldest) else starts.take()
                    _move_to_end(waiting, connection)
                    _move_to_end(self, client)
                    return client, start
        return None


class ReplyBudget:
    """A client is the unit of fairness: a connection, or a tenant."""

    def __init__(self, call_later: CallLater, output: Output) -> None:
        self._call_later = call_later
        self.output = output
        self._building: set[Hashable] = set()
        self._large, self._medium = _Waiters(), _Waiters()
        """The reads with a medium reply wait for no more capacity than new ones need, which would starve them."""
        self._reserving = _Waiters()
        self._is_medium_next = True
        self._unsent: dict[tuple[Hashable, ServerConnection], dict[Stream, int]] = {}
        """The calls that have a large reply, with the bytes that each has reserved."""
        self._unsent_bytes: Counter[Hashable] = Counter()
        self._reserved_bytes = 0
        self._medium_bytes: Counter[tuple[Hashable, ServerConnection]] = Counter()
        """The unsent replies that are complete."""
        self._expected_bytes: Counter[Hashable] = Counter()
        self._all_expected_bytes = 0
        """The part of `_reserved_bytes` that is for medium replies."""
        self._max_expected_bytes = min(CLIENT_BYTES, output.ledger.max_bytes * EXPECTED_SHARE)
        self._aging: set[int] = set()
        """The `id` of each call that had a reservation at the last check. A reference would keep its connection."""
        self._aged_s = 0.0
        self._is_polling = self._is_admitting = self._must_admit = False

    @property
    def max_unchecked_bytes(self) -> int:
        """The size of the largest reply that may be sent without a call of `has_capacity`."""
        return SMALL_BYTES if self.output.ledger.is_short else LARGE_REPLY_BYTES

    def has_capacity(self, client: Hashable, call: ServerCall, size_bytes: int) -> bool:
        """Whether a reply that is already built may be sent."""
        if self._has_waiters and not self._building:
            self._admit()  # those that wait go first
        connection, account = call.connection, call.account
        if size_bytes > MEDIUM_REPLY_BYTES:
            return self._fits(client, connection, account)
        # A proxy that reads slowly can keep the pool short indefinitely, so its new reads must not pass older ones.
        # Once it keeps up they may, because a read that waits is executed twice.
        if connection is not None and connection.is_relay:
            is_behind_older = self._medium.has(client, connection) or self._reserving.has(client, connection)
            if is_behind_older and not self._fits(client, connection, account):
                return False
        return self._fits_medium(client, connection, account)

    def can_share(self, client: Hashable, call: ServerCall, body: bytes) -> bool:
        """Whether a shared body may be sent. One that other calls are still sending takes no more memory, unless this
        call needs its own copy."""
        if len(body) <= self.max_unchecked_bytes:
            return True
        is_held = _takes_views(call) and self.output.holds(body)
        return is_held or self.may_send(client, call, len(body))

    def send_shared(self, client: Hashable, call: ServerCall, prefix: bytes, body: bytes) -> None:
        """Replies as `reply_shared` does, and charges for the reply. A body that several calls send counts once."""
        if not _takes_views(call):
            reply_shared(call, prefix, body)
            self.track_reply(client, call, len(body))
            return
        if not self.output.holds(body):
            self.output.charge(call.account, len(body), body)
        reply_shared(call, prefix, body)

    def acquire(self, client: Hashable, call: ServerCall) -> bool:
        """Takes a slot if one is free now."""
        self._admit()
        if (
            not self._fits(client, call.connection, call.account)
            or client in self._building
            or len(self._building) >= SLOTS
        ):
            return False
        self._building.add(client)
        return True

    def add_waiter(self, client: Hashable, call: Reader, start: Start, dropped_bytes: float = inf) -> bool:
        """Calls `start` when a slot is free, possibly now. False: too many reads of this client wait.

        `dropped_bytes` is the size of the reply that the read has had, if that is known.
        """
        return self._add(self._medium if dropped_bytes <= MEDIUM_REPLY_BYTES else self._large, client, call, start)

    def defer(
        self,
        client: Hashable,
        call: ServerCall,
        size_bytes: float,
        start: Callable[[bool], bool],
        *,
        needs_slot: bool = False,
    ) -> bool:
        """As `add_waiter`, for a unary call whose reply is expected to have this size. `start` gets whether it holds a
        slot. Otherwise the size is reserved until the call has its reply, is closed, or is deferred again.

        A read whose reservation was too small gets a slot, so that it is not dropped a third time.
        """
        if isinstance(call, UnaryCall):
            connection = call.connection
            if self.reserved_for(client, call):
                del self._unsent[client, connection][call]
            elif size_bytes <= MEDIUM_REPLY_BYTES and not needs_slot:

                def reserve() -> bool:
                    if not call.is_closed:
                        self._unsent.setdefault((client, connection), {})[call] = int(size_bytes)
                        self._count(client, connection, call, int(size_bytes))
                    return start(False)

                return self._add(self._reserving, client, call, reserve)
        return self.add_waiter(client, call, partial(start, True), size_bytes)

    def reserved_for(self, client: Hashable, call: ServerCall) -> int:
        return self._unsent.get((client, call.connection), {}).get(call, 0) if isinstance(call, UnaryCall) else 0

    def may_send(self, client: Hashable, call: ServerCall, size_bytes: int) -> bool:
        """Whether a reply that is already built fits the call's reservation, or else passes `has_capacity`."""
        reserved_bytes = self.reserved_for(client, call)
        return size_bytes <= MAX_GROWTH * reserved_bytes or self.has_capacity(client, call, size_bytes)

    def _add(self, waiters: _Waiters, client: Hashable, call: Reader, start: Start) -> bool:
        if sum(queue.count(client) for queue in (self._large, self._medium, self._reserving)) >= MAX_WAITING:
            return False
        is_behind_own = waiters is self._reserving and waiters.has(client, call.connection)
        waiters.add(client, call, start)
        if not is_behind_own:  # otherwise the next poll is soon enough, and measuring for each read would be costly
            self._admit()
        return True

    def track_reply(self, client: Hashable, call: Reader, size_bytes: int, reserved_bytes: int = 0) -> None:
        """Counts a reply, or its first part, for the client from when it is written to the call until it has left. A
        stream whose next messages are buffered elsewhere counts from its start, with `reserved_bytes` on top."""
        self.output.charge(call.account, size_bytes)
        if isinstance(call, UnaryCall | ServerStream) and not call.local_closed:
            connection = call.connection
            self._unsent.setdefault((client, connection), {})[call] = reserved_bytes
            self._unsent_bytes[client] += size_bytes
            self._medium_bytes[client, connection] += size_bytes if call.tail else 0
            self._keep_polling()

    def release(self, client: Hashable) -> None:
        """Frees the client's slot. Call `track_reply` first."""
        self._building.remove(client)
        _move_to_end(self._large, client)
        _move_to_end(self._medium, client)
        self._admit()

    @property
    def _has_waiters(self) -> bool:
        return bool(self._large or self._medium or self._reserving)

    def _fits_medium(self, client: Hashable, connection: ServerConnection | None, account: Account) -> bool:
        if connection is None:
            return self.output.fits(account, REJECT, self._all_expected_bytes)
        key, expected_bytes = (client, connection), self._expected_bytes[client]
        if not connection.is_relay:
            has_priority = key not in self._unsent
        elif self._large.has(*key) or self._reserving.has(*key):
            has_priority = self._medium_bytes[key] + expected_bytes < RELAY_WINDOW_BYTES
        else:
            has_priority = True
        if has_priority:
            is_read = not connection.unread_replies.exceed(connection, CLIENT_BYTES + MEDIUM_REPLY_BYTES)
            return is_read and self.output.fits(account, REJECT, self._all_expected_bytes)
        # A client with several reads in flight nearly always has a reply unsent, although it keeps up.
        is_keeping_up = not connection.unread_replies.exceed(connection, MEDIUM_REPLY_BYTES - expected_bytes - 1)
        return (is_keeping_up and self.output.fits(account, WAIT, self._reserved_bytes)) or self._fits(
            client, connection, account
        )

    def _may_reserve(self, client: Hashable, connection: ServerConnection | None, account: Account) -> bool:
        return self._expected_bytes[client] < self._max_expected_bytes and self._fits_medium(
            client, connection, account
        )

    def _fits(self, client: Hashable, connection: ServerConnection | None, account: Account) -> bool:
        """Whether a large reply fits the client's limit and the pool. A connection with nothing unsent has a higher
        limit, so that it does not wait for the slow readers of its tenant."""
        max_bytes = CLIENT_BYTES if (client, connection) in self._unsent else 2 * CLIENT_BYTES
        return self._unsent_bytes[client] < max_bytes and self.output.fits(account, WAIT, self._reserved_bytes)

    def _measure(self) -> None:
        unsent, self._unsent = self._unsent, {}
        self._unsent_bytes, self._medium_bytes, self._expected_bytes = Counter(), Counter(), Counter()
        self._reserved_bytes = self._all_expected_bytes = 0
        for key, calls in unsent.items():
            if calls := {call: size for call, size in calls.items() if not call.local_closed}:
                self._unsent[key] = calls
                for call, reserved_bytes in calls.items():
                    self._count(*key, call, reserved_bytes)

    def _count(self, client: Hashable, connection: ServerConnection, call: Stream, reserved_bytes: int) -> None:
        if isinstance(call, UnaryCall) and call.tail:
            self._medium_bytes[client, connection] += call.queued_bytes
            reserved_bytes = 0
        elif isinstance(call, UnaryCall) and call.tail is None:
            self._expected_bytes[client] += reserved_bytes
            self._all_expected_bytes += reserved_bytes
        self._reserved_bytes += reserved_bytes
        self._unsent_bytes[client] += call.queued_bytes + reserved_bytes

    def _take_next(self) -> tuple[Hashable, Start] | None:
        if len(self._building) >= SLOTS:
            return None
        for is_medium in (self._is_medium_next, not self._is_medium_next):
            waiters, fits = (self._medium, self._fits_medium) if is_medium else (self._large, self._fits)
            if (taken := waiters.take(fits, self._building)) is not None:
                self._is_medium_next = not is_medium
                return taken
        return None

    def _admit(self) -> None:
        """Starts the waiting reads that fit.

        A read that starts may finish or wait again at once, which calls this again. That call only repeats the loop,
        because recursion would be as deep as the queue is long.
        """
        self._must_admit = True
        if self._is_admitting:
            return
        self._is_admitting = True
        try:
            while self._must_admit:
                self._must_admit = False
                self._start_waiters()
        finally:
            self._is_admitting = False
            self._keep_polling()

    def _start_waiters(self) -> None:
        self._measure()
        while (admitted := self._take_next()) is not None:
            client, start = admitted
            self._building.add(client)
            if not start():
                self._building.remove(client)
            self._measure()
        while (
            self._all_expected_bytes < 2 * self._max_expected_bytes
            and (admitted := self._reserving.take(self._may_reserve, ())) is not None
        ):
            admitted[1]()

    def _keep_polling(self) -> None:
        if (self._has_waiters or self._unsent) and not self._is_polling:
            self._is_polling = True
            interval_s = POLL_S * (1 + len(self._unsent) // 100)
            self._aged_s += interval_s
            self._call_later(interval_s, self._poll)

    def _drop_old_reservations(self) -> None:
        aging, self._aging, self._aged_s = self._aging, set(), 0.0
        for calls in self._unsent.values():
            for call in [call for call in calls if isinstance(call, UnaryCall) and call.tail is None]:
                if id(call) in aging:
                    del calls[call]
                else:
                    self._aging.add(id(call))

    def _poll(self) -> None:
        self._is_polling = False
        if self._aged_s >= RESERVATION_S:
            self._drop_old_reservations()
        self._admit()
        # The pool drops stalled replies when it is short. These block others before that: the other
        # connections of their tenant, the other clients of their proxy, or everyone through their reservations.
        ledger = self.output.ledger
        is_reserved_out = 0 < ledger.short_bytes - ledger.used_bytes <= self._reserved_bytes
        for (client, connection), calls in self._unsent.items():
            account = connection.gate.account
            is_shared = client is not connection or connection.is_relay
            is_waiting = client in self._large or client in self._medium or client in self._reserving
            if (is_reserved_out and self._has_waiters) or (
                is_shared and is_waiting and not self._fits(client, connection, account)
            ):
                self.output.drop_stalled(calls)


def _is_abandoned_call(call: Reader) -> bool:
    return isinstance(call, ServerCall) and call.is_closed


def _takes_views(call: ServerCall) -> bool:
    return isinstance(call, UnaryCall) and not call.is_closed and not call.head.gzip


def _move_to_end(queues: dict[Any, Any], key: Hashable) -> None:
    """Moves a queue to the end of the round-robin order, or removes it if it is empty."""
    if queue := queues.pop(key, None):
        queues[key] = queue
