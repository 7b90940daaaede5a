"""The front's unary gRPC latency histograms (--metrics=extensive). Each call pays for a clock read and an object."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from kvorum.node.front.dispatch.calls import Sink
from kvorum.node.front.dispatch.slow_log import SlowCallLog
from kvorum.node.front.http.metrics import method_labels
from kvorum.node.front.member import AnyHead, GuardedHandler
from kvorum.node.links.stats import Histograms, MetricValues
from kvorum.wire.interceptors import ObservedSink


class GrpcLatency:
    """Latency histograms by method; `now` is monotonic seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._seconds = Histograms("grpc_server_handling_seconds")

    def timed(self, handlers: Mapping[str, GuardedHandler]) -> dict[str, GuardedHandler]:
        """Wraps the handlers to time each call."""
        return {path: self._timed(tuple(method_labels(path)), handler) for path, handler in handlers.items()}

    def figures(self) -> MetricValues:
        """The series."""
        return {"grpc_server_handling_seconds": self._seconds.snapshot()}

    def _timed(self, labels: tuple[str, ...], handler: GuardedHandler) -> GuardedHandler:
        seconds = self._seconds.labels(*labels)
        return timed(handler, self._now, lambda _sink, took_s: seconds.observe(took_s))


def timed(handler: GuardedHandler, now: Callable[[], float], tell: Callable[[Sink, float], None]) -> GuardedHandler:
    """Wraps a handler so that `tell` receives each completed call's sink and duration in seconds."""

    def handle(sink: Sink, token: int, head: AnyHead, message: bytes) -> None:
        began_s = now()
        ended = ObservedSink(sink, lambda _code, _text: tell(sink, now() - began_s))
        handler(ended, token, head, message)

    return handle


def with_slow_log(
    slow_calls: SlowCallLog, now: Callable[[], float], handlers: Mapping[str, GuardedHandler]
) -> dict[str, GuardedHandler]:
    """Adds slow call logging to multi-step handlers, whose total duration `PendingCalls` cannot see."""

    def teller(path: str) -> Callable[[Sink, float], None]:
        return lambda sink, took_s: slow_calls.ended(sink, path, took_s)

    return {path: timed(handler, now, teller(path)) for path, handler in handlers.items()}
