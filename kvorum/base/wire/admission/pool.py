"""The one pool for all memory that clients make a process hold. All its listeners and protocols share it."""

from collections.abc import Callable
from math import inf
from typing import Final

from kvorum.base.runtime.malloc import release_free_memory
from kvorum.base.runtime.memory import MIB, UNLIMITED, shares
from kvorum.base.telemetry.series import MetricValues, counter, gauge
from kvorum.base.timers import CallLater
from kvorum.base.wire.admission.accounts import CALLS, CONNECTIONS, INPUT, REQUESTS, RESPONSES, Account, Ledger
from kvorum.base.wire.admission.output import Output
from kvorum.base.wire.admission.rejections import Reason, rejections
from kvorum.base.wire.admission.waiters import Waiters

CONNECTION_FILL: Final = 0.9
"""Connections are accepted up to this fill, at which every large holder has stopped growing."""

MIN_WINDOW_BYTES: Final = 64 << 10
MIN_SEND_BUFFER_BYTES: Final = 16 << 10

PRESSURE_S: Final = 10.0

MEMORY_SERIES: Final = (
    gauge("kvorum_memory_used_bytes", "Memory in use for each purpose, in all processes.", "purpose"),
    gauge("kvorum_memory_share_bytes", "The most that a purpose may use. Those of clients share one pool.", "purpose"),
    gauge("kvorum_memory_pressure", "Processes that have been short of memory for 10 s or more.", "purpose"),
    counter("kvorum_memory_rejections_total", "Calls rejected, and responses aborted, for lack of memory.", "purpose"),
    counter("kvorum_rejections_total", "Calls, streams and responses that a limit has rejected or aborted.", "reason"),
)

_REASONS: Final = {
    CONNECTIONS: (Reason.CONNECTION_MEMORY, Reason.STREAM_MEMORY),
    CALLS: (Reason.CALL_MEMORY, Reason.SESSION_MEMORY),
    REQUESTS: (Reason.STALLED_REQUEST,),
    INPUT: (Reason.INPUT_MEMORY,),
    RESPONSES: (Reason.STALLED_RESPONSE,),
}


class MemoryPool:
    """Without `is_limited` it only counts, as for the connections between members."""

    def __init__(self, call_later: CallLater, now: Callable[[], float], *, is_limited: bool = True) -> None:
        self.ledger = Ledger(shares.clients if is_limited else UNLIMITED)
        self.account = self.ledger.new_account(is_shared=True)
        """For memory that no single client owns."""
        self.waiters = Waiters(self.ledger, call_later, now)
        self.output = Output(self.ledger, self.waiters, call_later, now, is_limited=is_limited)
        self.connections = 0
        self._is_limited = is_limited
        self._now = now
        self._senders: set[Account] = set()
        self._earlier_senders = 0
        self._short_since = inf
        self._short_at = -inf

    def admits_connection(self, eventual_bytes: int = 0) -> bool:
        """Whether a connection may be accepted. The listener's connections are expected to grow to `eventual_bytes`."""
        return max(self.ledger.used_bytes, eventual_bytes) < CONNECTION_FILL * self.ledger.max_bytes

    # The kernel charges a cgroup for the sockets' queues, but they fill faster than they could be measured. So each
    # connection gets a cap that falls with their number, and a server with few of them has no noticeable cap.

    def socket_bytes(self, min_bytes: int, max_bytes: int) -> int:
        """Returns the cap on the unsent output of a new connection."""
        return min(max_bytes, max(min_bytes, self.ledger.max_bytes // (8 * max(1, self.connections))))

    def first_window_bytes(self, max_bytes: int) -> int:
        """Returns the receive window of a new connection.

        A window cannot be taken back, and all connections may use theirs at once. With the square of their number,
        the sum stays below half of the pool, apart from the minimum that HTTP/2 gives to each.
        """
        share_bytes = self.ledger.max_bytes // max(8, 8 * self.connections, self.connections**2)
        return min(max_bytes, max(MIN_WINDOW_BYTES, share_bytes))

    def next_window_bytes(self, account: Account, window_bytes: int) -> int:
        """The cap for input in flight, once a connection has used half of it. Only the connections that send divide
        the free memory, so a distant one among thousands of idle ones soon has its full speed. A single sender gets
        half. Many share a quarter, because their input waits uncharged in the kernel while responses fill the pool."""
        if not self._is_limited:
            return window_bytes
        self._senders.add(account)
        senders = max(len(self._senders), self._earlier_senders)
        free_bytes = self.ledger.short_bytes - self.ledger.used_bytes
        return max(MIN_WINDOW_BYTES, MIB // senders, min(4 * window_bytes, free_bytes // (4 * senders - 2)))

    def tick(self) -> None:
        """Updates the tenants, senders and pressure, and trims the heap if needed. Call it once or twice a second."""
        self.ledger.review_tenants()
        self._senders, self._earlier_senders = set(), len(self._senders)
        now = self._now()
        if self.ledger.is_short:
            self._short_since, self._short_at = min(self._short_since, now), now
        elif now - self._short_at > 2:
            self._short_since = inf
        if self.ledger.by_purpose[REQUESTS] + self.ledger.by_purpose[INPUT] > self.ledger.max_bytes // 8:
            # The frames of large requests leave holes in the heap that are too small for the requests themselves.
            # `Output` returns holes only while responses flow, and without a quorum there are none.
            release_free_memory()

    def usage(self) -> dict[str, int]:
        """Returns the bytes in use for each purpose."""
        usage = self.ledger.by_purpose.copy()
        usage[CALLS] += self.ledger.used_bytes - sum(usage.values())
        return usage

    def metrics(self) -> MetricValues:
        usage = self.usage()
        under_pressure = {max(usage, key=usage.__getitem__)} if self._short_at - self._short_since >= PRESSURE_S else ()
        counts = {purpose: sum(rejections[reason] for reason in reasons) for purpose, reasons in _REASONS.items()}
        return {
            **usage_metrics(usage, set(under_pressure)),
            "kvorum_memory_rejections_total": [[[purpose], count] for purpose, count in counts.items()],
            "kvorum_rejections_total": [[[reason.value], rejections[reason]] for reason in Reason],
        }


def usage_metrics(usage: dict[str, int], under_pressure: set[str]) -> MetricValues:
    """The metrics of one process's purposes. An unlimited share has no series for its size."""
    sizes = {name: shares.clients if name in _REASONS else getattr(shares, name) for name in usage}
    return {
        "kvorum_memory_used_bytes": [[[name], size_bytes] for name, size_bytes in usage.items()],
        "kvorum_memory_share_bytes": [[[name], size] for name, size in sizes.items() if size != UNLIMITED],
        "kvorum_memory_pressure": [[[name], int(name in under_pressure)] for name in usage],
    }
