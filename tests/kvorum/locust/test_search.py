"""The search of --find-max, on models with a known capacity."""

import itertools
from collections import defaultdict
from random import Random

import pytest

from kvorum.locust.search import PRECISION, Limit, Search, Step
from kvorum.locust.usage import Usage

SEARCH = Search(first=20, minimum=2, maximum=10_000)


def step(users, failures=(), p99_ms=10, is_final=False, **usage):
    return Step(users, Usage(10, **usage), users, 0, "Put", 1, p99_ms, dict.fromkeys(failures, "why"), is_final)


def search(model, bounds=SEARCH, max_steps=17):
    steps = []
    while (users := bounds.next_users(steps)) is not None:
        assert bounds.minimum <= users <= bounds.maximum
        assert sum(each.users == users for each in steps) < 2
        assert bounds.answer(steps).cause is None and bounds.answer(steps).is_lower_bound
        steps.append(model(users))
    assert len(steps) <= max_steps
    return bounds.answer(steps)


@pytest.mark.parametrize("limit", [Limit.LATENCY, Limit.ERROR, Limit.CHECK])
def test_answer_is_at_most_the_capacity_and_close_to_it(limit):
    for capacity in (*range(2, 200), *range(200, 10_000, 97), 9999):
        answer = search(lambda users, capacity=capacity: step(users, [limit] * (users > capacity)))
        assert capacity / (1 + PRECISION) <= answer.held.users <= capacity < answer.failed.users
        assert answer.cause.limit is limit and not answer.is_lower_bound


@pytest.mark.parametrize("calls_per_s", [1000, 30_000])
def test_queue_holds_the_users_that_its_latency_formula_predicts(calls_per_s):
    """In an M/M/1 queue, the p99 is ln(100) divided by the spare rate. Each user calls ten times a second."""

    def queue(users):
        p99_ms = 4605 / max(calls_per_s - 10 * users, 0.1)
        return step(users, [Limit.LATENCY] * (p99_ms > 100), p99_ms)

    assert search(queue).held.users == pytest.approx((calls_per_s - 46.05) / 10, rel=PRECISION)


@pytest.mark.parametrize("stalled_step", range(13))
def test_single_stall_at_most_widens_the_answer_to_a_narrow_range(stalled_step):
    numbers = itertools.count()

    def model(users):
        is_slow = next(numbers) == stalled_step or users > 1000
        return step(users, [Limit.LATENCY] * is_slow, 150 if is_slow else 25)

    answer = search(model, max_steps=24)
    assert answer.held.users <= answer.up_to and 1000 / (1 + PRECISION) <= answer.up_to <= 1000
    assert answer.held.users >= 1000 / (1 + 2 * PRECISION)


def test_both_sides_of_the_boundary_are_repeated():
    steps = [step(100, p99_ms=95), step(105, [Limit.LATENCY], 110)]
    assert SEARCH.next_users(steps) == 105
    assert SEARCH.next_users([*steps, steps[1]]) == 100
    assert SEARCH.next_users(2 * steps) is None


@pytest.mark.parametrize("seed", range(20))
def test_steps_that_disagree_give_a_range(seed):
    """Between 24 and 28 users, a step holds or fails by chance."""
    random = Random(seed)
    results = defaultdict(set)

    def model(users):
        fails = users > 28 or (users > 24 and random.random() < 0.5)
        results[users].add(fails)
        return step(users, [Limit.LATENCY] * fails)

    answer = search(model)
    assert results[answer.held.users] == {False} and results[answer.failed.users] == {True}
    assert answer.held.users <= answer.up_to and 24 <= answer.up_to <= 28
    assert (f" to {answer.up_to} users" in answer.text) == (len(results[answer.up_to]) == 2)


def test_clusters_failure_names_the_limit_if_the_generator_caused_the_other():
    steps = [step(24), step(24), step(25, [Limit.LATENCY], saturation=1), step(25, [Limit.LATENCY])]
    assert SEARCH.answer(steps).text == "holds 24 users, limited by the latency at 25: why"


@pytest.mark.parametrize(
    ("model", "text"),
    [
        (step, "holds at least 10,000 users, limited by --max-users"),
        (lambda users: step(users, [Limit.ERROR]), "no step held, limited by an error at 2: why"),
        (lambda users: step(users, [Limit.LATENCY] * (users > 7)), "holds 7 users, limited by the latency at 8: why"),
        (
            lambda users: step(users, [Limit.LATENCY] * (users > 7), saturation=users / 10),
            "holds at least 7 users, limited by the load generator at 8: a process lacked CPU for 80% of the step",
        ),
        (
            lambda users: step(users, [Limit.GENERATOR] * (users > 50), is_final=users > 50),
            "holds at least 40 users, limited by the load generator at 80: why",
        ),
        (lambda users: step(users, [Limit.ERROR] * (users > 50), is_final=users > 50), "holds at least 40 users"),
    ],
)
def test_answer_names_its_limit(model, text):
    assert search(model).text == text


@pytest.mark.parametrize(("bounds", "users"), [(Search(1, 4, 9), 4), (Search(20, 1, 9), 9)])
def test_first_step_stays_within_the_bounds(bounds, users):
    assert bounds.next_users([]) == users
    assert search(step, bounds).held.users == 9


@pytest.mark.parametrize(
    ("measured", "limit"),
    [
        (step(1, saturation=1), None),
        (step(1, [Limit.CHECK, Limit.LATENCY], saturation=1), Limit.CHECK),
        (step(1, [Limit.ERROR], saturation=1), Limit.ERROR),
        (step(1, [Limit.ERROR], 30_000, saturation=1), Limit.GENERATOR),
        (step(1, [Limit.ERROR, Limit.LATENCY], 30_000), Limit.ERROR),
        (step(1, [Limit.ERROR, Limit.GENERATOR]), Limit.GENERATOR),
        (step(1, [Limit.LATENCY], 200, saturation=0.02, stall_s=0.2), Limit.GENERATOR),
        (step(1, [Limit.LATENCY], 2000, saturation=0.02, stall_s=0.2), Limit.LATENCY),
        (step(1, [Limit.LATENCY], 120, stall_s=0.03), Limit.LATENCY),
    ],
)
def test_generator_is_blamed_only_for_failures_that_it_can_explain(measured, limit):
    assert (measured.cause and measured.cause.limit) is limit
