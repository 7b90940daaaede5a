"""Leases row by row of behaviour.md section 13, as far as the core decides them; `L…` are its rows."""

import gc

import pytest

from kvorum import errors
from kvorum.errors import ApiError, Status
from kvorum.node.apply.machine.lessor import (
    ATTACHED_TABLE,
    LEASE_TABLE,
    MAX_IN_FLIGHT,
    MAX_TTL_S,
    NOT_PRIMARY,
    WAIT,
    Lessor,
    TimeToLive,
)
from tests.node.apply.lessors import ELECTION_S, leader, run


class TestGrant:
    def test_l2_the_largest_ttl_and_one_more(self) -> None:
        lessor = leader()
        lessor.grant(1, MAX_TTL_S)
        with pytest.raises(ApiError) as caught:
            lessor.grant(2, MAX_TTL_S + 1)
        assert caught.value.status == errors.LEASE_TTL_TOO_LARGE
        assert not lessor.exists(2)

    def test_l2_too_large_is_found_before_exists(self) -> None:
        lessor = leader((1, 5))
        with pytest.raises(ApiError) as caught:
            lessor.grant(1, MAX_TTL_S + 1)
        assert caught.value.status == errors.LEASE_TTL_TOO_LARGE

    def test_l4_an_id_is_taken_as_is_but_only_once(self) -> None:
        lessor = leader()
        for lease_id in (-7, 7, 2**63 - 1, -(2**63)):
            lessor.grant(lease_id, 5)
            assert lessor.exists(lease_id)
            with pytest.raises(ApiError) as caught:
                lessor.grant(lease_id, 5)
            assert caught.value.status == errors.LEASE_EXIST

    def test_l4_an_id_is_free_again_after_its_revoke(self) -> None:
        lessor = leader((1, 5))
        lessor.attach(b"k", 1)
        assert lessor.revoke(1) == [b"k"]
        lessor.detach(b"k", 1)
        lessor.grant(1, 9)
        assert lessor.time_to_live(1, 100.0, keys=True) == TimeToLive(8, 9, [])

    def test_a_refused_grant_leaves_no_row(self) -> None:
        lessor = leader((1, 5))
        lessor.drain_rows()
        for lease_id, ttl_s in ((1, 5), (2, MAX_TTL_S + 1)):
            with pytest.raises(ApiError):
                lessor.grant(lease_id, ttl_s)
        assert lessor.drain_rows() == []


class TestKeepAlive:
    def test_l7_renews_to_the_full_ttl(self) -> None:
        lessor = leader((1, 5))
        for step in range(10):
            now = 100.0 + 0.5 * step
            assert lessor.keep_alive(1, now) == 5
        assert run(lessor, 104.5, 109.375) == []
        assert [lease_id for _, lease_id in run(lessor, 109.375, 110.0)] == [1]

    def test_l8_an_unknown_id_is_zero(self) -> None:
        lessor = leader((1, 5))
        assert lessor.keep_alive(2, 100.1) == 0
        assert lessor.keep_alive(0, 100.1) == 0

    def test_l9_waits_while_the_revoke_is_under_way_then_zero(self) -> None:
        lessor = leader((1, 2))
        assert [lease_id for _, lease_id in run(lessor, 100.0, 102.5)] == [1]
        assert lessor.keep_alive(1, 102.6) == WAIT
        assert lessor.keep_alive(1, 102.7) == WAIT
        lessor.revoke(1)
        assert lessor.keep_alive(1, 102.8) == 0

    def test_l9_is_not_early_a_revoke_not_yet_proposed_lets_the_lease_live(self) -> None:
        """A turn reads keep-alives before it looks for expiries."""
        lessor = leader((1, 2))
        run(lessor, 100.0, 102.0)
        assert lessor.keep_alive(1, 102.9) == 2
        assert run(lessor, 102.9, 104.8) == []

    def test_also_when_it_is_already_in_line(self) -> None:
        lessor = leader(*((lease_id, 2) for lease_id in range(1, MAX_IN_FLIGHT + 2)))
        asked = [lease_id for _, lease_id in run(lessor, 100.0, 102.5)]
        assert asked == list(range(1, MAX_IN_FLIGHT + 1))
        assert lessor.keep_alive(MAX_IN_FLIGHT + 1, 102.5) == 2
        for lease_id in asked:
            lessor.revoke(lease_id)
        assert run(lessor, 102.5, 104.5) == []
        assert [lease_id for _, lease_id in run(lessor, 104.5, 104.875)] == [MAX_IN_FLIGHT + 1]

    @pytest.mark.parametrize("now", [150.0, 160.0])
    def test_l33_not_without_confirmed_leadership(self, now: float) -> None:
        lessor = leader((1, 5))
        lessor.promote(149.9, ELECTION_S, valid_until=150.0)
        for lease_id in (1, 2):
            with pytest.raises(ApiError) as caught:
                lessor.keep_alive(lease_id, now)
            assert caught.value.status == NOT_PRIMARY == Status(2, "not a primary lessor")

    def test_l25_not_on_a_follower(self) -> None:
        lessor = Lessor()
        lessor.grant(1, 5)
        with pytest.raises(ApiError) as caught:
            lessor.keep_alive(1, 1.0)
        assert caught.value.status == NOT_PRIMARY


