"""How the front identifies the caller, and the Auth service."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
from google.protobuf.message import Message

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.protocol.keyspaces import path_prefix
from kvorum.base.wire.peer import Peer
from kvorum.errors import Status
from kvorum.node.front.dispatch.notices import Access
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import MAX_CACHED_METADATA, Limits, Member
from kvorum.node.front.services import auth, cluster, kv, lease
from kvorum.node.front.services.lock_attempts import LockAttempts
from kvorum.node.links.frames import HEADER_BYTES, Kind
from kvorum.node.links.requests import (
    ACCESS_SEQUENCE,
    MAX_NAME_BYTES,
    MORE,
    READ,
    RECORD,
    REPLY,
    AuthMethod,
    Op,
    iter_batches,
    pack_rejected_user,
    pack_user,
)
from kvorum.pb import rpc_pb2 as rpc
from tests.fakes import Head, Responses, Stream
from tests.node.front.calls import make_calls

ANN = pack_user("ann", 3, AuthMethod.LOGIN)


class Tokens:
    """Knows one token; the test resolves the lookups of any other."""

    def __init__(self) -> None:
        self.epoch = 0
        self.lookups: dict[str, Callable[[bytes | Status], None]] = {}

    def cached_user(self, token: str) -> bytes | None:
        return ANN if token == "hers" else None

    def resolve(self, token: str, on_done: Callable[[bytes | Status], None], is_release: bool = False) -> None:
        self.lookups[token], self.was_release = on_done, is_release


class Passwords:
    max_cost = 16

    def hash(self, password: str, on_done: Callable[[str | Status], None]) -> None:
        on_done(f"hash of {password}")


class ClientSink(Responses):
    """A connection with a client's certificate."""

    def __init__(self, common_name: str | None = None) -> None:
        super().__init__()
        self.peer = Peer("", common_name, is_grpc=True)


class Front:
    path_prefix = ""

    def __init__(self) -> None:
        self.sent: list[tuple[int, int, bytes]] = []
        self.calls = make_calls(send=lambda process, kind, payload: self.sent.append((process, kind, payload)))
        self.tokens = Tokens()
        self.member = Member(1, 2, Limits(1_572_864, 128, 2, 7.0), KeyspaceCalls(self.calls), term=2, leader=1)
        self.calls.notices.on_access = lambda access: setattr(self.member.calls, "auth_enabled", access.auth_enabled)
        self.member.tokens = self.tokens
        self.sink = ClientSink()
        self.unary = {
            **kv.unary_handlers(self.member, lambda: LockAttempts(self.member, Mock(), Mock(), float)),
            **auth.unary_handlers(self.member, Passwords()),
            **cluster.unary_handlers(self.member, max_learners=1, unix_s=lambda: 0.0),
        }

    def set_auth_enabled(self, on: bool) -> None:
        """Delivers apply's notification that auth is enabled or disabled."""
        self.calls.on_replies(bytes(HEADER_BYTES) + REPLY.pack(ACCESS_SEQUENCE, 2, MORE) + bytes((on, 0)))

    def call(self, path: str, request: Message, **metadata: str) -> None:
        head = Head({name: (value,) for name, value in metadata.items()})
        head.path = self.path_prefix + path
        self.unary[path](self.sink(5), head, request.SerializeToString())

    def take(self) -> tuple[int, bytes, bytes]:
        """Op, user and body of the one request that was sent."""
        ((_, kind, payload),) = self.sent
        self.sent.clear()
        if kind == Kind.READS:
            length, op, _, user_bytes, _ = READ.unpack_from(payload)
            at = READ.size
        else:
            (batch,) = iter_batches(payload)
            length, op, _, user_bytes = RECORD.unpack_from(payload, batch.records_at)
            at = batch.records_at + RECORD.size
        return op, payload[at : at + user_bytes], payload[at + user_bytes : at + length]

    def reply(self, code: int = 0, text: str = "") -> None:
        """Delivers apply's reply to the last request."""
        *_, sequence = self.calls.table
        self.calls.on_replies(bytes(HEADER_BYTES) + REPLY.pack(sequence, len(text), code) + text.encode())


