"""The base class of client layers, which wrap the core to rewrite or check its calls."""

from __future__ import annotations

from collections.abc import AsyncIterator, Coroutine
from contextlib import AbstractContextManager
from typing import Any, TypeVar

from google.protobuf.message import Message

from kvorum.client.api import Method, StreamingMethod
from kvorum.client.core import Core
from kvorum.client.interfaces import Timeout
from kvorum.pb import rpc_pb2 as rpc
from kvorum.wire.calls import CallHandler, ClientStream
from kvorum.wire.client import Call

Q = TypeVar("Q", bound=Message)
R = TypeVar("R", bound=Message)


class CoreLayer(Core):
    """Delegates everything to another core, whose connections it shares and never closes."""

    def __init__(self, whole: Core) -> None:
        self._whole = whole
        self.timeout_s = whole.timeout_s

    @property
    def endpoints(self) -> tuple[str, ...]:
        return self._whole.endpoints

    @property
    def current(self) -> str:
        return self._whole.current

    @property
    def token(self) -> str | None:
        return self._whole.token

    async def close(self) -> None:
        """Its owner closes the core."""

    def forget(self) -> object:
        return None

    def tidy(self, coroutine: Coroutine[Any, Any, object]) -> None:
        self._whole.tidy(coroutine)

    async def ask(self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...) -> R:
        return await self._whole.ask(method, request, endpoint=endpoint, timeout=timeout)

    async def stream(self, path: str, *, endpoint: str | None = None, timeout_s: float | None = None) -> Call:
        return await self._whole.stream(path, endpoint=endpoint, timeout_s=timeout_s)

    async def open(self, path: str, handler: CallHandler) -> tuple[ClientStream, str]:
        return await self._whole.open(path, handler)

    def replies(
        self, method: StreamingMethod[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = None
    ) -> AsyncIterator[R]:
        return self._whole.replies(method, request, endpoint=endpoint, timeout=timeout)

    async def renew(self, lease: int, timeout: Timeout) -> rpc.LeaseKeepAliveResponse:
        return await self._whole.renew(lease, timeout)

    def expecting(self) -> AbstractContextManager[object]:
        return self._whole.expecting()

    def to_watch(self, request: rpc.WatchCreateRequest) -> rpc.WatchCreateRequest:
        return self._whole.to_watch(request)

    def from_watch(self, reply: rpc.WatchResponse) -> rpc.WatchResponse:
        return self._whole.from_watch(reply)

    async def log_in(self, timeout_s: float | None) -> None:
        await self._whole.log_in(timeout_s)

    def log_in_again(self, token: str | None) -> bool:
        return self._whole.log_in_again(token)

    def avoid(self, address: str) -> None:
        self._whole.avoid(address)
