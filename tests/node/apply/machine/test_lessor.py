"""The lessor against section 13 of behaviour.md; `L…` are its rows."""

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
from tests.node.apply.lessors import ELECTION_S, collect_expiries, listed_leases, primary_lessor


class TestGrant:
    def test_l2_grant_above_max_ttl_is_rejected(self) -> None:
        lessor = primary_lessor()
        lessor.grant(1, MAX_TTL_S)
        with pytest.raises(ApiError) as caught:
            lessor.grant(2, MAX_TTL_S + 1)
        assert caught.value.status == errors.LEASE_TTL_TOO_LARGE
        assert not lessor.exists(2)

    def test_l2_ttl_too_large_error_precedes_lease_exists(self) -> None:
        lessor = primary_lessor((1, 5))
        with pytest.raises(ApiError) as caught:
            lessor.grant(1, MAX_TTL_S + 1)
        assert caught.value.status == errors.LEASE_TTL_TOO_LARGE

    def test_l4_grant_accepts_any_int64_id_but_rejects_duplicate(self) -> None:
        lessor = primary_lessor()
        for lease_id in (-7, 7, 2**63 - 1, -(2**63)):
            lessor.grant(lease_id, 5)
            assert lessor.exists(lease_id)
            with pytest.raises(ApiError) as caught:
                lessor.grant(lease_id, 5)
            assert caught.value.status == errors.LEASE_EXIST

    def test_l4_lease_id_is_reusable_after_revoke(self) -> None:
        lessor = primary_lessor((1, 5))
        lessor.attach(b"k", 1)
        assert lessor.revoke(1) == [b"k"]
        lessor.detach(b"k", 1)
        lessor.grant(1, 9)
        assert lessor.time_to_live(1, 100.0, keys=True) == TimeToLive(8, 9, [])

    def test_rejected_grant_writes_no_row(self) -> None:
        lessor = primary_lessor((1, 5))
        lessor.drain_rows()
        for lease_id, ttl_s in ((1, 5), (2, MAX_TTL_S + 1)):
            with pytest.raises(ApiError):
                lessor.grant(lease_id, ttl_s)
        assert lessor.drain_rows() == []


class TestKeepAlive:
    def test_l7_keep_alive_renews_to_full_ttl(self) -> None:
        lessor = primary_lessor((1, 5))
        for step in range(10):
            now = 100.0 + 0.5 * step
            assert lessor.keep_alive(1, now) == 5
        assert collect_expiries(lessor, 104.5, 109.375) == []
        assert [lease_id for _, lease_id in collect_expiries(lessor, 109.375, 110.0)] == [1]

    def test_l8_keep_alive_of_unknown_lease_returns_ttl_zero(self) -> None:
        lessor = primary_lessor((1, 5))
        assert lessor.keep_alive(2, 100.1) == 0
        assert lessor.keep_alive(0, 100.1) == 0

    def test_l9_keep_alive_waits_for_in_flight_revoke_then_returns_zero(self) -> None:
        lessor = primary_lessor((1, 2))
        assert [lease_id for _, lease_id in collect_expiries(lessor, 100.0, 102.5)] == [1]
        assert lessor.keep_alive(1, 102.6) == WAIT
        assert lessor.keep_alive(1, 102.7) == WAIT
        lessor.revoke(1)
        assert lessor.keep_alive(1, 102.8) == 0

    def test_l9_keep_alive_renews_overdue_lease_if_revoke_is_not_yet_proposed(self) -> None:
        """Each loop iteration handles keep-alives before it checks for expiries."""
        lessor = primary_lessor((1, 2))
        collect_expiries(lessor, 100.0, 102.0)
        assert lessor.keep_alive(1, 102.9) == 2
        assert collect_expiries(lessor, 102.9, 104.8) == []

    def test_keep_alive_renews_lease_queued_for_revoke(self) -> None:
        lessor = primary_lessor(*((lease_id, 2) for lease_id in range(1, MAX_IN_FLIGHT + 2)))
        revoking = [lease_id for _, lease_id in collect_expiries(lessor, 100.0, 102.5)]
        assert revoking == list(range(1, MAX_IN_FLIGHT + 1))
        assert lessor.keep_alive(MAX_IN_FLIGHT + 1, 102.5) == 2
        for lease_id in revoking:
            lessor.revoke(lease_id)
        assert collect_expiries(lessor, 102.5, 104.5) == []
        assert [lease_id for _, lease_id in collect_expiries(lessor, 104.5, 104.875)] == [MAX_IN_FLIGHT + 1]

    @pytest.mark.parametrize("now", [150.0, 160.0])
    def test_l33_keep_alive_requires_confirmed_leadership(self, now: float) -> None:
        lessor = primary_lessor((1, 5))
        lessor.promote(149.9, ELECTION_S, valid_until=150.0)
        for lease_id in (1, 2):
            with pytest.raises(ApiError) as caught:
                lessor.keep_alive(lease_id, now)
            assert caught.value.status == NOT_PRIMARY == Status(2, "not a primary lessor")

    def test_l25_keep_alive_fails_on_follower(self) -> None:
        lessor = Lessor()
        lessor.grant(1, 5)
        with pytest.raises(ApiError) as caught:
            lessor.keep_alive(1, 1.0)
        assert caught.value.status == NOT_PRIMARY