@pytest.fixture
def front() -> Front:
    front = Front()
    front.set_auth_enabled(True)
    return front


def test_auth_change_notification_overrides_serving_message_in_any_order() -> None:
    """The two messages arrive on separate links."""
    front = Front()
    front.calls.notices.on_serving(Access(True, 0))
    assert front.member.calls.auth_enabled
    front = Front()
    front.set_auth_enabled(False)
    front.calls.notices.on_serving(Access(True, 0))
    assert not front.member.calls.auth_enabled, "A18: otherwise an irrelevant token would be rejected"


PUT = rpc.PutRequest(key=b"a")


@pytest.mark.parametrize(
    ("metadata", "user"),
    [
        ({}, b""),
        ({"token": "hers"}, ANN),
        ({"authorization": "hers"}, ANN),
        ({"authorization": "Bearer hers"}, ANN),
        ({"token": "hers", "authorization": "x"}, ANN),
    ],
)
def test_a15_token_is_read_from_token_or_authorization_metadata(
    front: Front, metadata: dict[str, str], user: bytes
) -> None:
    front.call(methods.PUT, PUT, **metadata)
    assert front.take() == (Op.PUT, user, PUT.SerializeToString())
    front.call(methods.RANGE, rpc.RangeRequest(key=b"a"), **metadata)
    assert front.take()[:2] == (Op.RANGE, user)


def test_a18_tokens_are_ignored_while_auth_is_disabled(front: Front) -> None:
    front.set_auth_enabled(False)
    front.call(methods.PUT, PUT, token="unknown")
    assert front.take()[1] == b""
    assert not front.tokens.lookups


def test_call_waits_for_token_lookup(front: Front) -> None:
    front.call(methods.PUT, PUT, token="new")
    assert not front.sent
    front.tokens.lookups["new"](ANN)
    assert front.take()[:2] == (Op.PUT, ANN)
    front.call(methods.PUT, PUT, token="new")
    front.tokens.lookups["new"](errors.INVALID_AUTH_TOKEN)
    assert not front.sent, "a write with an invalid token is not proposed"
    assert front.sink.take() == [(5, *errors.INVALID_AUTH_TOKEN)]
    front.call(methods.RANGE, rpc.RangeRequest(), token="new")
    front.tokens.lookups["new"](errors.INVALID_AUTH_TOKEN)
    assert front.take()[1] == pack_rejected_user(*errors.INVALID_AUTH_TOKEN), "apply validates the fields first (A59)"


@pytest.mark.parametrize("prefix", ["", path_prefix(7, 1)])
@pytest.mark.parametrize(("range_end", "is_release"), [(b"", True), (b"b", False)])
def test_only_a_release_outlasts_its_client_during_token_lookup(
    front: Front, prefix: str, range_end: bytes, is_release: bool
) -> None:
    front.path_prefix = prefix
    front.call(methods.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"a", range_end=range_end), token="new")
    front.sink.close()
    front.tokens.lookups["new"](ANN)
    assert front.tokens.was_release == bool(front.sent) == is_release


def test_call_is_dropped_if_client_disconnects_during_token_lookup(front: Front) -> None:
    front.call(methods.PUT, PUT, token="new")
    front.sink.close()
    front.tokens.lookups["new"](ANN)
    assert not front.sent


def test_a55_certificate_common_name_identifies_user(front: Front) -> None:
    front.sink = ClientSink("cert")
    front.call(methods.PUT, PUT)
    assert front.take()[1] == b""
    front.member.client_cert_auth = True
    front.call(methods.PUT, PUT)
    assert front.take()[1] == pack_user("cert", 0, AuthMethod.CERTIFICATE)
    front.call(methods.PUT, PUT, token="hers")
    assert front.take()[1] == ANN, "a token wins"
    front.sink = ClientSink("x" * (MAX_NAME_BYTES + 1))
    front.call(methods.PUT, PUT)
    assert front.take()[1] == b""


