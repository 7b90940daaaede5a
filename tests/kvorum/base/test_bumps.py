"""The one rule for a recovery's revision."""

from datetime import UTC, datetime

import pytest

from kvorum.base.protocol.bumps import DEFAULT_BUMP, clock_revision, provisional_revision, recovery_revision


def at(*date):
    return int(datetime(*date, tzinfo=UTC).timestamp() * 1000)


@pytest.mark.parametrize(
    ("unix_ms", "per_second"),
    [
        (at(2026, 6, 1), 1_000_000),
        (at(2028, 1, 1) - 1000, 1_000_000),
        (at(2028, 1, 1), 50_000),
        (at(2050, 1, 1), 50_000),
    ],
)
def test_clock_revision_is_continuous_and_slows_down_in_2028(unix_ms, per_second):
    assert clock_revision(unix_ms + 1000) - clock_revision(unix_ms) == per_second


def test_clock_revision_continues_from_the_values_of_earlier_releases():
    assert clock_revision(at(2027, 1, 8)) == (at(2027, 1, 8) - at(2026, 1, 1)) * 1000


@pytest.mark.parametrize("unix_ms", [at(2029, 3, 15), at(2051, 1, 1)])
def test_lua_prints_the_clock_revision_exactly(unix_ms):
    revision = clock_revision(unix_ms) + 1
    assert f"{revision:.14g}" == str(revision)


@pytest.mark.parametrize("unix_ms", [0, at(2025, 1, 1), at(2027, 1, 1), at(9999, 1, 1)])
def test_wrong_clock_adds_the_default_bump(unix_ms):
    source = clock_revision(at(2027, 6, 1))
    assert recovery_revision(source, clock_revision(unix_ms)) == source + DEFAULT_BUMP


@pytest.mark.parametrize("amount", [0, 50, 1 << 60])
def test_explicit_amount_ignores_the_clock(amount):
    assert recovery_revision(100, clock_revision(at(2027, 6, 1)), amount) == 100 + amount


@pytest.mark.parametrize("now_ms", [at(2027, 1, 8), at(2030, 1, 1)])
def test_provisional_revision_of_a_recently_recovered_cluster_stays_below_the_clock(now_ms):
    source = clock_revision(now_ms) + 10_000
    assert source < provisional_revision(source) < clock_revision(now_ms + 1000)
    assert provisional_revision(100) == 100 + DEFAULT_BUMP
