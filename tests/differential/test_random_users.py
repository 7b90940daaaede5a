"""Random calls by several users, sent to kvorum and etcd in lockstep, also through a gateway and a proxy.

`--scale` multiplies the number of sequences, of about 30 steps each.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import pytest
from google.protobuf.message import Message
from hypothesis import given
from hypothesis import strategies as st

from kvorum.errors import Status
from kvorum.pb.auth_pb2 import Permission, UserAddOptions
from kvorum.pb.rpc_pb2 import (
    AuthDisableRequest,
    AuthEnableRequest,
    AuthenticateRequest,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGetRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleListRequest,
    AuthRoleRevokePermissionRequest,
    AuthStatusRequest,
    AuthUserAddRequest,
    AuthUserChangePasswordRequest,
    AuthUserDeleteRequest,
    AuthUserGetRequest,
    AuthUserGrantRoleRequest,
    AuthUserListRequest,
    AuthUserRevokeRoleRequest,
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
)
from tests.calls import Api
from tests.differential.pair import PairProvider, assert_same, normalise
from tests.differential.realm import ROOT
from tests.differential.side import delete_op, put_op, range_op
from tests.differential.steps import example_settings
from tests.seeds import rounds
from tests.servers import start_etcd, start_in_process, start_proxy_and_gateway

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.rounds]

EXAMPLES = rounds(100)

ANONYMOUS, CALLERS = 0, 4
"""Callers are numbered: the anonymous one, then clients that each use their latest token."""


@dataclass(frozen=True)
class Call:
    """A request of a client."""

    caller: int
    request: Message

    def __repr__(self) -> str:
        text = str(self.request).replace("\n", " ")
        return f"{self.caller}: {type(self.request).__name__}({text})"


@dataclass(frozen=True)
class LogIn:
    """A client logs in. If that fails it keeps its previous token."""

    caller: int
    name: str
    password: str


users = st.sampled_from(("alice", "alice", "bob", "bob", "absent", ROOT))
roles = st.sampled_from(("r", "r", "s", "absent", ROOT))
passwords = st.sampled_from(("1", "2"))
keys = st.sampled_from((b"a", b"b", b"c", b"d"))
spans = st.sampled_from(((b"a", b""), (b"b", b""), (b"a", b"c"), (b"b", b"d"), (b"c", b"e"), (b"d", b"")))
"""The requested ranges. W27: 3.5.1 mishandles open-ended ranges."""
granted_ranges = st.sampled_from(((b"a", b""), (b"b", b"c"), (b"c", b"\0"), (b"aa", b"b")))
"""One range per key: with several, etcd stores a duplicate when one is granted again."""
flags = st.booleans()

operations = st.one_of(
    st.builds(lambda span: range_op(*span), spans),
    st.builds(lambda key, prev: put_op(key, b"in txn", prev_kv=prev), keys, flags),
    st.builds(lambda span, prev: delete_op(*span, prev_kv=prev), spans, flags),
)


def _txn(key: bytes, success: list[Any], failure: list[Any]) -> TxnRequest:
    # each key is written once: the rules for that are another test's
    written = {op.request_put.key for op in success if op.HasField("request_put")}
    if len(written) < sum(op.HasField("request_put") for op in success) or any(
        op.HasField("request_delete_range") for op in success if written
    ):
        success = success[:1]
    exists = Compare(key=key, target=Compare.VERSION, result=Compare.GREATER, version=0)
    return TxnRequest(compare=[exists], success=success, failure=failure[:1])


key_requests = st.one_of(
    st.builds(
        lambda span, serializable: RangeRequest(key=span[0], range_end=span[1], serializable=serializable), spans, flags
    ),
    st.builds(
        lambda span, serializable: RangeRequest(key=span[0], range_end=span[1], serializable=serializable), spans, flags
    ),
    st.builds(lambda key, prev: PutRequest(key=key, value=b"put", prev_kv=prev), keys, flags),
    st.builds(lambda span, prev: DeleteRangeRequest(key=span[0], range_end=span[1], prev_kv=prev), spans, flags),
    st.builds(_txn, keys, st.lists(operations, max_size=2), st.lists(operations, max_size=2)),
)
permissions = st.builds(
    lambda kind, span: Permission(permType=kind, key=span[0], range_end=span[1]),
    st.sampled_from((0, 1, 2)),
    granted_ranges,
)
changes = st.one_of(
    st.builds(AuthRoleGrantPermissionRequest, name=roles, perm=permissions),
    st.builds(AuthRoleGrantPermissionRequest, name=roles, perm=permissions),
    st.builds(
        lambda role, span: AuthRoleRevokePermissionRequest(role=role, key=span[0], range_end=span[1]),
        roles,
        granted_ranges,
    ),
    st.builds(AuthUserGrantRoleRequest, user=users, role=roles),
    st.builds(AuthUserGrantRoleRequest, user=users, role=roles),
    st.builds(AuthUserRevokeRoleRequest, name=users, role=roles),
    st.builds(AuthUserAddRequest, name=users, password=passwords),
    st.builds(lambda name: AuthUserAddRequest(name=name, options=UserAddOptions(no_password=True)), users),
    st.builds(AuthUserDeleteRequest, name=users),
    st.builds(AuthUserChangePasswordRequest, name=users, password=passwords),
    st.builds(AuthRoleAddRequest, name=roles),
    st.builds(AuthRoleDeleteRequest, role=roles),
    st.just(AuthEnableRequest()),
    st.just(AuthDisableRequest()),
)
queries = st.one_of(
    st.builds(AuthUserGetRequest, name=users),
    st.builds(AuthRoleGetRequest, role=roles.filter(lambda role: role != ROOT)),  # it shows more there (A45)
    st.just(AuthUserListRequest()),
    st.just(AuthRoleListRequest()),
)
callers = st.integers(ANONYMOUS, CALLERS - 1)
AS_ROOT = CALLERS
"""A caller that logs in as root before each call."""
steps: st.SearchStrategy[Call | LogIn] = st.one_of(
    st.builds(Call, callers, key_requests),
    st.builds(Call, callers, key_requests),
    st.builds(Call, callers, key_requests),
    st.builds(Call, st.just(AS_ROOT), changes),
    st.builds(Call, st.just(AS_ROOT), changes),
    st.builds(Call, callers, changes),
    st.builds(Call, callers, queries),
    st.builds(LogIn, st.integers(1, CALLERS - 1), users, passwords),
    st.builds(LogIn, st.integers(1, CALLERS - 1), users, passwords),
)

SETUP_REQUESTS = (
    AuthUserAddRequest(name=ROOT, password=ROOT),
    AuthUserGrantRoleRequest(user=ROOT, role=ROOT),
    AuthRoleAddRequest(name="r"),
    AuthRoleAddRequest(name="s"),
    AuthUserAddRequest(name="alice", password="1"),
    AuthUserAddRequest(name="bob", password="1"),
    AuthUserGrantRoleRequest(user="alice", role="r"),
    AuthUserGrantRoleRequest(user="bob", role="s"),
    AuthRoleGrantPermissionRequest(name="r", perm=Permission(permType=2, key=b"a")),
    AuthEnableRequest(),
)


class AuthPair:
    """The two servers, and the tokens that clients have at each."""

    def __init__(self, subject: Sequence[str], etcd: Sequence[str]) -> None:
        self._apis = [Api(addresses[0]) for addresses in (subject, etcd)]
        self._tokens: dict[int, tuple[str, str]] = {}
        self._is_auth_enabled = False

    def close(self) -> None:
        for api in self._apis:
            api.close()

    def run(self, sequence: Sequence[Call | LogIn]) -> None:
        for request in SETUP_REQUESTS:
            self._call_both(ANONYMOUS, request)
        for caller, name in enumerate(("alice", "bob"), 1):
            self._log_in(caller, name, "1")
        for step in sequence:
            if isinstance(step, LogIn):
                self._log_in(step.caller, step.name, step.password)
            else:
                self._call(step)
        self._clean_up()

    def _call(self, step: Call) -> None:
        request = step.request
        name = getattr(request, "name", "") or getattr(request, "user", "")
        if name == ROOT and not isinstance(request, AuthUserGetRequest) and not self._is_auth_enabled:
            return  # the clean-up needs root
        if name == ROOT and isinstance(request, AuthUserChangePasswordRequest):
            return
        if step.caller == AS_ROOT:
            self._log_in(AS_ROOT, ROOT, ROOT)
        self._call_both(step.caller, request)

    def _log_in(self, caller: int, name: str, password: str) -> None:
        request = AuthenticateRequest(name=name, password=password)
        outcomes = [api.outcome(request) for api in self._apis]
        if any(isinstance(outcome, Status) for outcome in outcomes):
            assert_same(request, *outcomes)
        else:
            self._tokens[caller] = (outcomes[0].token, outcomes[1].token)

    def _call_both(self, caller: int, request: Message) -> Any:
        outcomes = []
        for side, api in enumerate(self._apis):
            # X25: no token is sent while authentication is disabled
            metadata = (
                [("token", self._tokens[caller][side])] if caller in self._tokens and self._is_auth_enabled else []
            )
            outcome = api.outcome(request, metadata=metadata)
            if not isinstance(outcome, Status):
                normalise(request, outcome)
            outcomes.append(outcome)
        assert_same(request, *outcomes)
        if not isinstance(outcomes[0], Status) and isinstance(request, AuthEnableRequest | AuthDisableRequest):
            self._is_auth_enabled = isinstance(request, AuthEnableRequest)
        return outcomes[0]

    def _clean_up(self) -> None:
        """Disables authentication and deletes everything that the example created."""
        if self._is_auth_enabled:
            self._log_in(AS_ROOT, ROOT, ROOT)
            self._call_both(AS_ROOT, AuthStatusRequest())
            self._call_both(AS_ROOT, AuthDisableRequest())
        self._tokens.clear()
        self._call_both(ANONYMOUS, AuthStatusRequest())
        for name in self._call_both(ANONYMOUS, AuthUserListRequest()).users:
            self._call_both(ANONYMOUS, AuthUserGetRequest(name=name))
            self._call_both(ANONYMOUS, AuthUserDeleteRequest(name=name))
        for role in self._call_both(ANONYMOUS, AuthRoleListRequest()).roles:
            if role != ROOT:
                self._call_both(ANONYMOUS, AuthRoleGetRequest(role=role))
            self._call_both(ANONYMOUS, AuthRoleDeleteRequest(role=role))
        self._call_both(ANONYMOUS, RangeRequest(key=b"a", range_end=b"z"))
        self._call_both(ANONYMOUS, DeleteRangeRequest(key=b"a", range_end=b"z"))


@contextlib.contextmanager
def single_kvorum() -> Iterator[Sequence[str]]:
    with start_in_process() as server:
        yield [server.address]


@contextlib.contextmanager
def proxied_kvorum() -> Iterator[Sequence[str]]:
    with start_in_process() as server, start_proxy_and_gateway(server) as proxy:
        yield [proxy.address]


@contextlib.contextmanager
def single_etcd() -> Iterator[Sequence[str]]:
    with start_etcd() as server:
        yield [server.address]


@pytest.fixture(scope="module")
def auth_pairs() -> Iterator[PairProvider[AuthPair]]:
    pairs = PairProvider(single_kvorum, single_etcd, AuthPair)
    yield pairs
    pairs.close()


@pytest.fixture(scope="module")
def proxied_auth_pairs() -> Iterator[PairProvider[AuthPair]]:
    pairs = PairProvider(proxied_kvorum, single_etcd, AuthPair)
    yield pairs
    pairs.close()


sequences = st.lists(steps, min_size=10, max_size=50)


@example_settings(EXAMPLES)
@given(sequence=sequences)
def test_random_requests_by_several_users_match_etcd(
    auth_pairs: PairProvider[AuthPair], sequence: list[Call | LogIn]
) -> None:
    with auth_pairs.example() as pair:
        pair.run(sequence)


@pytest.mark.full
@example_settings(EXAMPLES // 3)
@given(sequence=sequences)
def test_random_requests_by_several_users_through_gateway_and_proxy_match_etcd(
    proxied_auth_pairs: PairProvider[AuthPair], sequence: list[Call | LogIn]
) -> None:
    with proxied_auth_pairs.example() as pair:
        pair.run(sequence)
