"""Health checks of the proxy and its upstream cluster (PX23)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from kvorum import errors
from kvorum.base.protocol.methods import RANGE, WATCH
from kvorum.base.upstream.upstream import Upstream
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import ClientStream
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse

GET_TIMEOUT_S: Final = 1.0
WATCH_TIMEOUT_S: Final = 3.0

HealthCallback = Callable[[str | None], None]
"""Receives None if healthy, otherwise the reason."""

_GET: Final = RangeRequest(key=b"a").SerializeToString()
_CREATE: Final = WatchRequest(create_request=WatchCreateRequest(key=b"a")).SerializeToString()
_HEALTHY_ERRORS: Final = (errors.PERMISSION_DENIED.message, errors.USER_EMPTY.message)
"""Authentication errors count as healthy, because the checks send no token."""


def check_get(upstream: Upstream, done: HealthCallback) -> None:

    def on_response(code: int, text: str, message: bytes) -> None:
        if code == Code.DEADLINE_EXCEEDED:
            text = "context deadline exceeded"
        done(f"GET ERROR:{text}" if code and text not in _HEALTHY_ERRORS else None)

    upstream.call(RANGE, _GET, on_response, None, GET_TIMEOUT_S)


def check_get_and_watch(upstream: Upstream, done: HealthCallback) -> None:

    def on_read(reason: str | None) -> None:
        if reason is None:
            _ProbeWatch(upstream, done)
        else:
            done(reason)

    check_get(upstream, on_read)


class _ProbeWatch:
    """A probe watch, canceled as soon as it is created or rejected."""

    def __init__(self, upstream: Upstream, done: HealthCallback) -> None:
        self._done: HealthCallback | None = done
        self._stream: ClientStream | None = upstream.open(WATCH, self, None, WATCH_TIMEOUT_S)
        self._stream.send(_CREATE)

    def on_message(self, message: bytes) -> None:
        reply = WatchResponse.FromString(message)
        if reply.created:
            reason = (
                reply.cancel_reason if reply.canceled and not reply.cancel_reason.endswith(_HEALTHY_ERRORS) else None
            )
            self._end(f"WATCH ERROR:{reason}" if reason else None)

    def on_end(self, code: int, text: str, trailers: codec.Metadata) -> None:
        self._stream = None
        self._end(None if text in _HEALTHY_ERRORS else f"WATCH ERROR:{text or Code(code).name}")

    def on_writable(self) -> None:
        """A single request needs no flow control."""

    def _end(self, reason: str | None) -> None:
        done, self._done = self._done, None
        stream, self._stream = self._stream, None
        if stream is not None:
            # The stream must not be canceled from its own callback.
            asyncio.get_running_loop().call_soon(stream.cancel)
        if done is not None:
            done(reason)
