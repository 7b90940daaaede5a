"""The generator and the shrinker of the search for the longest step. No test here depends on a time."""

from itertools import cycle

import pytest

from kvorum.node.check import check_txn
from tests.worst_step import actions
from tests.worst_step.actions import HISTORIES, KINDS, READS, WRITES
from tests.worst_step.member import MeasuredMember, Step
from tests.worst_step.search import HISTORY_CHANCES, Action, finds_in, generate, shrink

BOUND_S = 0.025


def simplest(kind, **options):
    return Action(kind, {name: values[0] for name, values in KINDS[kind].options.items()} | options)


def test_seed_decides_the_case():
    assert generate(1) == generate(1) != generate(2)


def test_seeds_reach_every_value_of_every_option():
    drawn = {(kind, *option) for seed in range(300) for kind, options in generate(seed) for option in options.items()}
    listed = {(kind, name, one) for kind in KINDS for name, values in KINDS[kind].options.items() for one in values}
    assert drawn == listed
    assert HISTORY_CHANCES.keys() == HISTORIES.keys()


@pytest.mark.parametrize("shape", actions.SHAPES)
def test_transactions_are_within_the_default_limits(shape):
    operation = {"request_range": {"key": actions.key(0), "range_end": actions.key(10), "revision": 99_999, "limit": 1}}
    request = actions.nested(shape, cycle([operation]))
    check_txn(request, 128)
    assert request.ByteSize() <= actions.LARGEST_VALUE_BYTES


def test_simplest_action_of_each_kind_succeeds(tmp_path):
    member = MeasuredMember(tmp_path)
    history = [simplest("keys", leased=True), simplest("users"), simplest("watches")]
    requests = [simplest(kind) for kind in (*READS, *WRITES) if kind not in ("watch", "cancel_watches")]
    for kind, options in (*history, *requests):
        member.outcomes.clear()
        KINDS[kind].run(member, **options)
        assert member.outcomes.keys() <= {"", "etcdserver: lease already exists"}, kind
        assert member.outcomes or kind == "watches", kind
    KINDS["watch"].run(member, **simplest("watch", age="oldest").options)
    assert member._watch._state_report()["registrations"] == 101
    KINDS["cancel_watches"].run(member)
    assert member._watch._state_report()["registrations"] == 0
    member.close()


def replay_with_slow_lists(case):
    """A member on which 16 lists or more are slow after 10,000 keys or more have been drained."""
    steps, stored, deleted = [], 0, 0
    for kind, options in case:
        stored = options["count"] if kind == "keys" else stored
        deleted = stored if kind == "drain" else deleted
        is_slow = kind == "txn_of_gets" and deleted >= 10_000 and options["shape"] != (1,)
        steps.append(Step(1.0 if is_slow else 0.001, "apply"))
    return steps


def test_shrinking_leaves_only_what_causes_the_step():
    history = [simplest("keys", count=100_000, leased=True), simplest("leases"), simplest("drain"), simplest("restart")]
    requests = [simplest("get"), simplest("put"), simplest("txn_of_gets", shape=(128,), limit=500), simplest("delete")]
    find, *_ = finds_in(history + requests, BOUND_S, replay_with_slow_lists)
    assert shrink(find, BOUND_S, lambda: False, replay_with_slow_lists) == find
    shrunk = shrink(find, BOUND_S, lambda: True, replay_with_slow_lists)
    assert shrunk.case == [simplest("keys", count=10_000), simplest("drain"), simplest("txn_of_gets", shape=(16,))]


@pytest.mark.parametrize(
    ("times_s", "found_s"), [((0.9, 0.5, 0.7), [0.5]), ((0.9, 0.001), [0.001]), ((0.001,), [0.001])]
)
def test_step_counts_with_the_least_of_three_replays(times_s, found_s):
    remaining = list(times_s)
    finds = finds_in([simplest("get")], BOUND_S, lambda _case: [Step(remaining.pop(0), "apply")])
    assert ([find.step.cpu_s for find in finds], remaining) == (found_s, [])
