"""Rejects calls that would miss their deadlines anyway, so that an overloaded server completes the others in time.

A queue's wait is its length divided by the rate at which it drains (Little's law). Shedding begins only when that
predicts a miss, the queue has been draining for a while, and its oldest call is late. So a burst that fits in its
deadline is not shed, nor are calls that wait for an election.

If the server's own CPU is the bottleneck, the queue forms in the socket buffers instead, where it has no length that
the server could count. `InputDelay` measures that part of the wait.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Iterable
from math import frexp, inf
from typing import Any, Final

from kvorum.base.wire.deadlines import SLOTS_PER_S

MIN_CALLS: Final = 16
"""A shorter queue is shed only while its calls miss their deadlines."""

MIN_MISSING_CALLS: Final = 2
MISSING_S: Final = 3.0
"""For this long after a miss, a queue that is being shed may become that short. Many connections with MIN_CALLS each
can still be too many. The limit cannot stay, because it lowers the rate from which the wait is predicted."""

SAMPLE_S: Final = 0.1
SCAN_S_PER_CALL: Final = 5e-6
"""The samples of very many calls are spaced, so that they take a few percent of the time."""

# These are parts of a call's timeout.
ENGAGE_WAIT: Final = 0.8
TARGET_WAIT: Final = 0.4
MIN_OBSERVED: Final = 0.25
MISSED_WAIT: Final = 0.9

RATE_WINDOW_S: Final = 1.0
RELEASE_S: Final = 1.0
"""Shedding ends after this long without a rejection."""

BACKLOG_READ_BYTES: Final = 64 << 10
"""A server is not keeping up with a connection if it reads this much at once, and still leaves input unread."""

DELAY_PING: Final = b"kv-delay"
PING_INTERVAL_S: Final = 0.02
MAX_PINGS: Final = 64


class QueueEstimate:
    """One queue. Its owner keeps `length` current, and calls `sample` about every SAMPLE_S while calls arrive."""

    __slots__ = (
        "_drained",
        "_drained_at",
        "_observed_s",
        "_rejected_at",
        "_window_s",
        "length",
        "missed_at",
        "oldest_s",
    )

    def __init__(self) -> None:
        self.length = 0
        self.oldest_s = inf
        """How long the oldest call has waited, if the owner knows. Below its capacity a server completes calls only as
        fast as they arrive, so the rate alone would make a burst on a distant or slow system look like overload."""
        self._drained_at = self._rejected_at = self.missed_at = -inf
        self._drained = self._window_s = self._observed_s = 0.0

    def sample(self, finished: int, now: float) -> None:
        """`finished` calls have left since the last sample. A standstill says nothing about the rate."""
        elapsed_s = now - self._drained_at
        is_idle = self.length < MIN_CALLS or elapsed_s > RATE_WINDOW_S
        if elapsed_s == inf or (is_idle and not self.is_shedding(now)):
            self._drained_at, self._drained, self._window_s, self._observed_s = now, 0.0, 0.0, 0.0
        elif finished > 0:
            weight = max(0.0, 1 - elapsed_s / RATE_WINDOW_S)
            self._drained, self._window_s = self._drained * weight + finished, self._window_s * weight + elapsed_s
            self._drained_at, self._observed_s = now, self._observed_s + elapsed_s

    def is_shedding(self, now: float) -> bool:
        return now - self._rejected_at <= RELEASE_S

    def admits(self, timeout_s: float, now: float, waited_s: float = 0.0) -> bool:
        """`waited_s` is the part of the timeout that the call has used before it arrived here."""
        wait_s, is_shedding = waited_s, self.is_shedding(now)
        if is_shedding:
            is_queued = self.length >= (MIN_MISSING_CALLS if now - self.missed_at < MISSING_S else MIN_CALLS)
        else:
            is_queued = self.length >= MIN_CALLS and waited_s + self.oldest_s > MIN_OBSERVED * timeout_s
        if is_queued and self._observed_s > MIN_OBSERVED * timeout_s:
            wait_s += self.length * self._window_s / self._drained
        if wait_s <= timeout_s * (TARGET_WAIT if is_shedding else ENGAGE_WAIT):
            return True
        self._rejected_at = now
        return False


class InputDelay:
    """Estimates how long ago a client wrote the input that the server is parsing.

    The ACK of a PING queues behind the client's earlier requests, in its own buffers, a gateway's and the server's.
    So the input that follows an ACK is no older than that PING. The estimate is 0 while the server keeps up, because
    rejections would not shorten a delay that the network causes.
    """

    __slots__ = ("_pings", "_written_at")

    def __init__(self) -> None:
        self._pings: deque[float] = deque()
        """The times of the PINGs that the client has not acknowledged."""
        self._written_at = inf

    def on_read(self, has_backlog: bool, now: float) -> bool:
        """Returns whether the connection must send DELAY_PING. A backlog is input that remains unread, so the time
        until the next read is never a pause of the client."""
        if not has_backlog:
            self._written_at = inf
            return False
        self._written_at = min(self._written_at, now)
        if self._pings and (len(self._pings) == MAX_PINGS or now - self._pings[-1] < PING_INTERVAL_S):
            return False
        self._pings.append(now)
        return True

    def on_ack(self) -> None:
        if self._pings:
            self._written_at = max(self._written_at, self._pings.popleft())

    def delay_s(self, now: float) -> float:
        return now - self._written_at if now > self._written_at else 0.0


class CallShedder:
    """For one connection that has had many open calls. Those of one method with similar timeouts form a queue, so that
    slow lists cause no rejection of another client's calls, or of a quick get."""

    __slots__ = ("_queues", "_sample_at", "input")

    def __init__(self) -> None:
        self.input = InputDelay()
        self._queues: defaultdict[Hashable, QueueEstimate] = defaultdict(QueueEstimate)
        self._sample_at = -inf

    def admits(self, route: Hashable, timeout_s: float, streams: Iterable[Any], now: float) -> bool:
        """`streams` are the connection's. Those that have a deadline and no response yet have a `slot`.

        The connection must pass every further call, also while few are open. The rate is derived from their number.
        """
        if now >= self._sample_at:
            self._sample(streams, now)
        queue = self._queues[route, frexp(timeout_s)[1]]
        is_admitted = queue.admits(timeout_s, now, self.input.delay_s(now))
        queue.length += is_admitted
        return is_admitted

    def _sample(self, streams: Iterable[Any], now: float) -> None:
        calls = [stream for stream in streams if stream.slot]
        keys = [(call.route, frexp(call.head.timeout_s or 0.0)[1]) for call in calls]
        lengths: Counter[Hashable] = Counter(keys)
        oldest: dict[Hashable, Any] = dict(zip(reversed(keys), reversed(calls), strict=True))
        for key in lengths.keys() | self._queues.keys():
            queue = self._queues[key]
            finished, queue.length = queue.length - lengths[key], lengths[key]
            queue.oldest_s = now - _arrival_of(oldest[key]) if queue.length else 0.0
            if queue.length and queue.oldest_s > MISSED_WAIT * oldest[key].head.timeout_s:
                queue.missed_at = now
            queue.sample(finished, now)
            if not queue.length and not queue.is_shedding(now):
                del self._queues[key]
        self._sample_at = now + max(SAMPLE_S, SCAN_S_PER_CALL * len(calls))


def _arrival_of(call: Any) -> float:
    return float(call.slot / SLOTS_PER_S - call.route.grace_s - call.head.timeout_s)
