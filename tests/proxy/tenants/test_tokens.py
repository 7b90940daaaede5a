"""Finding the user of an auth token."""

import pytest

from kvorum import errors
from kvorum.base.protocol.identities import strip_bearer
from kvorum.base.protocol.methods import AUTH_STATUS, USER_GET
from kvorum.errors import Code, Status
from kvorum.pb.rpc_pb2 import AuthStatusResponse, AuthUserGetRequest, AuthUserGetResponse
from kvorum.proxy.tenants import tokens as tokens_module
from kvorum.proxy.tenants.tokens import (
    NOT_CHECKED,
    UNLISTED_USER,
    Tokens,
    jwt_username,
)
from tests.proxy.fakes import FakeUpstream
from tests.proxy.tenants.jwts import make_jwt

METADATA = ((b"token", b"t"),)
JWT = make_jwt({"alg": "RS256"}, {"username": "alice"})


def test_A14_username_is_read_from_jwt_claims() -> None:
    assert jwt_username(make_jwt({"alg": "RS256"}, {"username": "alice", "exp": 1})) == "alice"


@pytest.mark.parametrize(
    "token",
    [
        "",
        "simpletoken.17",
        "..",
        "a.b.c",
        "\xff.\xff.\xff",
        make_jwt([], {"username": "alice"}),
        make_jwt({}, {"username": "alice"}),
        make_jwt({"alg": "RS256"}, ["alice"]),
        make_jwt({"alg": "RS256"}, {"username": 7}),
        make_jwt({"alg": "RS256"}, {"username": ""}),
        make_jwt({"alg": "RS256"}, {"username": "a" * 9000}),
    ],
)
def test_malformed_or_simple_token_yields_no_username(token: str) -> None:
    assert jwt_username(token) is None


def test_A15_bearer_prefix_is_stripped() -> None:
    assert strip_bearer("Bearer abc") == "abc"
    assert strip_bearer("abc") == "abc"


def test_token_cache_evicts_least_recently_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens_module, "MAX_TOKENS", 2)
    tokens = Tokens(FakeUpstream())
    tokens.remember("a", "alice")
    tokens.remember("b", "bob")
    assert tokens.user_of("a") == "alice"
    tokens.remember("c", "carol")
    assert [tokens.user_of(token) for token in "abc"] == ["alice", None, "carol"]


class TokenCheckHarness:
    def __init__(self) -> None:
        self.upstream = FakeUpstream()
        self.tokens = Tokens(self.upstream)
        self.outcomes: list[Status | None] = []

    def check(self, signature: str = "", release: object = None) -> None:
        self.tokens.identify(JWT + signature, (), METADATA, self.outcomes.append, release)

    def respond_auth_enabled(self) -> None:
        self.upstream.respond(AUTH_STATUS, AuthStatusResponse(enabled=True))


def test_concurrent_checks_of_one_token_share_one_upstream_call() -> None:
    harness = TokenCheckHarness()
    harness.check()
    harness.check()
    harness.respond_auth_enabled()
    assert [call[3] for call in harness.upstream.calls] == [METADATA]
    request = AuthUserGetRequest.FromString(harness.upstream.respond(USER_GET, AuthUserGetResponse()))
    assert request.name == "alice"
    assert harness.outcomes == [None, None]
    assert harness.tokens.user_of(JWT) == "alice"


@pytest.mark.parametrize(
    ("status", "outcome"),
    [
        (errors.INVALID_AUTH_TOKEN, errors.INVALID_AUTH_TOKEN),
        (errors.PERMISSION_DENIED, errors.INVALID_AUTH_TOKEN),  # another user's
        (errors.USER_NOT_FOUND, errors.INVALID_AUTH_TOKEN),
        (errors.AUTH_OLD_REVISION, errors.AUTH_OLD_REVISION),
        (errors.STOPPED, NOT_CHECKED),
        (Status(Code.DEADLINE_EXCEEDED, "context deadline exceeded"), NOT_CHECKED),
    ],
)
def test_failed_token_check_reports_error_and_caches_nothing(status: Status, outcome: Status) -> None:
    harness = TokenCheckHarness()
    harness.check()
    harness.respond_auth_enabled()
    harness.upstream.reject(USER_GET, *status)
    assert harness.outcomes == [outcome]
    assert harness.tokens.user_of(JWT) is None


def test_A18_token_is_invalid_while_auth_is_disabled() -> None:
    harness = TokenCheckHarness()
    harness.check()
    harness.upstream.respond(AUTH_STATUS, AuthStatusResponse(enabled=False))
    assert harness.outcomes == [errors.INVALID_AUTH_TOKEN]
    assert not harness.upstream.calls


