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
    """The watch spans of one stream, driven by its requests and control replies. `begin` starts a span."""

    def __init__(self, begin: Callable[[Attributes], Span]) -> None:
        self._begin = begin
        self._asked: deque[Span | None] = deque()
        """Create responses arrive in request order."""
        self._open: dict[int, Span] = {}

    def on_request(self, message: bytes) -> None:
        """Observes a client request."""
        try:
            request = WatchRequest.FromString(message)
        except DecodeError:
            return
        if request.HasField("create_request"):
            room = len(self._open) + len(self._asked) < MAX_SPANS
            self._asked.append(self._begin(watch_attributes(request.create_request)) if room else None)

    def on_reply(self, message: bytes) -> None:
        """Observes a response without events."""
        reply = WatchResponse.FromString(message)
        span = self._open.pop(reply.watch_id, None)
        if reply.created and self._asked:
            span = self._asked.popleft()
        if span is None:
            return
        if reply.canceled:
            span.end()
        else:
            self._open[reply.watch_id] = span

    def close(self) -> None:
        """The stream has ended."""
        for span in (*self._open.values(), *self._asked):
            if span is not None:
                span.end()
        self._open.clear()
        self._asked.clear()
