"""Replays the deletions in a range as a JSON watch that also reports when it has read the whole history.

A server responds to a progress request only once the watch has caught up, and drops it until then. A browser cannot
add to a request's body while it reads the response, so the requests are repeated here.
"""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Callable
from typing import Any, Final, cast

from kvorum.base import compact_json
from kvorum.base.wire.exchange import Exchange, Request
from kvorum.server.json_api.gateway import JsonGateway

PROGRESS_INTERVAL_S: Final = 0.25

_PROGRESS_REQUEST: Final = b'{"progress_request":{}}'


def replay_deletions(request: Request, gateway: JsonGateway, start: bytes, end: bytes, revision: int) -> None:
    """Responds like /v3/watch, with the caller's permissions and limits, until the caller disconnects."""
    create = {
        "key": b64encode(start or b"\0").decode(),
        "range_end": b64encode(end).decode(),
        "start_revision": str(revision),
        "filters": ["NOPUT"],
    }
    exchange = _WatchExchange(request.exchange, compact_json.dumps({"create_request": create}))
    gateway.dispatch(Request(cast(Exchange, exchange), request.common_headers))


class _WatchExchange:
    """The browser's exchange with another request: a watch whose body continues with progress requests."""

    method = "POST"
    target = "/v3/watch"
    whole_body = None

    def __init__(self, exchange: Exchange, create_request: bytes) -> None:
        self._exchange = exchange
        self._create_request = create_request
        self._is_paused = False
        self._is_disconnected = False
        self.headers = [(name, value) for name, value in exchange.headers if name != b"upgrade"]
        self.on_disconnect: Callable[[], None] | None = None
        exchange.on_disconnect = self._on_disconnect

    def __getattr__(self, name: str) -> Any:
        return getattr(self._exchange, name)

    @property
    def on_writable(self) -> Callable[[], None] | None:
        return self._exchange.on_writable

    @on_writable.setter
    def on_writable(self, callback: Callable[[], None] | None) -> None:
        self._exchange.on_writable = callback

    def stream_body(self, on_chunk: Callable[[bytes], None], on_end: Callable[[], None]) -> None:
        on_chunk(self._create_request)
        self._request_progress(on_chunk)

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False

    def _request_progress(self, on_chunk: Callable[[bytes], None]) -> None:
        if self._is_disconnected or self._exchange.ended:
            self.on_disconnect = None  # Breaks the reference cycle with the stream, as a real exchange does.
            return
        if self._exchange.writable and not self._is_paused:
            on_chunk(_PROGRESS_REQUEST)
        asyncio.get_running_loop().call_later(PROGRESS_INTERVAL_S, self._request_progress, on_chunk)

    def _on_disconnect(self) -> None:
        self._is_disconnected = True
        if self.on_disconnect is not None:
            self.on_disconnect()
