"""Logging in before a server's own calls, and renewing the token."""

from kvorum import errors
from kvorum.base.protocol.methods import AUTHENTICATE, RANGE
from kvorum.base.upstream.login import Login
from kvorum.pb.rpc_pb2 import AuthenticateRequest, AuthenticateResponse
from tests.proxy.fakes import FakeUpstream


def start_calls(count, on_failure=None):
    """Returns the upstream, the login, and the list that receives each call's status."""
    upstream, statuses = FakeUpstream(), []
    login = Login(upstream, 1.0, on_failure)
    login.set_user("reader", "secret")
    for _ in range(count):
        login.call(RANGE, b"", lambda code, text, _reply: statuses.append((code, text)))
    return upstream, login, statuses


def pending(upstream):
    return [(path, metadata) for path, _, _, metadata in upstream.calls]


def test_calls_share_one_login_and_renew_a_rejected_token_once():
    upstream, _, statuses = start_calls(2)
    for token in ("first", "second"):
        assert pending(upstream) == [(AUTHENTICATE, ())]
        upstream.respond(AUTHENTICATE, AuthenticateResponse(token=token))
        assert pending(upstream) == [(RANGE, ((b"token", token.encode()),))] * 2
        for _ in range(2):
            upstream.reject(RANGE, *errors.INVALID_AUTH_TOKEN)
    assert statuses == [errors.INVALID_AUTH_TOKEN] * 2 and not upstream.calls


def test_failed_login_fails_its_calls_and_the_next_call_logs_in_again():
    upstream, login, statuses = start_calls(2)
    upstream.reject(AUTHENTICATE, *errors.NO_LEADER)
    assert statuses == [errors.NO_LEADER] * 2 and not upstream.calls
    login.call(RANGE, b"", lambda *_: None)
    assert pending(upstream) == [(AUTHENTICATE, ())]


def test_failed_login_with_a_callback_is_reported_and_calls_have_no_token():
    failures = []
    upstream, _, _ = start_calls(1, lambda *failure: failures.append(failure))
    upstream.reject(AUTHENTICATE, *errors.NO_LEADER)
    assert failures == [("reader", errors.NO_LEADER.message)] and pending(upstream) == [(RANGE, ())]


def test_token_of_a_user_replaced_during_its_login_is_not_used():
    upstream, login, _ = start_calls(1)
    login.set_user("other", "secret")
    upstream.respond(AUTHENTICATE, AuthenticateResponse(token="stale"))
    assert (
        AuthenticateRequest.FromString(upstream.respond(AUTHENTICATE, AuthenticateResponse(token="new"))).name
        == "other"
    )
    assert pending(upstream) == [(RANGE, ((b"token", b"new"),))]


def test_login_is_repeated_once_authentication_is_enabled():
    upstream, _, _ = start_calls(1)
    upstream.reject(AUTHENTICATE, *errors.AUTH_NOT_ENABLED)
    upstream.reject(RANGE, *errors.PERMISSION_DENIED)
    assert pending(upstream) == [(AUTHENTICATE, ())]
