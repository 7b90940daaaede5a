"""The client's leasing layer: serves reads of the keys that it owns from memory."""

from __future__ import annotations

import asyncio
import time
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from kvorum.client import api
from kvorum.client.api import Method
from kvorum.client.core import LOGINS, Core
from kvorum.client.exceptions import TOKEN_REFUSED, fault, may_be_applied
from kvorum.client.interfaces import Deadline, Timeout
from kvorum.client.layers.base import CoreLayer
from kvorum.client.leasing.guards import LeasingKeys
from kvorum.client.leasing.transport import LeasingTransport
from kvorum.client.settings import PythonLog
from kvorum.client.transport.upstream import Upstream
from kvorum.errors import NOT_SUPPORTED_FOR_LEARNER
from kvorum.wire.calls import CallHandler, ClientStream, Fields, UnaryDone

Q = TypeVar("Q", bound=Message)
R = TypeVar("R", bound=Message)

LEASED: Final = (api.RANGE.path, api.PUT.path, api.DELETE_RANGE.path, api.TXN.path)


class LeasingCore(CoreLayer):
    """The calls of another core, by the leasing protocol."""

    def __init__(self, whole: Core, prefix: bytes) -> None:
        super().__init__(whole)
        self._keys = LeasingKeys(b"", prefix)
        self._way: LeasingTransport | None = None

    async def close(self) -> None:
        """Release the owned keys, so that other writers need not wait."""
        way, self._way = self._way, None
        if way is not None:
            told = asyncio.Event()
            way.stop(told.set)
            await told.wait()

    async def ask(self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...) -> R:
        """See Core."""
        path = method.path
        if endpoint is not None or path not in LEASED:
            return await self._whole.ask(method, request, endpoint=endpoint, timeout=timeout)
        way = self._started()
        message = request.SerializeToString()
        known = way.read(message) if path == api.RANGE.path else None
        if known is not None:
            return method.reply.FromString(known)
        deadline = Deadline(self.limit(timeout))
        logins = 0
        failovers_left = len(self.endpoints) - 1
        while True:
            await self._whole.log_in(deadline.left_s)
            token, address = self.token, self.current
            code, text, reply = await _through(way, path, message, deadline.left_s)
            if not code:
                return method.reply.FromString(reply)
            if text in TOKEN_REFUSED and logins < LOGINS and self.log_in_again(token):
                logins += 1
                continue
            if text == NOT_SUPPORTED_FOR_LEARNER.message and failovers_left:
                failovers_left -= 1
                self.avoid(address)
                continue
            raise fault(code, text, "", path != api.RANGE.path and may_be_applied(code, text))

    def _started(self) -> LeasingTransport:
        """The session begins with the first call."""
        if self._way is None:
            loop = asyncio.get_running_loop()
            self._way = LeasingTransport(
                _Shown(self._whole, self._whole.upstream),
                self._keys,
                now=time.monotonic,
                call_later=loop.call_later,
                logger=PythonLog(),
            )
            self._way.start()
        return self._way


class _Shown:
    """An upstream that adds the client's credentials to every call."""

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
    ) -> object:
        return self._upstream.call(path, message, done, self._core.fields, timeout_s)

    def open(
        self, path: str, handler: CallHandler, metadata: Fields | None = None, timeout_s: float | None = None, /
    ) -> ClientStream:
        return self._upstream.open(path, handler, self._core.fields, timeout_s)

    def flush(self) -> None:
        self._upstream.flush()


async def _through(way: LeasingTransport, path: str, message: bytes, timeout_s: float | None) -> tuple[int, str, bytes]:
    """The status and response of a call."""
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def done(code: int, text: str, reply: bytes) -> None:
        if not future.done():
            future.set_result((code, text, reply))

    way.call(path, message, done, (), timeout_s)
    outcome: tuple[int, str, bytes] = await future
    return outcome
