import pytest

from kvorum import errors
from kvorum.base.backoff import Backoff
from kvorum.base.protocol.methods import PUT, RANGE
from kvorum.client.retry import Action, classify
from kvorum.errors import Code

LOST = (Code.UNAVAILABLE, "connection lost")


@pytest.mark.parametrize(
    ("path", "status", "sent", "action"),
    [
        (RANGE, LOST, True, Action.RETRY),
        (PUT, LOST, False, Action.RETRY),
        (PUT, LOST, True, Action.FAIL_MAYBE_APPLIED),
        (PUT, errors.NO_LEADER, True, Action.RETRY),
        (PUT, errors.REQUEST_TOO_MANY_REQUESTS, True, Action.RETRY),
        (PUT, (Code.UNAVAILABLE, f"{errors.MEMBER_WAITING}it has no data"), True, Action.RETRY),
        (PUT, errors.NO_SPACE, True, Action.FAIL_MAYBE_APPLIED),
        (PUT, errors.INVALID_AUTH_TOKEN, True, Action.RELOGIN),
        (PUT, errors.LEASE_NOT_FOUND, True, Action.FAIL),
    ],
)
def test_failed_call_is_retried_only_if_idempotent_or_not_applied(path, status, sent, action):
    assert classify(path, *status, sent) is action


def test_backoff_doubles_from_first_delay_to_max():
    assert [Backoff(1, 5).after(delay_s) for delay_s in (0, 1, 2, 4, 5)] == [1, 2, 4, 5, 5]
