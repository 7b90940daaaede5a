"""The merged permissions of roles, compared with a key-by-key check."""

from itertools import product
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.base.protocol.intervals import Intervals
from kvorum.base.protocol.ranges import FROM_KEY, covers
from kvorum.node.apply.machine.auth.permissions import FULL_ACCESS
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.pb.auth_pb2 import Permission
from tests.node.apply.machine.auth.harness import merged

LETTERS = b"\0abc"
KEYS = st.lists(st.sampled_from([bytes([letter]) for letter in LETTERS]), min_size=1, max_size=3).map(b"".join)
RANGES = st.tuples(KEYS, st.just(b"") | st.just(FROM_KEY) | KEYS).filter(
    lambda r: r[1] in (b"", FROM_KEY) or r[0] < r[1]
)
LONG = [bytes(key) for key in product(LETTERS, repeat=4)]
ALL = sorted({key[:length] for key in LONG for length in range(1, 5)})
"""Every key of up to four of these letters: between any two ends of ranges lie some."""


@pytest.mark.slow
@given(st.lists(RANGES, max_size=5), RANGES)
def test_range_is_permitted_iff_all_its_keys_are(granted, requested):
    inside = all(any(covers(*grant, key) for grant in granted) for key in ALL if covers(*requested, key))
    if requested[1] == FROM_KEY:  # keys beyond these letters count too
        inside = inside and any(end == FROM_KEY for _, end in granted)
    assert Intervals(granted).covers(*requested) == inside
    assert Intervals(granted).parity(requested[0]) % 2 == any(covers(*grant, requested[0]) for grant in granted)


@pytest.mark.slow
@given(st.lists(RANGES, max_size=5), st.sets(KEYS, max_size=6))
def test_key_set_is_permitted_iff_each_key_is(granted, keys):
    intervals = Intervals(granted)
    assert intervals.covers_all(keys) == all(intervals.covers(key, b"") for key in keys)


@pytest.mark.slow
@given(
    st.lists(st.lists(RANGES, max_size=3), min_size=2, max_size=2),
    st.lists(st.tuples(st.booleans(), KEYS, st.integers(0, 2)), max_size=30),
)
def test_cached_lease_key_permission_check_stays_correct_across_attach_and_detach(granted, changes):
    """For any user, and after any sequence of earlier checks."""
    users = [Intervals(ranges) for ranges in granted]
    lessor, attached = Lessor(), set()
    lessor.grant(1, 5)
    for should_attach, key, user_index in changes:
        if should_attach and key not in attached:
            lessor.attach(key, 1)
            attached.add(key)
        elif not should_attach and key in attached:
            lessor.detach(key, 1)
            attached.remove(key)
        if user_index < 2:
            assert lessor.has_keys_within(1, users[user_index]) == users[user_index].covers_all(attached)


@pytest.mark.slow
@given(st.lists(RANGES, max_size=5), st.sets(KEYS, min_size=2, max_size=6))
def test_sorted_keys_of_a_large_lease_are_permitted_iff_each_key_is(granted, keys):
    with patch("kvorum.node.apply.machine.lessor.SORTED_KEYS", 2):
        lessor, intervals = Lessor(), Intervals(granted)
        lessor.grant(1, 5)
        for key in keys:
            lessor.attach(key, 1)
    assert lessor.has_keys_within(1, intervals) == all(intervals.covers(key, b"") for key in keys)


def test_users_who_take_turns_on_a_large_lease_check_one_key_per_range():
    checks = []

    class CountingIntervals(Intervals):
        def within(self, start, end):
            checks.append(start)
            return super().within(start, end)

        covers_all = None

    lessor = Lessor()
    lessor.grant(1, 5)
    for number in range(5000):
        lessor.attach(b"%c/%d" % (b"ac"[number % 2], number), 1)
    both, other, only_first = (
        CountingIntervals(ranges) for ranges in ([(b"a", b"b"), (b"c", b"d")], [(b"a", b"z")], [(b"a", b"b")])
    )
    assert [lessor.has_keys_within(1, user) for user in (both, other, only_first, both)] == [True, True, False, True]
    assert len(checks) == 7


def test_lease_keys_are_not_rescanned_after_permitted_attach():
    checks = []

    class CountingIntervals(Intervals):
        def covers_all(self, keys):
            checks.append(len(keys))
            return super().covers_all(keys)

    everything = CountingIntervals([(b"a", b"z")])
    lessor = Lessor()
    lessor.grant(1, 5)
    for key in (b"b", b"c", b"d"):
        lessor.attach(key, 1)
        assert lessor.has_keys_within(1, everything)
    assert checks == [1]


def test_read_write_and_readwrite_permissions_grant_matching_access():
    permissions = merged(
        [
            Permission(permType=Permission.READ, key=b"r"),
            Permission(permType=Permission.WRITE, key=b"w"),
            Permission(permType=Permission.READWRITE, key=b"x", range_end=b"z"),
        ],
    )
    assert [permissions.may_read(key) for key in (b"r", b"w", b"x", b"y", b"z")] == [True, False, True, True, False]
    assert [permissions.may_write(key) for key in (b"r", b"w", b"x", b"y", b"z")] == [False, True, True, True, False]
    assert permissions.may_read(b"x", b"z")
    assert not permissions.may_read(b"x", FROM_KEY)


@pytest.mark.parametrize("end", [b"", b"m", FROM_KEY])
def test_permission_without_a_key_allows_nothing(end):
    """X27."""
    permissions = merged([Permission(permType=Permission.READWRITE, range_end=end)])
    assert not permissions.may_read(b"a")
    assert not permissions.may_write(b"a")


def test_root_has_all_permissions():
    assert FULL_ACCESS.may_write(b"\0", FROM_KEY)
