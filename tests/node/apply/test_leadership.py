"""When a member starts to serve, to expire leases, and to serve linearizable reads without a read index."""

from math import inf

import pytest

from kvorum.errors import ApiError
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.lessor import NOT_PRIMARY, Lessor

ME, OTHER = 7, 8
ELECTION_S = 1.0


class LeadershipUnderTest:
    def __init__(self) -> None:
        self.now = 100.0
        self.lessor = Lessor()
        self.lessor.grant(1, 10)
        self.leadership = Leadership(ME, self.lessor, ELECTION_S)

    def notify(self, term: int, leader: int, catch_up_to: int = 0, *, single_voter: bool = False) -> bool:
        return self.leadership.on_leadership(term, leader, catch_up_to, single_voter, self.now)

    def applied(self, index: int, term: int) -> None:
        self.leadership.on_applied(index, term, self.now)

    def confirmed(self, term: int, for_s: float) -> None:
        self.leadership.on_quorum_confirmed(term, self.now + for_s, self.now)

    def renews(self) -> bool:
        """Whether a keep-alive succeeds now."""
        try:
            return self.lessor.keep_alive(1, self.now) == 10
        except ApiError as error:
            assert error.status == NOT_PRIMARY
            return False


@pytest.fixture
def under_test() -> LeadershipUnderTest:
    return LeadershipUnderTest()


def test_follower_serves_after_applying_current_term_and_startup_commit_index(under_test: LeadershipUnderTest) -> None:
    leadership = under_test.leadership
    assert leadership.is_caught_up
    under_test.notify(3, OTHER, 20)
    for index, term, serves in ((19, 2, False), (19, 3, False), (20, 3, True)):
        under_test.applied(index, term)
        assert (leadership.is_serving, leadership.is_caught_up) == (serves, serves)
    assert not leadership.is_primary and not leadership.has_read_grant
    under_test.notify(4, 0, 20)
    assert leadership.is_serving, "once and for all"


def test_member_does_not_serve_before_first_leader(under_test: LeadershipUnderTest) -> None:
    under_test.applied(5, 0)
    assert not under_test.leadership.is_serving


def test_leader_becomes_primary_lessor_after_first_entry_of_its_term(under_test: LeadershipUnderTest) -> None:
    under_test.notify(3, ME)
    under_test.confirmed(3, 1.0)
    under_test.applied(10, 2)
    assert not under_test.renews()
    under_test.applied(11, 3)
    assert under_test.leadership.is_primary
    assert under_test.renews(), "an earlier confirmation in this term counts"
    under_test.now += 1.0
    assert not under_test.renews(), "L33: it is not confirmed any more"
    under_test.confirmed(3, 1.0)
    assert under_test.renews()


def test_leader_unconfirmed_in_current_term_does_not_renew_leases(under_test: LeadershipUnderTest) -> None:
    under_test.notify(3, ME)
    under_test.applied(11, 3)
    assert under_test.leadership.is_primary and not under_test.renews()
    under_test.confirmed(2, 5.0)
    assert not under_test.renews(), "of another term"


@pytest.mark.parametrize(("term", "leader"), [(4, OTHER), (4, 0), (3, 0), (4, ME)])
def test_L25_leader_or_term_change_demotes_lessor(under_test: LeadershipUnderTest, term: int, leader: int) -> None:
    under_test.notify(3, ME)
    under_test.confirmed(3, 5.0)
    under_test.applied(11, 3)
    under_test.notify(term, leader)
    assert not under_test.leadership.is_primary and not under_test.renews()
    assert under_test.leadership.is_leader == (leader == ME)
    under_test.applied(12, 4)
    assert under_test.leadership.is_primary == (leader == ME)
    assert not under_test.renews(), "its own confirmation is needed"


def test_L23_new_term_restarts_lease_ttls(under_test: LeadershipUnderTest) -> None:
    under_test.notify(3, ME)
    under_test.confirmed(3, inf)
    under_test.applied(11, 3)
    under_test.now += 0.9
    under_test.lessor.advance_clock(under_test.now)
    under_test.notify(4, ME)
    under_test.confirmed(4, inf)
    under_test.applied(12, 4)
    assert under_test.lessor.time_to_live(1, under_test.now).ttl_s == 10


# the grant of a sole voter


def test_single_voter_needs_no_confirmation_and_holds_read_grant(under_test: LeadershipUnderTest) -> None:
    under_test.notify(3, ME, 10, single_voter=True)
    assert not under_test.leadership.has_read_grant
    under_test.applied(11, 3)
    assert under_test.leadership.has_read_grant and under_test.leadership.is_serving
    under_test.now += 0.9
    assert under_test.renews()


def test_read_grant_takes_effect_after_catch_up_index_is_applied(under_test: LeadershipUnderTest) -> None:
    """The last other voter was removed: it may have acknowledged entries that are not yet applied here."""
    under_test.notify(3, ME)
    under_test.applied(11, 3)
    under_test.notify(3, ME, 15, single_voter=True)
    assert not under_test.leadership.has_read_grant
    under_test.applied(14, 3)
    assert not under_test.leadership.has_read_grant
    under_test.applied(15, 3)
    assert under_test.leadership.has_read_grant


def test_revoked_read_grant_ends_immediately_and_is_returned_once(under_test: LeadershipUnderTest) -> None:
    assert not under_test.notify(3, ME, single_voter=True)
    under_test.applied(11, 3)
    assert not under_test.notify(3, ME, single_voter=True)
    assert under_test.notify(3, ME)
    assert not under_test.leadership.has_read_grant
    assert not under_test.notify(3, ME), "once"
    assert under_test.leadership.is_primary and under_test.renews(), "the others need an election timeout"
    under_test.now += ELECTION_S
    assert not under_test.renews()
    under_test.confirmed(3, 0.5)
    assert under_test.renews()


def test_read_grant_is_returned_even_if_never_effective(under_test: LeadershipUnderTest) -> None:
    under_test.notify(3, ME, 50, single_voter=True)
    assert under_test.notify(3, 0)
