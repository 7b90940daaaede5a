"""Tracks the acquisitions of one lock object, so that threads or tasks that share it each act on their own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from kvorum.client import forks
from kvorum.client.interrupts import Undo
from kvorum.client.leases import AsyncLease
from kvorum.client.recipes.protocol import QueueEntry


class Tenure:
    """One acquisition, from the start of its wait to its release."""

    def __init__(self, owner: object, lease: AsyncLease, block: Undo | None) -> None:
        self.owner = owner
        """The thread or task."""
        self.lease = lease
        self.block = block
        """Identifies the `with` block that has acquired it, if any."""
        self.rivals: WeakSet[object] = WeakSet()
        """The owners of the acquisitions that overlapped with this one."""
        self.entry: QueueEntry | None = None
        """None while it waits."""
        self.lost: Any = None
        self.key_watch: asyncio.Task[None] | None = None
        self.is_inherited = False
        self.cancellations_before_body = 0
        self.has_cancelled_body = False

    def cancel_body(self) -> None:
        assert isinstance(self.owner, asyncio.Task)
        self.has_cancelled_body = self.owner.cancel()


class Tenures(forks.Checked):
    """Only the event loop adds and ends acquisitions. Any thread may look one up."""

    def __init__(self, caller: Callable[[], object], new_event: Callable[[], Any]) -> None:
        """`caller` returns the current thread or task. `new_event` is the Event class of the same library."""
        self.caller = caller
        self._new_event = new_event
        self._all: tuple[Tenure, ...] = ()
        self.released_in_block: WeakSet[object] = WeakSet()
        """The owners whose `with` block holds nothing any more. Its end must not release the next holder's lock."""
        self.latest_lost = new_event()
        self.early_listeners: list[Callable[[], object]] = []
        """Listeners for the loss of the next acquisition."""
        forks.register(self)

    def add(self, tenure: Tenure) -> None:
        others = [other for other in self._all if not other.is_inherited]
        for other in others:
            other.rivals.add(tenure.owner)
            tenure.rivals.add(other.owner)
        self._all = (*self._all, tenure)

    def on_acquired(self, tenure: Tenure, entry: QueueEntry) -> None:
        # The event is reused if possible, because a program may have taken `lost` before it acquired the lock.
        if any(other.lost is self.latest_lost for other in self._all):
            self.latest_lost = self._new_event()
        tenure.lost = self.latest_lost
        tenure.lost.clear()
        tenure.lease.when_lost(tenure.lost.set)
        while self.early_listeners:
            tenure.lease.when_lost(self.early_listeners.pop(0))
        tenure.entry = entry

    def end(self, tenure: Tenure) -> asyncio.Task[None] | None:
        """Releases the lock or leaves its queue. Returns the task that revokes the lease, if one is needed."""
        self._all = tuple(other for other in self._all if other is not tenure)
        if tenure.is_inherited:
            return None
        if tenure.key_watch is not None:
            tenure.key_watch.cancel()
        return tenure.lease._discard()

    def find(self, caller: object, block: Undo | None = None) -> Tenure | None:
        """The block's or the caller's acquisition. A caller without one gets the oldest for which it has not competed,
        because a holder may hand the lock to a helper."""
        held = sorted((tenure for tenure in self._all if tenure.entry), key=lambda tenure: tenure.is_inherited)
        matches = (
            [tenure for tenure in held if block is not None and tenure.block is block]
            or [tenure for tenure in held if tenure.owner is caller]
            or [tenure for tenure in held if caller not in tenure.rivals and caller not in self.released_in_block]
        )
        return matches[0] if matches else None

    def _after_fork(self) -> object:
        for tenure in self._all:
            tenure.is_inherited = True
            if tenure.lost is not None:
                forks.set_event(tenure.lost)
        return self._all or None
