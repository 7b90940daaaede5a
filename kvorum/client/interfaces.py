"""What calls are made with, as those see it who make them. It loads nothing that a single call might not need."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import EllipsisType
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

from google.protobuf.message import Message

if TYPE_CHECKING:
    from kvorum.client.api import Method, StreamingMethod
    from kvorum.pb import rpc_pb2 as rpc

Q = TypeVar("Q", bound=Message)
R = TypeVar("R", bound=Message)

Timeout = float | EllipsisType | None
"""Seconds that a call may take; `...`: the client's default; None: any time."""

LOCAL: Final = "127.0.0.1:2379"
DEFAULT_TIMEOUT_S: Final = 5.0
DEFAULT_TTL_S: Final = 60


class Deadline:
    """Of a call that makes several requests: together they take no longer than the caller allows."""

    __slots__ = ("_at",)

    def __init__(self, limit_s: float | None) -> None:
        self._at = None if limit_s is None else time.monotonic() + limit_s

    @property
    def left_s(self) -> float | None:
        """What the next request may take."""
        return None if self._at is None else max(0.0, self._at - time.monotonic())

    @property
    def passed(self) -> bool:
        return self.left_s == 0


MARGIN: Final = 0.1
"""A lease counts as lost when so much of its time, a second at most, is left: who has a lock by it must stop first."""


def renew_at(asked_at: float, ttl: int) -> float:
    """When the next keep-alive is due for a lease that was granted or renewed by a request sent at `asked_at`."""
    return asked_at + ttl / 3


def lost_at(asked_at: float, ttl: int) -> float:
    """When a lease must count as lost that was granted or renewed by a request sent at `asked_at`. The server counts
    from a later moment."""
    return asked_at + ttl - min(1.0, ttl * MARGIN)


class UnaryCore(Protocol):
    """See `Core`."""

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Where it may connect."""

    @property
    def current(self) -> str:
        """The endpoint in use."""

    def limit(self, timeout: Timeout) -> float | None:
        """The seconds that a caller gives."""

    async def ask(self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...) -> R:
        """The reply; raises EtcdError. With an endpoint only that is asked."""

    async def log_in(self, timeout_s: float | None) -> None:
        """Have a token, if one is needed."""

    async def renew(self, lease: int, timeout: Timeout) -> rpc.LeaseKeepAliveResponse:
        """Renew a lease once; the reply's TTL is 0 when the lease is gone."""

    def replies(
        self, method: StreamingMethod[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = None
    ) -> AsyncIterator[R]:
        """The replies to one request; raises EtcdError."""


class OpenCall(Protocol):
    """A streaming call under way; see `kvorum.wire.client.Call`."""

    @property
    def address(self) -> str:
        """Where it was made."""

    @property
    def pending(self) -> deque[bytes]:
        """Messages that have come and were not read yet."""

    async def send(self, message: bytes) -> None:
        """One message; raises RpcError when the call has ended."""

    async def read(self, until: float | None = None) -> bytes | None:
        """The next message; None when the server has ended the call with OK, RpcError when with anything else.
        Raises TimeoutError if none has arrived by `until` (monotonic clock), up to a second late."""

    def take(self) -> bytes:
        """One of `pending`."""

    def take_all(self) -> None:
        """All `pending` have been read there."""

    def cancel(self) -> None:
        """End the call now."""


class StreamingCore(Protocol):
    """What watches are made with: see `Core`."""

    @property
    def timeout_s(self) -> float | None:
        """Seconds that a call may take unless its caller says otherwise."""

    @property
    def token(self) -> str | None:
        """What calls carry now."""

    async def ask(self, method: Method[Q, R], request: Q) -> R:
        """The reply; raises EtcdError."""

    async def stream(self, path: str) -> OpenCall:
        """A streaming call at the endpoint in use."""

    def expecting(self) -> AbstractContextManager[object]:
        """Something is under way that a member answers at once."""

    def fails_over(self, code: int, text: str) -> bool:
        """Whether a stream that failed so is retried at the next endpoint."""

    def avoid(self, address: str) -> None:
        """It does not serve: the next call goes elsewhere."""

    def log_in_again(self, token: str | None) -> bool:
        """A token was refused: whether the next call will have another."""

    def to_watch(self, request: rpc.WatchCreateRequest) -> rpc.WatchCreateRequest:
        """A watch as it goes out."""

    def from_watch(self, reply: rpc.WatchResponse) -> rpc.WatchResponse:
        """Its replies as they come back."""

    def within(self, seconds: float | None) -> AbstractAsyncContextManager[object]:
        """What is awaited in its block may take so long; then it raises TimeoutError."""

    async def pause(self, seconds: float) -> None:
        """Wait, for half the time at least: many clients that have lost one member do not come back at once."""

    def end(self) -> None:
        """The watch was closed."""