def test_A5_permission_denied_on_auth_status_means_auth_is_enabled() -> None:
    harness = TokenCheckHarness()
    harness.check()
    harness.upstream.reject(AUTH_STATUS, *errors.PERMISSION_DENIED)
    harness.upstream.respond(USER_GET, AuthUserGetResponse())
    assert harness.outcomes == [None]


def test_unreachable_cluster_leaves_token_unchecked() -> None:
    harness = TokenCheckHarness()
    harness.check()
    harness.upstream.reject(AUTH_STATUS, 14, "away")
    assert harness.outcomes == [NOT_CHECKED]


def test_pending_token_checks_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens_module, "MAX_CHECKS", 2)
    harness = TokenCheckHarness()
    for token in ("a", "b", "c"):
        harness.check(token)
    assert harness.outcomes == [NOT_CHECKED]
    harness.check("a")
    assert harness.outcomes == [NOT_CHECKED], "it joins the check in flight"


@pytest.mark.parametrize(
    ("status", "outcomes"),
    [(errors.INVALID_AUTH_TOKEN, [errors.INVALID_AUTH_TOKEN, None]), (errors.STOPPED, [NOT_CHECKED] * 2)],
)
def test_release_at_the_limit_of_token_checks_waits_for_one_to_end(
    status: Status, outcomes: list[Status | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tokens_module, "MAX_CHECKS", 1)
    harness = TokenCheckHarness()
    harness.check("a")
    harness.check("b", release=object())
    assert (harness.outcomes, len(harness.upstream.calls)) == ([], 1)
    harness.upstream.reject(AUTH_STATUS, *status)
    assert harness.outcomes == outcomes


class TokenProbeHarness(TokenCheckHarness):
    """A simple token, and a namespaces file with two users."""

    def __init__(self, users: tuple[str, ...] = ("alice", "bob")) -> None:
        super().__init__()
        self.tokens.identify("t", users, METADATA, self.outcomes.append, None)

    def respond_to_probe(self, status: Status | None) -> str:
        """Responds to the next UserGet, and returns the user that it was for."""
        if status is None:
            message = self.upstream.respond(USER_GET, AuthUserGetResponse())
        else:
            message = self.upstream.reject(USER_GET, *status)
        return AuthUserGetRequest.FromString(message).name


def test_simple_token_belongs_to_the_only_user_it_may_get() -> None:
    harness = TokenProbeHarness()
    harness.respond_auth_enabled()
    assert harness.respond_to_probe(errors.PERMISSION_DENIED) == "root"
    assert harness.respond_to_probe(errors.PERMISSION_DENIED) == "alice"
    assert harness.respond_to_probe(None) == "bob"
    assert harness.outcomes == [None]
    assert harness.tokens.user_of("t") == "bob"


def test_simple_token_with_root_access_is_not_mapped_to_a_user() -> None:
    harness = TokenProbeHarness()
    harness.respond_auth_enabled()
    assert harness.respond_to_probe(None) == "root"
    assert harness.outcomes == [errors.INVALID_AUTH_TOKEN]
    assert harness.tokens.user_of("t") is None
    assert not harness.upstream.calls


def test_token_matching_no_configured_user_is_cached_until_reload() -> None:
    harness = TokenProbeHarness()
    harness.respond_auth_enabled()
    for status in (errors.PERMISSION_DENIED, errors.USER_NOT_FOUND, errors.PERMISSION_DENIED):
        harness.respond_to_probe(status)
    assert harness.outcomes == [None]
    assert harness.tokens.user_of("t") == UNLISTED_USER
    harness.tokens.remember("u", "alice")
    harness.tokens.evict_unlisted()
    assert [harness.tokens.user_of(token) for token in "tu"] == [None, "alice"]


@pytest.mark.parametrize(
    ("status", "outcome"),
    [
        (errors.INVALID_AUTH_TOKEN, errors.INVALID_AUTH_TOKEN),
        (errors.AUTH_OLD_REVISION, errors.AUTH_OLD_REVISION),
        (errors.STOPPED, NOT_CHECKED),
    ],
)
def test_probing_stops_at_invalid_token_or_upstream_error(status: Status, outcome: Status) -> None:
    harness = TokenProbeHarness()
    harness.respond_auth_enabled()
    assert harness.respond_to_probe(errors.PERMISSION_DENIED) == "root"
    harness.respond_to_probe(status)
    assert harness.outcomes == [outcome]
    assert harness.tokens.user_of("t") is None
    assert not harness.upstream.calls


def test_simple_token_is_rejected_when_too_many_users_to_probe(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens_module, "MAX_PROBED_USERS", 2)
    assert TokenProbeHarness().upstream.pending_count(AUTH_STATUS) == 1
    harness = TokenProbeHarness(("alice", "bob", "carol"))
    assert harness.outcomes == [errors.INVALID_AUTH_TOKEN]
    assert not harness.upstream.calls
