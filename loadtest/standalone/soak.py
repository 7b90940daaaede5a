"""Runs the production load at a fixed rate, and fails unless memory, disk use and p99 stay flat after the warm-up.

Three members with mTLS serve guarded updates, as many gets, and one watch. Each interval has a full list and a
compaction. The first third of the run is warm-up; the last third is compared with the second. Needs Go.
"""

import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from loadtest import options
from loadtest.generators.go_load import MEMBER_FLAGS, GoLoad, LoadFailed, build
from loadtest.harness.footprint import footprint
from loadtest.harness.launcher import Kind
from loadtest.harness.secure_cluster import disposable_cluster
from loadtest.suite.report import format_number, save_json

# Disk use is a sawtooth of WAL segments and RocksDB compactions, and p99 depends on the machine's other work.
ALLOWED_GROWTH = {"memory MiB": 0.1, "disk MiB": 0.2, "p99 ms": 0.5}
MIN_RATE_SHARE = 0.9


class Trend(NamedTuple):
    """The medians of a figure in the second and the last third of the run."""

    name: str
    earlier: float
    later: float

    @property
    def is_flat(self) -> bool:
        return self.later <= self.earlier * (1 + ALLOWED_GROWTH[self.name])


def trends(samples: Sequence[Mapping[str, float]]) -> list[Trend]:
    third = len(samples) // 3
    windows = samples[-2 * third : -third], samples[-third:]
    return [
        Trend(name, *(statistics.median(sample[name] for sample in window) for window in windows))
        for name in ALLOWED_GROWTH
    ]


def measure(keys: int, value_size: int, rate: int, interval_s: int, intervals: int) -> Iterator[dict[str, float]]:
    """One sample per interval. Memory and disk use are sums over the members; latency is that of updates."""
    with disposable_cluster(Kind.KVORUM, MEMBER_FLAGS) as cluster:
        load = GoLoad(cluster.members, cluster.tls, keys, value_size)
        load.measure("create", timeout="1h")
        updates, timeout = rate * interval_s, f"{2 * intervals * interval_s + 60}s"
        with load.prepared("soak", rate=rate, total=updates, intervals=intervals, timeout=timeout) as run:
            started = time.monotonic()
            for _ in range(intervals):
                timing, used = run(), footprint(cluster.members)
                yield {
                    "elapsed s": time.monotonic() - started,
                    "updates/s": updates / timing.seconds,
                    "p50 ms": timing.p50_ms,
                    "p99 ms": timing.p99_ms,
                    "max ms": timing.max_ms,
                    "memory MiB": used.memory,
                    "disk MiB": used.disk,
                }


def main() -> int:
    parser = options.new_parser("soak", __doc__)
    options.add_sizes(parser, 50_000)
    options.add_count(parser, "--seconds", 1800, "duration after the fill")
    options.add_count(parser, "--interval", 30, "seconds per interval")
    options.add_count(parser, "--rate", 300, "updates per second")
    options.add_output(parser)
    args = parser.parse_args()
    intervals = args.seconds // args.interval
    if intervals < 3:
        parser.error("--seconds must cover at least three intervals")
    build()
    path = options.result_path(args.output, "soak")
    print(f"creating {args.keys} objects of {args.value_size} bytes; samples are written to {path}", flush=True)
    samples: list[dict[str, float]] = []
    for sample in measure(args.keys, args.value_size, args.rate, args.interval, intervals):
        if not samples:
            print("".join(f"{name:>12}" for name in sample))
        print("".join(f"{format_number(value):>12}" for value in sample.values()), flush=True)
        samples.append(sample)
        save_json({"keys": args.keys, "value_size": args.value_size, "rate": args.rate, "samples": samples}, path)
    all_trends = trends(samples)
    for trend in all_trends:
        change = f"{trend.later / trend.earlier - 1:+.0%}, limit {ALLOWED_GROWTH[trend.name]:+.0%}"
        verdict = "flat" if trend.is_flat else "GROWING"
        print(f"{trend.name}: {format_number(trend.earlier)}, then {format_number(trend.later)} ({change}): {verdict}")
    if statistics.median(sample["updates/s"] for sample in samples) < MIN_RATE_SHARE * args.rate:
        raise LoadFailed(f"the cluster did not sustain {args.rate} updates per second")
    return 0 if all(trend.is_flat for trend in all_trends) else 1
