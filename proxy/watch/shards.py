"""Requests progress on all shards of a shared upstream stream together, in rounds.

A client gets a progress response only at a moment when none of its watches has had an event beyond another's position.
While keys are written, that takes responses with one revision from all its shards, so their requests must reach the
member at once. A round also waits for the previous one: otherwise the shards' backlogs of responses would differ.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from kvorum.base.timers import CallLater, CallSoon, Timer

if TYPE_CHECKING:
    from kvorum.proxy.watch.session import WatchSession

ROUND_TIMEOUT_S: Final = 0.1
"""A round ends after this time without a response, because a member may drop a request."""


class Shards:
    """The sessions whose keys differ only in the shard."""

    __slots__ = ("_call_later", "_call_soon", "_is_wanted", "_pending", "_timer", "sessions")

    def __init__(self, call_soon: CallSoon, call_later: CallLater) -> None:
        self._call_soon = call_soon
        self._call_later = call_later
        self.sessions: dict[WatchSession, None] = {}
        self._pending: set[WatchSession] = set()
        """Those that have not responded in this round."""
        self._is_wanted = False
        self._timer: Timer | None = None

    def request_progress(self) -> None:
        """The next round includes every shard on which a client waits by then."""
        if not self._is_wanted:
            self._is_wanted = True
            if not self._pending:
                self._call_soon(self._begin_round)

    def on_response(self, session: WatchSession) -> None:
        if session in self._pending:
            self._pending.remove(session)
            if self._pending:
                self._restart_timer()
            else:
                self._end_round()

    def have_responded(self, sessions: Iterable[WatchSession]) -> bool:
        """Whether several of these sessions are shards, and the round awaits none of them."""
        shards = self.sessions.keys() & sessions
        return len(shards) > 1 and self._pending.isdisjoint(shards)

    def remove(self, session: WatchSession) -> None:
        del self.sessions[session]
        self.on_response(session)

    def on_released(self) -> None:
        """A shard may no longer hold its messages."""
        if self._is_wanted and not self._pending:
            self._call_soon(self._begin_round)

    def _begin_round(self) -> None:
        """It waits while a shard holds its messages, because that one's response would arrive after later events."""
        if not self._is_wanted or self._pending or any(session.stream.is_held for session in self.sessions):
            return
        self._is_wanted = False
        waited_on = [session for session in self.sessions if session.has_waiters]
        if waited_on:
            self._pending = set(waited_on)
            self._restart_timer()
        for session in waited_on:
            session.send_progress_request()

    def _end_round(self) -> None:
        self._pending.clear()
        self._cancel_timer()
        if self._is_wanted:
            self._call_soon(self._begin_round)

    def _restart_timer(self) -> None:
        self._cancel_timer()
        self._timer = self._call_later(ROUND_TIMEOUT_S, self._end_round)

    def _cancel_timer(self) -> None:
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.cancel()
