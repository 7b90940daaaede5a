"""Who calls, as the front finds it out, and the service that changes users and roles."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable
from typing import Any

import pytest
from google.protobuf.message import Message

from kvorum import errors, methods
from kvorum.errors import Status
from kvorum.node.front.member import MAX_CACHED_METADATA, Limits, Member
from kvorum.node.front.services import auth, cluster, kv, lease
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
from tests.fakes import Head, Sink, Stream
from tests.node.front.calls import make_calls

ANN = pack_user("ann", 3, AuthMethod.LOGIN)


class Tokens:
    """One token is known, whatever else is asked for is the test's to answer."""

    def __init__(self) -> None:
        self.epoch = 0
        self.asked: dict[str, Callable[[bytes | Status], None]] = {}

    def cached_user(self, token: str) -> bytes | None:
        return ANN if token == "hers" else None

    def resolve(self, token: str, on_done: Callable[[bytes | Status], None]) -> None:
        self.asked[token] = on_done


class Passwords:
    max_cost = 16

    def hash(self, password: str, on_done: Callable[[str | Status], None]) -> None:
        on_done(f"hash of {password}")


class ClientSink(Sink):
    """A connection with a client's certificate."""

    def __init__(self, peer_common_name: str | None = None) -> None:
        super().__init__()
        self.peer_common_name = peer_common_name
        self.gone: Callable[[], None] | None = None

    def on_abandon(self, _token: int, on_cancel: Callable[[], None]) -> None:
        self.gone = on_cancel


class Front:
    def __init__(self) -> None:
        self.sent: list[tuple[int, int, bytes]] = []
        self.calls = make_calls(send=lambda process, kind, payload: self.sent.append((process, kind, payload)))
        self.tokens = Tokens()
        self.member = Member(1, 2, Limits(1_572_864, 128, 2, 7.0), self.calls, term=2, leader=1)
        self.member.tokens = self.tokens
        self.sink = ClientSink()
        self.unary = {
            **kv.unary_handlers(self.member),
            **auth.unary_handlers(self.member, Passwords()),
            **cluster.unary_handlers(self.member, max_learners=1, unix_s=lambda: 0.0),
        }

    def turn_users(self, on: bool) -> None:
        """Apply says so."""
        self.calls.on_replies(bytes(HEADER_BYTES) + REPLY.pack(ACCESS_SEQUENCE, 2, MORE) + bytes((on, 0)))

    def call(self, path: str, request: Message, **metadata: str) -> None:
        head = Head({name: (value,) for name, value in metadata.items()})
        self.unary[path](self.sink, 5, head, request.SerializeToString())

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

    def answer(self, code: int = 0, text: str = "") -> None:
        """Apply answers what was asked last."""
        *_, sequence = self.calls._in_flight
        self.calls.on_replies(bytes(HEADER_BYTES) + REPLY.pack(sequence, len(text), code) + text.encode())


@pytest.fixture
def front() -> Front:
    front = Front()
    front.turn_users(True)
    return front


def test_what_apply_told_of_users_is_newer_than_what_it_said_when_it_began_to_serve() -> None:
    """The two come on links of their own, in any order."""
    front = Front()
    front.calls.on_serving(True)
    assert front.calls.auth_enabled
    front = Front()
    front.turn_users(False)
    front.calls.on_serving(True)
    assert not front.calls.auth_enabled, "A18: a token would be refused that means nothing"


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
def test_a15_where_the_token_stands(front: Front, metadata: dict[str, str], user: bytes) -> None:
    front.call(methods.PUT, PUT, **metadata)
    assert front.take() == (Op.PUT, user, PUT.SerializeToString())
    front.call(methods.RANGE, rpc.RangeRequest(key=b"a"), **metadata)
    assert front.take()[:2] == (Op.RANGE, user)


def test_a18_while_users_are_off_nobody_looks_at_tokens(front: Front) -> None:
    front.turn_users(False)
    front.call(methods.PUT, PUT, token="unknown")
    assert front.take()[1] == b""
    assert not front.tokens.asked


