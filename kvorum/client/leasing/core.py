"""The client's leasing layer: serves reads of the keys that it owns from memory."""

from __future__ import annotations

import asyncio
import time
from typing import Any, Final

from google.protobuf.message import Message

from kvorum.base.upstream.interfaces import SentCall
from kvorum.base.upstream.upstream import Upstream
from kvorum.base.wire.grpc.calls import CallHandler, ClientStream, Fields, UnaryDone
from kvorum.client import api, forks
from kvorum.client.api import Method
from kvorum.client.core import Core
from kvorum.client.exceptions import error_from_status, may_be_applied
from kvorum.client.interfaces import Deadline, Timeout
from kvorum.client.layers.base import CoreLayer
from kvorum.client.leases import revoke_before_expiry
from kvorum.client.leasing.guards import LeasingKeys
from kvorum.client.leasing.session import RELEASE_TIMEOUT_S, TTL_S
from kvorum.client.leasing.transport import LeasingTransport
from kvorum.client.settings import PythonLog
from kvorum.errors import NOT_SUPPORTED_FOR_LEARNER

LEASED_METHODS: Final = (api.RANGE.path, api.PUT.path, api.DELETE_RANGE.path, api.TXN.path)


class LeasingCore(CoreLayer):
    def __init__(self, wrapped: Core, prefix: bytes) -> None:
        super().__init__(wrapped)
        self._keys = LeasingKeys(b"", prefix)
        self._transport: LeasingTransport | None = None
        forks.register(self)

    async def close(self) -> None:
        """Release the owned keys, so that other writers need not wait."""
        if (release := self._stop()) is not None:
            await asyncio.wait([release], timeout=RELEASE_TIMEOUT_S)

    def _stop(self) -> asyncio.Task[None] | None:
        self.cleanup.on_close.discard(self._stop)
        transport, self._transport = self._transport, None
        if transport is None:
            return None
        lease, stopped = transport.ownership.lease, asyncio.Event()
        transport.stop(stopped.set)
        return self.cleanup.spawn(self._confirm_release(lease, stopped))

    async def _confirm_release(self, lease: int, stopped: asyncio.Event) -> None:
        await stopped.wait()
        if lease:  # the session revokes only once, and a rate limit may reject that
            await revoke_before_expiry(self._wrapped, lease, TTL_S)

    def _after_fork(self) -> object:
        """The cached keys belong to the parent's session, which alone learns of writes to them."""
        transport, self._transport = self._transport, None
        return transport

    async def call[Q: Message, R: Message](
        self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...
    ) -> R:
        path = method.path
        if endpoint is not None or path not in LEASED_METHODS:
            return await self._wrapped.call(method, request, endpoint=endpoint, timeout=timeout)
        transport = self._ensure_transport()
        message = request.SerializeToString()
        cached = transport.read(message) if path == api.RANGE.path else None
        if cached is not None:
            return method.reply.FromString(cached)
        deadline = Deadline(self.resolve_timeout(timeout))
        logins = 0
        failovers_left = len(self.endpoints) - 1
        while True:
            await self._wrapped.log_in(deadline.remaining_s)
            token, address = self.token, self.current_endpoint
            code, text, reply = await _call_via_transport(transport, path, message, deadline.remaining_s)
            if not code:
                return method.reply.FromString(reply)
            if self.should_relogin(text, token, logins):
                logins += 1
                continue
            if text == NOT_SUPPORTED_FOR_LEARNER.message and failovers_left:
                failovers_left -= 1
                self.avoid(address)
                continue
            raise error_from_status(code, text, "", path != api.RANGE.path and may_be_applied(code, text))

    def _ensure_transport(self) -> LeasingTransport:
        """The session begins with the first call."""
        forks.check()
        if self._transport is None:
            loop = asyncio.get_running_loop()
            self._transport = LeasingTransport(
                _AuthenticatedUpstream(self._wrapped, self._wrapped.upstream),
                self._keys,
                now=time.monotonic,
                call_later=loop.call_later,
                logger=PythonLog(),
            )
            self._transport.start()
            self.cleanup.on_close.add(self._stop)
        return self._transport


class _AuthenticatedUpstream:
    def __init__(self, core: Core, upstream: Upstream) -> None:
        self._core = core
        self._upstream = upstream

    def call(
        self,
        path: str,
        message: bytes,
        done: UnaryDone,
        metadata: Fields | None = None,
        timeout_s: float | None = None,
        /,
    ) -> SentCall | None:
        return self._upstream.call(path, message, done, self._core.fields, timeout_s)

    def open(
        self, path: str, handler: CallHandler, metadata: Fields | None = None, timeout_s: float | None = None, /
    ) -> ClientStream:
        return self._upstream.open(path, handler, self._core.fields, timeout_s)

    def flush(self) -> None:
        self._upstream.flush()


async def _call_via_transport(
    transport: LeasingTransport, path: str, message: bytes, timeout_s: float | None
) -> tuple[int, str, bytes]:
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def on_done(code: int, text: str, reply: bytes) -> None:
        if not future.done():
            future.set_result((code, text, reply))

    transport.call(path, message, on_done, (), timeout_s)
    outcome: tuple[int, str, bytes] = await future
    return outcome
