"""Wraps a server's gRPC handlers, so that each call is passed to the audit log when its outcome is known.

A handler responds through a *sink* (for a unary call) or a stream. The wrappers here intercept that response, so a call
is logged even if its client has left. They never reject a call or change its response.

Health checks are never logged. A read is logged only if it is denied or reads are to be logged; a keep-alive stream
only if it is denied. A member logs a Lock or Election call that writes as its *steps*, the individual requests that it
makes. A record is *essential* if it is a successful call other than a read, or if its outcome is unknown; a full log
drops the others first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from functools import partial
from time import time
from typing import Any, Final

from kvorum.base.protocol import methods
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.interceptors import ObservedHandler, ObservedSink, ObservedStream, OnWatch
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.routes import ReplyStream, Sink
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import RangeRequest
from kvorum.server.audit.log import AuditLog
from kvorum.server.audit.outcome import TXN, Outcome
from kvorum.server.audit.records import READS, UNKNOWN, Call, is_denial, result_of

MAX_RETAINED_REPLY_BYTES: Final = 64 << 10
REPLY_START_BYTES: Final = 128
"""Only this much is retained of a larger response. Its start has the header and the number of deleted keys."""

_AUDITED: Final = frozenset(path for paths in methods.BY_SERVICE.values() for path in paths).difference(
    methods.BY_SERVICE["Health"]
)
_WATCHES: Final = (methods.WATCH, methods.OPERATOR_WATCH)
_NAMES_KEY_IN_REPLY: Final = (methods.LOCK, methods.CAMPAIGN)

Handler = Callable[..., Any]


class Auditor:
    """Wraps handlers, and decides which calls are logged. Members and proxies subclass it to identify the caller."""

    def __init__(self, log: AuditLog) -> None:
        self.log = log

    def identify(self, call: Call, connection: ServerConnection, head: Head) -> None:
        """Sets the caller's fields of a call that has just arrived."""
        raise NotImplementedError

    def on_failure(self, call: Call) -> None:
        """Completes the fields of a call that may have failed before it was routed."""

    def wrap_unary(self, handlers: Mapping[str, Handler]) -> dict[str, Handler]:
        """Returns the handlers by method path, with each audited one wrapped."""
        return {path: self._unary(path, item) if path in _AUDITED else item for path, item in handlers.items()}

    def wrap_streams(self, openers: Mapping[str, Handler]) -> dict[str, Handler]:
        """Returns the functions that open streams by method path, with each audited one wrapped."""
        return {path: self._stream(path, item) if path in _AUDITED else item for path, item in openers.items()}

    def _unary(self, path: str, handler: Handler) -> Handler:
        logs_reads, identify, finish = self.log.logs_reads, self.identify, self.finish

        def handle(sink: ServerConnection, token: int, head: Head, message: bytes) -> None:
            call = Call(path, message, sink.peer.address, sink.peer.common_name, logs_reads)
            identify(call, sink, head)
            handler(AuditedSink(sink, call, finish), token, head, message)

        return handle

    def _stream(self, path: str, opener: Handler) -> Handler:
        def open_(stream: ServerStream, head: Head) -> Any:
            connection = stream.connection
            call = Call(path, b"", connection.peer.address, connection.peer.common_name, self.log.logs_reads)
            self.identify(call, connection, head)
            audited = AuditedStream(stream, call, self.finish)
            handler = opener(audited, head)
            if handler is None or path in (*_WATCHES, methods.KEEP_ALIVE):
                return handler
            return ObservedHandler(handler, audited, partial(setattr, call, "request"))

        return open_

    def finish(self, call: Call, code: int, text: str) -> None:
        """Queues a call that has ended with this gRPC status, at most once, unless it is not to be logged."""
        if code:
            self.on_failure(call)
            call.is_essential = result_of(call.path, code, text) == UNKNOWN  # any client can cause the other errors
        if call.path in READS and not (code and is_denial(code, text)):
            if not call.logs_reads or call.path == methods.KEEP_ALIVE or (call.path in _WATCHES and not call.request):
                return
            call.is_essential = False
        if not (call.is_logged_in_steps or call.time_s):
            call.code, call.text, call.time_s = code, text, time()
            self.log.add(call, len(call.request) + len(call.reply))


