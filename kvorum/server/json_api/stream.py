"""Streaming calls in the JSON gateway: a sequence of JSON objects in, one line per message out."""

from __future__ import annotations

from collections import deque
from typing import Final

from kvorum.base.timers import Timer
from kvorum.base.wire.exchange import JSON, Exchange, Request
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.routes import CancelReason, StreamHandler, StreamRoute
from kvorum.errors import Code
from kvorum.server.json_api import messages as json_messages
from kvorum.server.json_api.call import (
    LARGE_BODY_BYTES,
    REPLY_HEADERS,
    THREAD_THRESHOLD_BYTES,
    CallSettings,
    JsonHead,
    error_body,
    http_status_of,
    request_message,
    respond_with_error,
    too_large_status,
)
from kvorum.server.json_api.messages import JsonError
from kvorum.server.json_api.objects import JsonObjectSplitter
from kvorum.server.json_api.routes import JsonRoute

QUEUE_BYTES: Final = ServerLimits().stream_queue_bytes
"""Limit on messages queued by a service that ignores `writable`. Exceeding it fails with RESOURCE_EXHAUSTED."""


class BodyStream:
    """One streaming call over HTTP/1.1 (J23-J26), and the stream object that the service writes to.

    Headers are sent with the first message, so an earlier error can still set the HTTP status. Large messages are
    converted in a thread, and later ones queue behind them.
    """

    def __init__(
        self, settings: CallSettings, request: Request, route: JsonRoute, head: JsonHead, grpc_route: StreamRoute
    ) -> None:
        self.head = head
        self.peer = request.exchange.peer
        self._settings = settings
        self._request = request
        self._exchange = request.exchange
        self._route = route
        self._grpc_route = grpc_route
        self._objects = JsonObjectSplitter(settings.max_json_bytes)
        self._handler: StreamHandler | None = None
        self._timer: Timer | None = None
        self._headers_sent = False
        self._closed = False
        self._paused = False
        self._delivering = False
        self._body_ended = False
        self._half_closed = False
        self._delivered = False
        self._counted = False
        self._conversion_queue: deque[list[bytes]] = deque()  # the first is being converted or written
        self._queued_bytes = 0
        self._first_bytes = 0  # exempt from the limit, because one message may have any size
        self._final_status: tuple[int, str] | None = None  # the final status, held until the queue drains

    def start(self) -> None:
        if self.head.timeout_s is not None:
            self._timer = self._settings.call_later(self.head.timeout_s, self._on_deadline)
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

    def _on_body_end(self) -> None:
        if self._closed or self._half_closed:
            return
        self._body_ended = True
        if self._route.client_streaming:
            self._deliver()
            return
        try:
            message = request_message(self._objects, self._route)
        except JsonError as error:
            self._fail(Code.INVALID_ARGUMENT, str(error))
            return
        self._count_start()
        self._dispatch(message)
        self._half_close()

    def _on_disconnect(self) -> None:
        handler = self._handler
        self._conversion_queue.clear()
        if not self._closed:
            self._count_end(Code.CANCELLED)
            self._close()
            if handler is not None:
                handler.on_cancel(CancelReason.LOST)

    def _on_writable(self) -> None:
        if self._handler is not None and self.writable:
            self._handler.on_writable()

    # Called by the service.

    @property
    def connection(self) -> Exchange:
        return self._exchange

    @property
    def writable(self) -> bool:
        return not self._conversion_queue and self._exchange.writable

    @property
    def buffered_bytes(self) -> int:
        """Bytes queued for conversion. The connection buffers and limits the rest."""
        return self._queued_bytes

    def send(self, message: bytes) -> None:
        self._write([message])

    def send_framed(self, framed: bytes, _messages: int = 1) -> None:
        messages = []
        offset = 0
        end = len(framed)
        while offset < end:
            _, size = codec.unpack_prefix(framed, offset)
            offset += codec.PREFIX_SIZE
            messages.append(framed[offset : offset + size])
            offset += size
        self._write(messages)

    def end(self, code: int = 0, text: str = "") -> None:
        """Finishes the call (J24)."""
        if self._closed:
            return
        self._count_end(code)
        self._close()
        if self._conversion_queue:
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
                    json_messages.decode(json_messages.parse(text), message)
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
        if len(message) > self._settings.message_bytes:
            self._fail(*too_large_status(len(message), self._settings.message_bytes))
            return
        self._delivered = True
        self._grpc_route.received += 1
        self._settings.traffic.received_bytes += len(message)
        assert self._handler is not None, "a call that is not ended has its handler"
        self._handler.on_message(message)

    def _half_close(self) -> None:
        if not self._half_closed:
            self._half_closed = True
            if not self._closed and self._handler is not None:
                self._handler.on_half_close()

    def _write(self, messages: list[bytes]) -> None:
        if self._closed:
            return
        size = sum([len(message) for message in messages])
        self._grpc_route.sent += len(messages)
        self._settings.traffic.sent_bytes += size
        if not self._conversion_queue and size <= THREAD_THRESHOLD_BYTES:
            self._write_lines(self._to_json_lines(messages))
        elif self._queued_bytes - self._first_bytes > QUEUE_BYTES:
            self._fail(Code.RESOURCE_EXHAUSTED, "grpc: stream queue is full", CancelReason.OVERFLOW)
        else:
            self._conversion_queue.append(messages)
            self._queued_bytes += size
            if len(self._conversion_queue) == 1:
                self._convert_in_thread()

    def _convert_in_thread(self) -> None:
        messages = self._conversion_queue[0]
        self._first_bytes = sum(map(len, messages))
        self._settings.run_in_thread(lambda: self._to_json_lines(messages), self._on_lines)

    def _on_lines(self, lines: bytes) -> None:
        """Sends the head of the queue once it is converted."""
        if not self._conversion_queue:
            return  # the client has disconnected
        self._conversion_queue[0] = []
        if len(lines) <= LARGE_BODY_BYTES:
            self._write_lines(lines)
            self._on_written()
        else:
            self._send_headers(200, *REPLY_HEADERS)
            self._settings.bodies.write(self._exchange, lines, self._on_written)

    def _on_written(self) -> None:
        if not self._conversion_queue:
            return  # the write has closed the connection
        self._conversion_queue.popleft()
        self._queued_bytes -= self._first_bytes
        self._first_bytes = 0
        if not self._closed:
            self._exchange.on_writable = self._on_writable
        if self._conversion_queue:
            self._convert_in_thread()
        elif self._final_status is not None:
            self._finish(*self._final_status)
        else:
            self._on_writable()

    def _to_json_lines(self, messages: list[bytes]) -> bytes:
        """One line per message. Messages sent together form one chunk."""
        from_string = self._route.reply.FromString
        if not self._route.server_streaming:  # a proxy relays Lock and Campaign as streams
            return b"".join([json_messages.encode(from_string(message)) for message in messages])
        return b"".join([b'{"result":' + json_messages.encode(from_string(message)) + b"}\n" for message in messages])

    def _write_lines(self, lines: bytes) -> None:
        self._send_headers(200, *REPLY_HEADERS)
        self._exchange.write(lines)

    def _send_headers(self, status: int, *headers: tuple[bytes, bytes]) -> None:
        if not self._headers_sent:
            self._headers_sent = True
            self._exchange.start(status, (*self._request.common_headers, *headers))

    def _on_deadline(self) -> None:
        self._fail(Code.DEADLINE_EXCEEDED, codec.DEADLINE_TEXT, CancelReason.DEADLINE)

    def _fail(self, code: int, text: str, reason: CancelReason = CancelReason.BAD_MESSAGE) -> None:
        """Fails the call from the gateway's side."""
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

    def _count_start(self) -> None:
        self._counted = True
        self._grpc_route.started += 1

    def _count_end(self, code: int) -> None:
        if not self._counted:
            return
        if code == Code.OK:
            self._grpc_route.ok += 1
        else:
            self._grpc_route.count_failed(code)

    def _close(self) -> None:
        self._closed = True
        self._handler = None  # break the reference cycle
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
