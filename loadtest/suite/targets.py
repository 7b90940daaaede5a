"""Benchmark thresholds: one row per measurement, with a required value (target) and a desired one (goal)."""

import math
import statistics
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple


class Against(Enum):
    RATIO = "ours / reference"
    ABSOLUTE = "ours alone"


class Metric(NamedTuple):
    """One measurement of one case. `higher` is true if more is better. Target and goal are inclusive; None if unset."""

    case: str
    name: str
    unit: str
    higher: bool
    against: Against
    target: float | None
    goal: float | None


class Result(NamedTuple):
    metric: Metric
    kvorum: float
    etcd: float

    @property
    def ratio(self) -> float:
        """kvorum / reference; NaN without a reference value."""
        return self.kvorum / self.etcd if self.etcd else math.nan

    def _meets(self, bound: float | None) -> bool:
        if bound is None:
            return False
        value = self.ratio if self.metric.against is Against.RATIO else self.kvorum
        return value >= bound if self.metric.higher else value <= bound  # false for NaN

    @property
    def verdict(self) -> str:
        if self.metric.target is None or math.isnan(self.etcd):  # not measured
            return "-"
        return "goal" if self._meets(self.metric.goal) else "target" if self._meets(self.metric.target) else "MISSED"


Bounds = tuple[float | None, float | None]
"""Target and goal."""

NO_BOUNDS: Final[Bounds] = (None, None)
REQUEST_UNITS: Final = ("req/s", "us/req")
BYTE_UNITS: Final = ("GB/s", "s/GB")


def _throughput_metrics(
    case: str, throughput: Bounds, cpu: Bounds, units: tuple[str, str] = REQUEST_UNITS
) -> tuple[Metric, Metric]:
    """Throughput and CPU rows. CPU is summed over a cluster's members; for a proxy or gateway, only its own counts."""
    return (
        Metric(case, "throughput", units[0], True, Against.RATIO, *throughput),
        Metric(case, "server CPU", units[1], False, Against.RATIO, *cpu),
    )


def _latency_metrics(case: str, latency: Bounds, cpu: Bounds) -> tuple[Metric, Metric]:
    return (
        Metric(case, "mean latency", "us", False, Against.RATIO, *latency),
        Metric(case, "server CPU", "us/req", False, Against.RATIO, *cpu),
    )


def _client_metrics(case: str, others: Sequence[str], throughput: Bounds, cpu: Bounds) -> tuple[Metric, ...]:
    """Rows that compare kvorum's client with other libraries; CPU is the client's."""
    return tuple(
        metric
        for other in others
        for metric in (
            Metric(case, f"throughput, {other}", "op/s", True, Against.RATIO, *throughput),
            Metric(case, f"client CPU, {other}", "us/op", False, Against.RATIO, *cpu),
        )
    )


OLD_CLIENT: Final = ("python-etcd3",)
OLD_CLIENTS: Final = (*OLD_CLIENT, "aetcd")

_PRODUCTION: Final[tuple[tuple[str, str, Bounds], ...]] = (
    ("create CPU", "s", (0.55, 0.33)),
    ("update-1 p50", "ms", (0.95, 0.8)),
    ("update-8 CPU", "s", (1.0, 0.7)),
    ("update-64 time", "s", NO_BOUNDS),
    ("update-64 CPU", "s", (0.45, 0.33)),
    ("update-64 p99", "ms", (1.1, 0.7)),
    ("replay-watched CPU", "s", NO_BOUNDS),
    ("replay time", "s", (1.0, 0.5)),
    ("replay CPU", "s", (0.7, 0.3)),
    ("get-8 p50", "ms", (0.8, 0.5)),
    ("get-64 CPU", "s", NO_BOUNDS),
    ("list time", "s", (0.67, None)),
    ("list CPU", "s", (0.7, 0.3)),
    ("mixed p99", "ms", (1.0, 0.5)),
    ("lease CPU", "s", NO_BOUNDS),
    ("stm CPU", "s", NO_BOUNDS),
    ("compact CPU", "s", (1.0, 0.3)),
    ("total written", "MiB", (1.0, 0.7)),
    ("total memory", "MiB", (0.65, None)),
    ("total disk", "MiB", NO_BOUNDS),
)

_FLEET: Final[tuple[tuple[str, str, Against, Bounds], ...]] = (
    ("join CPU", "s", Against.RATIO, (0.6, 0.3)),
    ("idle CPU", "s", Against.RATIO, (1.0, 0.5)),
    ("steady CPU", "s", Against.RATIO, (0.55, 0.3)),
    ("burst CPU", "s", Against.RATIO, (0.3, 0.1)),
    ("storm CPU", "s", Against.RATIO, NO_BOUNDS),
    ("rejoin CPU", "s", Against.RATIO, (1.3, 0.8)),
    ("join KiB per agent", "KiB", Against.ABSOLUTE, (64, 40)),
    ("join failed_calls", "calls", Against.ABSOLUTE, (0, None)),
    ("storm slowest_put_ms", "ms", Against.ABSOLUTE, (500, 100)),
    ("leases lost_leases", "leases", Against.ABSOLUTE, (0, None)),
)

