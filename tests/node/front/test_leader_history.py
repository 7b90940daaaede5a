"""Choosing the error for a timed-out request, and detecting a long period without a leader."""

import pytest

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.node.front.leader_history import LeaderHistory

ME, OTHER, THIRD = 7, 8, 9
ELECTION_S = 1.0


@pytest.fixture
def leaders() -> LeaderHistory:
    history = LeaderHistory(ME, ELECTION_S)
    history.voters = (ME, OTHER, THIRD)
    return history


def test_P11_request_sent_without_leader_times_out_as_never_proposed(leaders: LeaderHistory) -> None:
    not_proposed = Status(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
    assert leaders.timeout_error(100) == not_proposed, "there has been no leader yet"
    leaders.on_leadership(OTHER, 50)
    leaders.on_leadership(0, 100)
    assert leaders.timeout_error(100) == not_proposed
    assert leaders.timeout_error(99) == errors.TIMEOUT, "an earlier request may have been proposed"


@pytest.mark.parametrize(
    ("sent_at", "status"),
    [
        (108.0, errors.TIMEOUT),
        (108.1, errors.TIMEOUT_DUE_TO_LEADER_FAIL),
        (109.9, errors.TIMEOUT_DUE_TO_LEADER_FAIL),
        (110.0, errors.TIMEOUT),
    ],
)
@pytest.mark.parametrize("still_leads", [True, False])
def test_P12_request_sent_just_before_election_times_out_due_to_leader_failure(
    leaders: LeaderHistory, sent_at: float, status: Status, still_leads: bool
) -> None:
    leaders.on_leadership(OTHER, 50)
    leaders.on_leadership(0, 109)
    leaders.on_leadership(THIRD, 110)
    leaders.on_leadership(THIRD, 112)
    if not still_leads:
        leaders.on_leadership(0, 113)
    assert leaders.timeout_error(sent_at) == status


@pytest.mark.parametrize(
    ("leader", "connected_since", "status"),
    [
        (OTHER, None, errors.TIMEOUT),
        (OTHER, {OTHER: 99.0}, errors.TIMEOUT),
        (OTHER, {OTHER: 101.0, THIRD: 5.0}, errors.TIMEOUT_DUE_TO_CONNECTION_LOST),
        (OTHER, {}, errors.TIMEOUT_DUE_TO_CONNECTION_LOST),
        (ME, {OTHER: 99.0}, errors.TIMEOUT),
        (ME, {OTHER: 101.0, THIRD: 101.0}, errors.TIMEOUT_DUE_TO_CONNECTION_LOST),
        (ME, {55: 1.0}, errors.TIMEOUT_DUE_TO_CONNECTION_LOST),
    ],
)
def test_P12_request_on_disconnected_member_times_out_due_to_connection_lost(
    leaders: LeaderHistory, leader: int, connected_since: dict[int, float] | None, status: Status
) -> None:
    leaders.on_leadership(leader, 50)
    leaders.connected_since = connected_since
    assert leaders.timeout_error(100) == status


def test_WP11_leader_loss_is_reported_once_after_three_consecutive_checks(leaders: LeaderHistory) -> None:
    assert [leaders.check_leaderless() for _ in range(5)] == [False, False, True, False, False], "once"
    leaders.on_leadership(OTHER, 1)
    assert not leaders.check_leaderless()
    leaders.on_leadership(0, 2)
    assert [leaders.check_leaderless() for _ in range(2)] == [False, False]
    leaders.on_leadership(OTHER, 3)
    assert not leaders.check_leaderless()
    leaders.on_leadership(0, 4)
    assert [leaders.check_leaderless() for _ in range(3)] == [False, False, True]
