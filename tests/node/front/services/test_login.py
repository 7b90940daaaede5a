"""Authenticate at a front: apply gives the hash, the password is compared aside, the token is made."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvorum import errors
from kvorum.errors import Code
from kvorum.node.front.auth.passwords import WORKER_EXITED
from kvorum.node.front.auth.tokens import SimpleTokenProvider
from kvorum.node.front.member import ANONYMOUS
from kvorum.node.front.services.auth import Authenticator
from kvorum.node.links.requests import Op
from kvorum.pb.internal_pb2 import Login
from kvorum.pb.rpc_pb2 import AuthenticateRequest
from tests.fakes import Sink
from tests.node.front.auth.test_passwords import Worker
from tests.node.front.auth.test_tokens import Apply


class Connection(Sink):
    """A sink whose client may leave."""

    def __init__(self) -> None:
        super().__init__()
        self.gone: Callable[[], None] = lambda: None

    def on_abandon(self, _token: int, on_cancel: Callable[[], None]) -> None:
        self.gone = on_cancel


class Front:
    def __init__(self) -> None:
        self.apply = Apply()
        self.worker = Worker()
        self.connection = Connection()
        tokens = SimpleTokenProvider(self.apply.calls, self.apply.clock.call_later, 300)
        self.logins = Authenticator(self.apply.calls, tokens, self.worker.passwords)

    def begin(self) -> int:
        """A client logs in; the read that asks for the hash."""
        request = AuthenticateRequest(name="älice", password="secret")
        self.logins.authenticate(self.connection, 5, ANONYMOUS, request.SerializeToString())
        sequence, op, body = self.apply.read()
        assert (op, body) == (Op.PASSWORD, "älice".encode())
        return sequence


@pytest.fixture
def front() -> Front:
    return Front()


HASHED = b"$2a$04$" + b"h" * 53
HASH = (3).to_bytes(8, "little") + HASHED


def test_a6_a_password_for_a_token(front: Front) -> None:
    front.apply.answer(front.begin(), HASH)
    assert front.worker.jobs[0].endswith(HASHED + b"secret")
    front.worker.answer(True)
    sequence, op, body = front.apply.proposal()
    login = Login.FromString(body)
    assert (op, login.name, login.hash) == (Op.AUTHENTICATE, "älice", HASHED)
    front.apply.answer(sequence, b"response")
    assert front.connection.said == [(5, b"response")]


def test_a7_a_wrong_password_and_an_unknown_user_are_answered_alike(front: Front) -> None:
    for found in (HASH, HASH[:8]):
        front.apply.answer(front.begin(), found)
        front.worker.answer(False)
        assert front.connection.take() == [(5, *errors.AUTH_FAILED)]
    assert not front.apply.asked()


def test_what_goes_wrong_on_the_way_reaches_the_client(front: Front) -> None:
    text = errors.AUTH_NOT_ENABLED.message
    front.apply.answer(front.begin(), text.encode(), errors.AUTH_NOT_ENABLED.code)
    assert front.connection.take() == [(5, *errors.AUTH_NOT_ENABLED)]
    front.apply.answer(front.begin(), HASH)
    front.worker.passwords.on_worker_exit()
    assert front.connection.take() == [(5, *WORKER_EXITED)]
    front.logins.authenticate(front.connection, 5, ANONYMOUS, b"\xff\xff")
    ((_, code, _),) = front.connection.take()
    assert code == Code.INTERNAL


def test_a_login_and_a_token_lookup_survive_a_leader_change(front: Front) -> None:
    changed = errors.LEADER_CHANGED.message.encode(), errors.LEADER_CHANGED.code
    front.apply.answer(front.begin(), *changed)
    front.apply.answer(front.apply.read()[0], HASH)
    assert (front.connection.said, front.worker.passwords.waiting) == ([], 1)
    found = []
    front.logins.tokens.resolve("token.9", found.append)
    front.apply.answer(front.apply.read()[0], *changed)
    front.apply.answer(front.apply.read()[0], b"user")
    assert found == [b"user"]


def test_a_client_that_has_gone_leaves_the_line(front: Front) -> None:
    sequence = front.begin()
    front.connection.gone()
    front.apply.answer(sequence, HASH)
    assert front.worker.passwords.waiting == 0
    front.apply.answer(front.begin(), HASH)
    assert front.worker.passwords.waiting == 1
    front.connection.gone()
    assert front.worker.passwords.waiting == 0
    front.worker.answer(True)
    assert front.connection.said == []
    assert not front.apply.asked()
