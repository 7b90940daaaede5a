"""The memory that clients make one process hold, by purpose. All its listeners and protocols share one instance."""

from collections import Counter
from collections.abc import Callable
from typing import Final

from kvorum.base.runtime.memory import UNLIMITED, shares
from kvorum.base.telemetry.series import MetricValues, counter, gauge
from kvorum.base.timers import CallLater
from kvorum.base.wire.budgets.output import Level, OutputBudget
from kvorum.base.wire.budgets.requests import RequestBudget

CONNECTION_BYTES: Final = 28 << 10
STREAM_BYTES: Final = 3 << 10
WATCH_BYTES: Final = 2 << 10
CALL_BYTES: Final = 2 << 10
"""The memory of each, with TLS and in all processes together. A call's includes a request of half that size."""

COUNTED_REQUEST_BYTES: Final = CALL_BYTES // 2
WATCH_KEY_COPIES: Final = 3
HTTP_BODY_COPIES: Final = 2

BUSY_STREAMS: Final = 16
"""A connection with this many open calls is the first to be rejected."""

PRESSURE_S: Final = 10.0
"""A share is under sustained pressure if clients had to wait for it, or were rejected, throughout this time."""

MEMORY_SERIES: Final = (
    gauge("kvorum_memory_used_bytes", "Memory in use for each purpose, in all processes.", "purpose"),
    gauge("kvorum_memory_share_bytes", "Each purpose's share of --memory-limit; absent if it is unlimited.", "purpose"),
    gauge("kvorum_memory_pressure", "Processes in which a share has been exhausted for 10 s or more.", "purpose"),
    counter("kvorum_memory_rejections_total", "Calls rejected, and responses aborted, at a memory share.", "purpose"),
)


class ClientBudgets:
    """Without `is_limited` it only counts, as for the connections between members."""

    def __init__(self, call_later: CallLater, now: Callable[[], float], *, is_limited: bool = True) -> None:
        self.requests = RequestBudget(call_later, is_limited=is_limited)
        self.output = OutputBudget(call_later, now, is_limited=is_limited)
        self.connection_bytes = 0
        """Connections, their streams and their watches."""
        self.call_bytes = 0
        """Open unary calls, with their requests unless those have a reservation."""
        self._max_connection_bytes = shares.connections if is_limited else UNLIMITED
        self._max_call_bytes = shares.calls if is_limited else UNLIMITED
        self.busy_call_bytes = self._max_call_bytes * 3 // 4
        """Below it, `admits_call` is always true."""
        self.rejections: Counter[str] = Counter()
        self._now = now
        self._last_counts: dict[str, int] = {}
        self._pressured_since: dict[str, float] = {}
        self._pressured_at: dict[str, float] = {}

    def admits_connection(self) -> bool:
        """The last eighth is left to the streams and watches of the open connections."""
        return self._count("connections", self.connection_bytes < self._max_connection_bytes * 7 // 8)

    def admits_stream(self, *, is_essential: bool) -> bool:
        """Keep-alives and health checks may exceed the share."""
        return self._count("connections", self.connection_bytes < self._max_connection_bytes * (1 + is_essential / 8))

    def admits_call(self, *, is_busy: bool) -> bool:
        """`is_busy`: the client has many open calls."""
        return self._count("calls", self.call_bytes < (self.busy_call_bytes if is_busy else self._max_call_bytes))

    def add_watch(self, key: bytes, range_end: bytes) -> int:
        """Counts a watch, and returns its size, which the caller later subtracts from `connection_bytes`. Returns 0 if
        it does not fit."""
        size_bytes = WATCH_BYTES + WATCH_KEY_COPIES * (len(key) + len(range_end))
        if not self._count("connections", self.connection_bytes + size_bytes <= self._max_connection_bytes):
            return 0
        self.connection_bytes += size_bytes
        return size_bytes

    def add_http_body(self, size_bytes: int) -> int:
        """Counts part of the body of an open JSON or v2 call, as `add_watch` does a watch, in `call_bytes`. Only
        bodies above COUNTED_REQUEST_BYTES need it: a smaller one counts as part of its connection or stream."""
        if not self.admits_call(is_busy=True):
            return 0
        self.call_bytes += HTTP_BODY_COPIES * size_bytes
        return HTTP_BODY_COPIES * size_bytes

    def _count(self, purpose: str, fits: bool) -> bool:
        if not fits:
            self.rejections[purpose] += 1
        return fits

    def tick(self) -> None:
        """Samples the pressure. Call it about once a second."""
        now = self._now()
        counts = {**self.rejections, "responses": self.output.drops}
        pressured = {purpose for purpose, count in counts.items() if count != self._last_counts.get(purpose, 0)}
        self._last_counts = counts
        if self.requests.has_waiters:
            pressured.add("requests")
        if not self.output.fits(Level.LARGE):
            pressured.add("responses")
        for purpose in pressured:
            self._pressured_since.setdefault(purpose, now)
            self._pressured_at[purpose] = now
        for purpose in [purpose for purpose, last_at in self._pressured_at.items() if now - last_at > 2]:
            del self._pressured_since[purpose], self._pressured_at[purpose]

    def usage(self) -> dict[str, int]:
        """In bytes, by the name of the share."""
        return {
            "connections": self.connection_bytes,
            "calls": self.call_bytes,
            "requests": self.requests.reserved_bytes,
            "input": self.requests.buffered_bytes,
            "responses": self.output.used_bytes,
        }

    def metrics(self) -> MetricValues:
        usage, since = self.usage(), self._pressured_since
        sustained = {name for name in since if self._pressured_at[name] - since[name] >= PRESSURE_S}
        rejections = {**self.rejections, "responses": self.output.drops}
        return {
            **usage_metrics(usage, sustained),
            "kvorum_memory_rejections_total": [[[name], rejections.get(name, 0)] for name in usage],
        }


def usage_metrics(usage: dict[str, int], under_pressure: set[str]) -> MetricValues:
    """The metrics of one process's shares. An unlimited share has no series for its size."""
    sizes = {name: getattr(shares, name) for name in usage}
    return {
        "kvorum_memory_used_bytes": [[[name], size_bytes] for name, size_bytes in usage.items()],
        "kvorum_memory_share_bytes": [[[name], size] for name, size in sizes.items() if size != UNLIMITED],
        "kvorum_memory_pressure": [[[name], int(name in under_pressure)] for name in usage],
    }
