"""Simple tokens at a front: what it asks apply, and what it remembers."""

from __future__ import annotations

import pytest

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.front.auth import tokens
from kvorum.node.front.auth.tokens import NoTokens, SimpleTokenProvider
from kvorum.node.links.frames import HEADER_BYTES
from kvorum.node.links.requests import READ, RECORD, REPLY, Op, iter_batches
from kvorum.pb.internal_pb2 import Login
from kvorum.pb.rpc_pb2 import AuthenticateResponse, AuthStatusResponse
from tests.fakes import Clock
from tests.node.front.calls import make_calls


class Apply:
    """Where a front's questions go; the test answers them."""

    def __init__(self) -> None:
        self.clock = Clock()
        self._sent: list[bytes] = []
        self.calls = make_calls(send=lambda _process, _kind, payload: self._sent.append(payload), now=self.clock.time)

    def read(self) -> tuple[int, int, bytes]:
        """The one read that was asked since the last look: sequence, op, body."""
        (record,) = self._sent
        self._sent.clear()
        length, op, _, _, sequence = READ.unpack_from(record)
        assert len(record) == READ.size + length
        return sequence, op, record[READ.size :]

    def proposal(self) -> tuple[int, int, bytes]:
        """The same of what is to be logged."""
        (payload,) = self._sent
        self._sent.clear()
        (batch,) = iter_batches(payload)
        _, op, _, _ = RECORD.unpack_from(payload, batch.records_at)
        return batch.first_sequence, op, payload[batch.records_at + RECORD.size :]

    def asked(self) -> bool:
        return bool(self._sent)

    def answer(self, sequence: int, body: bytes, code: int = 0) -> None:
        self.calls.on_replies(bytes(HEADER_BYTES) + REPLY.pack(sequence, len(body), code) + body)


@pytest.fixture
def apply() -> Apply:
    return Apply()


def make(apply: Apply, ttl_s: float = 300) -> SimpleTokenProvider:
    return SimpleTokenProvider(apply.calls, apply.clock.call_later, ttl_s)


def know(apply: Apply, known: SimpleTokenProvider, text: str = "a.1") -> None:
    """The front learns whose token it is."""
    known.resolve(text, lambda _: None)
    apply.answer(apply.read()[0], b"alice")


def test_apply_is_asked_once_however_many_wait(apply: Apply) -> None:
    known = make(apply)
    said: list[object] = []
    assert known.cached_user("a.1") is None
    for _ in range(3):
        known.resolve("a.1", said.append)
    sequence, op, body = apply.read()
    assert (op, body) == (Op.TOKEN, b"a.1")
    apply.answer(sequence, b"alice")
    assert said == [b"alice"] * 3
    assert known.cached_user("a.1") == b"alice"
    assert not apply.asked()


def test_a16_a_token_that_is_none_is_refused_and_not_remembered(apply: Apply) -> None:
    known = make(apply)
    said: list[object] = []
    for _ in range(2):
        known.resolve("a.1", said.append)
        text = errors.INVALID_AUTH_TOKEN.message.encode()
        apply.answer(apply.read()[0], text, errors.INVALID_AUTH_TOKEN.code)
    known.resolve("\udcff", said.append)
    assert said == [errors.INVALID_AUTH_TOKEN] * 3
    assert not apply.asked()


def test_a11_apply_hears_of_a_token_that_is_used_once_in_a_period(apply: Apply) -> None:
    known = make(apply)
    know(apply, known)
    for _ in range(3):
        epoch = known.epoch
        apply.clock.advance(1.0)
        assert known.epoch != epoch, "whoever remembers whose it is asks again"
        for _ in range(3):
            assert known.cached_user("a.1") == b"alice", "calls do not wait for it"
        sequence, op, _ = apply.read()
        assert op == Op.TOKEN
        apply.answer(sequence, b"alice")


def test_a_token_that_is_not_used_is_forgotten(apply: Apply) -> None:
    known = make(apply, ttl_s=1)
    know(apply, known)
    apply.clock.advance(0.25)
    assert known.cached_user("a.1") is None
    assert apply.clock.running == []


def test_one_that_has_ended_meanwhile_is_forgotten(apply: Apply) -> None:
    known = make(apply)
    know(apply, known)
    apply.clock.advance(1.0)
    known.cached_user("a.1")
    epoch = known.epoch
    apply.answer(apply.read()[0], b"no", errors.INVALID_AUTH_TOKEN.code)
    assert known.cached_user("a.1") is None and known.epoch != epoch


def test_not_too_many_calls_wait(apply: Apply, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "MAX_WAITING", 2)
    known = make(apply)
    said: list[object] = []
    for _ in range(3):
        known.resolve("a.1", said.append)
    assert said == [errors.REQUEST_TOO_MANY_REQUESTS]
    apply.answer(apply.read()[0], b"alice")
    known.resolve("a.2", said.append)
    assert said == [errors.REQUEST_TOO_MANY_REQUESTS, b"alice", b"alice"]


def test_a10_a_new_token_has_16_letters_and_is_made_by_the_log(apply: Apply) -> None:
    known = make(apply)
    said: list[bytes | Status] = []
    prefixes = set()
    for _ in range(5):
        known.issue("alice", b"hash", 3, said.append)
        sequence, op, body = apply.proposal()
        login = Login.FromString(body)
        assert (op, login.name, login.hash) == (Op.AUTHENTICATE, "alice", b"hash")
        assert len(login.prefix) == 16 and login.prefix.isascii() and login.prefix.isalpha()
        prefixes.add(login.prefix)
        apply.answer(sequence, b"response")
    assert said == [b"response"] * 5
    assert len(prefixes) == 5


def test_without_a_kind_of_tokens_nobody_has_a_valid_one(apply: Apply) -> None:
    known = NoTokens(apply.calls)
    said: list[object] = []
    known.resolve("", said.append)
    known.issue("alice", b"hash", 3, said.append)
    sequence, op, _ = apply.read()
    assert op == Op.AUTH_STATUS
    status = AuthStatusResponse(enabled=True, authRevision=3)
    status.header.revision = 7
    apply.answer(sequence, status.SerializeToString())
    response = AuthenticateResponse()
    response.header.revision = 7
    assert said == [errors.INVALID_AUTH_TOKEN, response.SerializeToString()]
