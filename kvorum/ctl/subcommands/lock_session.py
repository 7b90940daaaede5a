"""The lock or election session of `kvorumctl lock` and `elect`: the client's recipes, driven by threads.

Starting an event loop would take longer than everything else that these commands do.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kvorum.client.exceptions import Busy, Compacted, EtcdError, LeaseNotFound, LockLost, Timeout, Unavailable
from kvorum.client.interfaces import lost_at, renew_at
from kvorum.client.recipes import protocol
from kvorum.client.recipes.protocol import NextEvent, Notify, QueueEntry, Stepper, Steps
from kvorum.ctl.methods import method_of
from kvorum.errors import ApiError, Status
from kvorum.pb.rpc_pb2 import WatchResponse

if TYPE_CHECKING:
    from kvorum import Client
    from kvorum.client.blocking.watch import WatchReplies
    from kvorum.pb.mvcc_pb2 import KeyValue
    from kvorum.pb.rpc_pb2 import ResponseHeader

T = TypeVar("T")

PAUSE_S: Final = 0.5
"""Before a request is sent again that no member has answered."""

LOOK_S: Final = 1.0
"""The interval at which a waiter checks that its own key still exists."""


class LockSession:
    """A lock or, with a value, a leadership. Its lease and key exist from `acquire` to `release`."""

    def __init__(self, client: Client, name: bytes, ttl: int, value: bytes = b"") -> None:
        self._client = client
        self._name = name
        self._ttl = ttl
        self._value = value
        self._lease = 0
        self._ends_at = self._due_at = 0.0
        self._place: QueueEntry | None = None
        self._renewing: threading.Thread | None = None
        self._over = threading.Event()
        self.lost = threading.Event()
        """Set when it is lost: its lease expired, was revoked, or could not be renewed in time."""

    @property
    def locked(self) -> bool:
        """Whether it is surely held."""
        return self._place is not None and not self.lost.is_set() and time.monotonic() < self._ends_at

    @property
    def key(self) -> bytes:
        return self._held.key

    @property
    def header(self) -> ResponseHeader:
        """Of the reply that made the key."""
        return self._held.header

    @property
    def _held(self) -> QueueEntry:
        assert self._place is not None
        return self._place

    def acquire(self) -> None:
        """Wait until it is held. Raises LockLost if the caller's key is deleted. Cleans up after any error."""
        try:
            began = time.monotonic()
            self._lease = self._client.grant_lease(self._ttl)
            self._lives(began, self._ttl)
            self._renewing = threading.Thread(target=self._renew, name="kvorumctl-lease", daemon=True)
            self._renewing.start()
            steps = protocol.acquire(self._name, self._lease, self._value)
            self._place = carry_out(self._client, steps, self.lost)
        except ApiError as error:
            self._give_back()
            raise LockLost(error.status.message, error.status.code) from None
        except BaseException:
            self._give_back()
            raise

    def watch_key(self) -> None:
        """Wait until the holder's key is deleted, then set `lost`. Raises ApiError if the key cannot be watched."""
        place = self._place
        if place is not None:
            with suppress(LockLost):  # the renewals noticed it first
                carry_out(self._client, protocol.wait_until_lost(place), self.lost)
            self.lost.set()

    def release(self) -> None:
        """Release it to the next waiter. Raises LockLost if it was already lost."""
        locked = self.locked
        self._give_back()
        if not locked:
            raise LockLost("it was lost before it was released")

    def _give_back(self) -> None:
        """Revoke the lease. If no member is reachable, it is left to expire."""
        self._over.set()
        self._place = None
        lease, self._lease = self._lease, 0
        if lease:
            try:
                self._client.revoke_lease(lease, timeout=max(PAUSE_S, self._ends_at - time.monotonic()))
            except (LeaseNotFound, Unavailable, Timeout):
                return

    def _lives(self, asked_at: float, ttl: int) -> None:
        self._ends_at = lost_at(asked_at, ttl)
        self._due_at = renew_at(asked_at, ttl)

    def _renew(self) -> None:
        """Renew the lease until it is released or lost."""
        lease = self._lease
        while not self._over.wait(self._due_at - time.monotonic()):
            now = time.monotonic()
            left_s = self._ends_at - now
            if left_s <= 0:
                break
            try:
                ttl = self._client.keep_alive_once(lease, timeout=left_s).TTL
            except EtcdError:
                self._due_at = min(time.monotonic() + PAUSE_S, self._ends_at)
                continue
            if ttl <= 0:
                break
            self._lives(now, ttl)
        if not self._over.is_set():
            self.lost.set()


def leaders(client: Client, name: bytes) -> Iterator[KeyValue]:
    """The leader there is, then each new one or new value; see `AsyncClient.leaders`."""
    for step in (recipe := Stepper(protocol.observe(name))):
        if isinstance(step, Notify):
            yield step.reply.kv  # type: ignore[attr-defined]
        else:
            recipe.outcome = _answer(client, step, threading.Event())


def carry_out(client: Client, steps: Steps[T], lost: threading.Event) -> T:
    """What the recipe returns. Raises LockLost when `lost` is set while it waits."""
    for step in (recipe := Stepper(steps)):
        try:
            recipe.outcome = _answer(client, step, lost)
        except LockLost:
            raise
        except EtcdError as error:
            recipe.outcome = ApiError(Status(error.code, error.message))
    return recipe.result


def _answer(client: Client, want: Any, lost: threading.Event) -> Any:
    """The outcome of a recipe's step, with retries. Its requests are guarded, and so idempotent."""
    while not lost.is_set():
        try:
            if isinstance(want, NextEvent):
                return _first_event(client, want, lost)
            return client.call(method_of(want), want)
        except (Unavailable, Timeout, Busy):
            lost.wait(PAUSE_S)
    raise LockLost("the lease was lost while waiting")


def _first_event(client: Client, want: NextEvent, lost: threading.Event) -> WatchResponse:
    """The first event of any of the watches; none after a compaction. Waits on the predecessor and polls the others."""
    first, *others = [client.watch_replies(request, seen=request.start_revision - 1) for request in want.watches]
    try:
        for replies in (first, *others):
            replies.open()
        while not lost.is_set():
            for replies, wait_s in ((first, LOOK_S), *((other, 0.0) for other in others)):
                found = _event_within(replies, wait_s)
                if found is not None:
                    return found
    except Compacted:
        return WatchResponse()
    finally:
        for replies in (first, *others):
            replies.close()
    raise LockLost("the lease was lost while waiting")


def _event_within(replies: WatchReplies, wait_s: float) -> WatchResponse | None:
    try:
        event = replies.next(wait_s).events[0]
    except Timeout:
        return None
    made = WatchResponse(events=[event])
    made.header.revision = event.kv.mod_revision
    return made
