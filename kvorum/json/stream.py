"""Streaming calls in the JSON gateway: a sequence of JSON objects in, one line per message out."""

from __future__ import annotations

from collections import deque
from typing import Final

from kvorum.errors import Code
from kvorum.json import messages as json_messages
from kvorum.json.call import (
    REPLY_HEADERS,
    THREAD_BYTES,
    CallSettings,
    JsonHead,
    error_body,
    refuse,
    request_message,
    status_of,
    too_large,
)
from kvorum.json.messages import JsonError
from kvorum.json.objects import JsonObjects
from kvorum.json.routes import JsonRoute
from kvorum.timers import Timer
from kvorum.wire import grpc
from kvorum.wire.exchange import JSON, Exchange, Request
from kvorum.wire.limits import ServerLimits
from kvorum.wire.routes import CancelReason, StreamHandler, StreamRoute

QUEUE_BYTES: Final = ServerLimits().stream_queue_bytes
"""Limit on messages queued by a service that ignores `writable`. Exceeding it fails with RESOURCE_EXHAUSTED."""


class BodyStream:
    """One streaming call over HTTP/1.1 (J23-J26), and the stream object that the service writes to.

    Headers are sent with the first message, so an earlier error can still set the HTTP status. Large messages are
    converted in a thread, and later ones queue behind them.
    """

    def __init__(
        self, terms: CallSettings, request: Request, route: JsonRoute, head: JsonHead, served: StreamRoute
    ) -> None:
        self.head = head
        self._terms = terms
        self._request = request
        self._exchange = request.exchange
        self._route = route
        self._served = served
        self._objects = JsonObjects(terms.text_bytes)
        self._handler: StreamHandler | None = None
        self._timer: Timer | None = None
        self._started = False
        self._ended = False
        self._paused = False
        self._delivering = False
        self._body_ended = False
        self._half_closed = False
        self._delivered = False
        self._counted = False
        self._waiting: deque[list[bytes]] = deque()  # the first is being converted in the thread
        self._waiting_bytes = 0
        self._last: tuple[int, str] | None = None  # the final status, held until the queue drains

    def begin(self) -> None:
        """Opens the call at its service, and begins to read the body."""
        if self.head.timeout_s is not None:
            self._timer = self._terms.call_later(self.head.timeout_s, self._on_deadline)
        if self._route.client_streaming:
            self._count_start()
        # Services need only the methods that BodyStream has, not a real gRPC stream.
        handler = self._served.open(self, self.head)  # type: ignore[arg-type]
        if not self._ended:  # the service may have rejected it immediately
            self._handler = handler
            self._exchange.on_disconnect = self._on_disconnect
            self._exchange.on_writable = self._on_writable
            self._exchange.stream_body(self._on_body, self._on_body_end)

    # Transport callbacks.

    def _on_body(self, chunk: bytes) -> None:
        if self._ended or self._half_closed:
            return
        self._objects.feed(chunk)
        if self._route.client_streaming:
            self._deliver()
        elif self._objects.buffered_bytes > self._terms.text_bytes:
            self._fail(*too_large(self._objects.buffered_bytes, self._terms.message_bytes))

    def _on_body_end(self) -> None:
        if self._ended or self._half_closed:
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
        self._to_service(message)
        self._half_close()

    def _on_disconnect(self) -> None:
        handler = self._handler
        self._waiting.clear()
        if not self._ended:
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
        """The stream's HTTP exchange."""
        return self._exchange

    @property
    def writable(self) -> bool:
        """False while the client is behind."""
        return not self._waiting and self._exchange.writable

    @property
    def buffered_bytes(self) -> int:
        """Bytes queued for conversion. The connection buffers and limits the rest."""
        return self._waiting_bytes

    def send(self, message: bytes) -> None:
        """One reply message."""
        self._write([message])

    def send_framed(self, framed: bytes, _messages: int = 1) -> None:
        """Sends messages that each have the five-byte gRPC prefix."""
        messages = []
        at = 0
        end = len(framed)
        while at < end:
            _, size = grpc.unpack_prefix(framed, at)
            at += grpc.PREFIX_SIZE
            messages.append(framed[at : at + size])
            at += size
        self._write(messages)

    def end(self, code: int = 0, text: str = "") -> None:
        """Finishes the call (J24)."""
        if self._ended:
            return
        self._count_end(code)
        self._close()
        if self._waiting:
            self._last = (code, text)
        else:
            self._finish(code, text)

    def _finish(self, code: int, text: str) -> None:
        if code == Code.OK:
            self._start(200, JSON)
        else:
            self._start(status_of(code), JSON)
            self._exchange.write(b'{"error":' + error_body(code, text) + b"}\n")
        self._exchange.finish()

    def pause_reading(self) -> None:
        """No more messages until `resume_reading`."""
        if not self._paused:
            self._paused = True
            self._exchange.pause_reading()

    def resume_reading(self) -> None:
        """Resumes reading and delivers buffered messages."""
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
            while not (self._paused or self._ended or self._half_closed):
                text = self._objects.next()
                if text is not None:
                    message = self._route.request()
                    json_messages.decode(json_messages.parse(text), message)
                    self._to_service(message.SerializeToString())
                elif not self._body_ended:
                    return
                elif self._objects.pending:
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
            self._fail(*too_large(error.args[0], self._terms.message_bytes))
        finally:
            self._delivering = False

    def _to_service(self, message: bytes) -> None:
        if len(message) > self._terms.message_bytes:
            self._fail(*too_large(len(message), self._terms.message_bytes))
            return
        self._delivered = True
        self._served.received += 1
        self._terms.traffic.received_bytes += len(message)
        assert self._handler is not None, "a call that is not ended has its handler"
        self._handler.on_message(message)

    def _half_close(self) -> None:
        if not self._half_closed:
            self._half_closed = True
            if not self._ended and self._handler is not None:
                self._handler.on_half_close()

    def _write(self, messages: list[bytes]) -> None:
        if self._ended:
            return
        size = sum([len(message) for message in messages])
        self._served.sent += len(messages)
        self._terms.traffic.sent_bytes += size
        if not self._waiting and size <= THREAD_BYTES:
            self._put(self._lines(messages))
        elif self._waiting_bytes > QUEUE_BYTES:
            self._fail(Code.RESOURCE_EXHAUSTED, "grpc: stream queue is full", CancelReason.OVERFLOW)
        else:
            self._waiting.append(messages)
            self._waiting_bytes += size
            if len(self._waiting) == 1:
                self._convert()

    def _convert(self) -> None:
        messages = self._waiting[0]
        self._terms.run_in_thread(lambda: self._lines(messages), self._on_lines)

    def _on_lines(self, lines: bytes) -> None:
        """Sends the head of the queue once it is converted."""
        if not self._waiting:
            return  # the client has disconnected
        self._waiting_bytes -= sum([len(message) for message in self._waiting.popleft()])
        self._put(lines)
        if self._waiting:
            self._convert()
        elif self._last is not None:
            self._finish(*self._last)
        else:
            self._on_writable()

    def _lines(self, messages: list[bytes]) -> bytes:
        """One line per message. Messages sent together form one chunk."""
        from_string = self._route.reply.FromString
        return b"".join([b'{"result":' + json_messages.encode(from_string(message)) + b"}\n" for message in messages])

    def _put(self, lines: bytes) -> None:
        self._start(200, *REPLY_HEADERS)
        self._exchange.write(lines)

    def _start(self, status: int, *headers: tuple[bytes, bytes]) -> None:
        if not self._started:
            self._started = True
            self._exchange.start(status, (*self._request.always, *headers))

    def _on_deadline(self) -> None:
        self._fail(Code.DEADLINE_EXCEEDED, grpc.DEADLINE_TEXT, CancelReason.DEADLINE)

    def _fail(self, code: int, text: str, reason: CancelReason = CancelReason.FAULT) -> None:
        """Fails the call from the gateway's side."""
        if self._ended:
            return
        handler = self._handler
        if code == Code.INVALID_ARGUMENT:
            reason = CancelReason.RESET  # etcd's gateway also cancels a call with malformed JSON
        if self._delivered or self._started:
            self.end(code, text)
        else:
            # The metrics count malformed JSON as a cancellation by the client.
            self._count_end(Code.CANCELLED if code == Code.INVALID_ARGUMENT else code)
            self._close()
            refuse(self._request, code, text)
        if handler is not None:
            handler.on_cancel(reason)

    def _count_start(self) -> None:
        self._counted = True
        self._served.started += 1

    def _count_end(self, code: int) -> None:
        if not self._counted:
            return
        if code == Code.OK:
            self._served.ok += 1
        else:
            self._served.count_failed(code)

    def _close(self) -> None:
        self._ended = True
        self._handler = None  # break the reference cycle, which would never be collected
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
