"""The limit on requests per second."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.proxy.tenants.rate import PerProxyRate
from kvorum.proxy.tenants.shared_usage import Field, UsageRow


class RequestRate:
    def __init__(self, limit: float) -> None:
        self._now = 0.0
        self._rate = PerProxyRate(UsageRow().column(Field.REQUESTS_PAID_AT), lambda: self._now, keeps_debt=True)
        self.set_limit = self._rate.set_limit
        self.set_limit(limit)

    def take(self, now: float) -> bool:
        self._now = now
        return self._rate.take()


def test_rate_allows_one_second_burst_then_steady_rate() -> None:
    rate = RequestRate(10)
    assert [rate.take(0.0) for _ in range(11)] == [True] * 10 + [False]
    assert rate.take(0.1)
    assert not rate.take(0.1)


def test_burst_holds_only_whole_requests() -> None:
    for limit, burst in ((1, 1), (1.9, 1), (2.5, 2), (3, 3), (7, 7), (3000, 3000)):
        rate = RequestRate(limit)
        assert sum(rate.take(5.0) for _ in range(burst + 2)) == burst


def test_rate_below_one_per_second_still_admits_requests() -> None:
    rate = RequestRate(0.5)
    assert [rate.take(now) for now in (0.0, 1.0, 1.9, 2.0)] == [True, False, False, True]


def test_rate_change_takes_effect_immediately() -> None:
    rate = RequestRate(10)
    rate.set_limit(2)
    assert [rate.take(0.0) for _ in range(3)] == [True, True, False]
    rate.set_limit(10)
    assert not rate.take(0.0)
    assert rate.take(0.1)


def test_lowered_rate_caps_the_remaining_burst() -> None:
    rate = RequestRate(10)
    assert rate.take(0.0)
    rate.set_limit(2)
    assert [rate.take(0.0) for _ in range(3)] == [True, True, False]


@pytest.mark.slow
@given(st.floats(0.1, 1000), st.lists(st.floats(0, 0.5), max_size=200))
def test_admitted_requests_never_exceed_rate_plus_burst(limit: float, pauses: list[float]) -> None:
    rate = RequestRate(limit)
    now, taken = 0.0, 0
    for pause in pauses:
        now += pause
        taken += rate.take(now)
        assert taken <= max(limit, 1.0) + limit * (now + 1e-9 * (taken + 1))  # each cost is rounded to nanoseconds