Finish = Callable[[Call, int, str], None]


def _add_reply(call: Call, piece: bytes | memoryview) -> None:
    """Counts the next piece of a large response or message of a stream, and retains what the audit line needs."""
    if len(call.reply) < REPLY_START_BYTES and (call.path == methods.TXN or not call.reply_bytes):
        call.reply += piece[: None if call.path in _NAMES_KEY_IN_REPLY else REPLY_START_BYTES - len(call.reply)]
    call.reply_bytes += len(piece)
    if call.path == methods.TXN:
        call.outcome = call.outcome or Outcome(TXN)
        call.outcome.feed(piece)


class AuditedSink(ObservedSink):
    """Records the response or error of one unary call, and then forwards it to the real sink."""

    __slots__ = ("_finish", "audited_call")

    def __init__(self, sink: Sink, call: Call, finish: Finish) -> None:
        self._sink = sink
        self._finish = finish
        self.audited_call = call
        self.peer = sink.peer

    def reply(self, token: int, message: bytes) -> object:
        call = self.audited_call
        if len(message) <= MAX_RETAINED_REPLY_BYTES:
            call.reply, call.reply_bytes = message, len(message)
        else:
            _add_reply(call, message)
        self._finish(call, 0, "")
        return self._sink.reply(token, message)

    def reply_piece(self, token: int, piece: memoryview, is_last: bool) -> None:
        _add_reply(self.audited_call, piece)
        if is_last:
            self._finish(self.audited_call, 0, "")
        self._sink.reply_piece(token, piece, is_last)

    def fail(self, token: int, code: int, text: str) -> object:
        self._finish(self.audited_call, code, text)
        return self._sink.fail(token, code, text)

    def audit_steps(self, handlers: Mapping[str, Handler]) -> Mapping[str, Handler]:
        """Returns the handlers with which a member executes a Lock or Election call, wrapped so that each step is
        logged.

        The steps replace the call in the log, because each write has a revision of its own.
        """
        call = self.audited_call
        if call.path in READS:
            return handlers
        return {path: partial(_run_step, call, self._finish, path, handler) for path, handler in handlers.items()}


def _run_step(
    call: Call, finish: Finish, path: str, handler: Handler, sink: Sink, token: int, caller: object, message: bytes
) -> None:
    step = Call(path, message, call.client, call.certificate, logs_reads=False)
    step.keyspace, step.user, step.operator, step.proxy = call.keyspace, call.user, call.operator, call.proxy
    step.recipe = "" if path == methods.LEASE_GRANT else call.path
    call.is_logged_in_steps = True
    handler(AuditedSink(sink, step, finish), token, caller, message)


class AuditedStream(ObservedStream):
    """Records one streaming call when it closes.

    A watch stream does not write through this wrapper (see `split_watch_stream`), and calls `on_watch` for each watch.
    """

    def __init__(self, stream: ReplyStream, call: Call, finish: Finish) -> None:
        super().__init__(stream, partial(finish, call), partial(_add_reply, call))
        self.audited_call = call
        self._finish = finish

    def split_for_watches(self) -> tuple[ReplyStream, OnWatch]:
        return self._stream, self.on_watch

    def on_watch(self, key: bytes, range_end: bytes, code: int, text: str) -> None:
        """Logs that a watch on this range of the cluster's keys was created or rejected, as a call of its own."""
        if self.audited_call.logs_reads or code not in (Code.OK, Code.UNAVAILABLE):
            call = copy(self.audited_call)
            call.request = RangeRequest(key=key, range_end=range_end).SerializeToString()
            self._finish(call, code, text)
