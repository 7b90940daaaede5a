"""Logging in before a member's calls to the discovery service, and renewing the token."""

from kvorum import errors
from kvorum.base.protocol.methods import AUTHENTICATE, RANGE
from kvorum.base.upstream.login import Login
from kvorum.pb.rpc_pb2 import AuthenticateResponse
from tests.proxy.fakes import FakeUpstream


def start_call():
    """Returns the upstream, the login, and the list that receives the call's status."""
    upstream, statuses = FakeUpstream(), []
    login = Login(upstream, 1.0)
    login.set_user("reader", "secret")
    login.call(RANGE, b"", lambda code, text, _reply: statuses.append((code, text)))
    return upstream, login, statuses


def pending(upstream):
    return [(path, metadata) for path, _, _, metadata in upstream.calls]


def test_rejected_token_is_renewed_once():
    upstream, _, statuses = start_call()
    for token in ("first", "second"):
        assert pending(upstream) == [(AUTHENTICATE, ())]
        upstream.respond(AUTHENTICATE, AuthenticateResponse(token=token))
        assert pending(upstream) == [(RANGE, ((b"token", token.encode()),))]
        upstream.reject(RANGE, *errors.INVALID_AUTH_TOKEN)
    assert statuses == [errors.INVALID_AUTH_TOKEN] and not upstream.calls


def test_failed_login_fails_its_call_and_the_next_call_logs_in_again():
    upstream, login, statuses = start_call()
    upstream.reject(AUTHENTICATE, *errors.NO_LEADER)
    assert statuses == [errors.NO_LEADER] and not upstream.calls
    login.call(RANGE, b"", lambda *_: None)
    assert pending(upstream) == [(AUTHENTICATE, ())]


def test_login_is_repeated_once_authentication_is_enabled():
    upstream, _, _ = start_call()
    upstream.reject(AUTHENTICATE, *errors.AUTH_NOT_ENABLED)
    upstream.reject(RANGE, *errors.PERMISSION_DENIED)
    assert pending(upstream) == [(AUTHENTICATE, ())]
