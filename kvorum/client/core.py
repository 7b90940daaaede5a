"""The client's core: adds authentication, retries, deadlines and typed errors to the transport's calls.

It belongs to one event loop, and connects at the first call.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from math import inf
from types import EllipsisType

from google.protobuf.message import DecodeError, Message

from kvorum.base.protocol.methods import AUTHENTICATE, IDEMPOTENT, KEEP_ALIVE
from kvorum.base.upstream.endpoints import Endpoint, Endpoints, parse_endpoint
from kvorum.base.upstream.health import FailureDetector
from kvorum.base.upstream.replies import unmarshal_error_status
from kvorum.base.upstream.standby import DEADLINE_MARGIN_S
from kvorum.base.upstream.upstream import AwaitableCall, DialOptions, Upstream
from kvorum.base.wire.client import Call, Channel, RpcError
from kvorum.base.wire.grpc.calls import CallHandler, ClientStream, Fields
from kvorum.base.wire.grpc.client_connection import DEADLINE_TEXT
from kvorum.client import forks
from kvorum.client.api import Method, StreamingMethod
from kvorum.client.cleanup import Cleanup
from kvorum.client.credentials import LEADERLESS_METHODS
from kvorum.client.exceptions import (
    TOKEN_REJECTED,
    Closed,
    EtcdError,
    Unavailable,
    error_from_status,
    needs_failover,
)
from kvorum.client.exceptions import Timeout as TimedOut
from kvorum.client.interfaces import DEFAULT_TIMEOUT_S, Deadline, EventObserver, Timeout
from kvorum.client.retry import CALL_BACKOFF, KVORUM_PROBE, MAX_LOGINS, PROBE_TIMEOUT_S, Action, classify
from kvorum.client.settings import PythonLog, Settings
from kvorum.errors import NO_SPACE, NOT_ACTIVE_MESSAGES, REQUEST_TOO_MANY_REQUESTS, Code
from kvorum.pb import rpc_pb2 as rpc

_SHED_TEXT = REQUEST_TOO_MANY_REQUESTS.message


class Core:
    retries_calls = True
    """Whether `call` retries after a transient error."""
    event_observer: EventObserver | None = None

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._sync_task: asyncio.Task[None] | None = None
        self._dial_options = DialOptions(
            settings.limits,
            tls=settings.context,
            server_name=settings.server_name,
            authority=settings.authority,
            observer=settings.observer,
        )
        self.timeout_s = settings.timeout_s
        self._credentials = settings.credentials
        self._login_task: asyncio.Task[None] | None = None
        self._last_login_failure: AwaitableCall | None = None
        self._upstream: Upstream | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._closed = False
        self._failure_detector: FailureDetector | None = None
        self._cleanup = Cleanup()
        forks.register(self)

    @property
    def cleanup(self) -> Cleanup:
        forks.check()
        return self._cleanup

    @property
    def settings(self) -> Settings:
        return self._settings

    @property
    def endpoints(self) -> tuple[str, ...]:
        known = self._settings.endpoints if self._upstream is None else tuple(self._upstream.endpoints.all)
        return tuple(endpoint.address for endpoint in known)

    @property
    def upstream(self) -> Upstream:
        """The transport, created on first use. Raises Closed, and RuntimeError in another event loop."""
        forks.check()
        if self._closed:
            raise Closed("the client is closed", Code.CANCELLED)
        loop = asyncio.get_running_loop()
        if self._upstream is None:
            self._loop = loop
            self._upstream = self._new_upstream()
            self._failure_detector = FailureDetector(self._upstream)
            if self._settings.on_loop_start is not None:
                self._settings.on_loop_start(self._upstream)
            if self._settings.auto_sync_s is not None:
                from kvorum.client.auto_sync import sync_endpoints_forever

                self._settings.must_start_sync = False
                self._sync_task = loop.create_task(
                    sync_endpoints_forever(self, self._upstream, self._settings, self._settings.auto_sync_s)
                )
        elif self._loop is not loop:
            raise RuntimeError("this client belongs to another event loop: create one client per loop")
        return self._upstream

    def _new_upstream(self) -> Upstream:
        return Upstream(self._new_endpoints(), self._dial_options, PythonLog())

    def _new_endpoints(self) -> Endpoints:
        endpoints = Endpoints(self._settings.endpoints, random.choice)
        endpoints.use(self._settings.first_endpoint or endpoints.current)
        return endpoints

    async def close(self) -> None:
        """End all calls and connections. Closing again does nothing."""
        forks.check()
        if self._closed:
            return
        await self._cleanup.finish()
        self._closed = True
        if self._failure_detector is not None:
            self._failure_detector.close()
        for task in (self._login_task, self._sync_task):
            if task is not None:
                task.cancel()
        if self._upstream is not None:
            await self._upstream.close()

    def _after_fork(self) -> object:
        cleanup, self._cleanup = self._cleanup, Cleanup()
        if self._upstream is None or self._closed:
            return None
        for descriptor in self._upstream.descriptors():
            forks.disconnect(descriptor)
        inherited = (self._upstream, self._failure_detector, cleanup, asyncio.all_tasks(self._loop))
        self._upstream = self._loop = self._failure_detector = self._login_task = self._sync_task = None
        self._settings.must_start_sync = self._settings.auto_sync_s is not None
        return inherited

    def resolve_timeout(self, timeout: Timeout) -> float | None:
        return self.timeout_s if isinstance(timeout, EllipsisType) else timeout

    # Unary calls.

    async def call[Q: Message, R: Message](
        self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...
    ) -> R:
        path = method.path
        message = request.SerializeToString()
        forks.check()
        upstream = self._upstream
        if upstream is None or self._closed or self._loop is not asyncio.get_running_loop():
            upstream = self.upstream
        detector = self._failure_detector
        assert detector is not None
        credentials = self._credentials
        target = None if endpoint is None else self._resolve_endpoint(endpoint)
        timeout_s = self.timeout_s if timeout is ... else timeout
        now = upstream.now()
        deadline_at = None if timeout_s is None else now + timeout_s
        logins = 0
        backoff_s = 0.0
        last_rejection: AwaitableCall | None = None
        while True:
            if credentials.must_log_in:
                await self._wait_for_login(deadline_at)
                upstream = self.upstream
                now = upstream.now()
            token = credentials.token
            if target is None:
                outcome = upstream.call_awaitable(
                    path, message, credentials.fields_for(path, request), now, deadline_at
                )
                detector.in_flight += 1
                if detector.timer is None:
                    detector.schedule_check()
                try:
                    await outcome
                finally:
                    detector.in_flight -= 1
                # Calls also time out at a hung member, which then sheds further ones.
                if not outcome.code or not (outcome.code == Code.DEADLINE_EXCEEDED or outcome.text == _SHED_TEXT):
                    detector.saw_response = True
            else:
                # No failure detection: this member may be busy for long, and the call cannot fail over.
                outcome = upstream.call_awaitable(
                    path, message, credentials.leaderless_fields, now, deadline_at, target
                )
                await outcome
            code = outcome.code
            if not code:
                try:
                    return method.reply.FromString(outcome.reply_bytes)
                except DecodeError as error:
                    status = unmarshal_error_status(error)
                    address = outcome.channel.address
                    raise error_from_status(status.code, status.message, address, path not in IDEMPOTENT) from None
            text = outcome.text
            if self.should_relogin(text, token, logins):
                upstream.notify_retry(path, text)
                logins += 1
                now = upstream.now()
                continue
            action = classify(path, code, text, outcome.sent)
            backoff_s = CALL_BACKOFF.after(backoff_s)
            has_time = _has_time_to_retry(text, upstream.now() + backoff_s, deadline_at)
            if action is Action.RETRY and endpoint is None and has_time and self.retries_calls:
                upstream.notify_retry(path, text)
                if outcome.head is not None:
                    last_rejection = outcome
                self._prefer_other_endpoint(outcome)
                await asyncio.sleep(backoff_s * random.uniform(0.8, 1.2))
                upstream = self.upstream  # it may have been closed meanwhile
                now = upstream.now()
                continue
            if last_rejection is not None and code == Code.DEADLINE_EXCEEDED and not outcome.sent:
                outcome = last_rejection  # a member's error is more useful than the others being unreachable
            maybe_applied = await self._is_maybe_applied(action, text, outcome.channel.address, deadline_at)
            raise self._error_for(outcome, maybe_applied, target)

    def _prefer_other_endpoint(self, failed: AwaitableCall) -> None:
        if len(self._settings.endpoints) > 1 and failed.sent:
            self.avoid(failed.channel.address)

    async def _is_maybe_applied(self, action: Action, text: str, address: str, deadline_at: float | None) -> bool:
        """Whether a failed call may have taken effect. After NOSPACE, that is possible only at etcd."""
        if action is not Action.FAIL_MAYBE_APPLIED:
            return False
        return text != NO_SPACE.message or not await self._is_kvorum(address, deadline_at)

    async def _is_kvorum(self, address: str, deadline_at: float | None) -> bool:
        now, endpoint = self.upstream.now(), self._resolve_endpoint(address)
        deadline_at = min(now + PROBE_TIMEOUT_S, deadline_at or inf)
        probe = self.upstream.call_awaitable(*KVORUM_PROBE, self._credentials.fields, now, deadline_at, endpoint)
        await probe
        return not probe.code

    def _error_for(self, outcome: AwaitableCall, maybe_applied: bool, target: Endpoint | None = None) -> EtcdError:
        if outcome.code == Code.DEADLINE_EXCEEDED and not outcome.sent:
            return self._unreachable_error(target)
        return error_from_status(outcome.code, outcome.text, outcome.channel.address, maybe_applied)

    def _unreachable_error(self, target: Endpoint | None = None) -> Unavailable:
        upstream = self._upstream
        assert upstream is not None
        reasons = [
            f"{endpoint.address}: {upstream.last_error(endpoint) or 'no response'}"
            for endpoint in (upstream.endpoints.all if target is None else [target])
        ]
        return Unavailable(f"no member could be reached in time ({'; '.join(reasons)})", Code.UNAVAILABLE)

    # Streams.

    async def stream(self, path: str, *, endpoint: str | None = None, timeout_s: float | None = None) -> Call:
        if self._credentials.must_log_in:
            deadline = Deadline(timeout_s)
            await self.log_in(DEFAULT_TIMEOUT_S if timeout_s is None else timeout_s)
            timeout_s = deadline.remaining_s
        credentials = self._credentials
        metadata = credentials.leaderless_metadata if path in LEADERLESS_METHODS else credentials.metadata
        return self.channel(endpoint).stream(path, metadata, timeout_s)

    async def open(self, path: str, handler: CallHandler) -> tuple[ClientStream, str]:
        """Open a stream to the current endpoint, with a handler. Returns the stream and the address."""
        await self.log_in(DEFAULT_TIMEOUT_S)
        channel = self.channel()
        return channel.open(path, handler, self._credentials.metadata), channel.address

    async def replies[Q: Message, R: Message](
        self, method: StreamingMethod[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = None
    ) -> AsyncIterator[R]:
        """Yield a call's responses; raises EtcdError. Until the first arrives, each endpoint may be tried once."""
        deadline = Deadline(self.resolve_timeout(timeout))
        logins = 0
        tried: set[str] = set()
        while True:
            call = await self.stream(method.path, endpoint=endpoint, timeout_s=deadline.remaining_s)
            token = self._credentials.token
            has_yielded = False
            try:
                await call.send(request.SerializeToString())
                call.half_close()
                async for message in call:
                    has_yielded = True
                    yield method.reply.FromString(message)
                return
            except RpcError as error:
                if not has_yielded and self.should_relogin(error.text, token, logins):
                    logins += 1
                    continue
                if self.should_fail_over(error.code, error.text) and not has_yielded and endpoint is None:
                    tried.add(call.address)
                    self.avoid(call.address)
                    if self.current_endpoint not in tried:
                        continue
                raise error_from_status(error.code, error.text, endpoint or "") from None
            finally:
                call.cancel()

    async def renew(self, lease: int, timeout: Timeout) -> rpc.LeaseKeepAliveResponse:
        """Renew a lease once, on a new stream. The response's TTL is 0 if the lease does not exist."""
        deadline = Deadline(self.resolve_timeout(timeout))
        logins = 0
        backoff_s = CALL_BACKOFF.first_s
        while True:
            call = await self.stream(KEEP_ALIVE, timeout_s=deadline.remaining_s)
            token = self._credentials.token
            try:
                with self.expect_response():
                    await call.send(rpc.LeaseKeepAliveRequest(ID=lease).SerializeToString())
                    message = await call.read()
                if message is not None:
                    return rpc.LeaseKeepAliveResponse.FromString(message)
            except RpcError as error:
                if self.should_relogin(error.text, token, logins):
                    logins += 1
                    continue
                remaining_s = deadline.remaining_s
                if not self.should_fail_over(error.code, error.text) or (
                    remaining_s is not None and remaining_s <= backoff_s
                ):
                    raise error_from_status(error.code, error.text) from None
                self.avoid(call.address)
            finally:
                call.cancel()
            await asyncio.sleep(backoff_s * random.uniform(0.8, 1.2))
            backoff_s = CALL_BACKOFF.after(backoff_s)

    def expect_response(self) -> AbstractContextManager[object]:
        assert self._failure_detector is not None
        return self._failure_detector

    def timeout_after(self, seconds: float | None) -> AbstractAsyncContextManager[object]:
        return asyncio.timeout(seconds)

    async def sleep_with_jitter(self, seconds: float) -> None:
        await asyncio.sleep(seconds * random.uniform(0.5, 1.0))

    def on_watch_closed(self) -> None:
        """A watch was closed."""

    def rewrite_watch_request(self, request: rpc.WatchCreateRequest) -> rpc.WatchCreateRequest:
        return request

    def rewrite_watch_response(self, reply: rpc.WatchResponse) -> rpc.WatchResponse:
        return reply

    @property
    def token(self) -> str | None:
        return self._credentials.token

    def invalidate_token(self, token: str | None) -> bool:
        return self._credentials.invalidate_token(token)

    def should_relogin(self, text: str, token: str | None, logins: int) -> bool:
        """Whether a call that failed with `text` after `logins` new tokens is retried. Discards `token`."""
        return text in TOKEN_REJECTED and logins < MAX_LOGINS and self.invalidate_token(token)

    @property
    def current_endpoint(self) -> str:
        return self.upstream.endpoints.current.address

    def channel(self, endpoint: str | None = None) -> Channel:
        upstream = self.upstream
        return upstream.channel(upstream.endpoints.current if endpoint is None else self._resolve_endpoint(endpoint))

    def _resolve_endpoint(self, text: str) -> Endpoint:
        """Returns a known endpoint if one matches, so that its connection is shared."""
        parsed = parse_endpoint(text)
        for known in self.upstream.endpoints.all:
            if known.address == parsed.address and parsed.secure in (None, known.secure):
                return known
        self._settings.check_target(parsed)
        return parsed

    def should_fail_over(self, code: int, text: str) -> bool:
        return needs_failover(code, text, len(self.endpoints))

    def avoid(self, address: str) -> None:
        if self._upstream is not None:
            for endpoint in self._upstream.endpoints.all:
                if endpoint.address == address:
                    self._upstream.avoid(endpoint)

    # Logins.

    @property
    def fields(self) -> Fields:
        """The headers for calls that bypass `call`."""
        return self._credentials.fields

    async def log_in(self, timeout_s: float | None) -> None:
        if self._credentials.must_log_in:
            await self._wait_for_login(None if timeout_s is None else self.upstream.now() + timeout_s)

    async def _wait_for_login(self, deadline_at: float | None) -> None:
        """All callers wait for one login, each for as long as its own deadline allows. Times are the event loop's."""
        upstream = self.upstream
        while True:
            login = self._login_task
            if login is None or login.done():
                self._last_login_failure = None
                login = self._login_task = asyncio.get_running_loop().create_task(self._observed_login(deadline_at))
                login.add_done_callback(_retrieve_exception)
            remaining_s = None if deadline_at is None else max(0.0, deadline_at - upstream.now())
            await asyncio.wait([login], timeout=remaining_s)
            if not login.done():
                if self._last_login_failure is not None:
                    raise self._error_for(self._last_login_failure, False)
                if upstream.connected:
                    raise error_from_status(Code.DEADLINE_EXCEEDED, DEADLINE_TEXT, self.current_endpoint)
                raise self._unreachable_error()
            if login.cancelled():
                raise Closed("the client is closed", Code.CANCELLED)
            error = login.exception()
            if error is None:
                return
            is_expired = deadline_at is not None and upstream.now() >= deadline_at
            if is_expired or not isinstance(error, Unavailable | TimedOut):
                raise error

    async def _observed_login(self, deadline_at: float | None) -> None:
        observer, now = self._settings.observer, self.upstream.now
        started_at = now()
        try:
            await self._authenticate(deadline_at)
        except EtcdError as error:
            if observer is not None:
                observer.on_login(now() - started_at, error)
            raise
        if observer is not None:
            observer.on_login(now() - started_at, None)

    async def _authenticate(self, deadline_at: float | None) -> None:
        """Takes at least the default timeout, since other callers may wait for it."""
        credentials = self._credentials
        request = credentials.login_request()
        now = self.upstream.now
        retry_until = max(now() + DEFAULT_TIMEOUT_S, deadline_at or 0.0)
        backoff_s = CALL_BACKOFF.first_s
        while True:
            outcome = self.upstream.call_awaitable(AUTHENTICATE, request, (), now(), retry_until)
            with self.expect_response():
                await outcome
            if not self.should_fail_over(outcome.code, outcome.text) or now() + CALL_BACKOFF.max_s >= retry_until:
                break
            self._last_login_failure = outcome
            self.upstream.notify_retry(AUTHENTICATE, outcome.text)
            self.avoid(outcome.channel.address)
            await self.sleep_with_jitter(backoff_s)
            backoff_s = CALL_BACKOFF.after(backoff_s)
        try:
            if not credentials.accept_login(outcome.code, outcome.text, outcome.reply_bytes):
                raise self._error_for(outcome, False)
        except DecodeError as error:
            raise error_from_status(*unmarshal_error_status(error), outcome.channel.address, False) from None


def _retrieve_exception(task: asyncio.Task[None]) -> None:
    """In case no caller is waiting for the task any more."""
    if not task.cancelled():
        task.exception()


def _has_time_to_retry(error_text: str, retry_at: float, deadline_at: float | None) -> bool:
    margin_s = DEADLINE_MARGIN_S if error_text in NOT_ACTIVE_MESSAGES else 0
    return deadline_at is None or retry_at + margin_s < deadline_at
