"""Logs every client call to the proxy (--experimental-enable-grpc-logging)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvorum.base.durations import format_duration
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.interceptors import ObservedHandler, ObservedStream
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.routes import StreamHandler, StreamOpen, UnaryHandler
from kvorum.errors import CODE_NAMES, Code


class CallLog:
    def __init__(self, logger: Logger, now: Callable[[], float]) -> None:
        self._logger = logger
        self._now = now

    def unary(self, handler: UnaryHandler, call: ServerCall, head: Head, message: bytes) -> None:
        call.observe().on_end.append(partial(self._log_call, "unary", head.path, call.peer.address, self._now()))
        handler(call, head, message)

    def stream(self, opener: StreamOpen, stream: ServerStream, head: Head) -> StreamHandler | None:
        on_end = partial(self._log_call, "streaming", head.path, stream.peer.address, self._now())
        observed = ObservedStream(stream, on_end)
        handler = opener(observed, head)  # type: ignore[arg-type]  # duck-typed wrapper
        return None if handler is None else ObservedHandler(handler, observed)

    def _log_call(self, kind: str, path: str, peer: str, started_s: float, code: int, text: str) -> None:
        service, _, method = path[1:].partition("/")
        self._logger.info(
            f"finished {kind} call with code {CODE_NAMES[Code(code)]}",
            grpc_service=service,
            grpc_method=method,
            remote=peer,
            took=format_duration(int((self._now() - started_s) * 1e9)),
            **({"error": text} if code else {}),
        )
