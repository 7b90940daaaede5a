"""When a member may stop for an upgrade."""

import pytest

from kvorum.install.safety import Cause, advice, stop_obstacle
from kvorum.server.status.facts import Alarm, Facts


def members(count, down=(), **facts):
    return [Facts(id=str(n), has_leader=True, error="timed out" * (n in down), **facts) for n in range(count)]


@pytest.mark.parametrize(
    "facts",
    [members(3), members(3, [0]), members(5, [1]), members(4)[1:], [*members(1, is_learner=True), *members(2)[1:]]],
    ids=["healthy", "it hangs", "one of five is down", "it was removed", "it is a learner"],
)
def test_member_may_stop_if_the_quorum_does_not_need_it(facts):
    assert stop_obstacle(facts, "", "0", 0) is None


@pytest.mark.parametrize(
    ("facts", "error", "reason", "is_temporary"),
    [
        (members(3, [1]), "", "1 would remain", True),
        (members(3), "permission denied", "permission denied", True),
        (members(1), "", "fewer than 3", False),
        (members(2), "", "fewer than 3", False),
        *((members(3, state=state), "", state, False) for state in ("replica", "frozen", "retired")),
        *((members(3, alarms={Alarm("1", kind)}), "", kind, False) for kind in ("NOSPACE", "CORRUPT")),
    ],
)
def test_member_must_not_stop_if_that_is_not_certain_to_be_safe(facts, error, reason, is_temporary):
    obstacle = stop_obstacle(facts, error, "0", 0)
    assert reason in obstacle.reason and obstacle.is_temporary == is_temporary


@pytest.mark.parametrize("facts", [{}, {"state": "replica"}, {"alarms": {Alarm("2", "NOSPACE")}}])
def test_no_override_is_advised_while_the_quorum_needs_the_member(facts):
    text = advice(stop_obstacle(members(3, [1], **facts), "", "0", 0).cause, "/opt/good")
    assert "--" not in text and "`/opt/good/bin/kvorum upgrade`" in text


@pytest.mark.parametrize("count", [2, 3])
def test_member_does_not_stop_beside_one_that_would_reject_its_start(count):
    obstacle = stop_obstacle(members(count, release="0.30.0"), "", "0", 0)
    assert obstacle.cause is Cause.OLD_PEER and not obstacle.is_temporary
    assert "runs release 0.30.0, but rolling upgrades begin at 0.31.0" in obstacle.reason
    assert "--" not in advice(obstacle.cause, "")


@pytest.mark.parametrize(("count", "release", "cause"), [(3, "0.31.0", None), (1, "0.30.0", Cause.NO_LOCK)])
def test_release_is_no_obstacle_without_an_old_peer(count, release, cause):
    obstacle = stop_obstacle(members(count, release=release), "", "0", 0)
    assert (obstacle and obstacle.cause) is cause
