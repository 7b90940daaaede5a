"""Rejects calls that have waited too long in the server's own input, so that it completes the others in time.

A slow disk, a distant leader or an election also make calls late, but rejections would not make the others quicker.
The number and the latency of open calls look the same in those cases as in an overload, so neither is used here.
"""

from collections import deque
from dataclasses import dataclass
from math import inf
from typing import Final

MIN_CALLS: Final = 16
"""The delay of a connection's input is measured once it has had this many calls open."""

MAX_DELAY: Final = 0.25
"""The part of its timeout for which a call may have waited during an overload. The rest remains for its execution."""

EXPIRED_SHARE: Final = 0.1
"""Of the calls in an overloaded period."""

OVERLOADED_PERIODS: Final = 4
"""A period is half a timeout. The calls that one burst or pause has made late expire within fewer."""

MAX_SHEDDING: Final = 10.0
"""In timeouts."""

BACKLOG_READ_BYTES: Final = 4 << 10
"""A server is not keeping up with a connection if it reads this much at once, and still leaves input unread."""

DELAY_PING: Final = b"kv-delay"
PING_INTERVAL_S: Final = 0.02
MAX_PINGS: Final = 64


@dataclass(slots=True)
class Shedder:
    """Decides for a connection's calls with similar timeouts.

    A call that has expired before the server has read it is rejected, which costs its client nothing. If calls keep
    expiring, the server would start each of the others just before its deadline. It then also rejects those with a
    long delay, so it always has enough to stay busy. It stops after half as long as the overload has lasted, and waits
    for new evidence, because immediate retries would otherwise sustain the shedding.
    """

    expired: int = 0
    _calls: int = 0
    _period_end: float = -inf
    _overloaded_periods: int = 0
    _overloaded_since: float = -inf
    _sheds_until: float = -inf

    def admits(self, timeout_s: float, delay_s: float, now: float) -> bool:
        if now >= self._period_end:
            self._end_period(timeout_s, now)
        self._calls += 1
        self.expired += delay_s >= timeout_s
        return delay_s < (MAX_DELAY * timeout_s if now < self._sheds_until else timeout_s)

    def _end_period(self, timeout_s: float, now: float) -> None:
        if self.expired > EXPIRED_SHARE * self._calls and now < self._period_end + timeout_s / 2:
            self._overloaded_periods += 1
            if self._overloaded_periods >= OVERLOADED_PERIODS:
                self._sheds_until = now + min(MAX_SHEDDING * timeout_s, (now - self._overloaded_since) / 2)
        elif now > self._sheds_until + OVERLOADED_PERIODS * timeout_s / 2:  # the delay needs time to grow again
            self._overloaded_periods, self._overloaded_since = 0, now
        self._period_end, self._calls, self.expired = now + timeout_s / 2, 0, 0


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
