"""OpenTelemetry spans for the individual watches of a traced stream, from creation to cancellation (HT28)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError
from opentelemetry.trace import Span

from kvorum.node.front.tracing.details import Attributes, watch_attributes
from kvorum.pb.rpc_pb2 import WatchRequest, WatchResponse

MAX_SPANS: Final = 1000
"""Limit on open spans per stream; a client can create any number of watches."""


class WatchSpans:
    """The watch spans of one stream, driven by its requests and control replies. `start_span` starts a span."""

    def __init__(self, start_span: Callable[[Attributes], Span]) -> None:
        self._start_span = start_span
        self._pending_creates: deque[Span | None] = deque()
        """Create responses arrive in request order."""
        self._open: dict[int, Span] = {}

    def on_request(self, message: bytes) -> None:
        try:
            request = WatchRequest.FromString(message)
        except DecodeError:
            return
        if request.HasField("create_request"):
            has_capacity = len(self._open) + len(self._pending_creates) < MAX_SPANS
            self._pending_creates.append(
                self._start_span(watch_attributes(request.create_request)) if has_capacity else None
            )

    def on_reply(self, message: bytes) -> None:
        reply = WatchResponse.FromString(message)
        span = self._open.pop(reply.watch_id, None)
        if reply.created and self._pending_creates:
            span = self._pending_creates.popleft()
        if span is None:
            return
        if reply.canceled:
            span.end()
        else:
            self._open[reply.watch_id] = span

    def close(self) -> None:
        for span in (*self._open.values(), *self._pending_creates):
            if span is not None:
                span.end()
        self._open.clear()
        self._pending_creates.clear()