class TestTimeToLive:
    def test_l14_time_to_live_of_unknown_lease_is_minus_one(self) -> None:
        assert primary_lessor().time_to_live(9, 100.0, keys=True) == TimeToLive(-1, 0, ())

    def test_l15_time_to_live_is_truncated_to_whole_seconds(self) -> None:
        lessor = primary_lessor((1, 5))
        for now, left_s in ((100.0, 4), (100.01, 4), (100.99, 4), (101.5, 3), (102.4, 2), (103.3, 1), (104.2, 0)):
            assert lessor.time_to_live(1, now).ttl_s == left_s

    def test_l15_time_to_live_of_expired_unrevoked_lease_is_not_positive(self) -> None:
        lessor = primary_lessor((1, 2))
        collect_expiries(lessor, 100.0, 105.0)
        assert lessor.time_to_live(1, 105.0).ttl_s == -3
        assert lessor.time_to_live(1, 105.0).granted_ttl_s == 2

    def test_l15_time_to_live_works_in_same_iteration_as_grant(self) -> None:
        lessor = primary_lessor()
        lessor.advance_clock(100.5)
        lessor.grant(1, 5)
        assert lessor.time_to_live(1, 100.5) == TimeToLive(4, 5, ())

    def test_l16_time_to_live_lists_keys_only_if_requested(self) -> None:
        lessor = primary_lessor((1, 5), (2, 5))
        for key in (b"b", b"a", b"c"):
            lessor.attach(key, 1)
        assert lessor.time_to_live(1, 100.0).keys == ()
        assert sorted(lessor.time_to_live(1, 100.0, keys=True).keys) == [b"a", b"b", b"c"]
        assert lessor.time_to_live(2, 100.0, keys=True).keys == []

    def test_l17_time_to_live_fails_on_follower(self) -> None:
        lessor = Lessor()
        lessor.grant(1, 5)
        with pytest.raises(ApiError) as caught:
            lessor.time_to_live(1, 1.0)
        assert caught.value.status == NOT_PRIMARY


class TestLeases:
    def test_l18_leader_lists_leases_by_remaining_time(self) -> None:
        lessor = primary_lessor((1, 30), (2, 10), (3, 20))
        assert listed_leases(lessor) == [2, 3, 1]
        lessor.keep_alive(2, 100.9)
        lessor.advance_clock(101.8)
        lessor.grant(4, 9)
        assert listed_leases(lessor) == [4, 2, 3, 1]

    def test_l18_follower_lists_all_leases(self) -> None:
        lessor = Lessor()
        assert listed_leases(lessor) == []
        for lease_id in (3, 1, 2):
            lessor.grant(lease_id, 5)
        assert sorted(listed_leases(lessor)) == [1, 2, 3]
        assert len(lessor) == 3


