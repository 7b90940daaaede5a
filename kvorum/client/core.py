"""The client's core: adds authentication, retries, deadlines and typed errors to the transport's calls.

It belongs to one event loop, and connects at the first call.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import EllipsisType
from typing import Any, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from kvorum.client.api import Method, StreamingMethod
from kvorum.client.credentials import ANYWHERE
from kvorum.client.exceptions import (
    NOT_ACTIVE,
    NOT_APPLIED,
    TOKEN_REFUSED,
    Closed,
    EtcdError,
    Unavailable,
    fault,
    may_be_applied,
    needs_failover,
)
from kvorum.client.exceptions import Timeout as TimedOut
from kvorum.client.interfaces import DEFAULT_TIMEOUT_S, Deadline, Timeout
from kvorum.client.settings import PythonLog, Settings, log
from kvorum.client.transport.endpoints import Endpoint, Endpoints, parse_endpoint
from kvorum.client.transport.health import FailureDetector
from kvorum.client.transport.replies import unreadable
from kvorum.client.transport.standby import MARGIN_S
from kvorum.client.transport.upstream import AwaitableCall, DialOptions, Upstream
from kvorum.errors import AUTH_NOT_ENABLED, Code
from kvorum.methods import AUTHENTICATE, IDEMPOTENT, KEEP_ALIVE
from kvorum.pb import rpc_pb2 as rpc
from kvorum.wire.calls import CallHandler, ClientStream, Fields
from kvorum.wire.client import Call, Channel, RpcError
from kvorum.wire.client_connection import DEADLINE_TEXT

Q = TypeVar("Q", bound=Message)
R = TypeVar("R", bound=Message)

LOGINS: Final = 2
"""How often a call re-authenticates before it fails: a wrong password must not cause a loop."""

PAUSE_S: Final = 0.025
PAUSE_MAX_S: Final = 0.5
"""The backoff before a retry: doubled each time, with jitter."""

TIDY_S: Final = 1.0
"""How long `close` waits for cleanup tasks."""


class Core:
    """Calls to the cluster, as coroutines."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._sync: asyncio.Task[None] | None = None
        self._dialing = DialOptions(settings.limits, tls=settings.context, server_name=settings.server_name)
        self.timeout_s = settings.timeout_s
        self._identity = settings.identity
        self._login: asyncio.Task[None] | None = None
        self._refusal: AwaitableCall | None = None
        """The result of the current login's last attempt."""
        self._upstream: Upstream | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._closed = False
        self._silence: FailureDetector | None = None
        self._tidying: set[asyncio.Task[None]] = set()

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints that the client may connect to."""
        known = self._settings.endpoints if self._upstream is None else tuple(self._upstream.endpoints.all)
        return tuple(endpoint.address for endpoint in known)

    @property
    def upstream(self) -> Upstream:
        """The transport, created on first use. Raises Closed, and RuntimeError in another event loop."""
        if self._closed:
            raise Closed("the client is closed", Code.CANCELLED)
        loop = asyncio.get_running_loop()
        if self._upstream is None:
            self._loop = loop
            self._upstream = self._new_upstream()
            self._silence = FailureDetector(self._upstream)
            if self._settings.auto_sync_s is not None:
                from kvorum.client.auto_sync import follow_members

                self._settings.must_start_sync = False
                self._sync = loop.create_task(follow_members(self, self._settings, self._settings.auto_sync_s))
        elif self._loop is not loop:
            raise RuntimeError("this client belongs to another event loop: create one client per loop")
        return self._upstream

    def _new_upstream(self) -> Upstream:
        return Upstream(Endpoints(self._settings.endpoints, random.choice), self._dialing, PythonLog())

    async def close(self) -> None:
        """End all calls and connections. Closing again does nothing."""
        if self._closed:
            return
        if self._tidying:
            await asyncio.wait(self._tidying, timeout=TIDY_S)
        self._closed = True
        if self._silence is not None:
            self._silence.close()
        for task in (self._login, self._sync):
            if task is not None:
                task.cancel()
        if self._upstream is not None:
            await self._upstream.close()

    def forget(self) -> object:
        """See AsyncClient."""
        kept = (self._upstream, self._loop, self._silence, self._login, self._sync, self._tidying)
        self._upstream = self._loop = self._silence = self._login = self._sync = None
        self._settings.must_start_sync = self._settings.auto_sync_s is not None
        self._tidying = set()
        return kept

    def tidy(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Run cleanup in the background for a caller that has already failed. `close` waits for it briefly."""

        async def done() -> None:
            try:
                await coroutine
            except EtcdError as error:
                log().info("cleanup failed: %s", error)

        task = asyncio.get_running_loop().create_task(done())
        self._tidying.add(task)
        task.add_done_callback(self._tidying.discard)

    def limit(self, timeout: Timeout) -> float | None:
        """A call's timeout in seconds, with the default applied."""
        return self.timeout_s if isinstance(timeout, EllipsisType) else timeout

    # Unary calls.

    async def ask(self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...) -> R:
        """Send a unary request, to `endpoint` if one is given. Raises EtcdError."""
        path = method.path
        message = request.SerializeToString()
        upstream = self._upstream
        if upstream is None or self._closed or self._loop is not asyncio.get_running_loop():
            upstream = self.upstream
        silence = self._silence
        assert silence is not None
        identity = self._identity
        place = None if endpoint is None else self._place(endpoint)
        limit_s = self.timeout_s if timeout is ... else timeout
        now = upstream.now()
        give_up_at = None if limit_s is None else now + limit_s
        logins = 0
        pause_s = PAUSE_S
        refusal: AwaitableCall | None = None
        while True:
            if identity.must_log_in:
                await self._logged_in(give_up_at)
                upstream = self.upstream
                now = upstream.now()
            token = identity.token
            if place is None:
                outcome = upstream.ask(path, message, identity.fields_for(path, request), now, give_up_at)
                silence.in_flight += 1
                if silence.timer is None:
                    silence.look_soon()
                try:
                    await outcome
                finally:
                    silence.in_flight -= 1
                    silence.answered = True
            else:
                # No failure detection: this member may be busy for long, and the call cannot fail over.
                outcome = upstream.ask(path, message, identity.fields_anywhere, now, give_up_at, place)
                await outcome
            code = outcome.code
            if not code:
                try:
                    return method.reply.FromString(outcome.answer)
                except DecodeError as error:
                    status = unreadable(error)
                    where = outcome.channel.address
                    raise fault(status.code, status.message, where, path not in IDEMPOTENT) from None
            text = outcome.text
            if text in TOKEN_REFUSED and logins < LOGINS and identity.forget(token):
                logins += 1
                now = upstream.now()
                continue
            doubt = outcome.sent and path not in IDEMPOTENT and may_be_applied(code, text)
            again = text in NOT_APPLIED or (code == Code.UNAVAILABLE and not doubt)
            needed_s = pause_s + MARGIN_S if text in NOT_ACTIVE else pause_s
            if again and endpoint is None and (give_up_at is None or upstream.now() + needed_s < give_up_at):
                if outcome.head is not None:
                    refusal = outcome
                if len(self._settings.endpoints) > 1 and outcome.sent:
                    self.avoid(outcome.channel.address)
                await asyncio.sleep(pause_s * random.uniform(0.8, 1.2))
                pause_s = min(2 * pause_s, PAUSE_MAX_S)
                upstream = self.upstream  # it may have been closed meanwhile
                now = upstream.now()
                continue
            if refusal is not None and code == Code.DEADLINE_EXCEEDED and not outcome.sent:
                outcome = refusal  # a member's error is more useful than the others being unreachable
            raise self._fault(outcome, doubt)

    def _fault(self, outcome: AwaitableCall, doubt: bool) -> EtcdError:
        if outcome.code == Code.DEADLINE_EXCEEDED and not outcome.sent:
            return self._unreached()
        return fault(outcome.code, outcome.text, outcome.channel.address, doubt)

    def _unreached(self) -> Unavailable:
        upstream = self._upstream
        assert upstream is not None
        reasons = [f"{one.address}: {upstream.trouble(one) or 'no response'}" for one in upstream.endpoints.all]
        return Unavailable(f"no member could be reached in time ({'; '.join(reasons)})", Code.UNAVAILABLE)

    # Streams.

    async def stream(self, path: str, *, endpoint: str | None = None, timeout_s: float | None = None) -> Call:
        """A streaming call at the endpoint in use, or at another. The member ends it when it has lost its leader."""
        if self._identity.must_log_in:
            deadline = Deadline(timeout_s)
            await self.log_in(DEFAULT_TIMEOUT_S if timeout_s is None else timeout_s)
            timeout_s = deadline.left_s
        identity = self._identity
        metadata = identity.metadata_anywhere if path in ANYWHERE else identity.metadata
        return self.channel(endpoint).stream(path, metadata, timeout_s)

    async def open(self, path: str, handler: CallHandler) -> tuple[ClientStream, str]:
        """Open a stream to the current endpoint, with a handler. Returns the stream and the address."""
        await self.log_in(DEFAULT_TIMEOUT_S)
        channel = self.channel()
        return channel.open(path, handler, self._identity.metadata), channel.address

    async def replies(
        self, method: StreamingMethod[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = None
    ) -> AsyncIterator[R]:
        """Yield a call's responses; raises EtcdError. Until the first arrives, each endpoint may be tried once."""
        deadline = Deadline(self.limit(timeout))
        logins = 0
        tried: set[str] = set()
        while True:
            call = await self.stream(method.path, endpoint=endpoint, timeout_s=deadline.left_s)
            token = self._identity.token
            told = False
            try:
                await call.send(request.SerializeToString())
                call.half_close()
                async for message in call:
                    told = True
                    yield method.reply.FromString(message)
                return
            except RpcError as error:
                if error.text in TOKEN_REFUSED and not told and logins < LOGINS and self._identity.forget(token):
                    logins += 1
                    continue
                if self.fails_over(error.code, error.text) and not told and endpoint is None:
                    tried.add(call.address)
                    self.avoid(call.address)
                    if self.current not in tried:
                        continue
                raise fault(error.code, error.text, endpoint or "") from None
            finally:
                call.cancel()

    async def renew(self, lease: int, timeout: Timeout) -> rpc.LeaseKeepAliveResponse:
        """Renew a lease once, on a new stream. The response's TTL is 0 if the lease does not exist."""
        deadline = Deadline(self.limit(timeout))
        logins = 0
        pause_s = PAUSE_S
        while True:
            call = await self.stream(KEEP_ALIVE, timeout_s=deadline.left_s)
            token = self._identity.token
            try:
                with self.expecting():
                    await call.send(rpc.LeaseKeepAliveRequest(ID=lease).SerializeToString())
                    message = await call.read()
                if message is not None:
                    return rpc.LeaseKeepAliveResponse.FromString(message)
            except RpcError as error:
                if error.text in TOKEN_REFUSED and logins < LOGINS and self._identity.forget(token):
                    logins += 1
                    continue
                left_s = deadline.left_s
                if not self.fails_over(error.code, error.text) or (left_s is not None and left_s <= pause_s):
                    raise fault(error.code, error.text) from None
                self.avoid(call.address)
            finally:
                call.cancel()
            await asyncio.sleep(pause_s * random.uniform(0.8, 1.2))
            pause_s = min(2 * pause_s, PAUSE_MAX_S)

    def expecting(self) -> AbstractContextManager[object]:
        """Within the block a prompt response is expected; see `FailureDetector`."""
        assert self._silence is not None
        return self._silence

    def within(self, seconds: float | None) -> AbstractAsyncContextManager[object]:
        """A timeout for the block, which raises TimeoutError."""
        return asyncio.timeout(seconds)

    async def pause(self, seconds: float) -> None:
        """Sleep for 50 to 100 % of the time, so that the clients of a lost member do not reconnect together."""
        await asyncio.sleep(seconds * random.uniform(0.5, 1.0))

    def end(self) -> None:
        """A watch was closed."""

    def to_watch(self, request: rpc.WatchCreateRequest) -> rpc.WatchCreateRequest:
        """Lets a layer rewrite a watch request."""
        return request

    def from_watch(self, reply: rpc.WatchResponse) -> rpc.WatchResponse:
        """Lets a layer rewrite a watch response."""
        return reply

    @property
    def token(self) -> str | None:
        """The current authentication token."""
        return self._identity.token

    def log_in_again(self, token: str | None) -> bool:
        """Discard a rejected token. Returns whether the next call will have a new one."""
        return self._identity.forget(token)

    @property
    def current(self) -> str:
        """The endpoint in use."""
        return self.upstream.endpoints.current.address

    def channel(self, endpoint: str | None = None) -> Channel:
        """To the endpoint in use, or to another."""
        upstream = self.upstream
        return upstream.channel(upstream.endpoints.current if endpoint is None else self._place(endpoint))

    def _place(self, text: str) -> Endpoint:
        """An endpoint that a caller names; one that is known already shares its connection."""
        given = parse_endpoint(text)
        for known in self.upstream.endpoints.all:
            if known.address == given.address and given.secure in (None, known.secure):
                return known
        return given

    def fails_over(self, code: int, text: str) -> bool:
        """Whether a login or stream that failed so is retried at the next endpoint."""
        return needs_failover(code, text, len(self.endpoints))

    def avoid(self, address: str) -> None:
        """Send the next call to another endpoint than this one."""
        if self._upstream is not None:
            for endpoint in self._upstream.endpoints.all:
                if endpoint.address == address:
                    self._upstream.avoid(endpoint)

    # Logins.

    @property
    def fields(self) -> Fields:
        """The headers for calls that bypass `ask`."""
        return self._identity.fields

    async def log_in(self, timeout_s: float | None) -> None:
        """Get a token if one is needed."""
        if self._identity.must_log_in:
            await self._logged_in(None if timeout_s is None else self.upstream.now() + timeout_s)

    async def _logged_in(self, give_up_at: float | None) -> None:
        """All callers wait for one login, each for as long as its own deadline allows. Times are the event loop's."""
        upstream = self.upstream
        while True:
            login = self._login
            if login is None or login.done():
                self._refusal = None
                login = self._login = asyncio.get_running_loop().create_task(self._authenticate(give_up_at))
                login.add_done_callback(_seen)
            left_s = None if give_up_at is None else max(0.0, give_up_at - upstream.now())
            await asyncio.wait([login], timeout=left_s)
            if not login.done():
                if self._refusal is not None:
                    raise self._fault(self._refusal, False)
                if upstream.connected:
                    raise fault(Code.DEADLINE_EXCEEDED, DEADLINE_TEXT, self.current)
                raise self._unreached()
            if login.cancelled():
                raise Closed("the client is closed", Code.CANCELLED)
            error = login.exception()
            if error is None:
                return
            is_over = give_up_at is not None and upstream.now() >= give_up_at
            if is_over or not isinstance(error, Unavailable | TimedOut):
                raise error

    async def _authenticate(self, give_up_at: float | None) -> None:
        """Takes at least the default timeout, since other callers may wait for it."""
        identity = self._identity
        request = identity.login_request()
        now = self.upstream.now
        until = max(now() + DEFAULT_TIMEOUT_S, give_up_at or 0.0)
        pause_s = PAUSE_S
        while True:
            outcome = self.upstream.ask(AUTHENTICATE, request, (), now(), until)
            with self.expecting():
                await outcome
            if not self.fails_over(outcome.code, outcome.text) or now() + PAUSE_MAX_S >= until:
                break
            self._refusal = outcome
            self.avoid(outcome.channel.address)
            await self.pause(pause_s)
            pause_s = min(2 * pause_s, PAUSE_MAX_S)
        if outcome.text == AUTH_NOT_ENABLED.message:
            identity.take("")
        elif outcome.code:
            raise self._fault(outcome, False)
        else:
            identity.take(rpc.AuthenticateResponse.FromString(outcome.answer).token)


def core_of(settings: Settings) -> Core:
    """The core for the default or a named keyspace."""
    if settings.keyspace is None:
        return Core(settings)
    from kvorum.client.keyspace import KeyspaceCore

    return KeyspaceCore(settings)


def _seen(task: asyncio.Task[None]) -> None:
    """Retrieve the exception, in case no caller is waiting any more."""
    if not task.cancelled():
        task.exception()
