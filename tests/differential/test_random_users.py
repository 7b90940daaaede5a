"""Random calls of several users at kvorum and the reference, side by side: also behind a gateway and a proxy.

`KVORUM_DIFFERENTIAL_USERS_EXAMPLES=N` sets how many sequences are run, of some 30 steps each.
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
from tests.differential.pair import Pairs, compare, normalise
from tests.differential.realm import ROOT
from tests.differential.side import delete_op, put_op, range_op
from tests.differential.test_random import many
from tests.seeds import rounds
from tests.servers import start_behind, start_kvorum, start_reference

EXAMPLES = rounds(100, "KVORUM_DIFFERENTIAL_USERS_EXAMPLES")

NOBODY, CALLERS = 0, 4
"""Whoever calls is a number: that of nobody, or of a client that keeps the token it got last."""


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
    """A client gets a token, or keeps the one that it has."""

    caller: int
    name: str
    password: str


users = st.sampled_from(("alice", "alice", "bob", "bob", "absent", ROOT))
roles = st.sampled_from(("r", "r", "s", "absent", ROOT))
passwords = st.sampled_from(("1", "2"))
keys = st.sampled_from((b"a", b"b", b"c", b"d"))
spans = st.sampled_from(((b"a", b""), (b"b", b""), (b"a", b"c"), (b"b", b"d"), (b"c", b"e"), (b"d", b"")))
"""What is asked for. W27: 3.5.1 is wrong about ranges without an end."""
granted = st.sampled_from(((b"a", b""), (b"b", b"c"), (b"c", b"\0"), (b"aa", b"b")))
"""One range for each key: the reference keeps another one twice when it is granted again."""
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


about_keys = st.one_of(
    st.builds(lambda span, own: RangeRequest(key=span[0], range_end=span[1], serializable=own), spans, flags),
    st.builds(lambda span, own: RangeRequest(key=span[0], range_end=span[1], serializable=own), spans, flags),
    st.builds(lambda key, prev: PutRequest(key=key, value=b"put", prev_kv=prev), keys, flags),
    st.builds(lambda span, prev: DeleteRangeRequest(key=span[0], range_end=span[1], prev_kv=prev), spans, flags),
    st.builds(_txn, keys, st.lists(operations, max_size=2), st.lists(operations, max_size=2)),
)
permissions = st.builds(
    lambda kind, span: Permission(permType=kind, key=span[0], range_end=span[1]), st.sampled_from((0, 1, 2)), granted
)
changes = st.one_of(
    st.builds(AuthRoleGrantPermissionRequest, name=roles, perm=permissions),
    st.builds(AuthRoleGrantPermissionRequest, name=roles, perm=permissions),
    st.builds(
        lambda role, span: AuthRoleRevokePermissionRequest(role=role, key=span[0], range_end=span[1]), roles, granted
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
questions = st.one_of(
    st.builds(AuthUserGetRequest, name=users),
    st.builds(AuthRoleGetRequest, role=roles.filter(lambda role: role != ROOT)),  # it shows more there (A45)
    st.just(AuthUserListRequest()),
    st.just(AuthRoleListRequest()),
)
callers = st.integers(NOBODY, CALLERS - 1)
AS_ROOT = CALLERS
"""Who has logged in as root just before."""
steps: st.SearchStrategy[Call | LogIn] = st.one_of(
    st.builds(Call, callers, about_keys),
    st.builds(Call, callers, about_keys),
    st.builds(Call, callers, about_keys),
    st.builds(Call, st.just(AS_ROOT), changes),
    st.builds(Call, st.just(AS_ROOT), changes),
    st.builds(Call, callers, changes),
    st.builds(Call, callers, questions),
    st.builds(LogIn, st.integers(1, CALLERS - 1), users, passwords),
    st.builds(LogIn, st.integers(1, CALLERS - 1), users, passwords),
)

BEGINNING = (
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


class Courts:
    """The two servers, and the tokens that clients have at each."""

    def __init__(self, subject: Sequence[str], reference: Sequence[str]) -> None:
        self._apis = [Api(addresses[0]) for addresses in (subject, reference)]
        self._tokens: dict[int, tuple[str, str]] = {}
        self._is_on = False

    def close(self) -> None:
        for api in self._apis:
            api.close()

    def run(self, sequence: Sequence[Call | LogIn]) -> None:
        """One example."""
        for request in BEGINNING:
            self._both(NOBODY, request)
        for caller, name in enumerate(("alice", "bob"), 1):
            self._log_in(caller, name, "1")
        for step in sequence:
            if isinstance(step, LogIn):
                self._log_in(step.caller, step.name, step.password)
            else:
                self._call(step)
        self._end()

    def _call(self, step: Call) -> None:
        request = step.request
        name = getattr(request, "name", "") or getattr(request, "user", "")
        if name == ROOT and not isinstance(request, AuthUserGetRequest) and not self._is_on:
            return  # without root nobody could end the example
        if name == ROOT and isinstance(request, AuthUserChangePasswordRequest):
            return
        if step.caller == AS_ROOT:
            self._log_in(AS_ROOT, ROOT, ROOT)
        self._both(step.caller, request)

    def _log_in(self, caller: int, name: str, password: str) -> None:
        request = AuthenticateRequest(name=name, password=password)
        found = [api.outcome(request) for api in self._apis]
        if any(isinstance(outcome, Status) for outcome in found):
            compare(request, *found)
        else:
            self._tokens[caller] = (found[0].token, found[1].token)

    def _both(self, caller: int, request: Message) -> Any:
        outcomes = []
        for side, api in enumerate(self._apis):
            # X25: while users are off nobody shows a token
            shown = [("token", self._tokens[caller][side])] if caller in self._tokens and self._is_on else []
            outcome = api.outcome(request, metadata=shown)
            if not isinstance(outcome, Status):
                normalise(request, outcome)
            outcomes.append(outcome)
        compare(request, *outcomes)
        if not isinstance(outcomes[0], Status) and isinstance(request, AuthEnableRequest | AuthDisableRequest):
            self._is_on = isinstance(request, AuthEnableRequest)
        return outcomes[0]

    def _end(self) -> None:
        """Users are off, and nothing is left of the example."""
        if self._is_on:
            self._log_in(AS_ROOT, ROOT, ROOT)
            self._both(AS_ROOT, AuthStatusRequest())
            self._both(AS_ROOT, AuthDisableRequest())
        self._tokens.clear()
        self._both(NOBODY, AuthStatusRequest())
        for name in self._both(NOBODY, AuthUserListRequest()).users:
            self._both(NOBODY, AuthUserGetRequest(name=name))
            self._both(NOBODY, AuthUserDeleteRequest(name=name))
        for role in self._both(NOBODY, AuthRoleListRequest()).roles:
            if role != ROOT:
                self._both(NOBODY, AuthRoleGetRequest(role=role))
            self._both(NOBODY, AuthRoleDeleteRequest(role=role))
        self._both(NOBODY, RangeRequest(key=b"a", range_end=b"z"))
        self._both(NOBODY, DeleteRangeRequest(key=b"a", range_end=b"z"))


@contextlib.contextmanager
def one_kvorum() -> Iterator[Sequence[str]]:
    with start_kvorum() as server:
        yield [server.address]


@contextlib.contextmanager
def one_kvorum_behind_a_proxy() -> Iterator[Sequence[str]]:
    with start_kvorum() as server, start_behind(server) as proxy:
        yield [proxy.address]


@contextlib.contextmanager
def one_reference() -> Iterator[Sequence[str]]:
    with start_reference() as server:
        yield [server.address]


@pytest.fixture(scope="module")
def courts() -> Iterator[Pairs[Courts]]:
    pairs = Pairs(one_kvorum, one_reference, Courts)
    yield pairs
    pairs.close()


@pytest.fixture(scope="module")
def courts_behind_a_proxy() -> Iterator[Pairs[Courts]]:
    pairs = Pairs(one_kvorum_behind_a_proxy, one_reference, Courts)
    yield pairs
    pairs.close()


sequences = st.lists(steps, min_size=10, max_size=50)


@many(EXAMPLES)
@given(sequence=sequences)
def test_every_user_is_answered_as_by_the_reference(courts: Pairs[Courts], sequence: list[Call | LogIn]) -> None:
    with courts.example() as pair:
        pair.run(sequence)


@pytest.mark.full
@many(EXAMPLES // 3)
@given(sequence=sequences)
def test_a_gateway_and_a_proxy_change_nothing_for_users(
    courts_behind_a_proxy: Pairs[Courts], sequence: list[Call | LogIn]
) -> None:
    with courts_behind_a_proxy.example() as pair:
        pair.run(sequence)
