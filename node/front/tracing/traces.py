"""OpenTelemetry tracing of gRPC calls in the front (--enable-distributed-tracing, HT28).

Each call gets a span named after its method, under the caller's `traceparent`, and a child span with request details.
Unsampled calls pay only for a header check, and without the flag this module is not loaded.
"""

from __future__ import annotations

import asyncio
import logging
import random
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_ON, ParentBased
from opentelemetry.trace import Span, SpanKind, Status, StatusCode, set_span_in_context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from kvorum.base.net.urls import split_host_port
from kvorum.base.protocol import methods
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.interceptors import ObservedHandler, ObservedStream
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import ReplyStream, StreamHandler
from kvorum.errors import Code
from kvorum.node.config import Tracing
from kvorum.node.front.member import CallHeaders, UnaryHandler
from kvorum.node.front.tracing.details import DETAILS, Attributes
from kvorum.node.front.tracing.watches import WatchSpans

PER_MILLION: Final = 1_000_000

FLUSH_TIMEOUT_S: Final = 1.0

SERVER_ERROR_CODES: Final = frozenset(
    (
        *(Code.UNKNOWN, Code.DEADLINE_EXCEEDED, Code.UNIMPLEMENTED),
        *(Code.INTERNAL, Code.UNAVAILABLE, Code.DATA_LOSS),
    )
)
"""Status codes that indicate a server error. Others are client errors and do not mark the span as failed."""

WARN_INTERVAL_S: Final = 60.0

StreamOpener = Callable[[Any, Any], Any]


def new_exporter(settings: Tracing, log: Logger) -> SpanExporter:
    """The span exporter. Its libraries' warnings go to the member's log."""
    library_logger = logging.getLogger("opentelemetry")
    library_logger.propagate = False
    library_logger.handlers = [_ExportWarningHandler(log)]
    return OTLPSpanExporter(endpoint=settings.address, insecure=not settings.address.startswith("https://"))


class _ExportWarningHandler(logging.Handler):
    def __init__(self, log: Logger) -> None:
        super().__init__(logging.WARNING)
        self._log = log
        self._last_logged_s = -WARN_INTERVAL_S

    def emit(self, record: logging.LogRecord) -> None:
        """See Handler. Rate-limited, because each failed batch produces several records."""
        now_s = time.monotonic()
        if now_s - self._last_logged_s >= WARN_INTERVAL_S:
            self._last_logged_s = now_s
            self._log.warn("cannot export traces", error=record.getMessage())


class Traces:
    """The tracer that wraps handlers in spans. `draw_random` returns a random number from 0 to 1."""

    def __init__(
        self, settings: Tracing, exporter: SpanExporter, draw_random: Callable[[], float] = random.random
    ) -> None:
        resource_attributes = {"service.name": settings.service_name}
        if settings.instance_id:
            resource_attributes["service.instance.id"] = settings.instance_id
        self._provider = TracerProvider(
            # Root spans are sampled before they are created; others follow the caller's decision.
            sampler=ParentBased(root=ALWAYS_ON),
            resource=Resource.create(resource_attributes),
            shutdown_on_exit=False,
        )
        self._provider.add_span_processor(BatchSpanProcessor(exporter))
        self._tracer = self._provider.get_tracer("kvorum")
        self._propagator = TraceContextTextMapPropagator()
        self._sampling_ratio = settings.sampling_rate / PER_MILLION
        self._draw_random = draw_random

    async def close(self) -> None:
        loop, sent = asyncio.get_running_loop(), asyncio.Event()

        def shut_down() -> None:
            self._provider.shutdown()
            with suppress(RuntimeError):  # it took too long, and the loop is closed
                loop.call_soon_threadsafe(sent.set)

        # Not in an executor, which the event loop would wait for.
        threading.Thread(target=shut_down, name="last spans", daemon=True).start()
        with suppress(TimeoutError):
            await asyncio.wait_for(sent.wait(), FLUSH_TIMEOUT_S)

    def wrap_unary(self, handlers: Mapping[str, UnaryHandler]) -> dict[str, UnaryHandler]:
        return {path: self._trace_unary(path, handler) for path, handler in handlers.items()}

    def wrap_streams(self, openers: Mapping[str, StreamOpener]) -> dict[str, StreamOpener]:
        return {path: self._trace_stream(path, opener) for path, opener in openers.items()}

    def _trace_unary(self, path: str, handler: UnaryHandler) -> UnaryHandler:
        detail = DETAILS.get(path)

        def handle(call: ServerCall, head: CallHeaders, message: bytes) -> None:
            span = self._start_call_span(path, head, call.peer)
            if span is None:
                handler(call, head, message)
                return
            attributes = detail.attributes(message) if detail is not None else None
            child_span = None
            if detail is not None and attributes is not None:  # otherwise the handler reports the parse error
                child_span = self._start_child_span(span, detail.name, attributes)

            def on_finished(code: int, text: str) -> None:
                if child_span is not None:
                    child_span.end()
                end_call_span(span, code, text)

            call.observe().on_end.append(on_finished)
            handler(call, head, message)

        return handle

    def _trace_stream(self, path: str, opener: StreamOpener) -> StreamOpener:
        def open_(stream: ReplyStream, head: CallHeaders) -> StreamHandler | None:
            call = self._start_call_span(path, head, stream.peer)
            if call is None:
                return opener(stream, head)  # type: ignore[no-any-return]
            if path != methods.WATCH:
                observed = ObservedStream(stream, partial(end_call_span, call))
                handler = opener(observed, head)
                return None if handler is None else ObservedHandler(handler, observed)
            watches = WatchSpans(partial(self._start_child_span, call, "watch"))

            def on_finished(code: int, text: str) -> None:
                watches.close()
                end_call_span(call, code, text)

            observed = ObservedStream(stream, on_finished, watches.on_reply)
            handler = opener(observed, head)
            return None if handler is None else ObservedHandler(handler, observed, watches.on_request)

        return open_

    def _start_call_span(self, path: str, head: CallHeaders, client: Peer) -> Span | None:
        metadata = head.metadata
        parent: Context | None = None
        if "traceparent" in metadata:
            carrier = {name: str(metadata[name][0]) for name in ("traceparent", "tracestate") if name in metadata}
            parent = self._propagator.extract(carrier, Context())
        if not parent and self._draw_random() >= self._sampling_ratio:
            return None
        service, _, method = path[1:].partition("/")
        attributes = {"rpc.system": "grpc", "rpc.service": service, "rpc.method": method}
        span = self._tracer.start_span(path[1:], parent or Context(), SpanKind.SERVER, attributes)
        if not span.is_recording():
            return None
        peer = split_host_port(client.address)
        if peer is not None:
            span.set_attributes({"network.peer.address": peer[0], "network.peer.port": int(peer[1])})
        return span

    def _start_child_span(self, call: Span, name: str, attributes: Attributes) -> Span:
        return self._tracer.start_span(name, set_span_in_context(call, Context()), attributes=attributes)


def end_call_span(call: Span, code: int, text: str = "") -> None:
    call.set_attribute("rpc.grpc.status_code", int(code))
    if code in SERVER_ERROR_CODES:
        call.set_status(Status(StatusCode.ERROR, text))
    call.end()
