"""Authenticate at a front: apply supplies the hash, a worker compares the password, and a token is issued."""

from __future__ import annotations

import pytest

from kvorum import errors
from kvorum.errors import Code
from kvorum.node.front.auth.tokens import SimpleTokenProvider
from kvorum.node.front.member import ANONYMOUS
from kvorum.node.front.services.auth import login_handler
from kvorum.node.links.requests import Op
from kvorum.pb.internal_pb2 import Login
from kvorum.pb.rpc_pb2 import AuthenticateRequest
from tests.fakes import Responses
from tests.node.front.auth.fakes import NO_THREAD, FakeApply, Worker


class Front:
    def __init__(self) -> None:
        self.apply = FakeApply()
        self.worker = Worker()
        self.connection = Responses()
        self.tokens = SimpleTokenProvider(self.apply.calls, self.apply.clock.call_later, 300)
        self.authenticate = login_handler(self.apply.calls, self.tokens, self.worker.passwords)

    def begin(self) -> int:
        """Starts a login; returns the sequence of the read for the password hash."""
        request = AuthenticateRequest(name="älice", password="secret")
        self.authenticate(self.connection(5), ANONYMOUS, request.SerializeToString())
        sequence, op, body = self.apply.read()
        assert (op, body) == (Op.PASSWORD, "älice".encode())
        return sequence


@pytest.fixture
def front() -> Front:
    return Front()


HASHED = b"$2a$04$" + b"h" * 53
HASH = (3).to_bytes(8, "little") + HASHED


def test_a6_correct_password_proposes_login_and_returns_response(front: Front) -> None:
    front.apply.reply(front.begin(), HASH)
    assert front.worker.jobs[0].endswith(HASHED + b"secret")
    front.worker.complete(True)
    sequence, op, body = front.apply.proposal()
    login = Login.FromString(body)
    assert (op, login.name, login.hash) == (Op.AUTHENTICATE, "älice", HASHED)
    front.apply.reply(sequence, b"response")
    assert front.connection.responses == [(5, b"response")]


def test_a7_wrong_password_and_unknown_user_get_same_error(front: Front) -> None:
    for found in (HASH, HASH[:8]):
        front.apply.reply(front.begin(), found)
        front.worker.complete(False)
        assert front.connection.take() == [(5, *errors.AUTH_FAILED)]
    assert not front.apply.has_requests()


def test_concurrent_logins_do_not_reveal_that_two_users_are_unknown(front: Front) -> None:
    for token, name in enumerate(("nobody", "other")):
        request = AuthenticateRequest(name=name, password="guess")
        front.authenticate(front.connection(token), ANONYMOUS, request.SerializeToString())
        front.apply.reply(front.apply.read()[0], HASH[:8])
    assert len(front.worker.jobs) == 2


def test_login_errors_from_apply_worker_or_parsing_reach_client(front: Front) -> None:
    text = errors.AUTH_NOT_ENABLED.message
    front.apply.reply(front.begin(), text.encode(), errors.AUTH_NOT_ENABLED.code)
    assert front.connection.take() == [(5, *errors.AUTH_NOT_ENABLED)]
    front.apply.reply(front.begin(), HASH)
    front.worker.passwords.on_worker_failure(NO_THREAD)
    assert front.connection.take() == [(5, *NO_THREAD)]
    front.authenticate(front.connection(5), ANONYMOUS, b"\xff\xff")
    ((_, code, _),) = front.connection.take()
    assert code == Code.INTERNAL


def test_login_and_a_token_lookup_survive_a_leader_change(front: Front) -> None:
    changed = errors.LEADER_CHANGED.message.encode(), errors.LEADER_CHANGED.code
    front.apply.reply(front.begin(), *changed)
    front.apply.reply(front.apply.read()[0], HASH)
    assert (front.connection.responses, front.worker.passwords.waiting) == ([], 1)
    found = []
    front.tokens.resolve("token.9", found.append)
    front.apply.reply(front.apply.read()[0], *changed)
    front.apply.reply(front.apply.read()[0], b"user")
    assert found == [b"user"]


def test_disconnected_client_leaves_password_queue(front: Front) -> None:
    sequence = front.begin()
    front.connection.close()
    front.apply.reply(sequence, HASH)
    assert front.worker.passwords.waiting == 0
    front.apply.reply(front.begin(), HASH)
    assert front.worker.passwords.waiting == 1
    front.connection.close()
    assert front.worker.passwords.waiting == 0
    front.worker.complete(True)
    assert front.connection.responses == []
    assert not front.apply.has_requests()
