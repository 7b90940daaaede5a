"""Lease expiry, and the effect of leader changes on TTLs; `L…` are rows of behaviour.md."""

import math

import pytest

from kvorum.node.apply.machine.lessor import (
    MAX_EXPIRIES_PER_S,
    MAX_IN_FLIGHT,
    MAX_IN_FLIGHT_KEYS,
    WAIT,
    Lessor,
)
from tests.node.apply.lessors import ELECTION_S, EXPIRY_SLOT_S, collect_expiries, listed_leases, primary_lessor


@pytest.fixture
def window_of_16(monkeypatch) -> None:
    monkeypatch.setattr("kvorum.node.apply.machine.lessor.MAX_IN_FLIGHT", 16)


class TestExpiry:
    def test_l22_lease_expires_never_early_and_at_most_one_slot_late(self) -> None:
        for offset in range(20):
            begin = 100.0 + offset / 80
            lessor = primary_lessor((1, 2), now=begin)
            ((at, lease_id),) = collect_expiries(lessor, begin, begin + 2.5, step_s=0.0125)
            assert lease_id == 1
            assert 2.0 <= at - begin <= 2.0 + EXPIRY_SLOT_S + 0.0125 + 1e-9

    def test_l22_in_flight_revokes_are_bounded(self, window_of_16) -> None:
        lessor = primary_lessor(*((lease_id, 2) for lease_id in range(1, 41)))
        revoking = [lease_id for _, lease_id in collect_expiries(lessor, 100.0, 103.0)]
        assert revoking == list(range(1, 17))
        lessor.revoke(5)
        lessor.revoke(40)
        assert lessor.take_expired(103.1) == [17]
        for lease_id in (1, 2, 3):
            lessor.revoke(lease_id)
        assert lessor.take_expired(103.2) == [18, 19, 20]

    def test_lease_revoked_while_queued_for_expiry_is_skipped(self, window_of_16) -> None:
        lessor = primary_lessor(*((lease_id, 2) for lease_id in range(1, 20)))
        revoking = [lease_id for _, lease_id in collect_expiries(lessor, 100.0, 103.0)]
        lessor.revoke(17)
        lessor.revoke(18)
        lessor.grant(18, 2)
        for lease_id in revoking:
            lessor.revoke(lease_id)
        assert lessor.take_expired(103.1) == [19]
        assert listed_leases(lessor) == [19, 18]

    def test_lease_queued_twice_for_expiry_is_revoked_once(self, window_of_16) -> None:
        lessor = primary_lessor(*((lease_id, 2) for lease_id in range(1, 18)))
        collect_expiries(lessor, 100.0, 102.5)
        assert lessor.keep_alive(17, 102.5) == 2
        collect_expiries(lessor, 102.5, 105.0)
        for lease_id in range(1, 17):
            lessor.revoke(lease_id)
        assert collect_expiries(lessor, 105.0, 106.0) == [(105.125, 17)]

    def test_l22_expiry_rate_is_not_limited_by_timer(self) -> None:
        lessor = primary_lessor(*((lease_id, 2) for lease_id in range(1, 10_001)))
        collect_expiries(lessor, 100.0, 102.0)
        while revoking := lessor.take_expired(102.5):
            assert len(revoking) <= MAX_IN_FLIGHT
            for lease_id in revoking:
                lessor.revoke(lease_id)
        assert len(lessor) == 0

    def test_l22_in_flight_revokes_are_bounded_by_key_count(self) -> None:
        lessor = primary_lessor((1, 2), (2, 2))
        for number in range(2 * MAX_IN_FLIGHT_KEYS):
            lessor.attach(b"%d" % number, 1)
        assert [lease_id for _, lease_id in collect_expiries(lessor, 100.0, 103.0)] == [1]
        lessor.revoke(1)
        assert lessor.take_expired(103.0) == [2]

    def test_in_flight_limit_also_applies_to_retried_revokes(self, window_of_16) -> None:
        lessor = primary_lessor(*((lease_id, 2) for lease_id in range(1, 21)))
        assert [lease_id for _, lease_id in collect_expiries(lessor, 100.0, 102.5)] == list(range(1, 17))
        collect_expiries(lessor, 102.5, 105.0)
        assert lessor.take_expired(105.6) == list(range(1, 17))
        assert lessor.take_expired(105.7) == []

    def test_l31_unapplied_revoke_is_retried_every_three_seconds(self) -> None:
        lessor = primary_lessor((1, 2))
        times = [now for now, _ in collect_expiries(lessor, 100.0, 112.0)]
        assert times == [102.25, 105.25, 108.25, 111.25]
        lessor.revoke(1)
        assert collect_expiries(lessor, 112.0, 120.0) == []

    def test_ttl_starts_at_first_clock_tick_after_grant(self) -> None:
        """An entry of the log brings no time with it, so nothing earlier can be known."""
        lessor = primary_lessor()
        lessor.grant(1, 2)
        lessor.advance_clock(100.0)  # told before
        assert listed_leases(lessor) == [1]
        assert lessor.time_to_live(1, 100.0).ttl_s == 1
        lessor.advance_clock(100.75)
        assert [now for now, _ in collect_expiries(lessor, 100.75, 103.25)] == [103.0]

    def test_regranted_lease_id_gets_fresh_ttl(self) -> None:
        lessor = primary_lessor((1, 2))
        collect_expiries(lessor, 100.0, 102.0)
        lessor.revoke(1)
        lessor.grant(1, 2)
        assert collect_expiries(lessor, 102.0, 104.0) == []
        assert [now for now, _ in collect_expiries(lessor, 104.0, 104.5)] == [104.25]