class TestTimeToLive:
    def test_l14_an_unknown_id(self) -> None:
        assert leader().time_to_live(9, 100.0, keys=True) == TimeToLive(-1, 0, ())

    def test_l15_whole_seconds_cut_off(self) -> None:
        lessor = leader((1, 5))
        for now, left_s in ((100.0, 4), (100.01, 4), (100.99, 4), (101.5, 3), (102.4, 2), (103.3, 1), (104.2, 0)):
            assert lessor.time_to_live(1, now).ttl_s == left_s

    def test_l15_expired_and_not_revoked_is_zero_or_less(self) -> None:
        lessor = leader((1, 2))
        run(lessor, 100.0, 105.0)
        assert lessor.time_to_live(1, 105.0).ttl_s == -3
        assert lessor.time_to_live(1, 105.0).granted_ttl_s == 2

    def test_l15_granted_in_this_very_turn(self) -> None:
        lessor = leader()
        lessor.advance_clock(100.5)
        lessor.grant(1, 5)
        assert lessor.time_to_live(1, 100.5) == TimeToLive(4, 5, ())

    def test_l16_keys_only_when_asked_for(self) -> None:
        lessor = leader((1, 5), (2, 5))
        for key in (b"b", b"a", b"c"):
            lessor.attach(key, 1)
        assert lessor.time_to_live(1, 100.0).keys == ()
        assert sorted(lessor.time_to_live(1, 100.0, keys=True).keys) == [b"a", b"b", b"c"]
        assert lessor.time_to_live(2, 100.0, keys=True).keys == []

    def test_l17_not_on_a_follower(self) -> None:
        lessor = Lessor()
        lessor.grant(1, 5)
        with pytest.raises(ApiError) as caught:
            lessor.time_to_live(1, 1.0)
        assert caught.value.status == NOT_PRIMARY


class TestLeases:
    def test_l18_by_remaining_time_on_the_leader(self) -> None:
        lessor = leader((1, 30), (2, 10), (3, 20))
        assert lessor.leases() == [2, 3, 1]
        lessor.keep_alive(2, 100.9)
        lessor.advance_clock(101.8)
        lessor.grant(4, 9)
        assert lessor.leases() == [4, 2, 3, 1]

    def test_l18_all_of_them_on_a_follower(self) -> None:
        lessor = Lessor()
        assert lessor.leases() == []
        for lease_id in (3, 1, 2):
            lessor.grant(lease_id, 5)
        assert sorted(lessor.leases()) == [1, 2, 3]
        assert len(lessor) == 3


class TestRevoke:
    def test_l20_all_keys_in_order(self) -> None:
        lessor = leader((1, 5), (2, 5))
        for key in (b"b", b"a\xff", b"a", b"c"):
            lessor.attach(key, 1)
        lessor.attach(b"d", 2)
        keys = lessor.revoke(1)
        assert keys == [b"a", b"a\xff", b"b", b"c"]
        for key in keys:
            lessor.detach(key, 1)
        assert not lessor.exists(1)
        assert lessor.keys_of(1) == ()
        assert lessor.keys_of(2) == {b"d"}

    def test_l20_none_without_keys(self) -> None:
        assert leader((1, 5)).revoke(1) == []

    def test_l21_unknown_also_zero_and_twice(self) -> None:
        lessor = leader((1, 5))
        lessor.revoke(1)
        for lease_id in (1, 2, 0):
            with pytest.raises(ApiError) as caught:
                lessor.revoke(lease_id)
            assert caught.value.status == errors.LEASE_NOT_FOUND

    def test_a_revoked_lease_does_not_expire(self) -> None:
        lessor = leader((1, 2), (2, 2))
        lessor.revoke(1)
        assert [lease_id for _, lease_id in run(lessor, 100.0, 104.0)] == [2]

    def test_l28_a_key_moves(self) -> None:
        lessor = leader((1, 5), (2, 5))
        lessor.attach(b"k", 1)
        lessor.detach(b"k", 1)
        lessor.attach(b"k", 2)
        assert lessor.revoke(1) == []
        assert lessor.revoke(2) == [b"k"]

    def test_l28_the_keys_of_a_lease_are_unique(self) -> None:
        lessor = leader((1, 5))
        lessor.attach(b"k", 1)
        lessor.attach(b"k", 1)
        assert lessor.revoke(1) == [b"k"]

    def test_l30_a_put_that_waited_finds_no_lease(self) -> None:
        lessor = leader((1, 5))
        assert lessor.exists(1)
        lessor.revoke(1)
        assert not lessor.exists(1)


