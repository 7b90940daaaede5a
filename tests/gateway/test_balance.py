"""Endpoint selection (behaviour GW1; RFC 2782)."""

import random
from collections import Counter
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.gateway.balance import Balancer, Endpoint


def forbid_random() -> float:
    raise AssertionError("no random number is needed")


def seeded(seed: int) -> Callable[[], float]:
    return random.Random(seed).random


def endpoints(*priorities_and_weights: tuple[int, int]) -> list[Endpoint]:
    """One for each (priority, weight)."""
    return [
        Endpoint(f"h{index}", 2379, priority, weight) for index, (priority, weight) in enumerate(priorities_and_weights)
    ]


def picks(balancer: Balancer, count: int, *active: int) -> list[int]:
    return [balancer.pick(active or range(len(balancer.endpoints))) for _ in range(count)]


def test_unweighted_endpoints_are_picked_round_robin() -> None:
    assert picks(Balancer(endpoints((0, 0), (0, 0), (0, 0)), forbid_random), 7) == [0, 1, 2, 0, 1, 2, 0]


def test_inactive_endpoint_is_skipped_until_activated() -> None:
    balancer = Balancer(endpoints((0, 0), (0, 0), (0, 0)), forbid_random)
    assert Counter(picks(balancer, 10, 0, 2)) == {0: 5, 2: 5}
    assert Counter(picks(balancer, 9)) == {0: 3, 1: 3, 2: 3}


def test_lower_priority_endpoint_is_used_only_when_preferred_ones_are_inactive() -> None:
    balancer = Balancer(endpoints((2, 0), (1, 0), (1, 0)), forbid_random)
    assert set(picks(balancer, 6)) == {1, 2}
    assert set(picks(balancer, 6, 0, 1)) == {1}
    assert set(picks(balancer, 6, 0)) == {0}
    assert set(picks(balancer, 6, 0, 2)) == {2}


@pytest.mark.slow
def test_picks_are_proportional_to_weights() -> None:
    counts = Counter(picks(Balancer(endpoints((0, 1), (0, 3), (0, 6)), seeded(1)), 20_000))
    for index, share in ((0, 0.1), (1, 0.3), (2, 0.6)):
        assert abs(counts[index] / 20_000 - share) < 0.02


@pytest.mark.slow
def test_zero_weight_endpoints_share_one_percent_of_picks() -> None:
    """One percent, shared round-robin among the endpoints of weight 0."""
    counts = Counter(picks(Balancer(endpoints((0, 0), (0, 10), (0, 0)), seeded(2)), 50_000))
    assert abs((counts[0] + counts[2]) / 50_000 - 0.01) < 0.004
    assert abs(counts[0] - counts[2]) <= 1


def test_endpoint_formats_as_host_and_port() -> None:
    assert str(Endpoint("infra0.example.com.", 2379)) == "infra0.example.com.:2379"
    assert str(Endpoint("::1", 2379)) == "[::1]:2379"


@pytest.mark.slow
@given(
    priorities_and_weights=st.lists(st.tuples(st.integers(0, 3), st.integers(0, 2)), min_size=1, max_size=6),
    changes=st.lists(st.tuples(st.booleans(), st.integers(0, 5)), max_size=20),
    seed=st.integers(0, 1000),
)
def test_pick_is_always_an_active_endpoint_with_lowest_priority_value(
    priorities_and_weights: list[tuple[int, int]], changes: list[tuple[bool, int]], seed: int
) -> None:
    balancer = Balancer(endpoints(*priorities_and_weights), seeded(seed))
    active = set(range(len(priorities_and_weights)))
    for activate, index in changes:
        index %= len(priorities_and_weights)
        if activate:
            active.add(index)
        else:
            active.discard(index)
        if active:
            picked = balancer.pick(sorted(active))
            assert picked in active
            assert priorities_and_weights[picked][0] == min(priorities_and_weights[other][0] for other in active)


@pytest.mark.slow
@given(draw=st.floats(0, 1, exclude_max=True), weights=st.lists(st.integers(1, 65535), min_size=1, max_size=5))
def test_weighted_pick_follows_cumulative_weights(draw: float, weights: list[int]) -> None:
    picked = Balancer(endpoints(*((0, weight) for weight in weights)), lambda: draw).pick(range(len(weights)))
    point = draw * sum(weights)
    assert sum(weights[:picked]) <= point
    assert point < sum(weights[: picked + 1]) or picked == len(weights) - 1
