"""Authentication token providers in the front (--auth-token): issue tokens and resolve them to users.

Apply checks the user and permissions on every request, so a front can cache a token's user without granting access.
"""

from __future__ import annotations

import secrets
import string
from collections.abc import Callable
from typing import Any, Final, Protocol

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.front.dispatch.interfaces import Calls
from kvorum.node.links.requests import Op
from kvorum.pb.internal_pb2 import Login
from kvorum.pb.rpc_pb2 import AuthenticateResponse, AuthStatusResponse
from kvorum.timers import CallLater

LETTERS: Final = string.ascii_letters
PREFIX_LETTERS: Final = 16
"""Length of a simple token's random prefix (A10)."""

MAX_HELD: Final = 10_000
"""Limit on calls waiting for a token lookup."""

Found = Callable[[bytes | Status], None]
"""Receives a packed user or an error."""


class Tokens(Protocol):
    """The interface of a token provider."""

    epoch: int
    """Changes whenever cached `find` results must be discarded, to invalidate or refresh them."""

    def find(self, text: str) -> bytes | None:
        """The token's packed user, if cached. Called for every request while authentication is enabled."""

    def ask(self, text: str, done: Found) -> None:
        """Resolves a token; may call `done` synchronously."""

    def issue(self, name: str, hashed: bytes, revision: int, done: Callable[[bytes | Status], None]) -> None:
        """Gives `done` the AuthenticateResponse for a user whose password has that hash at that auth revision."""


class NoTokens:
    """The provider for --auth-token='': issues no tokens and accepts none."""

    epoch = 0

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def find(self, _text: str) -> None:
        """See Tokens."""

    def ask(self, _text: str, done: Found) -> None:
        """See Tokens."""
        done(errors.INVALID_AUTH_TOKEN)

    def issue(self, _name: str, _hashed: bytes, _revision: int, done: Callable[[bytes | Status], None]) -> None:
        """See Tokens."""
        answer_with("", self._calls, done)


class MemberTokens:
    """The provider of simple tokens, which every member's apply process stores.

    Tokens in use are periodically looked up again in the background, so that apply refreshes their TTL.
    """

    def __init__(
        self, calls: Calls, call_later: CallLater, ttl_s: float, choose: Callable[[str], str] = secrets.choice
    ) -> None:
        """`choose` picks a letter and must be cryptographically secure."""
        self.epoch = 0
        self._choose = choose
        self._calls = calls
        self._call_later = call_later
        self._period_s = min(1.0, ttl_s / 10)
        self._recent: dict[str, bytes] = {}  # used in this period
        self._older: dict[str, bytes] = {}  # last used in the previous period
        self._asked: dict[str, list[Found]] = {}
        self._held = 0
        self._turning = False

    def find(self, text: str) -> bytes | None:
        """See Tokens."""
        who = self._recent.get(text)
        if who is None:
            who = self._older.pop(text, None)
            if who is not None:
                self._recent[text] = who
                if text not in self._asked:
                    self._ask(text, [])
        return who

    def ask(self, text: str, done: Found) -> None:
        """See Tokens."""
        if not text.isascii():
            done(errors.INVALID_AUTH_TOKEN)
        elif self._held >= MAX_HELD:
            done(errors.REQUEST_TOO_MANY_REQUESTS)
        else:
            self._held += 1
            waiting = self._asked.get(text)
            if waiting is None:
                self._ask(text, [done])
            else:
                waiting.append(done)

    def issue(self, name: str, hashed: bytes, _revision: int, done: Callable[[bytes | Status], None]) -> None:
        """See Tokens."""
        prefix = "".join([self._choose(LETTERS) for _ in range(PREFIX_LETTERS)])
        login = Login(name=name, hash=hashed, prefix=prefix)
        self._calls.propose(CallbackSink(done), 0, Op.AUTHENTICATE, login.SerializeToString())

    def _ask(self, text: str, waiting: list[Found]) -> None:
        self._asked[text] = waiting
        look_up(self._calls, Op.TOKEN, text.encode(), 0, lambda found: self._on_found(text, found))

    def _on_found(self, text: str, found: bytes | Status) -> None:
        waiting = self._asked.pop(text)
        self._held -= len(waiting)
        if isinstance(found, bytes):
            self._recent[text] = found
            if not self._turning:
                self._turning = True
                self._call_later(self._period_s, self._turn)
        elif self._recent.pop(text, None) is not None:
            self.epoch += 1
        for done in waiting:
            done(found)

    def _turn(self) -> None:
        """Starts the next cache period."""
        self.epoch += 1
        self._older = self._recent
        self._recent = {}
        self._turning = bool(self._older)
        if self._turning:
            self._call_later(self._period_s, self._turn)


class CallbackSink:
    """A Sink that passes the result of an internal request to a callback."""

    __slots__ = ("_done",)

    def __init__(self, done: Callable[[Any], None]) -> None:
        self._done = done

    def reply(self, _token: int, message: bytes) -> None:
        """See Sink."""
        self._done(message)

    def fail(self, _token: int, code: int, text: str) -> None:
        """See Sink."""
        self._done(Status(code, text))


def look_up(calls: Calls, op: Op, body: bytes, flags: int, done: Found) -> None:
    """A read that authenticates a client, retried when the leader changes.

    The Go client retries neither a login nor a write that fails with `leader changed`, and a failed login cancels the
    watch that it was resuming.
    """

    def on_response(found: bytes | Status) -> None:
        if found == errors.LEADER_CHANGED:
            look_up(calls, op, body, flags, done)
        else:
            done(found)

    calls.read(CallbackSink(on_response), 0, op, body, flags)


def answer_with(token: str, calls: Calls, done: Callable[[bytes | Status], None]) -> None:
    """Builds an AuthenticateResponse for a token issued by the front, with the header of an AuthStatus reply."""

    def on_status(reply: bytes | Status) -> None:
        if isinstance(reply, Status):
            done(reply)
        else:
            response = AuthenticateResponse(header=AuthStatusResponse.FromString(reply).header, token=token)
            done(response.SerializeToString())

    calls.read(CallbackSink(on_status), 0, Op.AUTH_STATUS, b"")