def test_each_keep_alive_is_authenticated_with_stream_token(front: Front) -> None:
    front.calls.leader_reads.on_leader(1)
    stream: Any = lease.KeepAliveStream.opener(front.member)(Stream(), Head({"token": ("new",)}))
    for _ in range(2):
        stream.on_message(rpc.LeaseKeepAliveRequest(ID=7).SerializeToString())
        front.tokens.lookups.pop("new")(ANN)
        assert front.take()[:2] == (Op.LEASE_KEEP_ALIVE, ANN)


def test_a32_member_change_is_proposed_only_after_root_check(front: Front) -> None:
    remove = rpc.MemberRemoveRequest(ID=7)
    front.call("/etcdserverpb.Cluster/MemberRemove", remove, token="hers")
    assert front.take() == (Op.IS_ROOT, ANN, b"")
    front.reply(*errors.PERMISSION_DENIED)
    assert front.sink.take() == [(5, *errors.PERMISSION_DENIED)]
    front.call("/etcdserverpb.Cluster/MemberRemove", remove, token="hers")
    front.sent.clear()
    front.reply()
    assert front.take()[:2] == (Op.MEMBER_REMOVE, b"")


def test_a51_password_is_hashed_after_root_check_and_before_proposal(front: Front) -> None:
    for path, request in (
        ("/etcdserverpb.Auth/UserAdd", rpc.AuthUserAddRequest(name="bob", password="his", hashedPassword="x")),
        ("/etcdserverpb.Auth/UserChangePassword", rpc.AuthUserChangePasswordRequest(name="bob", password="his")),
    ):
        front.call(path, request, token="hers")
        assert front.take() == (Op.IS_ROOT, ANN, b"")
        front.reply()
        _, user, body = front.take()
        logged = type(request).FromString(body)
        assert user == ANN
        assert (logged.name, logged.password) == ("bob", "")
        assert logged.hashedPassword == b64encode(b"hash of his").decode()


def test_a52_a53_a54_request_without_plaintext_password_is_proposed_unchanged(front: Front) -> None:
    for path, request in (
        ("/etcdserverpb.Auth/UserAdd", rpc.AuthUserAddRequest(name="c", options={"no_password": True})),
        ("/etcdserverpb.Auth/UserChangePassword", rpc.AuthUserChangePasswordRequest(name="c", hashedPassword="eA==")),
        ("/etcdserverpb.Auth/UserChangePassword", rpc.AuthUserChangePasswordRequest(name="c")),
        ("/etcdserverpb.Auth/RoleAdd", rpc.AuthRoleAddRequest(name="r")),
    ):
        front.call(path, request)
        assert front.take()[2] == request.SerializeToString()


def test_oversized_user_name_is_rejected(front: Front) -> None:
    front.call("/etcdserverpb.Auth/UserAdd", rpc.AuthUserAddRequest(name="ä" * MAX_NAME_BYTES))
    assert front.sink.take() == [(5, *errors.REQUEST_TOO_LARGE)]


def test_a15_cached_caller_is_still_counted_and_checked_for_leader_and_token(front: Front) -> None:
    """Calls with the same metadata reuse the caller's identity."""
    head = Head({"token": ("hers",), "client-api-version": ("3.7",), "hasleader": ("true",)})
    body = rpc.PutRequest(key=b"k").SerializeToString()
    put = front.unary[methods.PUT]
    for _ in range(3):
        put(front.sink(5), head, body)
        assert front.take() == (Op.PUT, ANN, body)
    assert front.member.requests_by_version == {("3.7", "unary"): 3}
    front.member.leader = 0
    put(front.sink(5), head, body)
    assert front.sink.take() == [(5, *errors.NO_LEADER)]
    front.member.leader = 1
    front.tokens.cached_user = lambda _text: None  # type: ignore[method-assign]
    front.tokens.epoch += 1
    put(front.sink(5), head, body)
    front.tokens.lookups.pop("hers")(errors.INVALID_AUTH_TOKEN)
    assert front.sink.take() == [(5, *errors.INVALID_AUTH_TOKEN)] and not front.sent


