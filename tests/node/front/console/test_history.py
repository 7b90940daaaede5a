"""Half an hour of samples, computed from the metrics of the member's processes."""

import pytest

from kvorum.node.front.console.history import MAX_SAMPLES, REQUESTS, History, percentile_ms
from kvorum.node.links.stats import SERIES, histogram

BOUNDS = SERIES[REQUESTS].bounds


def durations(*seconds):
    counted = histogram(REQUESTS)
    for duration in seconds:
        counted.observe(duration)
    return counted.snapshot()


def metrics(reads=(), puts=(), watchers=0):
    return [
        {REQUESTS: [[["Range", "true"], durations(*reads)], [["Put", "true"], durations(*puts)]]},
        {"etcd_debugging_mvcc_watcher_total": watchers, "etcd_mvcc_db_total_size_in_bytes": 1000},
    ]


def test_rates_are_computed_since_previous_sample():
    history = History()
    history.add_sample(100, metrics(reads=[0.001] * 10))
    history.add_sample(110, metrics(reads=[0.001] * 30, puts=[0.004] * 20, watchers=3))
    first, second = history.since(0)
    assert first == {"at": 100, "watchers": 0, "db_size": 1000}
    assert (second["requests"], second["writes"], second["watchers"]) == (4.0, 2.0, 3)
    assert 0.5 <= second["p50_ms"] <= 1.0
    assert 2.0 <= second["p99_ms"] <= 4.0


def test_counter_reset_yields_sample_without_rates():
    history = History()
    history.add_sample(100, metrics(reads=[0.001] * 10))
    history.add_sample(110, metrics(reads=[0.001] * 3))
    history.add_sample(120, metrics(reads=[0.001] * 13))
    assert ["requests" in sample for sample in history.since(0)] == [False, False, True]


def test_idle_member_has_zero_rates_and_no_latency_percentiles():
    history = History()
    history.add_sample(100, metrics())
    history.add_sample(110, metrics())
    assert history.since(100) == [
        {
            "at": 110,
            "watchers": 0,
            "db_size": 1000,
            "requests": 0,
            "writes": 0,
            "events": 0,
            "p50_ms": None,
            "p99_ms": None,
        }
    ]


def test_history_retains_half_an_hour_of_samples():
    history = History()
    for at in range(3 * MAX_SAMPLES):
        history.add_sample(at, metrics())
    assert [sample["at"] for sample in history.since(0)] == list(range(2 * MAX_SAMPLES, 3 * MAX_SAMPLES))
    assert [sample["at"] for sample in history.since(3 * MAX_SAMPLES - 2)] == [3 * MAX_SAMPLES - 1]


@pytest.mark.parametrize("quantile", [0.01, 0.5, 0.99, 1.0])
def test_percentile_lies_within_the_bucket_that_holds_it(quantile):
    buckets = [0] * (len(BOUNDS) + 1)
    buckets[4] = 7
    assert 1000 * BOUNDS[3] <= percentile_ms(buckets, quantile) <= 1000 * BOUNDS[4]


def test_percentile_in_overflow_bucket_is_highest_bound():
    assert percentile_ms([0] * len(BOUNDS) + [5], 0.5) == 1000 * BOUNDS[-1]
