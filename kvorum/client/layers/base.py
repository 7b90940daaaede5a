"""The base class of client layers, which wrap the core to rewrite or check its calls."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractContextManager

from google.protobuf.message import Message

from kvorum.base.wire.client import Call
from kvorum.base.wire.grpc.calls import CallHandler, ClientStream
from kvorum.client.api import Method, StreamingMethod
from kvorum.client.cleanup import Cleanup
from kvorum.client.core import Core
from kvorum.client.interfaces import Timeout
from kvorum.client.settings import Settings
from kvorum.pb import rpc_pb2 as rpc


class CoreLayer(Core):
    """Delegates everything to another core, whose connections it shares and never closes."""

    def __init__(self, wrapped: Core) -> None:
        self._wrapped = wrapped
        self.timeout_s = wrapped.timeout_s
        self.event_observer = wrapped.event_observer

    @property
    def settings(self) -> Settings:
        return self._wrapped.settings

    @property
    def endpoints(self) -> tuple[str, ...]:
        return self._wrapped.endpoints

    @property
    def current_endpoint(self) -> str:
        return self._wrapped.current_endpoint

    @property
    def token(self) -> str | None:
        return self._wrapped.token

    async def close(self) -> None:
        """Does nothing: the wrapped core's owner closes it."""

    @property
    def cleanup(self) -> Cleanup:
        return self._wrapped.cleanup

    async def call[Q: Message, R: Message](
        self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...
    ) -> R:
        return await self._wrapped.call(method, request, endpoint=endpoint, timeout=timeout)

    async def stream(self, path: str, *, endpoint: str | None = None, timeout_s: float | None = None) -> Call:
        return await self._wrapped.stream(path, endpoint=endpoint, timeout_s=timeout_s)

    async def open(self, path: str, handler: CallHandler) -> tuple[ClientStream, str]:
        return await self._wrapped.open(path, handler)

    def replies[Q: Message, R: Message](
        self, method: StreamingMethod[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = None
    ) -> AsyncIterator[R]:
        return self._wrapped.replies(method, request, endpoint=endpoint, timeout=timeout)

    async def renew(self, lease: int, timeout: Timeout) -> rpc.LeaseKeepAliveResponse:
        return await self._wrapped.renew(lease, timeout)

    def expect_response(self) -> AbstractContextManager[object]:
        return self._wrapped.expect_response()

    def rewrite_watch_request(self, request: rpc.WatchCreateRequest) -> rpc.WatchCreateRequest:
        return self._wrapped.rewrite_watch_request(request)

    def rewrite_watch_response(self, reply: rpc.WatchResponse) -> rpc.WatchResponse:
        return self._wrapped.rewrite_watch_response(reply)

    async def log_in(self, timeout_s: float | None) -> None:
        await self._wrapped.log_in(timeout_s)

    def invalidate_token(self, token: str | None) -> bool:
        return self._wrapped.invalidate_token(token)

    def avoid(self, address: str) -> None:
        self._wrapped.avoid(address)