def test_caller_cache_distinguishes_certificate_users_with_equal_metadata(front: Front) -> None:
    front.member.client_cert_auth = True
    head = Head({})
    for name in ("ann", "bob", None) * 2:
        front.unary[methods.PUT](ClientSink(name)(5), head, PUT.SerializeToString())
        assert front.take()[1] == (pack_user(name, 0, AuthMethod.CERTIFICATE) if name else b"")


def test_guarded_put_txn_carries_user_and_obeys_txn_limits(front: Front) -> None:
    request = rpc.TxnRequest(
        compare=[rpc.Compare(target=rpc.Compare.MOD, key=b"k", mod_revision=3)],
        success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"k", value=b"v" * 100))],
    )
    front.call(methods.TXN, request, token="hers")
    assert front.take() == (Op.TXN, ANN, request.SerializeToString())
    limits = front.member.limits
    for size_bytes, operations, error in ((100, 1, errors.REQUEST_TOO_LARGE), (1000, 0, errors.TOO_MANY_OPS)):
        limits.max_request_bytes, limits.max_txn_ops = size_bytes, operations
        front.call(methods.TXN, request, token="hers")
        assert front.sink.take() == [(5, *error)] and not front.sent


def test_caller_metadata_cache_is_bounded(front: Front) -> None:
    for _ in range(MAX_CACHED_METADATA + 10):
        front.call(methods.PUT, rpc.PutRequest(key=b"k"), token="hers")
    assert len(front.member.metadata_cache) == 10


@pytest.mark.parametrize("name", [None, "ann"])
def test_a15_call_is_retried_with_user_if_front_learns_late_that_auth_is_enabled(name: str | None) -> None:
    """This member lagged behind: the others enabled auth long ago, and issued the token."""
    front = Front()
    front.sink.peer = Peer("", name, is_grpc=True)
    front.member.client_cert_auth = name is not None
    metadata = {} if name else {"token": "hers"}
    for path, request, op in ((methods.PUT, PUT, Op.PUT), (methods.RANGE, rpc.RangeRequest(key=b"a"), Op.RANGE)):
        front.set_auth_enabled(False)
        front.call(path, request, **metadata)
        assert front.take()[:2] == (op, b"")
        front.reply(*errors.USER_EMPTY)
        assert front.sink.take() == [(5, *errors.USER_EMPTY)], "no retry while auth appears disabled"
        front.call(path, request, **metadata)
        front.take()
        front.set_auth_enabled(True)
        front.reply(*errors.USER_EMPTY)
        retried = front.take()
        assert retried[0] == op and b"ann" in retried[1]
        assert not front.sink.take()
        front.reply(*errors.PERMISSION_DENIED)
        assert front.sink.take() == [(5, *errors.PERMISSION_DENIED)]


def test_a36_root_check_is_made_even_if_front_believes_auth_is_disabled() -> None:
    front = Front()
    front.call("/etcdserverpb.Cluster/MemberRemove", rpc.MemberRemoveRequest(ID=1))
    assert front.take() == (Op.IS_ROOT, b"", b"")
    front.reply(*errors.USER_EMPTY)
    assert front.sink.take() == [(5, *errors.USER_EMPTY)] and not front.sent


def test_a52_hashed_password_with_excessive_bcrypt_cost_is_rejected(front: Front) -> None:
    """Any login attempt as that user would keep a core busy for hours."""
    for cost, is_rejected in ((16, False), (17, True), (31, True)):
        hashed = b64encode(b"$2a$%d$" % cost + b"h" * 53).decode()
        request = rpc.AuthUserChangePasswordRequest(name="c", hashedPassword=hashed)
        front.call("/etcdserverpb.Auth/UserChangePassword", request, token="hers")
        if is_rejected:
            text = f"auth: hashedPassword has cost {cost}, above the maximum of 16"
            assert front.sink.take() == [(5, errors.Code.INVALID_ARGUMENT, text)] and not front.sent
        else:
            assert front.take() == (Op.USER_CHANGE_PASSWORD, ANN, request.SerializeToString())