class TestRevoke:
    def test_l20_revoke_returns_attached_keys_sorted(self) -> None:
        lessor = primary_lessor((1, 5), (2, 5))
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

    def test_l20_revoke_of_lease_without_keys_returns_no_keys(self) -> None:
        assert primary_lessor((1, 5)).revoke(1) == []

    def test_l21_revoke_of_unknown_or_revoked_lease_fails_not_found(self) -> None:
        lessor = primary_lessor((1, 5))
        lessor.revoke(1)
        for lease_id in (1, 2, 0):
            with pytest.raises(ApiError) as caught:
                lessor.revoke(lease_id)
            assert caught.value.status == errors.LEASE_NOT_FOUND

    def test_revoked_lease_does_not_expire(self) -> None:
        lessor = primary_lessor((1, 2), (2, 2))
        lessor.revoke(1)
        assert [lease_id for _, lease_id in collect_expiries(lessor, 100.0, 104.0)] == [2]

    def test_l28_key_moved_to_another_lease_is_deleted_only_with_new_lease(self) -> None:
        lessor = primary_lessor((1, 5), (2, 5))
        lessor.attach(b"k", 1)
        lessor.detach(b"k", 1)
        lessor.attach(b"k", 2)
        assert lessor.revoke(1) == []
        assert lessor.revoke(2) == [b"k"]

    def test_l28_attaching_key_twice_lists_it_once(self) -> None:
        lessor = primary_lessor((1, 5))
        lessor.attach(b"k", 1)
        lessor.attach(b"k", 1)
        assert lessor.revoke(1) == [b"k"]

    def test_l30_lease_does_not_exist_after_revoke(self) -> None:
        lessor = primary_lessor((1, 5))
        assert lessor.exists(1)
        lessor.revoke(1)
        assert not lessor.exists(1)


class TestRows:
    def test_grant_and_attach_write_rows_and_revoke_deletes_them(self) -> None:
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

    def test_only_last_change_of_each_row_is_written(self) -> None:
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

    def test_keep_alive_expiry_and_demotion_write_no_rows(self) -> None:
        lessor = primary_lessor((1, 2))
        lessor.drain_rows()
        lessor.keep_alive(1, 100.5)
        collect_expiries(lessor, 100.5, 105.0)
        lessor.demote()
        assert lessor.drain_rows() == []

    def test_restore_of_attached_key_without_lease_raises(self) -> None:
        with pytest.raises(AssertionError, match="lease 1f, which is not there"):
            Lessor().restore([], [(ATTACHED_TABLE + (31).to_bytes(8, "big") + b"key", b"")])

    def test_revoke_raises_if_keys_of_previous_revoke_are_still_attached(self) -> None:
        lessor = primary_lessor((1, 5), (2, 5))
        lessor.attach(b"key", 1)
        lessor.revoke(1)
        with pytest.raises(AssertionError):
            lessor.revoke(2)

    def test_detach_from_wrong_lease_raises(self) -> None:
        lessor = primary_lessor((1, 5), (2, 5))
        lessor.attach(b"key", 1)
        lessor.attach(b"other", 2)
        with pytest.raises(KeyError):
            lessor.detach(b"key", 2)
        lessor.revoke(1)
        with pytest.raises(AssertionError):
            lessor.detach(b"key", 3)


class TestBounds:
    def test_repeated_keep_alives_use_bounded_memory(self) -> None:
        lessor = primary_lessor((1, MAX_TTL_S), (2, 60))
        for iteration in range(4000):
            now = 100.0 + iteration / 4
            assert lessor.keep_alive(1, now) == MAX_TTL_S
            assert lessor.keep_alive(2, now) == 60
            assert lessor.take_expired(now) == []
        assert len(lessor._slots) == 2
        assert len(lessor._slot_heap) <= 2 * len(lessor._slots) + 65
        assert not lessor._due
        assert not lessor._unscheduled

    def test_repeated_grant_and_revoke_use_bounded_memory(self) -> None:
        lessor = primary_lessor()
        for iteration in range(1000):
            lessor.grant(1, MAX_TTL_S)
            lessor.grant(2, MAX_TTL_S)
            lessor.revoke(1)
            assert lessor.take_expired(100.0 + iteration / 2) == []
            lessor.revoke(2)
            lessor.drain_rows()
        assert not lessor._slots
        assert len(lessor._slot_heap) <= 66
        assert not lessor._rows

    def test_lease_operations_create_no_reference_cycles(self) -> None:
        lessor = primary_lessor()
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
