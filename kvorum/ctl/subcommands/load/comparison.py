"""Decides from alternating rounds whether one target is slower than another (--against). It does no I/O.

A *pair* is one round on each target, run one after the other, so that a machine's slow periods affect both. Each pair
gives one ratio per measure. The interval of their geometric mean is Student's, and is checked after every pair.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from statistics import NormalDist, fmean, stdev
from typing import Final, NamedTuple

MIN_PAIRS: Final = 4
ERROR_PER_LOOK: Final = 0.01
"""For each side of an interval. It is low because the intervals are checked repeatedly."""


class Row(NamedTuple):
    calls: int
    p50_ms: float
    p99_ms: float


class Round(NamedTuple):
    rows: Mapping[str, Row]
    """The calls and events, by name."""
    calls_per_s: float
    cpu_s_per_call: float | None
    """Of the servers; None if it is not known."""


Pair = tuple[Round, Round]
"""The round of the tested target, and that of the one which it is compared with."""


class Verdict(Enum):
    NOT_SLOWER = "not slower"
    SLOWER = "slower"
    UNDECIDED = "undecided"


class Ratio(NamedTuple):
    """The tested target's measure over the other's."""

    name: str
    decides: bool
    values: Sequence[float]
    """One per pair."""
    mean: float
    low: float
    high: float


def _latency_ratio(pair: Pair, latency_of: Callable[[Row], float]) -> float | None:
    """Compares the time that one mix of operations takes. The median of all would miss a rare but slow kind."""
    tested, other = pair
    weights = {
        name: tested.rows[name].calls + other.rows[name].calls for name in tested.rows.keys() & other.rows.keys()
    }
    return _ratio(*(sum(weight * latency_of(side.rows[name]) for name, weight in weights.items()) for side in pair))


def _ratio(tested: float | None, other: float | None) -> float | None:
    return tested / other if tested and other else None


_MEASURES: Final[dict[tuple[str, bool], Callable[[Pair], float | None]]] = {
    ("p50", True): lambda pair: _latency_ratio(pair, lambda row: row.p50_ms),
    ("CPU per call", True): lambda pair: _ratio(pair[0].cpu_s_per_call, pair[1].cpu_s_per_call),
    ("p99", False): lambda pair: _latency_ratio(pair, lambda row: row.p99_ms),
    ("calls per second", False): lambda pair: _ratio(pair[0].calls_per_s, pair[1].calls_per_s),
}
"""By name, and whether the measure decides. A p99 would need far too many rounds."""


def ratios_of(pairs: Sequence[Pair]) -> list[Ratio]:
    """The ratio of each measure that at least two pairs have."""
    ratios = []
    for (name, decides), ratio_of in _MEASURES.items():
        values = [value for pair in pairs if (value := ratio_of(pair)) is not None]
        if len(values) >= 2:
            logs = list(map(math.log, values))
            margin = _t_quantile(1 - ERROR_PER_LOOK, len(logs) - 1) * stdev(logs) / math.sqrt(len(logs))
            mean = fmean(logs)
            ratios.append(Ratio(name, decides, values, *map(math.exp, (mean, mean - margin, mean + margin))))
    return ratios


def verdict_of(ratios: Sequence[Ratio], max_slowdown: float) -> Verdict:
    """Slower if one deciding measure is certainly above the limit, and not slower if all are certainly below it."""
    deciding = [ratio for ratio in ratios if ratio.decides]
    limit = 1 + max_slowdown
    if any(len(ratio.values) >= MIN_PAIRS and ratio.low > limit for ratio in deciding):
        return Verdict.SLOWER
    if deciding and all(len(ratio.values) >= MIN_PAIRS and ratio.high <= limit for ratio in deciding):
        return Verdict.NOT_SLOWER
    return Verdict.UNDECIDED


def _t_quantile(probability: float, degrees: int) -> float:
    """Student's quantile: exact for one and two degrees of freedom, and else by the Cornish-Fisher expansion."""
    if degrees == 1:
        return math.tan(math.pi * (probability - 0.5))
    if degrees == 2:
        return (2 * probability - 1) / math.sqrt(2 * probability * (1 - probability))
    z = NormalDist().inv_cdf(probability)
    terms = (
        z,
        (z**3 + z) / 4,
        (5 * z**5 + 16 * z**3 + 3 * z) / 96,
        (3 * z**7 + 19 * z**5 + 17 * z**3 - 15 * z) / 384,
        (79 * z**9 + 776 * z**7 + 1482 * z**5 - 1920 * z**3 - 945 * z) / 92160,
    )
    return float(sum(term / degrees**power for power, term in enumerate(terms)))
