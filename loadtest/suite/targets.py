"""Benchmark thresholds: one row per measurement, with a required value (target) and a desired one (goal)."""

import math
import statistics
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple


class Against(Enum):
    """The quantity that a target applies to."""

    RATIO = "ours / reference"
    OURS = "ours alone"


class Figure(NamedTuple):
    """One measurement of one case. `higher` is true if more is better. Target and goal are inclusive; None if unset."""

    case: str
    name: str
    unit: str
    higher: bool
    against: Against
    target: float | None
    goal: float | None


class Result(NamedTuple):
    """A measurement's medians over the rounds, and whether they meet its target and goal."""

    figure: Figure
    ours: float
    reference: float

    @property
    def ratio(self) -> float:
        """kvorum / reference; NaN without a reference value."""
        return self.ours / self.reference if self.reference else math.nan

    def _meets(self, bound: float | None) -> bool:
        if bound is None:
            return False
        value = self.ratio if self.figure.against is Against.RATIO else self.ours
        return value >= bound if self.figure.higher else value <= bound  # false for NaN

    @property
    def verdict(self) -> str:
        if self.figure.target is None or math.isnan(self.reference):  # not measured
            return "-"
        return "goal" if self._meets(self.figure.goal) else "target" if self._meets(self.figure.target) else "MISSED"


Bounds = tuple[float | None, float | None]
"""Target and goal."""

NONE: Final[Bounds] = (None, None)
OF_REQUESTS: Final = ("req/s", "us/req")
OF_BYTES: Final = ("GB/s", "s/GB")


def _rates(case: str, throughput: Bounds, cpu: Bounds, units: tuple[str, str] = OF_REQUESTS) -> tuple[Figure, Figure]:
    """Throughput and CPU rows. CPU is summed over a cluster's members; for a proxy or gateway, only its own counts."""
    return (
        Figure(case, "throughput", units[0], True, Against.RATIO, *throughput),
        Figure(case, "server CPU", units[1], False, Against.RATIO, *cpu),
    )


def _waits(case: str, latency: Bounds, cpu: Bounds) -> tuple[Figure, Figure]:
    """Latency and CPU rows, for cases with few requests in flight."""
    return (
        Figure(case, "mean latency", "us", False, Against.RATIO, *latency),
        Figure(case, "server CPU", "us/req", False, Against.RATIO, *cpu),
    )


def _clients(case: str, others: Sequence[str], throughput: Bounds, cpu: Bounds) -> tuple[Figure, ...]:
    """Rows that compare kvorum's client with other libraries; CPU is the client's."""
    return tuple(
        figure
        for other in others
        for figure in (
            Figure(case, f"throughput, {other}", "op/s", True, Against.RATIO, *throughput),
            Figure(case, f"client CPU, {other}", "us/op", False, Against.RATIO, *cpu),
        )
    )


OLD_CLIENT: Final = ("python-etcd3",)
OLD_CLIENTS: Final = (*OLD_CLIENT, "aetcd")

_PRODUCTION: Final[tuple[tuple[str, str, Bounds], ...]] = (
    ("create CPU", "s", (0.9, 0.5)),
    ("update-1 p50", "ms", (1.3, 1.0)),
    ("update-8 CPU", "s", (1.0, 0.7)),
    ("update-64 time", "s", NONE),
    ("update-64 CPU", "s", (0.9, 0.5)),
    ("update-64 p99", "ms", (1.1, 0.7)),
    ("replay time", "s", (1.0, 0.5)),
    ("get-8 p50", "ms", (1.1, 0.8)),
    ("get-64 CPU", "s", NONE),
    ("list time", "s", (0.67, None)),
    ("mixed p99", "ms", (1.0, 0.5)),
    ("lease CPU", "s", NONE),
    ("compact CPU", "s", (1.0, 0.3)),
    ("total written", "MiB", (1.0, 0.7)),
    ("total memory", "MiB", (0.65, None)),
    ("total disk", "MiB", NONE),
)

