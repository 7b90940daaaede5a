"""Streaming calls in the JSON gateway: a sequence of JSON objects in, one line per message out."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvorum.base.wire.admission.accounts import INPUT, REJECT, SMALL_BYTES, Charge
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.exchange import JSON, Request
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.routes import CancelReason, StreamHandler, StreamRoute
from kvorum.errors import Code
from kvorum.server.json_api import messages as json_messages
from kvorum.server.json_api.call import (
    REPLY_HEADERS,
    THREAD_THRESHOLD_BYTES,
    CallSettings,
    GatewayCall,
    JsonHead,
    error_body,
    http_status_of,
    respond_with_error,
    too_large_status,
)
from kvorum.server.json_api.messages import JsonError
from kvorum.server.json_api.pieces import JsonWriter, Transcoder
from kvorum.server.json_api.routes import JsonRoute

QUEUE_BYTES: Final = ServerLimits().stream_queue_bytes
"""Limit on messages queued by a service that ignores `writable`. Exceeding it fails with RESOURCE_EXHAUSTED."""


class BodyStream(GatewayCall[StreamRoute]):
    """One streaming call over HTTP/1.1 (J23-J26), and the stream object that the service writes to.

    Headers are sent with the first message, so an earlier error can still set the HTTP status. Large messages are
    converted in a thread, and those of a large fan-out in the tenant's time. Later ones queue behind them.
    """

    connection = None
    """Only a gRPC stream has one."""

    def __init__(
        self, settings: CallSettings, request: Request, route: JsonRoute, head: JsonHead, grpc_route: StreamRoute
    ) -> None:
        super().__init__(settings, request, route, head, grpc_route)
        self.account = self.peer.session.account
        self._exchange = request.exchange
        self._handler: StreamHandler | None = None
        self._headers_sent = False
        self._closed = False
        self._paused = False
        self._delivering = False
        self._body_ended = False
        self._half_closed = False
        self._delivered = False
        self._input = Charge(self.account, INPUT)  # for unfinished objects
        self._transcoder = Transcoder(route.reply, settings.json, is_stream=route.server_streaming)
        self._writer: JsonWriter | None = None  # set while output is queued
        self._held: list[bytes] | None = None  # between `begin_pieces` and the last piece: the other messages
        self._on_piece_writable: Callable[[], None] | None = None
        self._final_status: tuple[int, str] | None = None  # the final status, held until the queue drains

    def start(self) -> None:
        if self._route.client_streaming:
            self._count_start()
        # Services need only the methods that BodyStream has, not a real gRPC stream.
        handler = self._grpc_route.open(self, self.head)  # type: ignore[arg-type]
        if not self._closed:  # the service may have rejected it immediately
            self._handler = handler
            self._exchange.on_disconnect = self._on_disconnect
            self._exchange.on_writable = self._on_writable
            self._exchange.stream_body(self._on_body, self._on_body_end)

    # Transport callbacks.

    def _on_body(self, chunk: bytes) -> None:
        if self._closed or self._half_closed:
            return
        self._objects.feed(chunk)
        if self._route.client_streaming:
            self._deliver()
        elif self._objects.buffered_bytes > self._settings.max_json_bytes:
            self._fail(*too_large_status(self._objects.buffered_bytes, self._settings.message_bytes))
        self._count_input()

    def _count_input(self) -> None:
        self._input.resize(0 if self._closed else self._objects.buffered_bytes)
        if self._input.size_bytes > SMALL_BYTES and not self.account.fits(REJECT):
            self._fail(*reject(Reason.INPUT_MEMORY))

    def _on_body_end(self) -> None:
        if self._closed or self._half_closed:
            return
        self._body_ended = True
        if self._route.client_streaming:
            self._deliver()
            return
        if (message := self._take_only_message()) is not None:
            self._dispatch(message)
            self._half_close()

    def _on_disconnect(self) -> None:
        handler = self._handler
        self._writer = None
        if not self._closed:
            self._count_end(Code.CANCELLED)
            self._close()
            if handler is not None:
                handler.on_cancel(CancelReason.LOST)

    def _on_writable(self) -> None:
        if self._writer is not None or not self._exchange.writable:
            return
        callback = self._on_piece_writable
        self._on_piece_writable = None
        if callback is not None:
            callback()
        elif self._handler is not None and self._held is None:
            self._handler.on_writable()

    # Called by the service.

    @property
    def writable(self) -> bool:
        return self._writer is None and self._held is None and self._exchange.writable

    @property
    def buffered_bytes(self) -> int:
        """Bytes queued for conversion. The connection buffers and limits the rest."""
        return 0 if self._writer is None else self._writer.queued_bytes

    def send(self, message: bytes) -> None:
        self.send_framed(codec.frame(message))

    def send_framed(self, framed: bytes, messages: int = 1) -> None:
        if self._closed:
            return
        self._grpc_route.sent += messages
        self._settings.traffic.sent_bytes += len(framed) - messages * codec.PREFIX_SIZE
        writer = self._writer
        # The largest message is exempt from the limit, because one may have any size.
        queued_bytes = 0 if writer is None else writer.queued_bytes - writer.largest_bytes
        if queued_bytes + sum(map(len, self._held or ())) > QUEUE_BYTES:
            self._fail(Code.RESOURCE_EXHAUSTED, "grpc: stream queue is full", CancelReason.OVERFLOW)
        elif self._held is not None:
            self._held.append(framed)
        elif writer is None and len(framed) <= THREAD_THRESHOLD_BYTES and self._may_convert_now():
            self._send_headers(200, *REPLY_HEADERS)
            self._exchange.write(self._transcoder.feed(framed))
        else:
            self._queue(framed)

    def _may_convert_now(self) -> bool:
        """Returns whether a small message may be converted at once. The rest of a large fan-out may not, because it
        would delay other tenants."""
        return self.peer.session.tenant_time is None or self._settings.fan_out.admits(self)

    def try_send_framed(self, framed: bytes, messages: int) -> bool:
        if is_writable := self.writable:
            self.send_framed(framed, messages)
        return is_writable

    def begin_pieces(self) -> bool:
        """See `ReplyStream`."""
        self._held = []
        return True

    def send_piece(self, framed: bytes | memoryview, is_last: bool) -> None:
        if self._closed:
            return
        self._settings.traffic.sent_bytes += len(framed)
        held = self._held or []
        if is_last:
            self._grpc_route.sent += 1
            self._held = self._on_piece_writable = None
        for piece in (framed, *held) if is_last else (framed,):
            self._queue(piece)

    def when_writable(self, callback: Callable[[], None]) -> None:
        if not self._closed:
            self._on_piece_writable = callback
            self._on_writable()

    def end(self, code: int = 0, text: str = "") -> None:
        """Finishes the call (J24)."""
        if self._closed:
            return
        self._count_end(code)
        self._close()
        if self._held is not None:  # an error's line could not follow half a message
            self._writer = None
            self._exchange.abort()
        elif self._writer is not None:
            self._final_status = (code, text)
        else:
            self._finish(code, text)

    def _finish(self, code: int, text: str) -> None:
        if code == Code.OK:
            self._send_headers(200, JSON)
        elif not (self._route.server_streaming or self._headers_sent):
            respond_with_error(self._request, code, text)
            return
        else:
            self._send_headers(http_status_of(code), JSON)
            self._exchange.write(b'{"error":' + error_body(code, text) + b"}\n")
        self._exchange.finish()

    def pause_reading(self) -> None:
        if not self._paused:
            self._paused = True
            self._exchange.pause_reading()

    def resume_reading(self) -> None:
        if self._paused:
            self._paused = False
            self._exchange.resume_reading()
            self._deliver()

    # Internals.

    def _deliver(self) -> None:
        """Delivers complete messages one at a time, since each may pause or finish the call."""
        if self._delivering:
            return  # re-entered from on_message; the outer loop continues
        self._delivering = True
        try:
            while not (self._paused or self._closed or self._half_closed):
                text = self._objects.next()
                if text is not None:
                    message = self._route.request()
                    json_messages.decode(json_messages.parse(text, self._settings.json), message)
                    self._dispatch(message.SerializeToString())
                elif not self._body_ended:
                    return
                elif self._objects.has_leftover:
                    raise JsonError("unexpected end of JSON input")
                else:
                    self._half_close()
        except JsonError as error:
            # as in etcd, a malformed object after a valid one ends the body
            if self._delivered:
                self._half_close()
            else:
                self._fail(Code.INVALID_ARGUMENT, str(error))
        except OverflowError as error:
            self._fail(*too_large_status(error.args[0], self._settings.message_bytes))
        finally:
            self._delivering = False

    def _dispatch(self, message: bytes) -> None:
        if self._accept(message):
            self._delivered = True
            assert self._handler is not None, "a call that is not ended has its handler"
            self._handler.on_message(message)

    def _half_close(self) -> None:
        if not self._half_closed:
            self._half_closed = True
            if not self._closed and self._handler is not None:
                self._handler.on_half_close()

    def _queue(self, framed: bytes | memoryview) -> None:
        if self._writer is None:
            start = partial(self._send_headers, 200, *REPLY_HEADERS)
            self._writer = JsonWriter(self._settings, self._exchange, self._transcoder, start, self._on_idle)
        self._writer.write(framed)

    def _on_idle(self) -> None:
        self._writer = None
        if self._final_status is not None:
            self._finish(*self._final_status)
        elif not self._closed:
            self._exchange.on_writable = self._on_writable
            self._on_writable()

    def _send_headers(self, status: int, *headers: tuple[bytes, bytes]) -> None:
        if not self._headers_sent:
            self._headers_sent = True
            self._exchange.start(status, (*self._request.common_headers, *headers))

    def _on_deadline(self) -> None:
        self._fail(Code.DEADLINE_EXCEEDED, codec.DEADLINE_TEXT, CancelReason.DEADLINE)

    def _fail(self, code: int, text: str, reason: CancelReason = CancelReason.BAD_MESSAGE) -> None:
        if self._closed:
            return
        handler = self._handler
        if code == Code.INVALID_ARGUMENT:
            reason = CancelReason.RESET  # etcd's gateway also cancels a call with malformed JSON
        if self._delivered or self._headers_sent:
            self.end(code, text)
        else:
            # The metrics count malformed JSON as a cancellation by the client.
            self._count_end(Code.CANCELLED if code == Code.INVALID_ARGUMENT else code)
            self._close()
            respond_with_error(self._request, code, text)
        if handler is not None:
            handler.on_cancel(reason)

    def _close(self) -> None:
        self._closed = True
        self._handler = self._on_piece_writable = None  # break the reference cycles
        self._count_input()
        self._cancel_timer()
