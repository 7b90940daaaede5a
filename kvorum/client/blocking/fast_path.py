"""The blocking client's fast path: runs unary calls in the caller's thread, and falls back to the event loop.

A call is an ordinary coroutine. It usually completes on a blocking socket; otherwise its remainder runs in the loop.
This module imports as little as possible, because imports dominate the time of a command-line tool.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Generator
from types import coroutine
from typing import TYPE_CHECKING, Protocol, TypeVar

from google.protobuf.message import DecodeError, Message

from kvorum.client.blocking.connection import ConnectionPool
from kvorum.client.exceptions import NOT_ACTIVE, NOT_APPLIED, TOKEN_REFUSED, fault, may_be_applied, needs_failover
from kvorum.client.interfaces import Deadline, Timeout, UnaryCore
from kvorum.client.settings import Settings
from kvorum.client.transport.endpoints import parse_endpoint
from kvorum.errors import AUTH_NOT_ENABLED, Code
from kvorum.methods import AUTHENTICATE, IDEMPOTENT

if TYPE_CHECKING:
    from types import EllipsisType

    from kvorum.client.api import Method, StreamingMethod
    from kvorum.pb import rpc_pb2 as rpc

Q = TypeVar("Q", bound=Message)
R = TypeVar("R", bound=Message)


class Loop(Protocol):
    """The client's event loop."""

    @property
    def here(self) -> bool:
        """Whether the caller runs in the loop's thread."""


class FastPathCore:
    """Sends calls on the fast path, or in the event loop through the core that `whole` returns."""

    def __init__(self, settings: Settings, loop: Loop, whole: Callable[[], UnaryCore]) -> None:
        self._settings = settings
        self._loop = loop
        self._whole = whole
        self.direct = ConnectionPool(settings.endpoints, settings.context, settings.server_name, settings.limits)
        settings.on_sync = self.direct.replace
        self._met_inactive = False
        """An inactive cluster issues tokens that the active one rejects. Only the event loop searches for the active
        one, so it then does all logins."""

    @property
    def endpoints(self) -> tuple[str, ...]:
        return tuple(endpoint.address for endpoint in self._settings.endpoints)

    @property
    def current(self) -> str:
        return self.direct.current.address

    def limit(self, timeout: Timeout) -> float | None:
        return timeout if isinstance(timeout, int | float) or timeout is None else self._settings.timeout_s

    async def ask(self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...) -> R:
        left: float | EllipsisType | None = timeout
        if self._settings.must_start_sync and not self._loop.here:
            await to_the_loop()
        if not self._loop.here:
            limit_s = self.limit(timeout)
            began = time.monotonic()
            left = limit_s
            logged_in = not self._settings.identity.must_log_in
            if not logged_in:
                deadline = Deadline(limit_s)
                logged_in = self._log_in_directly(limit_s)
                left = deadline.left_s
            if logged_in:
                reply = self._ask_directly(method, request, endpoint, left)
                if reply is not None:
                    return reply
            left = None if limit_s is None else max(0.0, limit_s - (time.monotonic() - began))
            await to_the_loop()
        return await self._whole().ask(method, request, endpoint=endpoint, timeout=left)

    async def log_in(self, timeout_s: float | None) -> None:
        deadline = Deadline(timeout_s)
        if not self._loop.here:
            if self._log_in_directly(timeout_s):
                return
            await to_the_loop()
        await self._whole().log_in(deadline.left_s)

    async def renew(self, lease: int, timeout: Timeout) -> rpc.LeaseKeepAliveResponse:
        if not self._loop.here:
            await to_the_loop()
        return await self._whole().renew(lease, timeout)

    def replies(
        self, method: StreamingMethod[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = None
    ) -> AsyncIterator[R]:
        return self._whole().replies(method, request, endpoint=endpoint, timeout=timeout)

    def _log_in_directly(self, timeout_s: float | None) -> bool:
        """Get a token if one is needed. Returns False to fall back to the event loop."""
        identity = self._settings.identity
        if not identity.must_log_in:
            return True
        if self._met_inactive:
            return False
        answer = self.direct.ask(AUTHENTICATE, identity.login_request(), (), timeout_s, repeatable=True)
        if answer is None:
            return False
        if needs_failover(answer.code, answer.text, len(self._settings.endpoints)):
            self.direct.avoid(answer.endpoint)
            return False
        if answer.text == AUTH_NOT_ENABLED.message:
            identity.take("")
        elif answer.code:
            raise fault(answer.code, answer.text, answer.endpoint)
        else:
            from kvorum.pb.plain import AuthenticateResponse

            try:
                identity.take(AuthenticateResponse.FromString(answer.message).token)
            except DecodeError:
                return False
        return True

    def _ask_directly(
        self, method: Method[Q, R], request: Q, endpoint: str | None, timeout_s: float | None
    ) -> R | None:
        """Returns None to fall back to the event loop."""
        path = method.path
        repeatable = path in IDEMPOTENT
        identity = self._settings.identity
        direct: ConnectionPool | None = self.direct
        fields = identity.fields_for(path, request)
        if endpoint is not None:
            direct, fields = self.direct.to(parse_endpoint(endpoint)), identity.fields_anywhere
        if direct is None:
            return None
        answer = direct.ask(path, request.SerializeToString(), fields, timeout_s, repeatable=repeatable)
        if answer is None:
            return None
        code, text, message, where = answer
        if not code:
            reply = method.reply()
            try:
                reply.ParseFromString(message)
            except DecodeError as error:
                text = f"grpc: error unmarshalling response: {error}"
                raise fault(Code.INTERNAL, text, where, not repeatable) from None
            return reply
        doubt = not repeatable and may_be_applied(code, text)
        if text in TOKEN_REFUSED:
            return None
        if not doubt and (text in NOT_APPLIED or code == Code.UNAVAILABLE):
            self._met_inactive |= text in NOT_ACTIVE
            direct.avoid(where)
            return None
        raise fault(code, text, where, doubt)


@coroutine
def to_the_loop() -> Generator[None, None, None]:
    """Moves the rest of the awaiting coroutine to the client's event loop."""
    yield
