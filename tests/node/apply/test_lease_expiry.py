"""When leases end, and what a change of leaders does to their time; `L…` are rows of behaviour.md."""

import math

import pytest

from kvorum.node.apply.machine.lessor import (
    MAX_EXPIRIES_PER_S,
    MAX_IN_FLIGHT,
    MAX_IN_FLIGHT_KEYS,
    WAIT,
    Lessor,
)
from tests.node.apply.lessors import ELECTION_S, LATEST_S, leader, run


@pytest.fixture
def window_of_16(monkeypatch) -> None:
    monkeypatch.setattr("kvorum.node.apply.machine.lessor.MAX_IN_FLIGHT", 16)


class TestExpiry:
    def test_l22_never_early_and_at_most_a_slot_late(self) -> None:
        for offset in range(20):
            begin = 100.0 + offset / 80
            lessor = leader((1, 2), now=begin)
            ((at, lease_id),) = run(lessor, begin, begin + 2.5, step_s=0.0125)
            assert lease_id == 1
            assert 2.0 <= at - begin <= 2.0 + LATEST_S + 0.0125 + 1e-9

    def test_l22_the_revokes_in_flight_are_bounded(self, window_of_16) -> None:
        lessor = leader(*((lease_id, 2) for lease_id in range(1, 41)))
        asked = [lease_id for _, lease_id in run(lessor, 100.0, 103.0)]
        assert asked == list(range(1, 17))
        lessor.revoke(5)
        lessor.revoke(40)
        assert lessor.take_expired(103.1) == [17]
        for lease_id in (1, 2, 3):
            lessor.revoke(lease_id)
        assert lessor.take_expired(103.2) == [18, 19, 20]

    def test_one_revoked_while_in_line_is_passed_over(self, window_of_16) -> None:
        lessor = leader(*((lease_id, 2) for lease_id in range(1, 20)))
        asked = [lease_id for _, lease_id in run(lessor, 100.0, 103.0)]
        lessor.revoke(17)
        lessor.revoke(18)
        lessor.grant(18, 2)
        for lease_id in asked:
            lessor.revoke(lease_id)
        assert lessor.take_expired(103.1) == [19]
        assert lessor.leases() == [19, 18]

    def test_one_in_line_twice_is_asked_for_once(self, window_of_16) -> None:
        lessor = leader(*((lease_id, 2) for lease_id in range(1, 18)))
        run(lessor, 100.0, 102.5)
        assert lessor.keep_alive(17, 102.5) == 2
        run(lessor, 102.5, 105.0)
        for lease_id in range(1, 17):
            lessor.revoke(lease_id)
        assert run(lessor, 105.0, 106.0) == [(105.125, 17)]

    def test_l22_no_timer_limits_the_rate(self) -> None:
        lessor = leader(*((lease_id, 2) for lease_id in range(1, 10_001)))
        run(lessor, 100.0, 102.0)
        while asked := lessor.take_expired(102.5):
            assert len(asked) <= MAX_IN_FLIGHT
            for lease_id in asked:
                lessor.revoke(lease_id)
        assert len(lessor) == 0

    def test_l22_the_keys_in_flight_are_bounded_too(self) -> None:
        lessor = leader((1, 2), (2, 2))
        for number in range(2 * MAX_IN_FLIGHT_KEYS):
            lessor.attach(b"%d" % number, 1)
        assert [lease_id for _, lease_id in run(lessor, 100.0, 103.0)] == [1]
        lessor.revoke(1)
        assert lessor.take_expired(103.0) == [2]

    def test_the_limit_holds_for_repeated_ones_too(self, window_of_16) -> None:
        lessor = leader(*((lease_id, 2) for lease_id in range(1, 21)))
        assert [lease_id for _, lease_id in run(lessor, 100.0, 102.5)] == list(range(1, 17))
        run(lessor, 102.5, 105.0)
        assert lessor.take_expired(105.6) == list(range(1, 17))
        assert lessor.take_expired(105.7) == []

    def test_l31_again_after_three_seconds(self) -> None:
        lessor = leader((1, 2))
        times = [now for now, _ in run(lessor, 100.0, 112.0)]
        assert times == [102.25, 105.25, 108.25, 111.25]
        lessor.revoke(1)
        assert run(lessor, 112.0, 120.0) == []

    def test_a_grant_counts_from_the_first_time_told_after_it(self) -> None:
        """An entry of the log brings no time with it, so nothing earlier can be known."""
        lessor = leader()
        lessor.grant(1, 2)
        lessor.advance_clock(100.0)  # told before
        assert lessor.leases() == [1]
        assert lessor.time_to_live(1, 100.0).ttl_s == 1
        lessor.advance_clock(100.75)
        assert [now for now, _ in run(lessor, 100.75, 103.25)] == [103.0]

    def test_ids_that_come_back_are_new_leases(self) -> None:
        lessor = leader((1, 2))
        run(lessor, 100.0, 102.0)
        lessor.revoke(1)
        lessor.grant(1, 2)
        assert run(lessor, 102.0, 104.0) == []
        assert [now for now, _ in run(lessor, 104.0, 104.5)] == [104.25]


