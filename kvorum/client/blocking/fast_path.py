"""The blocking client's fast path: runs unary calls in the caller's thread, and falls back to the event loop.

A call is an ordinary coroutine. It usually completes on a blocking socket; otherwise its remainder runs in the loop.
This module imports as little as possible, because imports dominate the time of a command-line tool.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from types import coroutine
from typing import TYPE_CHECKING, Any, Final, Protocol

from google.protobuf.message import DecodeError, Message

from kvorum.base.protocol.methods import AUTHENTICATE, IDEMPOTENT
from kvorum.base.upstream.endpoints import parse_endpoint
from kvorum.client.blocking.connection import ConnectionPool
from kvorum.client.exceptions import error_from_status, needs_failover
from kvorum.client.interfaces import Deadline, Timeout, UnaryCore
from kvorum.client.retry import KVORUM_PROBE, PROBE_TIMEOUT_S, Action, classify
from kvorum.client.settings import Settings
from kvorum.errors import NO_SPACE, NOT_ACTIVE_MESSAGES, Code

if TYPE_CHECKING:
    from types import EllipsisType

    from kvorum.client.api import Method, StreamingMethod
    from kvorum.pb import rpc_pb2 as rpc


MAX_SHARED_REQUEST_BYTES: Final = 64 << 10
"""A larger request gets a dedicated connection, because on a slow link the renewals would wait behind it."""


class Loop(Protocol):
    """The client's event loop."""

    @property
    def in_loop_thread(self) -> bool: ...

    def run[T](self, coroutine: Coroutine[Any, Any, T], /) -> T: ...


class FastPathCore:
    """Sends calls on the fast path, or in the event loop through the core that `get_loop_core` returns."""

    def __init__(self, settings: Settings, loop: Loop, get_loop_core: Callable[[], UnaryCore]) -> None:
        self._settings = settings
        self._loop = loop
        self._get_loop_core = get_loop_core
        self.pool = ConnectionPool(settings.endpoints, settings.context, settings.server_name, settings.limits)
        settings.on_sync = self.pool.replace
        settings.on_loop_start = self.pool.on_loop_start
        self._saw_inactive_cluster = False
        """An inactive cluster issues tokens that the active one rejects. Only the event loop searches for the active
        one, so it then does all logins."""

    @property
    def endpoints(self) -> tuple[str, ...]:
        return tuple(endpoint.address for endpoint in self._settings.endpoints)

    @property
    def current_endpoint(self) -> str:
        return self.pool.next_endpoint.address

    def resolve_timeout(self, timeout: Timeout) -> float | None:
        return timeout if isinstance(timeout, int | float) or timeout is None else self._settings.timeout_s

    async def call[Q: Message, R: Message](
        self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...
    ) -> R:
        remaining: float | EllipsisType | None = timeout
        if self._settings.must_start_sync and not self._loop.in_loop_thread:
            await switch_to_loop()
        if not self._loop.in_loop_thread:
            if not self.pool.takes_call() and len(request.SerializeToString()) <= MAX_SHARED_REQUEST_BYTES:
                # The caller's thread continues afterwards: converting a large list in the loop would delay renewals.
                return self._loop.run(self._get_loop_core().call(method, request, endpoint=endpoint, timeout=timeout))
            total_timeout_s = self.resolve_timeout(timeout)
            started_at = time.monotonic()
            remaining = total_timeout_s
            logged_in = not self._settings.credentials.must_log_in
            if not logged_in:
                deadline = Deadline(total_timeout_s)
                logged_in = self._try_fast_login(total_timeout_s)
                remaining = deadline.remaining_s
            if logged_in:
                reply = self._try_fast_call(method, request, endpoint, remaining)
                if reply is not None:
                    return reply
            remaining = None if total_timeout_s is None else max(0.0, total_timeout_s - (time.monotonic() - started_at))
            await switch_to_loop()
        return await self._get_loop_core().call(method, request, endpoint=endpoint, timeout=remaining)

    async def log_in(self, timeout_s: float | None) -> None:
        deadline = Deadline(timeout_s)
        if not self._loop.in_loop_thread:
            if self.pool.takes_call() and self._try_fast_login(timeout_s):
                return
            await switch_to_loop()
        await self._get_loop_core().log_in(deadline.remaining_s)

    async def renew(self, lease: int, timeout: Timeout) -> rpc.LeaseKeepAliveResponse:
        if not self._loop.in_loop_thread:
            await switch_to_loop()
        return await self._get_loop_core().renew(lease, timeout)

    def replies[Q: Message, R: Message](
        self, method: StreamingMethod[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = None
    ) -> AsyncIterator[R]:
        return self._get_loop_core().replies(method, request, endpoint=endpoint, timeout=timeout)

    def _try_fast_login(self, timeout_s: float | None) -> bool:
        """Get a token if one is needed. Returns False to fall back to the event loop."""
        credentials = self._settings.credentials
        if not credentials.must_log_in:
            return True
        if self._saw_inactive_cluster:
            return False
        result = self.pool.call(AUTHENTICATE, credentials.login_request(), (), timeout_s, idempotent=True)
        if result is None:
            return False
        if needs_failover(result.code, result.text, len(self._settings.endpoints)):
            self.pool.avoid(result.endpoint)
            return False
        try:
            if not credentials.accept_login(result.code, result.text, result.message):
                raise error_from_status(result.code, result.text, result.endpoint)
        except DecodeError:
            return False
        return True

    def _try_fast_call[Q: Message, R: Message](
        self, method: Method[Q, R], request: Q, endpoint: str | None, timeout_s: float | None
    ) -> R | None:
        """Returns None to fall back to the event loop."""
        path = method.path
        idempotent = path in IDEMPOTENT
        credentials = self._settings.credentials
        pool: ConnectionPool | None = self.pool
        fields = credentials.fields_for(path, request)
        if endpoint is not None:
            target = parse_endpoint(endpoint)
            self._settings.check_target(target)
            pool, fields = self.pool.pool_for(target), credentials.leaderless_fields
        if pool is None:
            return None
        result = pool.call(path, request.SerializeToString(), fields, timeout_s, idempotent=idempotent)
        if result is None:
            return None
        code, text, message, address = result
        if not code:
            reply = method.reply()
            try:
                reply.ParseFromString(message)
            except DecodeError as error:
                text = f"grpc: error unmarshalling response: {error}"
                raise error_from_status(Code.INTERNAL, text, address, not idempotent) from None
            return reply
        action = classify(path, code, text, sent=True)
        if action is Action.RETRY:
            self._saw_inactive_cluster |= text in NOT_ACTIVE_MESSAGES
            pool.avoid(address)
        elif action is not Action.RELOGIN:
            maybe_applied = action is Action.FAIL_MAYBE_APPLIED
            if maybe_applied and text == NO_SPACE.message:
                probe = pool.call(
                    *KVORUM_PROBE, fields, min(PROBE_TIMEOUT_S, timeout_s or PROBE_TIMEOUT_S), idempotent=True
                )
                maybe_applied = probe is None or bool(probe[0]) or probe[3] != address
            raise error_from_status(code, text, address, maybe_applied)
        return None


@coroutine
def switch_to_loop() -> Generator[None]:
    """Moves the rest of the awaiting coroutine to the client's event loop."""
    yield
