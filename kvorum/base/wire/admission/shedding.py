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

RELAPSE_DELAY: Final = 0.7
"""Soon after shedding has ended, a delay of this part of a timeout shows that the overload goes on."""

EXPIRED_SHARE: Final = 0.1
"""Of the calls in an overloaded period."""

PERIOD: Final = 1 / 8
OVERLOADED_PERIODS: Final = 2
"""A period is this part of a timeout. The few calls that a short burst or pause has made late fall into fewer."""

MAX_GAP: Final = 1 / 2
"""In timeouts. After a period that is followed by no call for this long, the overload has not lasted."""

MEMORY: Final = 2.0
"""In timeouts. An overload that returns so soon after shedding has ended is the same: the delay had to grow again."""

FIRST_SHEDDING: Final = 2.0
MAX_SHEDDING: Final = 10.0
"""In timeouts."""

FIRST_ATTEMPT_DELAY: Final = 1 / 2
MAX_ATTEMPT_DELAY: Final = 1 / 8
"""The part of its timeout for which a lock attempt may have waited: at first, and during an overload."""

FIRST_WRITE_DELAY: Final = 0.9
"""That first part for an attempt's write in its keyspace's queue. A slow disk fills this queue too, and a burst there
may still finish in time."""

MIN_PAUSE: Final = 1 / 4
"""A server has paused if an attempt has waited for this part of its timeout, and no other has had its turn."""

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
    long delay, so it always has enough to stay busy. It stops after half as long as the overload has lasted, because
    immediate retries would otherwise sustain the shedding. It begins again before calls expire, at RELAPSE_DELAY.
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
        if delay_s >= RELAPSE_DELAY * timeout_s and 0 <= now - self._sheds_until < MEMORY * timeout_s:
            self._start_shedding(timeout_s, now)
        return delay_s < (MAX_DELAY * timeout_s if now < self._sheds_until else timeout_s)

    def _start_shedding(self, timeout_s: float, now: float) -> None:
        self._sheds_until = now + min(MAX_SHEDDING * timeout_s, max(timeout_s, (now - self._overloaded_since) / 2))

    def _end_period(self, timeout_s: float, now: float) -> None:
        if self.expired > EXPIRED_SHARE * self._calls and now < self._period_end + MAX_GAP * timeout_s:
            self._overloaded_periods += 1
            if self._overloaded_periods >= OVERLOADED_PERIODS:
                self._start_shedding(timeout_s, now)
        elif now > self._sheds_until + MEMORY * timeout_s:
            self._overloaded_periods, self._overloaded_since = 0, now
        self._period_end = now + PERIOD * timeout_s
        self._calls = self.expired = 0


@dataclass(slots=True)
class AttemptShedder:
    """Decides for lock attempts with similar timeouts.

    It cannot wait until attempts expire. A client follows each of those with a release, and those releases alone can
    keep a server overloaded. Shedding lasts until nothing has been rejected for a timeout. Immediate retries would
    sustain it, so it also ends after FIRST_SHEDDING, or after twice as long each time that the overload returns.

    A pause, such as a stalled process or disk, is no evidence of an overload. An attempt that has waited through one
    is judged by its delay and its timeout without that pause.
    """

    _max_shedding: float = FIRST_SHEDDING
    _sheds_since: float = -inf
    _sheds_until: float = -inf
    _decided_at: float = -inf
    _pause_start: float = -inf
    _pause_end: float = -inf

    def admits(self, timeout_s: float, delay_s: float, now: float, first_delay: float = FIRST_ATTEMPT_DELAY) -> bool:
        """`first_delay` is the part of its timeout for which an attempt may wait without a recent overload."""
        is_shedding = now < self._sheds_until
        has_returned = now - self._sheds_until < MEMORY * timeout_s
        paused_s = 0.0 if has_returned else self._measure_pause(timeout_s, now - delay_s, now)
        self._decided_at = now
        if is_shedding:
            max_delay = MAX_ATTEMPT_DELAY
        elif has_returned:
            max_delay = FIRST_ATTEMPT_DELAY
        else:
            max_delay = first_delay
        if delay_s - paused_s < max_delay * (timeout_s - paused_s):
            return True
        if not is_shedding:
            self._max_shedding = min(MAX_SHEDDING, 2 * self._max_shedding) if has_returned else FIRST_SHEDDING
            self._sheds_since = now
        self._sheds_until = min(now + timeout_s, self._sheds_since + self._max_shedding * timeout_s)
        return False

    def _measure_pause(self, timeout_s: float, queued_at: float, now: float) -> float:
        """Records a pause that ends now. Returns how long an attempt has waited during the latest one."""
        if now - max(queued_at, self._decided_at) >= MIN_PAUSE * timeout_s:
            self._pause_start = max(queued_at, self._decided_at)
            self._pause_end = now
        return max(0.0, self._pause_end - max(queued_at, self._pause_start))


class InputDelay:
    """Measures how long ago a client wrote the input that the server is parsing.

    The ACK of a PING queues behind the client's earlier requests, in its own buffers, a gateway's and the server's.
    So the input that precedes an ACK is at least as old as that PING. The delay is 0 while the server keeps up, because
    rejections would not shorten a delay that the network causes.

    Input that waits for its tenant's time is a backlog too. The socket is not read meanwhile, so the next read starts
    with old calls, even if it empties the socket.
    """

    __slots__ = ("_backlog_since", "_pings", "queued_s")

    def __init__(self) -> None:
        self._pings: deque[float] = deque()
        """The times of the PINGs that the client has not acknowledged."""
        self._backlog_since = inf
        self.queued_s = 0.0
        """How long the input has waited for its tenant's time since it was read."""

    @property
    def has_waited(self) -> bool:
        """Whether the last read's input has waited for its tenant's time for long enough to count as a backlog."""
        return self.queued_s >= PING_INTERVAL_S

    def on_read(self, has_backlog: bool, now: float) -> bool:
        """Returns whether the connection must send DELAY_PING. A backlog is input that remains unread."""
        self.queued_s = 0.0
        if not has_backlog:
            self._backlog_since = inf
        return has_backlog and self._on_backlog(now)

    def on_queued(self, queued_s: float, now: float) -> bool:
        """Records how long the next part of the last read has waited. Returns whether to send DELAY_PING."""
        self.queued_s = queued_s
        return self.has_waited and self._on_backlog(now)

    def _on_backlog(self, now: float) -> bool:
        self._backlog_since = min(self._backlog_since, now)
        pings = self._pings
        if pings and (len(pings) == MAX_PINGS or now - pings[-1] < PING_INTERVAL_S):
            return False
        pings.append(now)
        return True

    def on_ack(self) -> None:
        if self._pings:
            self._pings.popleft()

    def delay_s(self, now: float) -> float:
        if not self._pings:
            return self.queued_s
        return max(self.queued_s, now - max(self._pings[0], self._backlog_since))
