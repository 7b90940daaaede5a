"""Resolving a request's tenant from the namespaces file."""

from types import SimpleNamespace
from typing import Any

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import AUTH_STATUS, AUTHENTICATE, PUT, RANGE, USER_GET
from kvorum.base.wire.peer import Peer
from kvorum.errors import ApiError, Status
from kvorum.pb.rpc_pb2 import AuthStatusResponse, AuthUserGetResponse
from kvorum.proxy.callers.resolver import OTHER_PREFIX, Caller, Callers
from kvorum.proxy.namespaces.response_filter import AdmissionPending
from kvorum.proxy.settings.namespaces_file import parse_namespaces_file
from kvorum.proxy.tenants.tenants import NO_TENANT, RELEASED, Tenants
from kvorum.proxy.tenants.tokens import NOT_CHECKED, Tokens
from tests.proxy.fakes import FakeUpstream
from tests.proxy.tenants.jwts import make_jwt

FILE = """
tenants:
  - {name: by-user, namespace: user/, users: [alice]}
  - {name: by-name, namespace: name/, common_names: [cn]}
  - {name: by-authority, namespace: authority/, authorities: [Proxy.test, "other.test:1"]}
"""
DEFAULT = "  - {name: rest, namespace: rest/, default: true}\n"
JWT = make_jwt({"alg": "RS256"}, {"username": "alice"})


class CallersHarness:
    """`Callers` with a namespaces file and a fake upstream."""

    def __init__(self, text: str = FILE) -> None:
        self.upstream = FakeUpstream()
        self.tokens = Tokens(self.upstream)
        self.tenants = Tenants(lambda: 0.0)
        self.callers = Callers(b"", self.tenants, self.tokens)
        self.apply(text)

    def apply(self, text: str) -> None:
        self.tenants.apply(parse_namespaces_file(text, "f"))

    def caller(
        self,
        *,
        name: str | None = None,
        authority: str = "h:1",
        path: str = RANGE,
        connection: Any = None,
        **metadata: str,
    ) -> Caller:
        if connection is None:
            connection = Peer("", name)
        head: Any = SimpleNamespace(
            metadata={key: (value,) for key, value in metadata.items()}, authority=authority, path=path
        )
        return self.callers.resolve_or_wait(connection, head)

    def tenant(self, **options: Any) -> str:
        """The tenant's name, or the error text."""
        try:
            tenant = self.caller(**options).tenant
        except ApiError as error:
            return error.status.message
        assert tenant is not None
        return tenant.name


def test_tenant_precedence_is_user_then_certificate_then_authority() -> None:
    harness = CallersHarness()
    harness.tokens.remember("t", "alice")
    harness.tokens.remember("u", "bob")
    assert harness.tenant(token="t", name="cn", authority="proxy.test") == "by-user"
    assert harness.tenant(authorization="Bearer t") == "by-user"
    assert harness.tenant(token="u", name="cn", authority="proxy.test") == "by-name"
    assert harness.tenant(name="someone", authority="PROXY.test:2379") == "by-authority"
    assert harness.tenant(authority="other.test:1") == "by-authority"
    assert harness.tenant(authority="other.test:2") == NO_TENANT.message
    assert harness.tenant(token="u") == NO_TENANT.message


def test_whitespace_around_metadata_values_is_stripped() -> None:
    connection: Any = Peer("")
    head: Any = SimpleNamespace(
        metadata={"token": ("\v\fa b \t", "\xe9"), "authorization": (" ",), "hasleader": (" true",)},
        authority="h:1",
        path=RANGE,
    )
    caller = Callers().resolve(connection, head)
    assert (caller.credential, caller.hasleader) == ("a b", True)
    assert caller.metadata == (
        (b"token", b"a b"),
        (b"token", b"\xc3\xa9"),
        (b"authorization", b""),
        (b"hasleader", b"true"),
    )


def test_unmatched_caller_gets_default_tenant() -> None:
    harness = CallersHarness(FILE + DEFAULT)
    harness.tokens.remember("u", "bob")
    assert harness.tenant(token="u") == "rest"
    assert harness.tenant(name="cn") == "by-name"


def test_invalid_token_is_rejected_instead_of_getting_default_tenant() -> None:
    harness = CallersHarness(FILE + DEFAULT)
    outcome: list[Status | None] = []
    with pytest.raises(AdmissionPending) as raised:
        harness.caller(token="stranger")
    raised.value.enqueue(outcome.append, None)
    harness.upstream.reject(AUTH_STATUS, *errors.INVALID_AUTH_TOKEN)
    assert outcome == [errors.INVALID_AUTH_TOKEN]


