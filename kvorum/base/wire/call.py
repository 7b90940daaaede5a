"""A unary call as its handler sees it, whether it came by gRPC or JSON, or is the server's own request."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from kvorum.base.wire.admission.accounts import Account
from kvorum.base.wire.peer import NO_PEER, Peer
from kvorum.errors import CANCELLED_TEXT, Code, Status

if TYPE_CHECKING:
    from kvorum.base.wire.grpc.server_connection import ServerConnection


class Hooks:
    """The observers of one call. None of them may refer to the call, which would be a reference cycle."""

    __slots__ = ("audit", "check_wait", "on_end", "on_outcome")

    def __init__(self) -> None:
        self.on_outcome: list[Callable[[int, str, bytes], None]] = []
        """They get the handler's code, text and response, even if the client has left. A response in pieces is
        empty."""
        self.on_end: list[Callable[[int, str], None]] = []
        """They get the status that the client sees, which is CANCELLED if it has left."""
        self.audit: Any = None
        """The call's audit record, which also gets each piece of a response."""
        self.check_wait: Callable[[], Status | None] | None = None
        """It runs when the call leaves its keyspace's queue, and returns the error if the call has waited too long."""


class ServerCall:
    """A handler responds exactly once, now or later. The defaults are those of a server's own request, which has no
    client and is never cancelled. A subclass that is passed to handlers must call `report_end`."""

    __slots__ = ()

    peer: Peer = NO_PEER
    connection: ServerConnection | None = None
    """Only a gRPC call has one."""
    hooks: Hooks | None = None
    recover: Callable[[ServerCall, int, str], bool] | None = None
    """It gets the first failure of a client's call, and returns True if it has started the call again."""

    @property
    def account(self) -> Account:
        return self.peer.session.account

    @property
    def is_closed(self) -> bool:
        """Whether the call is complete, cancelled, expired or disconnected."""
        return False

    def reply(self, message: bytes, /) -> None:
        raise NotImplementedError

    def fail(self, code: int, text: str, /) -> None:
        raise NotImplementedError

    def respond(self, code: int, text: str, message: bytes) -> None:
        if code:
            self.fail(code, text)
        else:
            self.reply(message)

    def then(self, on_reply: Callable[[bytes], object]) -> CallbackCall:
        """A request that the server makes for this call. Its failure fails this call."""
        return CallbackCall(on_reply, lambda status: self.fail(*status))

    def begin_reply(self, size_bytes: int, /) -> bool:
        """Starts a response that `reply_piece` supplies. False: the call needs the whole message, through `reply`.

        If the call fails afterwards, its client sees an error instead of the end of the response.
        """
        return False

    def reply_piece(self, piece: memoryview, is_last: bool, /) -> None:
        raise AssertionError("this call begins no reply")

    def when_writable(self, callback: Callable[[], None], /) -> None:
        """Calls back, possibly now, when the client has read enough for further pieces. A closed call may never."""
        callback()

    def on_abandon(self, on_cancel: Callable[[], None], /) -> None:
        """Calls `on_cancel()` if the call is cancelled, times out or is disconnected before its response: at once, if
        it is closed already. It replaces an earlier callback."""
        return

    def observe(self) -> Hooks:
        if self.hooks is None:
            self.hooks = Hooks()  # type: ignore[misc]  # a subclass that is passed to handlers has this slot
        return self.hooks

    def report_piece(self, piece: memoryview, is_last: bool) -> None:
        if self.hooks is not None and self.hooks.audit is not None:
            self.hooks.audit.add_reply(piece)
        if is_last:
            self.report_end(0, "")

    def report_end(self, code: int, text: str, message: bytes = b"") -> None:
        """Runs the hooks, once. It precedes the response."""
        if (hooks := self.hooks) is not None:
            self.hooks = None  # type: ignore[misc]  # as above
            for on_outcome in hooks.on_outcome:
                on_outcome(code, text, message)
            for on_end in hooks.on_end:
                on_end(*((Code.CANCELLED, CANCELLED_TEXT) if self.is_closed else (code, text)))

    def has_recovered(self, code: int, text: str) -> bool:
        recover, self.recover = self.recover, None  # type: ignore[misc]  # as above
        return recover is not None and recover(self, code, text)


class CallbackCall(ServerCall):
    """A server's own request. `on_done` gets the response, and without `on_error` also a Status."""

    __slots__ = ("_on_done", "_on_error", "hooks", "peer")

    def __init__(
        self, on_done: Callable[[Any], object], on_error: Callable[[Status], object] | None = None, peer: Peer = NO_PEER
    ) -> None:
        self._on_done, self._on_error, self.peer, self.hooks = on_done, on_error or on_done, peer, None

    def reply(self, message: bytes) -> None:
        self.report_end(0, "", message)
        self._on_done(message)

    def fail(self, code: int, text: str) -> None:
        self.report_end(code, text)
        self._on_error(Status(code, text))
