"""The token bucket for requests per second."""

from hypothesis import given
from hypothesis import strategies as st

from kvorum.proxy.tenants.rate import TokenBucket


def test_bucket_allows_one_second_burst_then_steady_rate() -> None:
    bucket = TokenBucket(10, now=0.0)
    assert [bucket.take(0.0) for _ in range(11)] == [True] * 10 + [False]
    assert bucket.take(0.1)
    assert not bucket.take(0.1)


def test_rate_below_one_per_second_still_admits_requests() -> None:
    bucket = TokenBucket(0.5, now=0.0)
    assert [bucket.take(now) for now in (0.0, 1.0, 1.9, 2.0)] == [True, False, False, True]


def test_rate_change_takes_effect_immediately() -> None:
    bucket = TokenBucket(10, now=0.0)
    bucket.set_rate(2)
    assert [bucket.take(0.0) for _ in range(3)] == [True, True, False]
    bucket.set_rate(10)
    assert not bucket.take(0.0)
    assert bucket.take(0.1)


@given(st.floats(0.1, 1000), st.lists(st.floats(0, 0.5), max_size=200))
def test_admitted_requests_never_exceed_rate_plus_burst(rate: float, pauses: list[float]) -> None:
    bucket = TokenBucket(rate, now=0.0)
    now, taken = 0.0, 0
    for pause in pauses:
        now += pause
        taken += bucket.take(now)
        assert taken <= max(rate, 1.0) + rate * now + 1e-6