class TestLeadership:
    def test_l23_nothing_expires_without_a_leader(self) -> None:
        lessor = Lessor()
        lessor.grant(1, 2)
        assert run(lessor, 0.0, 100.0) == []

    def test_l23_l26_full_ttl_and_the_election_timeout_after_a_promotion(self) -> None:
        lessor = Lessor()
        lessor.grant(1, 2)
        run(lessor, 0.0, 50.0)
        lessor.promote(50.0, ELECTION_S)
        assert [now for now, _ in run(lessor, 50.0, 54.0)] == [53.25]

    def test_l25_a_demoted_member_counts_nothing_down(self) -> None:
        lessor = leader((1, 2), (2, 2))
        run(lessor, 100.0, 101.875)
        lessor.demote()
        lessor.grant(3, 2)
        assert run(lessor, 101.875, 110.0) == []
        lessor.promote(110.0, ELECTION_S)
        assert run(lessor, 110.0, 113.0) == []
        assert sorted(lease_id for _, lease_id in run(lessor, 113.0, 113.5)) == [1, 2, 3]

    def test_a_revoke_under_way_is_forgotten_with_the_leadership(self) -> None:
        lessor = leader((1, 2))
        assert run(lessor, 100.0, 102.5) != []
        lessor.demote()
        lessor.promote(103.0, ELECTION_S)
        assert lessor.keep_alive(1, 103.0) == 2

    def test_l24_more_than_a_thousand_are_spread(self) -> None:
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
            while asked := lessor.take_expired(now):
                for lease_id in asked:
                    lessor.revoke(lease_id)
                    due.append(now)
        assert len(due) == 3500
        assert min(due) >= 111.0
        for second in range(111, 116):
            assert sum(second <= now < second + 1 for now in due) <= MAX_EXPIRIES_PER_S + MAX_EXPIRIES_PER_S * LATEST_S
        assert max(due) <= 114.0 + LATEST_S + 1 / 64

    def test_l24_a_thousand_are_not(self) -> None:
        lessor = Lessor()
        for lease_id in range(1, MAX_EXPIRIES_PER_S + 1):
            lessor.grant(lease_id, 10)
        lessor.promote(100.0, ELECTION_S)
        assert {lessor.time_to_live(lease_id, 100.0).ttl_s for lease_id in range(1, MAX_EXPIRIES_PER_S + 1)} == {10}

    def test_time_is_kept_only_before_the_moment_leadership_is_confirmed_to(self) -> None:
        lessor = Lessor()
        lessor.grant(1, 4)
        lessor.promote(100.0, ELECTION_S, valid_until=101.0)
        assert run(lessor, 100.0, 120.0) == []
        # At 101 there were 4 s left; from 120 on they pass, until the next confirmation ends, and from 130 on again.
        lessor.renew_leadership(120.0, 122.0)
        assert lessor.time_to_live(1, 120.0).ttl_s == 3
        assert run(lessor, 120.0, 130.0) == []
        lessor.renew_leadership(130.0, math.inf)
        assert [now for now, _ in run(lessor, 130.0, 133.0)] == [132.25]

    def test_a_renewal_after_such_a_gap_is_for_the_full_ttl_and_no_more(self) -> None:
        lessor = Lessor()
        lessor.grant(1, 4)
        lessor.promote(100.0, ELECTION_S, valid_until=101.0)
        run(lessor, 100.0, 120.0)
        lessor.renew_leadership(120.0, math.inf)
        assert lessor.keep_alive(1, 120.5) == 4
        assert lessor.time_to_live(1, 120.5).ttl_s == 3
        assert [now for now, _ in run(lessor, 120.5, 125.0)] == [124.75]

    def test_an_older_confirmation_takes_nothing_back(self) -> None:
        lessor = leader((1, 4))
        lessor.promote(100.0, ELECTION_S, valid_until=110.0)
        lessor.renew_leadership(101.0, 105.0)
        assert lessor.keep_alive(1, 101.5) == 4
        assert [now for now, _ in run(lessor, 101.5, 109.0)] == [105.75, 108.75]

    def test_a_gap_between_turns_does_not_count(self) -> None:
        """However often there is one, the lease of a client that is gone ends."""
        lessor = leader((1, 4), (2, 20))
        run(lessor, 100.0, 101.0)
        assert lessor.take_expired(102.0) == []  # a second exactly is none
        assert lessor.take_expired(150.0) == []
        assert lessor.time_to_live(1, 150.0).ttl_s == 1
        run(lessor, 150.0, 151.0)
        assert lessor.take_expired(170.0) == []
        assert [now for now, _ in run(lessor, 170.0, 173.5)] == [171.25]
        assert lessor.time_to_live(2, 173.5).ttl_s == 13

    def test_a_gap_counts_whatever_ends_it(self) -> None:
        lessor = leader((1, 2))
        assert lessor.time_to_live(1, 150.0).ttl_s == 1
        assert lessor.keep_alive(9, 190.0) == 0
        assert lessor.time_to_live(1, 190.0).ttl_s == 1

    def test_a_revoke_under_way_over_a_gap_stays_under_way(self) -> None:
        lessor = leader((1, 2))
        assert run(lessor, 100.0, 102.5) != []
        assert lessor.take_expired(110.0) == [1]
        assert lessor.keep_alive(1, 110.1) == WAIT

    def test_a_clock_told_late_changes_nothing(self) -> None:
        lessor = leader((1, 2))
        lessor.advance_clock(101.0)
        assert lessor.keep_alive(1, 100.5) == 2
        assert run(lessor, 101.0, 103.0) == []
        assert [lease_id for _, lease_id in run(lessor, 103.0, 103.5)] == [1]