FIGURES: Final = (
    *(
        Figure(case, name, unit, False, Against.RATIO, *bounds)
        for case in ("production-mtls", "production-auth", "production-slow-disk")
        for name, unit, bounds in _PRODUCTION
    ),
    Figure("production-fan-out", "proxy CPU", "us/event", False, Against.RATIO, 0.6, None),
    Figure("production-fan-out", "p50", "ms", False, Against.RATIO, *NONE),
    Figure("production-fan-out", "p99", "ms", False, Against.RATIO, *NONE),
    *(
        Figure(f"link-{round_trip_ms}ms", name, "ms", False, Against.RATIO, None if round_trip_ms == 1 else 1.5, None)
        for round_trip_ms in (1, 20, 80)
        for name in ("put 1 MB", "list 20 MB", "list 20 MB, far proxy", "snapshot save")
    ),
    *_rates("put", (1.3, 2.0), (0.8, 0.4)),
    *_rates("get", (1.3, 2.0), (0.8, 0.4)),
    *_rates("serializable-get", (1.3, 2.0), (0.8, 0.4)),
    *_waits("put-serial", (1.4, 1.1), (1.4, 1.0)),
    *_waits("put-8", (1.0, 0.8), (1.0, 0.7)),
    *_waits("put-32", (0.8, 0.6), NONE),
    *_waits("get-serial", (1.1, 0.9), NONE),
    *_waits("get-8", (0.8, 0.7), NONE),
    *_waits("get-32", (0.5, 0.4), NONE),
    Figure("list-10k", "throughput", "req/s", True, Against.RATIO, 1.0, 2.0),
    Figure("fan-out-one-stream", "server CPU", "us/delivery", False, Against.RATIO, 0.2, 0.1),
    Figure("fan-out-connections", "server CPU", "us/delivery", False, Against.RATIO, 0.5, 0.25),
    Figure("idle", "memory (PSS)", "MiB", False, Against.OURS, 80.0, 60.0),
    Figure("idle", "CPU", "% of a core", False, Against.OURS, None, None),
    Figure("start-empty", "start to ready", "s", False, Against.OURS, 0.4, 0.3),
    Figure("start-empty", "CPU", "s", False, Against.OURS, 0.6, 0.3),
    Figure("return-busy", "start to ready", "s", False, Against.RATIO, 2.0, 1.0),
    Figure("million-keys", "start to ready", "s", False, Against.OURS, 5.0, 2.0),
    Figure("million-keys", "memory (PSS) when filled", "MiB", False, Against.OURS, 600.0, 300.0),
    Figure("million-keys", "memory (PSS) after a restart", "MiB", False, Against.OURS, 600.0, 300.0),
    Figure("cluster-idle", "memory (PSS)", "MiB", False, Against.OURS, 220.0, 150.0),
    Figure("cluster-idle", "CPU", "% of a core", False, Against.OURS, None, None),
    *_rates("cluster-put-leader", (1.0, 1.5), NONE),
    *_waits("cluster-put-serial", (1.4, 1.1), NONE),
    *_waits("cluster-get-serial", NONE, NONE),
    *_rates("cluster-put-spread", (1.0, 1.5), NONE),
    *_rates("cluster-get-leader", NONE, NONE),
    *_rates("cluster-get-follower", NONE, NONE),
    # two election timeouts of 1 s each
    Figure("cluster-leader-killed", "pause of writes", "s", False, Against.OURS, 2.0, 1.5),
    Figure("cluster-leader-stopped", "pause of writes", "s", False, Against.OURS, 2.0, 0.5),
    Figure("cluster-leader-moved", "pause of writes", "s", False, Against.OURS, 1.0, 0.1),
    *_rates("gateway-bytes", (0.8, 1.0), (1.5, 1.0), OF_BYTES),
    *_rates("gateway-bytes-one", (0.8, 1.0), (1.5, 1.0), OF_BYTES),
    *_rates("gateway-get", (0.8, 1.0), (1.5, 1.0)),
    *_rates("gateway-get-connections", (0.8, 1.0), (1.5, 1.0)),
    Figure("gateway-get-serial", "mean latency", "us", False, Against.RATIO, 1.3, 1.0),
    Figure("gateway-idle", "memory (PSS)", "MiB", False, Against.OURS, 40.0, 20.0),
    *_rates("proxy-put", (2.0, 3.0), NONE),
    *_rates("proxy-get", (2.0, 5.0), NONE),
    *_rates("proxy-cached-get", (2.0, 4.0), NONE),
    Figure("proxy-put-serial", "mean latency", "us", False, Against.RATIO, None, None),
    Figure("proxy-get-serial", "mean latency", "us", False, Against.RATIO, None, None),
    Figure("proxy-fan-out-one-stream", "server CPU", "us/delivery", False, Against.RATIO, 0.5, 0.2),
    Figure("proxy-fan-out-streams", "server CPU", "us/delivery", False, Against.RATIO, 0.5, 0.2),
    Figure("proxy-fan-out-connections", "server CPU", "us/delivery", False, Against.RATIO, 0.5, 0.2),
    Figure("proxy-idle", "memory (PSS)", "MiB", False, Against.OURS, None, None),
    *(
        Figure(f"watchers-{number}", f"{place} CPU", "us/delivery", False, Against.RATIO, None, None)
        for number in (10, 100, 1_000, 10_000, 100_000)
        for place in ("member", "proxy")
    ),
    *_clients("client-put", OLD_CLIENTS, (2.0, 8.0), (0.3, 0.125)),
    *_clients("client-get", OLD_CLIENTS, (3.0, 8.0), (0.3, 0.125)),
    *_clients("client-put-threads", OLD_CLIENT, (1.0, 2.0), (0.8, 0.5)),
    *_clients("client-get-threads", OLD_CLIENT, (1.0, 2.0), (0.8, 0.5)),
    *_clients("client-put-serial", OLD_CLIENTS, (1.0, 2.0), (0.8, 0.5)),
    *_clients("client-get-serial", OLD_CLIENTS, (1.0, 2.0), (0.8, 0.5)),
    # The server is the bottleneck here; the client-alone cases show the client's own speed.
    *_clients("client-events", OLD_CLIENT, (3.0, 10.0), (0.2, 0.1)),
    *_clients("client-alone-put", OLD_CLIENTS, (5.0, 8.0), (0.2, 0.125)),
    *_clients("client-alone-get", OLD_CLIENTS, (5.0, 8.0), (0.2, 0.125)),
    *_clients("client-alone-get-threads", OLD_CLIENT, (2.0, 8.0), (0.5, 0.125)),
    *_clients("client-alone-get-serial", OLD_CLIENTS, (2.0, 4.0), (0.5, 0.25)),
    *_clients("client-alone-events", OLD_CLIENT, (10.0, 15.0), (0.1, 0.07)),
    *_clients("client-alone-events-asyncio", OLD_CLIENT, (10.0, 15.0), (0.1, 0.07)),
    *(
        figure
        for case in ("import-client", "import-asyncio-client")
        for figure in (
            Figure(case, "CPU", "ms", False, Against.OURS, 100.0, 50.0),
            Figure(case, "memory", "MiB", False, Against.OURS, 15.0, 10.0),
        )
    ),
    *(
        figure
        for case in ("tool-put", "tool-get")
        for figure in (
            Figure(case, "CPU", "ms/call", False, Against.OURS, 120.0, 60.0),
            Figure(case, "time", "ms", False, Against.RATIO, None, None),
        )
    ),
)
CASES: Final = tuple(dict.fromkeys(figure.case for figure in FIGURES))

Rounds = Mapping[tuple[str, str], Sequence[float]]
"""(case, figure's name) to the values of the rounds."""


def _median(values: Sequence[float]) -> float:
    """The median of the rounds that have a value; NaN if none has."""
    return statistics.median([value for value in values if not math.isnan(value)] or [math.nan])


def judge(ours: Rounds, reference: Rounds) -> list[Result]:
    """The medians of every figure that was measured at both servers, in the table's order."""
    return [
        Result(figure, _median(ours[at]), _median(reference[at]))
        for figure in FIGURES
        if (at := (figure.case, figure.name)) in ours and at in reference
    ]
