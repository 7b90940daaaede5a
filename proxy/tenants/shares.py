"""A worker's shares of the rate limits in the catalog, which hold for all proxies together.

The worker reports its demand to the cluster's leader (`node/apply/keyspaces/rate_shares.py`), and never waits for the
response. Until it has a share, and while the leader does not respond, it assumes an equal one among all workers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from kvorum.base.tenancy.tenant_settings import MAX_REPORTS, SHARE_TTL_S
from kvorum.pb.operator_pb2 import RateReport, RateShare, ShareRequest, ShareResponse

URGENT_REPORT_S: Final = 0.1
"""The least time between reports, which are early when a demand has risen."""
THROTTLED_REPORT_S: Final = 0.3
"""The time between reports of a rate while it rejects calls."""
TOTAL_BURST_S: Final = 2.0
"""All workers together may admit this many seconds of a limit before they have reported."""
DEMAND_DECAY: Final = 0.25
"""A demand falls to no less than this fraction per report, so a tenant keeps a share between its bursts."""


class SharedRate:
    """One rate of one tenant, with the interface of `PerProxyRate`. A call passes while a token is left."""

    def __init__(self, kind: RateReport.Rate, pool: SharePool, keyspace_id: int) -> None:
        self._kind = kind
        self._now = pool.now
        self.pool = pool
        self.keyspace_id = keyspace_id
        """These two change when the keyspace moves."""
        self.limit: float | None = None
        self.total_bytes = 0
        self.rejected_calls = 0
        """Since the last report. The tenant counts them, because a call over the rate may wait instead."""
        self._tokens = self._share = self._share_until = self._demand = 0.0
        self._refilled_at = self._counted_since = self._now()
        self._used = self._unmet = 0
        self._last_size = 1

    def set_limit(self, limit: float | None) -> None:
        """A new limit starts without debt."""
        if limit != self.limit:
            self.limit, self._tokens, self._refilled_at = limit, max(limit or 0, 1), self._now()
            self._share_until = self._demand = self._used = 0

    @property
    def is_exceeded(self) -> bool:
        """If so, the call counts as unmet demand."""
        if self.limit is None:
            return False
        now = self._now()
        self._refill(self.limit, now)
        if self._tokens >= 1:
            return False
        self._activate(now)
        self._unmet += 1
        if self._measured_demand(now) > 2 * self._demand or now > self._counted_since + THROTTLED_REPORT_S:
            self.pool.report_soon(self)
        return True

    def charge(self, size_bytes: int) -> None:
        self.total_bytes += size_bytes
        if self.limit is not None and size_bytes:
            now = self._now()
            capacity = self._refill(self.limit, now)
            self._activate(now)
            self._tokens -= size_bytes
            self._used += size_bytes
            self._last_size = size_bytes
            if now >= self._share_until and self._tokens < capacity / 2:
                self.pool.report_soon(self)

    def take(self) -> bool:
        """Charges one request, unless the rate is exceeded."""
        if self.is_exceeded:
            return False
        self.charge(1)
        return True

    def _activate(self, now: float) -> None:
        if self not in self.pool.active:
            self.pool.active[self] = None
            self._counted_since = now

    def _refill(self, limit: float, now: float) -> float:
        """Returns the capacity."""
        equal_share = limit / self.pool.workers
        share = self._share if now < self._share_until else equal_share
        capacity = max(min(limit, max(share, TOTAL_BURST_S * equal_share)), 1)
        if now > self._refilled_at:
            self._tokens += (now - self._refilled_at) * share
            self._refilled_at = now
        self._tokens = min(self._tokens, capacity)
        return capacity

    def _measured_demand(self, now: float) -> float:
        return (self._used + self._unmet * self._last_size) / max(now - self._counted_since, URGENT_REPORT_S)

    def take_report(self, pool: SharePool, *, is_urgent: bool) -> RateReport | None:
        """None while the use is too light to matter: it adds up until it does."""
        now = self._now()
        if self.limit is None or pool is not self.pool or not (self._used or self._unmet or self._demand):
            pool.active.pop(self, None)
            return None
        light = self.limit / pool.workers / 2
        if not (is_urgent or self._unmet or self._demand or self._used >= light):
            return None
        demand = max(self._measured_demand(now), self._demand * DEMAND_DECAY)
        self._demand = demand if demand >= light or self._unmet else 0.0
        report = RateReport(
            keyspace_id=self.keyspace_id,
            rate=self._kind,
            used=self._used,
            current_share=self._share if now < self._share_until else 0,
            demand=min(self._demand, 1e17),
            rejected_calls=self.rejected_calls,
        )
        self._used = self._unmet = self.rejected_calls = 0
        self._counted_since = now
        return report

    def on_share(self, share: RateShare) -> None:
        if self.limit is None:
            return
        now = self._now()
        self._refill(self.limit, now)
        self._share, self._share_until = share.per_second, now + SHARE_TTL_S if self._demand else 0.0
        self._tokens = max(self._tokens, -self._used)  # the leader has taken over the debt that was reported
        self._refilled_at = now + share.wait_seconds


class SharePool:
    """A worker's rates in one cluster. `on_urgent` is called when a report should not wait for the next poll."""

    def __init__(self, worker_id: int, now: Callable[[], float], on_urgent: Callable[[], None]) -> None:
        self._worker_id = worker_id
        self.now = now
        self._on_urgent = on_urgent
        self.workers = 1
        self._workers_until = 0.0
        self.active: dict[SharedRate, None] = {}
        self._urgent: dict[SharedRate, None] = {}

    def report_soon(self, rate: SharedRate) -> None:
        if not self._urgent:
            self._on_urgent()
        self._urgent[rate] = None

    def take_requests(self, *, only_urgent: bool) -> Iterator[tuple[ShareRequest, list[SharedRate]]]:
        """At least one request, so that the leader counts this worker. Each comes with the rates that it reports."""
        urgent, self._urgent = self._urgent, {}
        rates = list(urgent if only_urgent else urgent | self.active)
        due = ((rate, report) for rate in rates if (report := rate.take_report(self, is_urgent=rate in urgent)))
        while True:
            part = dict(islice(due, MAX_REPORTS))
            yield ShareRequest(worker_id=self._worker_id, reports=part.values()), list(part)
            if len(part) < MAX_REPORTS:
                return

    def on_response(self, rates: list[SharedRate], response: ShareResponse) -> None:
        """Raises ValueError if it does not match the request."""
        if response.workers >= self.workers or self.now() >= self._workers_until:  # a new leader counts too few
            self.workers, self._workers_until = max(response.workers, 1), self.now() + SHARE_TTL_S
        for rate, share in zip(rates, response.shares, strict=True):
            rate.on_share(share)
