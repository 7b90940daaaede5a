"""Moves a blocking watch between the event loop's connection and a dedicated one, which it has only while it is busy.

To move, the watch closes its stream and resumes on the other connection, as after a lost connection.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvorum.client import api, forks
from kvorum.client.blocking import activity
from kvorum.client.blocking.runner import Runner, run_across_forks
from kvorum.client.blocking.watch_connection import BlockingStreams, WatchConnections
from kvorum.client.exceptions import EtcdError, Timeout
from kvorum.client.interfaces import Deadline, StreamingCore
from kvorum.client.settings import log
from kvorum.client.values import Change
from kvorum.client.watch import AsyncWatchReplies

if TYPE_CHECKING:
    from kvorum.client.core import Core


CHECK_TIMEOUT_S: Final = 0.5
"""For the read that precedes a move. The watch's reader waits meanwhile."""


class WatchPlacement:
    """Runs one watch's coroutines: in the event loop, or on a dedicated connection in the caller's thread.

    Without `connections`, the watch stays in the loop. `ready` has its undelivered changes. One that starts on a
    dedicated connection counts as busy at first.
    """

    def __init__(
        self,
        runner: Runner,
        get_loop_core: Callable[[], Core],
        connections: WatchConnections | None,
        replies: AsyncWatchReplies,
        ready: deque[Change] | None = None,
    ) -> None:
        self._runner = runner
        self._connections = connections
        self._replies = replies
        self._ready = ready
        self._get_loop_core = get_loop_core
        self._activity = activity.Activity()
        if isinstance(replies._core, BlockingStreams):
            self._activity.set_busy(time.monotonic())
        self._next_move_at = 0.0
        self._lock = threading.RLock()
        """Keeps the watch out of the loop while another thread uses its dedicated connection."""
        forks.register(self)

    @property
    def closed(self) -> bool:
        """Whether the client is closed."""
        return self._runner.closed or (self._connections is not None and self._connections.closed)

    def control[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine that waits for no response. Any thread or signal handler may call it."""
        forks.check()
        with self._lock:
            if isinstance(core := self._replies._core, BlockingStreams):
                return core.run(coroutine)
        return self._runner.run(coroutine)

    def open(self) -> None:
        self._place()
        self._run(self._replies.open())

    def wait[T](self, wanted: Callable[[], Coroutine[Any, Any, T]], timeout_s: float | None) -> T:
        """Waits for the watch's next response, in its only reading thread. Raises Timeout."""
        deadline, remaining_s = Deadline(timeout_s), timeout_s
        while True:
            is_dedicated = self._place()
            may_become_idle = is_dedicated and (remaining_s is None or remaining_s > activity.IDLE_S)
            wait_s = activity.IDLE_S if may_become_idle else remaining_s
            start = wanted if wait_s is None else partial(self._replies.within, wanted, wait_s)
            try:
                return run_across_forks(self._run, start)
            except Timeout:
                if not may_become_idle or self._replies._final_error is not None:
                    raise
            remaining_s = deadline.remaining_s

    def _run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        core = self._replies._core
        return core.run(coroutine) if isinstance(core, BlockingStreams) else self._runner.run(coroutine)

    def _place(self) -> bool:
        """Counts a wait, and moves the watch if it has become busy or idle. Returns whether it is dedicated."""
        connections, now = self._connections, time.monotonic()
        if connections is None:
            return False
        self._activity.count_use(now)
        is_dedicated = isinstance(self._replies._core, BlockingStreams)
        if is_dedicated == self._activity.is_busy(now) or now < self._next_move_at or not self._replies._may_move:
            return is_dedicated
        has_moved = self._move_to_loop() if is_dedicated else self._move_out_of_loop(connections)
        if not has_moved:
            self._next_move_at = now + activity.IDLE_S
        return isinstance(self._replies._core, BlockingStreams)

    def _move_out_of_loop(self, connections: WatchConnections) -> bool:
        streams = connections.reserve()
        if streams is None or self.closed or not self._can_resume():
            return False
        streams.attach(self._replies, self._ready)
        if self._replies._call is not None:
            self._runner.run(_move(self._replies, streams))
        else:
            self._replies._move_to(streams)
        return True

    def _move_to_loop(self) -> bool:
        if self.closed or not self._can_resume():
            return False
        with self._lock:
            self._replies._move_to(self._get_loop_core())
        return True

    def _can_resume(self) -> bool:
        """Whether a new stream would work. An open one outlasts a compaction and the expiry of its token."""
        if self._replies._call is None:
            return True
        try:
            check = self._get_loop_core().call(api.RANGE, self._replies._resume_check(), timeout=CHECK_TIMEOUT_S)
            self._runner.run(check)
        except EtcdError as error:
            log().info("a watch stays on its connection: %s", error)
            return False
        return True

    def _after_fork(self) -> None:
        self._lock = threading.RLock()


async def _move(replies: AsyncWatchReplies, core: StreamingCore) -> None:
    replies._move_to(core)