class TestLeadership:
    def test_l23_leases_do_not_expire_on_non_leader(self) -> None:
        lessor = Lessor()
        lessor.grant(1, 2)
        assert collect_expiries(lessor, 0.0, 100.0) == []

    def test_l23_l26_promotion_resets_leases_to_ttl_plus_election_timeout(self) -> None:
        lessor = Lessor()
        lessor.grant(1, 2)
        collect_expiries(lessor, 0.0, 50.0)
        lessor.promote(50.0, ELECTION_S)
        assert [now for now, _ in collect_expiries(lessor, 50.0, 54.0)] == [53.25]

    def test_l25_leases_do_not_count_down_after_demotion(self) -> None:
        lessor = primary_lessor((1, 2), (2, 2))
        collect_expiries(lessor, 100.0, 101.875)
        lessor.demote()
        lessor.grant(3, 2)
        assert collect_expiries(lessor, 101.875, 110.0) == []
        lessor.promote(110.0, ELECTION_S)
        assert collect_expiries(lessor, 110.0, 113.0) == []
        assert sorted(lease_id for _, lease_id in collect_expiries(lessor, 113.0, 113.5)) == [1, 2, 3]

    def test_demotion_discards_in_flight_revokes(self) -> None:
        lessor = primary_lessor((1, 2))
        assert collect_expiries(lessor, 100.0, 102.5) != []
        lessor.demote()
        lessor.promote(103.0, ELECTION_S)
        assert lessor.keep_alive(1, 103.0) == 2

    def test_l24_promotion_spreads_expiry_of_over_1000_leases(self) -> None:
        lessor = Lessor()
        for lease_id in range(1, 3501):
            lessor.grant(lease_id, 10)
        lessor.promote(100.0, ELECTION_S)
        due: list[float] = []
        for step in range(1, 20 * 64):
            now = 100.0 + step / 64
            for lease_id in lessor.take_expired(now):
                lessor.revoke(lease_id)
                due.append(now)
            while revoking := lessor.take_expired(now):
                for lease_id in revoking:
                    lessor.revoke(lease_id)
                    due.append(now)
        assert len(due) == 3500
        assert min(due) >= 111.0
        for second in range(111, 116):
            assert (
                sum(second <= now < second + 1 for now in due)
                <= MAX_EXPIRIES_PER_S + MAX_EXPIRIES_PER_S * EXPIRY_SLOT_S
            )
        assert max(due) <= 114.0 + EXPIRY_SLOT_S + 1 / 64

    def test_l24_promotion_does_not_spread_expiry_of_1000_leases(self) -> None:
        lessor = Lessor()
        for lease_id in range(1, MAX_EXPIRIES_PER_S + 1):
            lessor.grant(lease_id, 10)
        lessor.promote(100.0, ELECTION_S)
        assert {lessor.time_to_live(lease_id, 100.0).ttl_s for lease_id in range(1, MAX_EXPIRIES_PER_S + 1)} == {10}

    def test_ttl_counts_down_only_while_leadership_is_confirmed(self) -> None:
        lessor = Lessor()
        lessor.grant(1, 4)
        lessor.promote(100.0, ELECTION_S, valid_until=101.0)
        assert collect_expiries(lessor, 100.0, 120.0) == []
        # At 101 there were 4 s left; from 120 on they pass, until the next confirmation ends, and from 130 on again.
        lessor.extend_leadership(120.0, 122.0)
        assert lessor.time_to_live(1, 120.0).ttl_s == 3
        assert collect_expiries(lessor, 120.0, 130.0) == []
        lessor.extend_leadership(130.0, math.inf)
        assert [now for now, _ in collect_expiries(lessor, 130.0, 133.0)] == [132.25]

    def test_keep_alive_after_unconfirmed_period_gives_exactly_full_ttl(self) -> None:
        lessor = Lessor()
        lessor.grant(1, 4)
        lessor.promote(100.0, ELECTION_S, valid_until=101.0)
        collect_expiries(lessor, 100.0, 120.0)
        lessor.extend_leadership(120.0, math.inf)
        assert lessor.keep_alive(1, 120.5) == 4
        assert lessor.time_to_live(1, 120.5).ttl_s == 3
        assert [now for now, _ in collect_expiries(lessor, 120.5, 125.0)] == [124.75]

    def test_stale_confirmation_does_not_shorten_leadership(self) -> None:
        lessor = primary_lessor((1, 4))
        lessor.promote(100.0, ELECTION_S, valid_until=110.0)
        lessor.extend_leadership(101.0, 105.0)
        assert lessor.keep_alive(1, 101.5) == 4
        assert [now for now, _ in collect_expiries(lessor, 101.5, 109.0)] == [105.75, 108.75]

    def test_process_stall_does_not_count_against_ttl(self) -> None:
        """However often the process stalls, the lease of a departed client still expires."""
        lessor = primary_lessor((1, 4), (2, 20))
        collect_expiries(lessor, 100.0, 101.0)
        assert lessor.take_expired(102.0) == []  # exactly one second is not a stall
        assert lessor.take_expired(150.0) == []
        assert lessor.time_to_live(1, 150.0).ttl_s == 1
        collect_expiries(lessor, 150.0, 151.0)
        assert lessor.take_expired(170.0) == []
        assert [now for now, _ in collect_expiries(lessor, 170.0, 173.5)] == [171.25]
        assert lessor.time_to_live(2, 173.5).ttl_s == 13

    def test_stall_is_also_detected_by_keep_alive_and_time_to_live(self) -> None:
        lessor = primary_lessor((1, 2))
        assert lessor.time_to_live(1, 150.0).ttl_s == 1
        assert lessor.keep_alive(9, 190.0) == 0
        assert lessor.time_to_live(1, 190.0).ttl_s == 1

    def test_in_flight_revoke_stays_pending_across_stall(self) -> None:
        lessor = primary_lessor((1, 2))
        assert collect_expiries(lessor, 100.0, 102.5) != []
        assert lessor.take_expired(110.0) == [1]
        assert lessor.keep_alive(1, 110.1) == WAIT

    def test_outdated_timestamp_does_not_shorten_ttl(self) -> None:
        lessor = primary_lessor((1, 2))
        lessor.advance_clock(101.0)
        assert lessor.keep_alive(1, 100.5) == 2
        assert collect_expiries(lessor, 101.0, 103.0) == []
        assert [lease_id for _, lease_id in collect_expiries(lessor, 103.0, 103.5)] == [1]