def test_token_issued_elsewhere_is_probed_against_configured_users() -> None:
    harness = CallersHarness()
    outcome: list[Status | None] = []
    with pytest.raises(AdmissionPending) as raised:
        harness.caller(token="simple.7")
    raised.value.enqueue(outcome.append, None)
    harness.upstream.respond(AUTH_STATUS, AuthStatusResponse(enabled=True))
    harness.upstream.reject(USER_GET, *errors.PERMISSION_DENIED)  # root
    harness.upstream.respond(USER_GET, AuthUserGetResponse())
    assert outcome == [None]
    assert harness.tenant(token="simple.7") == "by-user"


def test_token_is_not_checked_when_no_tenant_lists_users() -> None:
    harness = CallersHarness("tenants:\n" + DEFAULT)
    assert harness.tenant(token="anything") == "rest"


def test_jwt_is_admitted_only_after_cluster_verifies_it() -> None:
    harness = CallersHarness()
    outcome: list[Status | None] = []
    with pytest.raises(AdmissionPending) as raised:
        harness.caller(token=JWT)
    raised.value.enqueue(outcome.append, None)
    harness.upstream.respond(AUTH_STATUS, AuthStatusResponse(enabled=True))
    harness.upstream.respond(USER_GET, AuthUserGetResponse())
    assert outcome == [None]
    assert harness.tenant(token=JWT) == "by-user"


def test_non_waiting_resolve_fails_until_token_is_verified() -> None:
    harness = CallersHarness()
    head: Any = SimpleNamespace(metadata={"token": (JWT,)}, authority="h:1", path=RANGE)
    connection: Any = Peer("")
    with pytest.raises(ApiError) as raised:
        harness.callers.resolve(connection, head)
    assert raised.value.status == NOT_CHECKED
    harness.upstream.respond(AUTH_STATUS, AuthStatusResponse(enabled=True))
    harness.upstream.respond(USER_GET, AuthUserGetResponse())
    assert harness.callers.resolve(connection, head).tenant is not None


def test_authenticate_needs_no_tenant_and_grants_none() -> None:
    harness = CallersHarness()
    connection = Peer("")
    anonymous = harness.caller(path="/etcdserverpb.Auth/Authenticate", connection=connection)
    assert anonymous.tenant is None
    assert connection.caller is None
    with pytest.raises(ApiError):
        harness.caller(connection=connection)


def test_reload_invalidates_cached_caller_of_connection() -> None:
    harness = CallersHarness(FILE + DEFAULT)
    connection = Peer("")
    metadata: Any = {}
    head: Any = SimpleNamespace(metadata=metadata, authority="h:1", path=RANGE)
    first = harness.callers.resolve(connection, head)  # type: ignore[arg-type]
    assert harness.callers.resolve(connection, head) is first  # type: ignore[arg-type]
    harness.apply(FILE + DEFAULT.replace("rest/", "elsewhere/"))
    with pytest.raises(ApiError, match=OTHER_PREFIX.message):
        harness.callers.resolve(connection, head)
    second = harness.callers.resolve(connection := Peer(""), head)  # type: ignore[arg-type]
    assert second.tenant is first.tenant
    assert (first.prefix, second.prefix) == (b"rest/", b"elsewhere/")
    harness.apply(FILE)
    with pytest.raises(ApiError):
        harness.callers.resolve(connection, head)  # type: ignore[arg-type]


def test_reload_keeps_the_connection_of_a_listed_user_whose_tenant_is_no_longer_the_default() -> None:
    harness, peer = CallersHarness(FILE.replace("[alice]}", "[alice], default: true}")), Peer("", None)
    harness.tokens.remember("t", "alice")
    assert harness.tenant(token="t", connection=peer) == "by-user"
    harness.apply(FILE)
    assert harness.callers.denial_of(peer) is None
    assert harness.tenant(token="t", connection=peer) == "by-user"


def test_caller_is_reused_across_methods_only_while_nothing_else_differs() -> None:
    harness, connection = CallersHarness(FILE + DEFAULT), Peer("")
    harness.tokens.remember("t", "alice")
    first = harness.caller(connection=connection)
    assert harness.caller(connection=connection, path=PUT) is first
    assert harness.caller(connection=connection, path=AUTHENTICATE).tenant is None
    assert harness.tenant(connection=connection, authority="proxy.test") == "by-authority"
    assert harness.tenant(connection=connection) == "rest"
    assert harness.tenant(connection=connection, token="t") == "by-user"
    harness.apply(FILE.replace("alice", "bob") + DEFAULT)
    assert harness.tenant(connection=connection, token="t") == RELEASED.message
