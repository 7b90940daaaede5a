"""The front's unary gRPC latency histograms (--metrics=extensive). Each call pays for a clock read and an object."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.peer import Peer
from kvorum.node.front.dispatch.slow_log import SlowCallLog
from kvorum.node.front.member import CallHeaders, UnaryHandler
from kvorum.node.links.stats import Histograms, MetricValues
from kvorum.server.grpc_metrics import method_labels


class GrpcLatency:
    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._histograms = Histograms("grpc_server_handling_seconds")

    def timed(self, handlers: Mapping[str, UnaryHandler]) -> dict[str, UnaryHandler]:
        return {path: self._timed(tuple(method_labels(path)), handler) for path, handler in handlers.items()}

    def metrics(self) -> MetricValues:
        return {"grpc_server_handling_seconds": self._histograms.snapshot()}

    def _timed(self, labels: tuple[str, ...], handler: UnaryHandler) -> UnaryHandler:
        histogram = self._histograms.labels(*labels)
        return timed(handler, self._now, lambda _peer, took_s: histogram.observe(took_s))


def timed(handler: UnaryHandler, now: Callable[[], float], on_finished: Callable[[Peer, float], None]) -> UnaryHandler:

    def handle(call: ServerCall, head: CallHeaders, message: bytes) -> None:
        started, peer = now(), call.peer
        call.observe().on_end.append(lambda _code, _text: on_finished(peer, now() - started))
        handler(call, head, message)

    return handle


def with_slow_log(
    slow_calls: SlowCallLog, now: Callable[[], float], handlers: Mapping[str, UnaryHandler]
) -> dict[str, UnaryHandler]:
    """Adds slow call logging to multi-step handlers, whose total duration `PendingCalls` cannot see."""

    def slow_logger(path: str) -> Callable[[Peer, float], None]:
        return lambda peer, took_s: slow_calls.on_call_finished(peer, path, took_s)

    return {path: timed(handler, now, slow_logger(path)) for path, handler in handlers.items()}