METRICS: Final = (
    *(
        Metric(case, name, unit, False, Against.RATIO, *bounds)
        for case in ("production-mtls", "production-auth", "production-slow-disk")
        for name, unit, bounds in _PRODUCTION
    ),
    Metric("production-fan-out", "proxy CPU", "us/event", False, Against.RATIO, 0.6, None),
    Metric("production-fan-out", "p50", "ms", False, Against.RATIO, *NO_BOUNDS),
    Metric("production-fan-out", "p99", "ms", False, Against.RATIO, *NO_BOUNDS),
    *(
        Metric(case, name, unit, False, against, *bounds)
        for case in ("fleet-proxy", "fleet-direct")
        for name, unit, against, bounds in _FLEET
    ),
    *(
        Metric(f"link-{round_trip_ms}ms", name, "ms", False, Against.RATIO, None if round_trip_ms == 1 else 1.5, None)
        for round_trip_ms in (1, 20, 80)
        for name in ("put 1 MB", "list 20 MB", "list 20 MB, far proxy", "snapshot save")
    ),
    *(
        Metric(case, f"{shape}, etcd 3.5.1", "us/op", False, Against.RATIO, *bounds)
        for case in ("v2-256", "v2-3000")
        for shape, bounds in (("set", (1.0, 0.7)), ("get", (1.0, 0.7)), ("watch", NO_BOUNDS))
    ),
    *_throughput_metrics("put", (1.3, 2.0), (0.8, 0.4)),
    *_throughput_metrics("get", (1.3, 2.0), (0.8, 0.4)),
    *_throughput_metrics("serializable-get", (1.3, 2.0), (0.8, 0.4)),
    *_latency_metrics("put-serial", (1.4, 1.1), (1.4, 1.0)),
    *_latency_metrics("put-8", (1.0, 0.8), (1.0, 0.7)),
    *_latency_metrics("put-32", (0.8, 0.6), NO_BOUNDS),
    *_latency_metrics("get-serial", (1.1, 0.9), NO_BOUNDS),
    *_latency_metrics("get-8", (0.8, 0.7), NO_BOUNDS),
    *_latency_metrics("get-32", (0.5, 0.4), NO_BOUNDS),
    Metric("list-10k", "throughput", "req/s", True, Against.RATIO, 1.0, 2.0),
    Metric("fan-out-one-stream", "server CPU", "us/delivery", False, Against.RATIO, 0.2, 0.1),
    Metric("fan-out-connections", "server CPU", "us/delivery", False, Against.RATIO, 0.5, 0.25),
    Metric("idle", "memory (PSS)", "MiB", False, Against.ABSOLUTE, 70.0, 50.0),
    Metric("idle", "CPU", "% of a core", False, Against.ABSOLUTE, None, None),
    Metric("start-empty", "start to ready", "s", False, Against.ABSOLUTE, 0.4, 0.3),
    Metric("start-empty", "CPU", "s", False, Against.ABSOLUTE, 0.6, 0.3),
    Metric("return-busy", "start to ready", "s", False, Against.RATIO, 2.0, 1.0),
    *(
        Metric(case, name, unit, False, Against.RATIO, *bounds)
        for case in ("store-100k", "store-300k")
        for name, unit, bounds in (
            ("memory (PSS) when filled", "MiB", NO_BOUNDS),
            ("busy restart", "s", (2.5, 1.0)),
            ("snapshot save", "s", (1.2, 0.8)),
        )
    ),
    Metric("million-keys", "start to ready", "s", False, Against.ABSOLUTE, 5.0, 2.0),
    Metric("million-keys", "memory (PSS) when filled", "MiB", False, Against.ABSOLUTE, 600.0, 300.0),
    Metric("million-keys", "memory (PSS) after a restart", "MiB", False, Against.ABSOLUTE, 600.0, 300.0),
    Metric("cluster-idle", "memory (PSS)", "MiB", False, Against.ABSOLUTE, 220.0, 150.0),
    Metric("cluster-idle", "CPU", "% of a core", False, Against.ABSOLUTE, None, None),
    *_throughput_metrics("cluster-put-leader", (1.0, 1.5), NO_BOUNDS),
    *_latency_metrics("cluster-put-serial", (1.4, 1.1), NO_BOUNDS),
    *_latency_metrics("cluster-get-serial", NO_BOUNDS, NO_BOUNDS),
    *_throughput_metrics("cluster-put-spread", (1.0, 1.5), NO_BOUNDS),
    *_throughput_metrics("cluster-get-leader", NO_BOUNDS, NO_BOUNDS),
    *_throughput_metrics("cluster-get-follower", NO_BOUNDS, NO_BOUNDS),
    # two election timeouts of 1 s each
    Metric("cluster-leader-killed", "pause of writes", "s", False, Against.ABSOLUTE, 2.0, 1.5),
    Metric("cluster-leader-stopped", "pause of writes", "s", False, Against.ABSOLUTE, 2.0, 0.5),
    Metric("cluster-leader-moved", "pause of writes", "s", False, Against.ABSOLUTE, 1.0, 0.1),
    *_throughput_metrics("gateway-bytes", (0.8, 1.0), (1.5, 1.0), BYTE_UNITS),
    *_throughput_metrics("gateway-bytes-one", (0.8, 1.0), (1.5, 1.0), BYTE_UNITS),
    *_throughput_metrics("gateway-get", (0.8, 1.0), (1.5, 1.0)),
    *_throughput_metrics("gateway-get-connections", (0.8, 1.0), (1.5, 1.0)),
    Metric("gateway-get-serial", "mean latency", "us", False, Against.RATIO, 1.3, 1.0),
    Metric("gateway-idle", "memory (PSS)", "MiB", False, Against.ABSOLUTE, 40.0, 20.0),
    *_throughput_metrics("proxy-put", (2.0, 3.0), NO_BOUNDS),
    *_throughput_metrics("proxy-get", (2.0, 5.0), NO_BOUNDS),
    *_throughput_metrics("proxy-cached-get", (2.0, 4.0), NO_BOUNDS),
    Metric("proxy-put-serial", "mean latency", "us", False, Against.RATIO, None, None),
    Metric("proxy-get-serial", "mean latency", "us", False, Against.RATIO, None, None),
    Metric("proxy-fan-out-one-stream", "server CPU", "us/delivery", False, Against.RATIO, 0.5, 0.2),
    Metric("proxy-fan-out-streams", "server CPU", "us/delivery", False, Against.RATIO, 0.5, 0.2),
    Metric("proxy-fan-out-connections", "server CPU", "us/delivery", False, Against.RATIO, 0.5, 0.2),
    Metric("proxy-idle", "memory (PSS)", "MiB", False, Against.ABSOLUTE, None, None),
    *(
        Metric(f"watchers-{number}", f"{component} CPU", "us/delivery", False, Against.RATIO, None, None)
        for number in (10, 100, 1_000, 10_000, 100_000)
        for component in ("member", "proxy")
    ),
    *_client_metrics("client-put", OLD_CLIENTS, (2.0, 8.0), (0.3, 0.125)),
    *_client_metrics("client-get", OLD_CLIENTS, (3.0, 8.0), (0.3, 0.125)),
    *_client_metrics("client-put-threads", OLD_CLIENT, (1.0, 2.0), (0.8, 0.5)),
    *_client_metrics("client-get-threads", OLD_CLIENT, (1.0, 2.0), (0.8, 0.5)),
    *_client_metrics("client-put-serial", OLD_CLIENTS, (1.0, 2.0), (0.8, 0.5)),
    *_client_metrics("client-get-serial", OLD_CLIENTS, (1.0, 2.0), (0.8, 0.5)),
    # The server is the bottleneck here; the client-alone cases show the client's own speed.
    *_client_metrics("client-events", OLD_CLIENT, (3.0, 10.0), (0.2, 0.1)),
    *_client_metrics("client-alone-put", OLD_CLIENTS, (5.0, 8.0), (0.2, 0.125)),
    *_client_metrics("client-alone-get", OLD_CLIENTS, (5.0, 8.0), (0.2, 0.125)),
    *_client_metrics("client-alone-get-threads", OLD_CLIENT, (2.0, 8.0), (0.5, 0.125)),
    *_client_metrics("client-alone-get-serial", OLD_CLIENTS, (2.0, 4.0), (0.5, 0.25)),
    *_client_metrics("client-alone-events", OLD_CLIENT, (10.0, 15.0), (0.1, 0.07)),
    *_client_metrics("client-alone-events-asyncio", OLD_CLIENT, (10.0, 15.0), (0.1, 0.07)),
    *(
        metric
        for case in ("import-client", "import-asyncio-client")
        for metric in (
            Metric(case, "CPU", "ms", False, Against.ABSOLUTE, 100.0, 50.0),
            Metric(case, "memory", "MiB", False, Against.ABSOLUTE, 15.0, 10.0),
        )
    ),
    *(
        metric
        for case in ("tool-put", "tool-get", "tool-list")
        for metric in (
            Metric(case, "CPU", "ms/call", False, Against.ABSOLUTE, 120.0, 60.0),
            Metric(case, "time", "ms", False, Against.RATIO, None, None),
        )
    ),
)
CASES: Final = tuple(dict.fromkeys(metric.case for metric in METRICS))

Rounds = Mapping[tuple[str, str], Sequence[float]]
"""(case, figure's name) to the values of the rounds."""


def _median(values: Sequence[float]) -> float:
    return statistics.median([value for value in values if not math.isnan(value)] or [math.nan])


def median_results(kvorum: Rounds, etcd: Rounds) -> list[Result]:
    """The medians of every figure that was measured at both servers, in the table's order."""
    return [
        Result(metric, _median(kvorum[key]), _median(etcd[key]))
        for metric in METRICS
        if (key := (metric.case, metric.name)) in kvorum and key in etcd
    ]
