"""The transport interfaces that `Upstream` implements, as do its caching and leasing wrappers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from kvorum.base.wire.grpc.calls import CallHandler, ClientStream, Fields, UnaryDone


class SentCall(Protocol):
    def abandon(self) -> None:
        """Cancels the call at the member."""


Call = Callable[[str, bytes, UnaryDone, Fields, float | None], SentCall | None]
"""(path, message, done, metadata, timeout_s): see `UnaryTransport.call`."""


class UnaryTransport(Protocol):
    """Unary calls to the cluster; see `Upstream`."""

    def call(
        self,
        path: str,
        message: bytes,
        done: UnaryDone,
        metadata: Fields | None = None,
        timeout_s: float | None = None,
        /,
    ) -> SentCall | None:
        """A unary call; `done` gets (code, text, message), never within this call. None: it cannot be cancelled."""


class Transport(UnaryTransport, Protocol):
    """`UnaryTransport`, and streams; see `Upstream`."""

    def open(
        self, path: str, handler: CallHandler, metadata: Fields | None = None, timeout_s: float | None = None, /
    ) -> ClientStream:
        """A stream to the endpoint in use. When that is lost the handler gets UNAVAILABLE, and opens it again."""