class TestRows:
    def test_a_grant_an_attached_key_and_their_end(self) -> None:
        lessor = Lessor()
        lessor.grant(-2, 5)
        lessor.attach(b"key", -2)
        lease_id = b"\xff" * 7 + b"\xfe"
        assert lessor.drain_rows() == [
            (LEASE_TABLE + lease_id, (5).to_bytes(8, "big")),
            (ATTACHED_TABLE + lease_id + b"key", b""),
        ]
        assert lessor.drain_rows() == []
        lessor.revoke(-2)
        lessor.detach(b"key", -2)
        assert lessor.drain_rows() == [(LEASE_TABLE + lease_id, None), (ATTACHED_TABLE + lease_id + b"key", None)]

    def test_the_last_change_of_a_row_counts(self) -> None:
        lessor = Lessor()
        lessor.grant(1, 5)
        lessor.attach(b"key", 1)
        lessor.detach(b"key", 1)
        lessor.revoke(1)
        lessor.grant(1, 7)
        assert dict(lessor.drain_rows()) == {
            LEASE_TABLE + (1).to_bytes(8, "big"): (7).to_bytes(8, "big"),
            ATTACHED_TABLE + (1).to_bytes(8, "big") + b"key": None,
        }

    def test_time_leaves_no_rows(self) -> None:
        lessor = leader((1, 2))
        lessor.drain_rows()
        lessor.keep_alive(1, 100.5)
        run(lessor, 100.5, 105.0)
        lessor.demote()
        assert lessor.drain_rows() == []

    def test_an_attached_key_without_its_lease_is_a_broken_invariant(self) -> None:
        with pytest.raises(AssertionError, match="lease 1f, which is not there"):
            Lessor().restore([], [(ATTACHED_TABLE + (31).to_bytes(8, "big") + b"key", b"")])

    def test_the_keys_of_a_revoked_lease_must_go_before_the_next_revoke(self) -> None:
        lessor = leader((1, 5), (2, 5))
        lessor.attach(b"key", 1)
        lessor.revoke(1)
        with pytest.raises(AssertionError):
            lessor.revoke(2)

    def test_a_key_can_only_leave_the_lease_it_is_attached_to(self) -> None:
        lessor = leader((1, 5), (2, 5))
        lessor.attach(b"key", 1)
        lessor.attach(b"other", 2)
        with pytest.raises(KeyError):
            lessor.detach(b"key", 2)
        lessor.revoke(1)
        with pytest.raises(AssertionError):
            lessor.detach(b"key", 3)


class TestBounds:
    def test_renewing_for_ever_holds_no_memory(self) -> None:
        lessor = leader((1, MAX_TTL_S), (2, 60))
        for turn in range(4000):
            now = 100.0 + turn / 4
            assert lessor.keep_alive(1, now) == MAX_TTL_S
            assert lessor.keep_alive(2, now) == 60
            assert lessor.take_expired(now) == []
        assert len(lessor._slots) == 2
        assert len(lessor._slot_heap) <= 2 * len(lessor._slots) + 65
        assert not lessor._due
        assert not lessor._unscheduled

    def test_nor_does_granting_and_revoking(self) -> None:
        lessor = leader()
        for turn in range(1000):
            lessor.grant(1, MAX_TTL_S)
            lessor.grant(2, MAX_TTL_S)
            lessor.revoke(1)
            assert lessor.take_expired(100.0 + turn / 2) == []
            lessor.revoke(2)
            lessor.drain_rows()
        assert not lessor._slots
        assert len(lessor._slot_heap) <= 66
        assert not lessor._rows

    def test_no_cyclic_garbage(self) -> None:
        lessor = leader()
        gc.collect()
        gc.disable()
        try:
            for lease_id in range(1, 50):
                now = 100.0 + lease_id / 2
                lessor.grant(lease_id, 2)
                lessor.attach(b"key", lease_id)
                lessor.keep_alive(lease_id, now)
                lessor.time_to_live(lease_id, now, keys=True)
                for expired_id in lessor.take_expired(now):
                    for key in lessor.revoke(expired_id):
                        lessor.detach(key, expired_id)
                lessor.drain_rows()
            assert len(lessor) < 10
            assert gc.collect() == 0
        finally:
            gc.enable()
