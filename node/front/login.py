"""Authenticate: a password for a token (A6 to A8)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.errors import Status, unmarshal_error
from kvorum.node.front.calls import Calls
from kvorum.node.front.member import Caller
from kvorum.node.front.passwords import Passwords
from kvorum.node.front.tokens import Tokens, look_up
from kvorum.node.links.requests import LINEARIZABLE, Op
from kvorum.pb.rpc_pb2 import AuthenticateRequest


class Logins:
    """Logs users in. An unknown user takes as long as a wrong password."""

    def __init__(self, calls: Calls, tokens: Tokens, passwords: Passwords) -> None:
        self.calls = calls
        self.tokens = tokens
        self.passwords = passwords

    def authenticate(self, sink: Any, token: int, _caller: Caller, message: bytes) -> None:
        """The handler; who calls does not matter."""
        try:
            request = AuthenticateRequest.FromString(message)
        except DecodeError as error:
            sink.fail(token, *unmarshal_error(error))
        else:
            login = Login(self, request, partial(_answer, sink, token))
            sink.when_gone(token, login.give_up)
            look_up(self.calls, Op.PASSWORD, request.name.encode(), LINEARIZABLE, login.on_hash)


class Login:
    """One login under way."""

    def __init__(self, logins: Logins, request: AuthenticateRequest, done: Callable[[bytes | Status], None]) -> None:
        self._logins = logins
        self._request = request
        self._done = done
        self._leave: Callable[[], None] | None = None
        self._gone = False
        self._revision = 0
        self._hash = b""

    def on_hash(self, found: bytes | Status) -> None:
        """Apply says what hash the password must have; an empty one is that of nobody."""
        if isinstance(found, Status):
            self._done(found)
        elif not self._gone:
            self._revision, self._hash = int.from_bytes(found[:8], "little"), found[8:]
            self._leave = self._logins.passwords.check(self._request.password, self._hash, self._on_checked)

    def give_up(self) -> None:
        """The client has gone: its place in the line of passwords is free."""
        self._gone = True
        if self._leave is not None:
            self._leave()

    def _on_checked(self, is_right: bool | Status) -> None:
        self._leave = None
        if isinstance(is_right, Status):
            self._done(is_right)
        elif not is_right:
            self._done(errors.AUTH_FAILED)
        elif not self._gone:
            self._logins.tokens.issue(self._request.name, self._hash, self._revision, self._done)


def _answer(sink: Any, token: int, answer: bytes | Status) -> None:
    if isinstance(answer, Status):
        sink.fail(token, *answer)
    else:
        sink.reply(token, answer)
