"""Rejects some calls of a connection whose calls miss their deadlines, so that the server completes the others in time.

It acts only on evidence. A call that has missed its deadline shows that the calls which were open before it were too
many. Half as many are then allowed, and that limit rises until it is gone, unless another call misses. A miss is no
evidence if the server has stopped completing such calls meanwhile, as in an election or a stall. Nor is it if the
other calls complete quickly: that call was lost, as on its way to a leader that has failed.

If the server's own CPU is the bottleneck, the queue forms in the socket buffers instead, where it has no length that
the server could count. `InputDelay` measures that part of the wait.
"""

from collections import deque
from dataclasses import dataclass
from math import inf
from typing import Final

MIN_CALLS: Final = 16
"""The calls of a connection are timed once it has had this many open."""

# These are parts of a call's timeout.
CANCELLED_MISS: Final = 0.9
"""A client's timer has started before its call arrived, so it gives up slightly early."""
STALL: Final = 0.5
SLOW: Final = 0.4
QUICK: Final = 0.1
"""While calls complete within it, their number does not matter."""

MIN_SERVED: Final = 0.25
"""At least this part of the calls ahead counts as served, because a server that has too many may complete none."""

FIRST_LOAD: Final = 0.5
RAMP_S: Final = 10.0
LAST_LOAD: Final = 1.5
"""After a miss, the allowed part of the load that has caused it. It rises for that time, or for ten longer timeouts.
It rises beyond that load before it ends, so that a lasting overload causes a few further misses instead of a flood."""

RELAYED_RAMP_S: Final = 3.0
"""A proxy cannot see that contended lock attempts are served again, but a member that still sheds renews the limit."""

BACKLOG_READ_BYTES: Final = 4 << 10
"""A server is not keeping up with a connection if it reads this much at once, and still leaves input unread."""

DELAY_PING: Final = b"kv-delay"
PING_INTERVAL_S: Final = 0.02
MAX_PINGS: Final = 64


@dataclass(slots=True)
class Progress:
    """Of a tenant's calls of one kind. In an overload, one connection may complete too few to rule out a stall."""

    last_at: float
    steady_since: float
    last_wait_s: float = 0.0


class CallQueue:
    """A connection's open calls of one method and a similar timeout."""

    __slots__ = (
        "_fatal_length",
        "_last_wait_s",
        "_missed_at",
        "_misses_in_a_row",
        "_progress",
        "_ramp_s",
        "_served_length",
        "length",
        "progress_at",
    )

    def __init__(self, now: float, progress: Progress | None = None) -> None:
        self.length = self._misses_in_a_row = 0
        self.progress_at = now
        self._progress = progress or Progress(now, now)
        self._missed_at, self._ramp_s = -inf, RAMP_S
        self._fatal_length = inf
        """The fewest calls ahead that have made one miss its deadline."""
        self._served_length = inf
        """The same without the calls that missed theirs. Its weight in the limit falls to 0 at half of the ramp."""
        self._last_wait_s = 0.0
        """Of the last call that the server has completed."""

    def admits(self, timeout_s: float, delay_s: float, now: float) -> bool:
        """`delay_s` is the part of the timeout that the call has used before it arrived here."""
        if self._fatal_length == inf:
            return True
        load = FIRST_LOAD + (LAST_LOAD - FIRST_LOAD) * (now - self._missed_at) / self._ramp_s
        if load >= LAST_LOAD:
            self._fatal_length, self._misses_in_a_row = inf, 0
            return True
        weight = min(1.0, max(0.0, 1 - 2 * (now - self._missed_at) / self._ramp_s))
        length: float = self._served_length**weight * self._fatal_length ** (1 - weight)
        is_quick = self._last_wait_s < QUICK * timeout_s
        return delay_s <= load * timeout_s / 2 and (is_quick or self.length <= load * length + 1)

    def on_progress(self, wait_s: float, timeout_s: float, now: float) -> None:
        """The server has completed a call, even if too late."""
        self._misses_in_a_row, progress = 0, self._progress
        self._last_wait_s = progress.last_wait_s = wait_s
        if now - progress.last_at > STALL * timeout_s:
            progress.steady_since = now
        self.progress_at = progress.last_at = now

    def on_end(
        self, ahead: int, started_at: float, timeout_s: float, now: float, *, is_complete: bool, delay_s: float = 0.0
    ) -> None:
        """`delay_s` is that of the connection's input now. A server that cannot keep up with it is not stalled."""
        self.length -= 1
        wait_s = now - started_at
        if wait_s <= (timeout_s if is_complete else CANCELLED_MISS * timeout_s):
            return
        progress = self._progress
        is_steady = progress.steady_since <= started_at and now - progress.last_at <= STALL * timeout_s
        # In a deep overload, a connection may have completed nothing since the server was still quick.
        last_wait_s = self._last_wait_s if now - self.progress_at <= STALL * timeout_s else progress.last_wait_s
        if last_wait_s + delay_s > SLOW * timeout_s and (is_steady or delay_s > QUICK * timeout_s):
            self._last_wait_s = last_wait_s
            self.on_miss(int(ahead * min(1.0, timeout_s / wait_s)), timeout_s, now, RAMP_S * max(1.0, timeout_s))

    def on_miss(self, ahead: int, timeout_s: float, now: float, ramp_s: float = RELAYED_RAMP_S) -> None:
        # The calls ahead that have missed too were not served, so they do not show the server's capacity.
        served = max(ahead - self._misses_in_a_row, MIN_SERVED * ahead)
        if now - self._missed_at >= timeout_s or self._fatal_length == inf:  # a new series
            self._fatal_length = self._served_length = inf
        self._fatal_length, self._served_length = min(self._fatal_length, ahead), min(self._served_length, served)
        self._missed_at, self._ramp_s, self._misses_in_a_row = now, ramp_s, self._misses_in_a_row + 1


class InputDelay:
    """Measures how long ago a client wrote the input that the server is parsing.

    The ACK of a PING queues behind the client's earlier requests, in its own buffers, a gateway's and the server's.
    So the input that precedes an ACK is at least as old as that PING. The delay is 0 while the server keeps up, because
    rejections would not shorten a delay that the network causes.
    """

    __slots__ = ("_backlog_since", "_pings")

    def __init__(self) -> None:
        self._pings: deque[float] = deque()
        """The times of the PINGs that the client has not acknowledged."""
        self._backlog_since = inf

    def on_read(self, has_backlog: bool, now: float) -> bool:
        """Returns whether the connection must send DELAY_PING. A backlog is input that remains unread."""
        self._backlog_since = min(self._backlog_since, now) if has_backlog else inf
        pings = self._pings
        if not has_backlog or (pings and (len(pings) == MAX_PINGS or now - pings[-1] < PING_INTERVAL_S)):
            return False
        pings.append(now)
        return True

    def on_ack(self) -> None:
        if self._pings:
            self._pings.popleft()

    def delay_s(self, now: float) -> float:
        return max(0.0, now - max(self._pings[0], self._backlog_since)) if self._pings else 0.0