def test_a_call_waits_until_it_is_known_whose_token_it_has(front: Front) -> None:
    front.call(methods.PUT, PUT, token="new")
    assert not front.sent
    front.tokens.asked["new"](ANN)
    assert front.take()[:2] == (Op.PUT, ANN)
    front.call(methods.PUT, PUT, token="new")
    front.tokens.asked["new"](errors.INVALID_AUTH_TOKEN)
    assert not front.sent, "nobody logs what will be refused"
    assert front.sink.take() == [(5, *errors.INVALID_AUTH_TOKEN)]
    front.call(methods.RANGE, rpc.RangeRequest(), token="new")
    front.tokens.asked["new"](errors.INVALID_AUTH_TOKEN)
    assert front.take()[1] == pack_rejected_user(*errors.INVALID_AUTH_TOKEN), "apply looks at the fields first (A59)"


def test_a_call_whose_client_has_gone_meanwhile_is_dropped(front: Front) -> None:
    front.call(methods.PUT, PUT, token="new")
    assert front.sink.gone is not None
    front.sink.gone()
    front.tokens.asked["new"](ANN)
    assert not front.sent


def test_a55_the_name_in_a_certificate(front: Front) -> None:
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


def test_each_keep_alive_says_who_asks_by_the_token_of_its_stream(front: Front) -> None:
    front.calls.leader_reads.on_leader(1)
    stream: Any = lease.keep_alive_opener(front.member)(Stream(), Head({"token": ("new",)}))
    for _ in range(2):
        stream.on_message(rpc.LeaseKeepAliveRequest(ID=7).SerializeToString())
        front.tokens.asked.pop("new")(ANN)
        assert front.take()[:2] == (Op.LEASE_KEEP_ALIVE, ANN)


def test_a32_members_change_only_when_apply_says_that_it_is_root(front: Front) -> None:
    remove = rpc.MemberRemoveRequest(ID=7)
    front.call("/etcdserverpb.Cluster/MemberRemove", remove, token="hers")
    assert front.take() == (Op.IS_ROOT, ANN, b"")
    front.answer(*errors.PERMISSION_DENIED)
    assert front.sink.take() == [(5, *errors.PERMISSION_DENIED)]
    front.call("/etcdserverpb.Cluster/MemberRemove", remove, token="hers")
    front.sent.clear()
    front.answer()
    assert front.take()[:2] == (Op.MEMBER_REMOVE, b"")


def test_a51_passwords_are_hashed_before_they_are_logged_and_for_root_alone(front: Front) -> None:
    for path, request in (
        ("/etcdserverpb.Auth/UserAdd", rpc.AuthUserAddRequest(name="bob", password="his", hashedPassword="x")),
        ("/etcdserverpb.Auth/UserChangePassword", rpc.AuthUserChangePasswordRequest(name="bob", password="his")),
    ):
        front.call(path, request, token="hers")
        assert front.take() == (Op.IS_ROOT, ANN, b"")
        front.answer()
        _, user, body = front.take()
        logged = type(request).FromString(body)
        assert user == ANN
        assert (logged.name, logged.password) == ("bob", "")
        assert logged.hashedPassword == b64encode(b"hash of his").decode()


def test_a52_a53_a54_what_is_logged_as_it_comes(front: Front) -> None:
    for path, request in (
        ("/etcdserverpb.Auth/UserAdd", rpc.AuthUserAddRequest(name="c", options={"no_password": True})),
        ("/etcdserverpb.Auth/UserChangePassword", rpc.AuthUserChangePasswordRequest(name="c", hashedPassword="eA==")),
        ("/etcdserverpb.Auth/UserChangePassword", rpc.AuthUserChangePasswordRequest(name="c")),
        ("/etcdserverpb.Auth/RoleAdd", rpc.AuthRoleAddRequest(name="r")),
    ):
        front.call(path, request)
        assert front.take()[2] == request.SerializeToString()


def test_names_have_a_limit(front: Front) -> None:
    front.call("/etcdserverpb.Auth/UserAdd", rpc.AuthUserAddRequest(name="ä" * MAX_NAME_BYTES))
    assert front.sink.take() == [(5, *errors.REQUEST_TOO_LARGE)]


