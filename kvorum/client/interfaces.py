"""Interfaces, defaults and lease timing that the client's asyncio core and blocking fast path share.

It imports only what a single unary call needs.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import EllipsisType
from typing import TYPE_CHECKING, Final, Protocol

from google.protobuf.message import Message

if TYPE_CHECKING:
    from kvorum.client.api import Method, StreamingMethod
    from kvorum.pb import rpc_pb2 as rpc


EventObserver = Callable[[int, int], None]
"""Gets the revision and value size of each watch event, at the moment when the watch's reader gets the event."""

Timeout = float | EllipsisType | None
"""A timeout in seconds; `...` is the client's default, and None is no timeout."""

DEFAULT_ENDPOINT: Final = "127.0.0.1:2379"
DEFAULT_TIMEOUT_S: Final = 5.0
DEFAULT_TTL_S: Final = 60


class Deadline:
    """One timeout shared by the requests of a call."""

    __slots__ = ("_at",)

    def __init__(self, timeout_s: float | None) -> None:
        self._at = None if timeout_s is None else time.monotonic() + timeout_s

    @property
    def remaining_s(self) -> float | None:
        return None if self._at is None else max(0.0, self._at - time.monotonic())

    @property
    def is_expired(self) -> bool:
        return self.remaining_s == 0


LEASE_MARGIN_FRACTION: Final = 0.1
"""A lease counts as lost with this share of its TTL left, at most a second, so that a lock's holder stops in time."""


def renew_at(sent_at: float, ttl: int) -> float:
    """When the next keep-alive is due for a lease that was granted or renewed by a request sent at `sent_at`."""
    return sent_at + ttl / 3


def lost_at(sent_at: float, ttl: int) -> float:
    """When a lease must count as lost that was granted or renewed by a request sent at `sent_at`. The server counts
    from a later moment."""
    return sent_at + ttl - min(1.0, ttl * LEASE_MARGIN_FRACTION)


class UnaryCore(Protocol):
    """The part of `Core` that unary calls use."""

    @property
    def endpoints(self) -> tuple[str, ...]: ...

    @property
    def current_endpoint(self) -> str: ...

    def resolve_timeout(self, timeout: Timeout) -> float | None:
        """A call's timeout in seconds, with the default applied."""

    async def call[Q: Message, R: Message](
        self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...
    ) -> R:
        """Send a unary request, to `endpoint` if one is given. Raises EtcdError."""

    async def log_in(self, timeout_s: float | None) -> None:
        """Get a token if one is needed."""

    async def renew(self, lease: int, timeout: Timeout) -> rpc.LeaseKeepAliveResponse:
        """Renew a lease once; the reply's TTL is 0 when the lease is gone."""

    def replies[Q: Message, R: Message](
        self, method: StreamingMethod[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = None
    ) -> AsyncIterator[R]:
        """The replies to one request; raises EtcdError."""


class OpenCall(Protocol):
    """A streaming call in flight; see `kvorum.base.wire.client.Call`."""

    @property
    def address(self) -> str: ...

    @property
    def pending(self) -> deque[bytes]:
        """Received messages that have not been read."""

    async def send(self, message: bytes) -> None:
        """Raises RpcError if the call has finished."""

    async def read(self, until: float | None = None) -> bytes | None:
        """The next message; None after the server has closed the call with OK. Raises RpcError for any other status,
        and TimeoutError if nothing has arrived by `until` (monotonic clock), up to a second late."""

    def pop(self) -> bytes: ...

    def clear_pending(self) -> None:
        """Mark all of `pending` as read."""

    def cancel(self) -> None:
        """End the call now."""


class StreamingCore(Protocol):
    """The part of `Core` that watches use."""

    @property
    def event_observer(self) -> EventObserver | None: ...

    @property
    def timeout_s(self) -> float | None: ...

    @property
    def token(self) -> str | None: ...

    async def call[Q: Message, R: Message](self, method: Method[Q, R], request: Q) -> R:
        """Sends a unary request. Raises EtcdError."""

    async def stream(self, path: str) -> OpenCall:
        """A streaming call at the endpoint in use."""

    def expect_response(self) -> AbstractContextManager[object]:
        """Within the block a prompt response is expected."""

    def should_fail_over(self, code: int, text: str) -> bool:
        """Whether a stream that failed with this status is retried at the next endpoint."""

    def avoid(self, address: str) -> None:
        """Send the next call to another endpoint than this one."""

    def invalidate_token(self, token: str | None) -> bool:
        """Discard a rejected token. Returns whether the next call will have a new one."""

    def rewrite_watch_request(self, request: rpc.WatchCreateRequest) -> rpc.WatchCreateRequest:
        """Lets a layer rewrite a watch request."""

    def rewrite_watch_response(self, reply: rpc.WatchResponse) -> rpc.WatchResponse:
        """Lets a layer rewrite a watch response."""

    def timeout_after(self, seconds: float | None) -> AbstractAsyncContextManager[object]:
        """A timeout for the block, which raises TimeoutError."""

    async def sleep_with_jitter(self, seconds: float) -> None:
        """Sleep for 50 to 100 % of the time, so that the clients of a lost member do not reconnect together."""

    def on_watch_closed(self) -> None: ...
