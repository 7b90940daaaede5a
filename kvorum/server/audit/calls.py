"""Wraps a server's gRPC handlers, so that each call is passed to the audit log when its outcome is known.

A handler responds through a unary call or a stream. A hook or a wrapper gets that response, so a call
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
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.interceptors import ObservedHandler, ObservedStream, OnWatch
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import ReplyStream
from kvorum.errors import Code, Status
from kvorum.pb.rpc_pb2 import RangeRequest
from kvorum.server.audit.log import AuditLog
from kvorum.server.audit.outcome import TXN, Outcome
from kvorum.server.audit.records import READS, UNKNOWN, Record, is_denial, result_of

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

    def identify(self, record: Record, peer: Peer, head: Head) -> None:
        """Sets the caller's fields of a call that has just arrived."""
        raise NotImplementedError

    def on_failure(self, record: Record) -> None:
        """Completes the fields of a call that may have failed before it was routed."""

    def on_denied(self, peer: Peer, status: Status) -> None:
        """Logs that all calls of a connection are denied."""
        record = Record("Connect", b"", peer.address, peer.common_name or peer.proxy_name, logs_reads=False)
        record.keyspace = peer.session.keyspace
        self.finish(record, Code.PERMISSION_DENIED, status.message)

    def wrap_unary(self, handlers: Mapping[str, Handler]) -> dict[str, Handler]:
        """Returns the handlers by method path, with each audited one wrapped."""
        return {path: self._unary(path, item) if path in _AUDITED else item for path, item in handlers.items()}

    def wrap_streams(self, openers: Mapping[str, Handler]) -> dict[str, Handler]:
        """Returns the functions that open streams by method path, with each audited one wrapped."""
        return {path: self._stream(path, item) if path in _AUDITED else item for path, item in openers.items()}

    def _unary(self, path: str, handler: Handler) -> Handler:
        logs_reads, identify, finish = self.log.logs_reads, self.identify, self.finish

        def handle(call: ServerCall, head: Head, message: bytes) -> None:
            record = Record(path, message, call.peer.address, call.peer.common_name, logs_reads)
            identify(record, call.peer, head)
            _audit(call, record, finish)
            handler(call, head, message)

        return handle

    def _stream(self, path: str, opener: Handler) -> Handler:
        def open_(stream: ServerStream, head: Head) -> Any:
            record = Record(path, b"", stream.peer.address, stream.peer.common_name, self.log.logs_reads)
            self.identify(record, stream.peer, head)
            audited = AuditedStream(stream, record, self.finish)
            handler = opener(audited, head)
            if handler is None or path in (*_WATCHES, methods.KEEP_ALIVE):
                return handler
            return ObservedHandler(handler, audited, partial(setattr, record, "request"))

        return open_

    def finish(self, record: Record, code: int, text: str) -> None:
        """Queues a call that has ended with this gRPC status, at most once, unless it is not to be logged."""
        if code:
            self.on_failure(record)
            record.is_essential = result_of(record.path, code, text) == UNKNOWN  # any client can cause the other errors
        if record.path in READS and not (code and is_denial(code, text)):
            if (
                not record.logs_reads
                or record.path == methods.KEEP_ALIVE
                or (record.path in _WATCHES and not record.request)
            ):
                return
            record.is_essential = False
        if not (record.is_logged_in_steps or record.time_s):
            record.code, record.text, record.time_s = code, text, time()
            self.log.add(record, len(record.request) + len(record.reply))


Finish = Callable[[Record, int, str], None]


def _audit(call: ServerCall, record: Record, finish: Finish) -> None:
    hooks = call.observe()
    hooks.audit = AuditedCall(record, finish)
    hooks.on_outcome.append(hooks.audit.on_outcome)


class AuditedCall:
    """Records the response or error of one unary call."""

    __slots__ = ("_finish", "record")

    def __init__(self, record: Record, finish: Finish) -> None:
        self.record = record
        self._finish = finish

    def add_reply(self, piece: bytes | memoryview) -> None:
        """Counts the next piece of a large response or message of a stream, and retains what the audit line needs."""
        record = self.record
        if len(record.reply) < REPLY_START_BYTES and (record.path == methods.TXN or not record.reply_bytes):
            is_whole = record.path in _NAMES_KEY_IN_REPLY
            record.reply += piece[: None if is_whole else REPLY_START_BYTES - len(record.reply)]
        record.reply_bytes += len(piece)
        if record.path == methods.TXN:
            record.outcome = record.outcome or Outcome(TXN)
            record.outcome.feed(piece)

    def on_outcome(self, code: int, text: str, message: bytes) -> None:
        if len(message) > MAX_RETAINED_REPLY_BYTES:
            self.add_reply(message)
        elif message:
            self.record.reply, self.record.reply_bytes = message, len(message)
        self._finish(self.record, code, text)

    def audit_step(self, step: ServerCall, path: str, message: bytes) -> None:
        """Logs a request with which a member executes a Lock or Election call.

        The steps replace the call in the log, because each write has a revision of its own.
        """
        whole = self.record
        if whole.path not in READS:
            part = Record(path, message, whole.client, whole.certificate, logs_reads=False)
            part.keyspace, part.user, part.operator, part.proxy = (
                whole.keyspace,
                whole.user,
                whole.operator,
                whole.proxy,
            )
            part.recipe = "" if path == methods.LEASE_GRANT else whole.path
            whole.is_logged_in_steps = True
            _audit(step, part, self._finish)


class AuditedStream(ObservedStream):
    """Records one streaming call when it closes.

    A watch stream does not write through this wrapper (see `split_watch_stream`), and calls `on_watch` for each watch.
    """

    def __init__(self, stream: ReplyStream, record: Record, finish: Finish) -> None:
        super().__init__(stream, partial(finish, record), AuditedCall(record, finish).add_reply)
        self.record = record
        self._finish = finish

    def split_for_watches(self) -> tuple[ReplyStream, OnWatch]:
        return self._stream, self.on_watch

    def on_watch(self, key: bytes, range_end: bytes, code: int, text: str) -> None:
        """Logs that a watch on this range of the cluster's keys was created or rejected, as a call of its own."""
        if self.record.logs_reads or code not in (Code.OK, Code.UNAVAILABLE):
            record = copy(self.record)
            record.request = RangeRequest(key=key, range_end=range_end).SerializeToString()
            self._finish(record, code, text)