def test_a15_calls_with_the_same_metadata_are_known_again(front: Front) -> None:
    """And are counted, end with the token, and want a leader like the first."""
    head = Head({"token": ("hers",), "client-api-version": ("3.7",), "hasleader": ("true",)})
    body = rpc.PutRequest(key=b"k").SerializeToString()
    put = front.unary[methods.PUT]
    for _ in range(3):
        put(front.sink, 5, head, body)
        assert front.take() == (Op.PUT, ANN, body)
    assert front.member.requests_by_version == {("3.7", "unary"): 3}
    front.member.leader = 0
    put(front.sink, 5, head, body)
    assert front.sink.take() == [(5, *errors.NO_LEADER)]
    front.member.leader = 1
    front.tokens.cached_user = lambda _text: None  # type: ignore[method-assign]
    front.tokens.epoch += 1
    put(front.sink, 5, head, body)
    front.tokens.asked.pop("hers")(errors.INVALID_AUTH_TOKEN)
    assert front.sink.take() == [(5, *errors.INVALID_AUTH_TOKEN)] and not front.sent


def test_equal_metadata_does_not_confuse_the_users_of_certificates(front: Front) -> None:
    front.member.client_cert_auth = True
    head = Head({})
    for name in ("ann", "bob", None) * 2:
        front.unary[methods.PUT](ClientSink(name), 5, head, PUT.SerializeToString())
        assert front.take()[1] == (pack_user(name, 0, AuthMethod.CERTIFICATE) if name else b"")


def test_a_guarded_put_has_its_user_and_the_limits_of_any_txn(front: Front) -> None:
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


def test_what_is_kept_of_metadata_has_a_bound(front: Front) -> None:
    for _ in range(MAX_CACHED_METADATA + 10):
        front.call(methods.PUT, rpc.PutRequest(key=b"k"), token="hers")
    assert len(front.member.metadata_cache) == 10


@pytest.mark.parametrize("name", [None, "ann"])
def test_a15_a_call_that_came_while_users_seemed_off_is_made_again_with_its_user(name: str | None) -> None:
    """This member lagged behind: others have had users for long, and gave the token."""
    front = Front()
    front.sink.peer_common_name = name
    front.member.client_cert_auth = name is not None
    metadata = {} if name else {"token": "hers"}
    for path, request, op in ((methods.PUT, PUT, Op.PUT), (methods.RANGE, rpc.RangeRequest(key=b"a"), Op.RANGE)):
        front.turn_users(False)
        front.call(path, request, **metadata)
        assert front.take()[:2] == (op, b"")
        front.answer(*errors.USER_EMPTY)
        assert front.sink.take() == [(5, *errors.USER_EMPTY)], "users are off, as far as anybody knows"
        front.call(path, request, **metadata)
        front.take()
        front.turn_users(True)
        front.answer(*errors.USER_EMPTY)
        again = front.take()
        assert again[0] == op and b"ann" in again[1]
        assert not front.sink.take()
        front.answer(*errors.PERMISSION_DENIED)
        assert front.sink.take() == [(5, *errors.PERMISSION_DENIED)]


def test_a36_what_root_alone_may_do_is_asked_for_before_this_front_knows_that_users_are_on() -> None:
    front = Front()
    front.call("/etcdserverpb.Cluster/MemberRemove", rpc.MemberRemoveRequest(ID=1))
    assert front.take() == (Op.IS_ROOT, b"", b"")
    front.answer(*errors.USER_EMPTY)
    assert front.sink.take() == [(5, *errors.USER_EMPTY)] and not front.sent


def test_a52_a_hash_that_would_take_too_long_is_refused(front: Front) -> None:
    """Whoever tried to log in as that user would keep a core busy for hours."""
    for cost, refused in ((16, False), (17, True), (31, True)):
        hashed = b64encode(b"$2a$%d$" % cost + b"h" * 53).decode()
        request = rpc.AuthUserChangePasswordRequest(name="c", hashedPassword=hashed)
        front.call("/etcdserverpb.Auth/UserChangePassword", request, token="hers")
        if refused:
            text = f"auth: hashedPassword has cost {cost}, above the maximum of 16"
            assert front.sink.take() == [(5, errors.Code.INVALID_ARGUMENT, text)] and not front.sent
        else:
            assert front.take() == (Op.USER_CHANGE_PASSWORD, ANN, request.SerializeToString())
