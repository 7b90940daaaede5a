"""What --auth-token says tokens are: who a token names, and a token for whoever has logged in.

Whether that user exists still, and what he may do, apply judges at every request. So a front may remember whose a token
is, and never lets anybody in by it.
"""

from __future__ import annotations

import secrets
import string
from collections.abc import Callable
from typing import Any, Final, Protocol

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.front.dispatch.calls import PendingCalls
from kvorum.node.links.requests import Op
from kvorum.pb.internal_pb2 import Login
from kvorum.pb.rpc_pb2 import AuthenticateResponse, AuthStatusResponse
from kvorum.timers import CallLater

LETTERS: Final = string.ascii_letters
PREFIX_LETTERS: Final = 16
"""Of a simple token (A10)."""

MAX_HELD: Final = 10_000
"""Calls that wait until it is known whose their token is."""

Found = Callable[[bytes | Status], None]
"""Gets a packed user, or what the call is refused with."""


class Tokens(Protocol):
    """One kind of tokens."""

    epoch: int
    """Another number whenever `find` may say less than before, or wants to be asked again for what is in use."""

    def find(self, text: str) -> bytes | None:
        """Whose token it is, packed, if that is known: asked at every call while users are on."""

    def ask(self, text: str, done: Found) -> None:
        """Finds it out; `done` may be called at once."""

    def issue(self, name: str, hashed: bytes, revision: int, done: Callable[[bytes | Status], None]) -> None:
        """Gives `done` the AuthenticateResponse for a user whose password has that hash at that auth revision."""


class NoTokens:
    """--auth-token='': nobody gets one, and none is valid."""

    epoch = 0

    def __init__(self, calls: PendingCalls) -> None:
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
    """Simple tokens: known to apply at every member.

    Each that is used is asked for again once in a while, so that apply sees its use and lets it live, whichever front
    it came to; meanwhile calls go on.
    """

    def __init__(
        self, calls: PendingCalls, call_later: CallLater, ttl_s: float, choose: Callable[[str], str] = secrets.choice
    ) -> None:
        """`choose` picks one of some letters, so that nobody can guess which."""
        self.epoch = 0
        self._choose = choose
        self._calls = calls
        self._call_later = call_later
        self._period_s = min(1.0, ttl_s / 10)
        self._recent: dict[str, bytes] = {}  # of this period
        self._older: dict[str, bytes] = {}  # of the one before, not used since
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
        """A period is over."""
        self.epoch += 1
        self._older = self._recent
        self._recent = {}
        self._turning = bool(self._older)
        if self._turning:
            self._call_later(self._period_s, self._turn)


class CallbackSink:
    """The sink of one question of the front's own."""

    __slots__ = ("_done",)

    def __init__(self, done: Callable[[Any], None]) -> None:
        self._done = done

    def reply(self, _token: int, message: bytes) -> None:
        """See Sink."""
        self._done(message)

    def fail(self, _token: int, code: int, text: str) -> None:
        """See Sink."""
        self._done(Status(code, text))


def look_up(calls: PendingCalls, op: Op, body: bytes, flags: int, done: Found) -> None:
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


def answer_with(token: str, calls: PendingCalls, done: Callable[[bytes | Status], None]) -> None:
    """An AuthenticateResponse with a token that apply did not make: the header is from the reply to AuthStatus."""

    def on_status(reply: bytes | Status) -> None:
        if isinstance(reply, Status):
            done(reply)
        else:
            response = AuthenticateResponse(header=AuthStatusResponse.FromString(reply).header, token=token)
            done(response.SerializeToString())

    calls.read(CallbackSink(on_status), 0, Op.AUTH_STATUS, b"")
