"""HTTP/1.1 on the same port as gRPC, parsed by h11: JSON, health and metrics are written against this.

One exchange at a time per connection; pipelined requests wait until the client has read most of its reply.
An exchange's body and reply are independent: a reply may begin before the body has ended, and stay open after it.
A simple exchange (`simple.py`) bypasses h11, which stays idle and only buffers what arrives meanwhile.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Protocol

import h11

from kvorum.base.wire.dates import http_date
from kvorum.base.wire.exchange import field_value, respond_denied
from kvorum.base.wire.http1 import simple
from kvorum.base.wire.http1.exchange import Http1Exchange as Http1Exchange
from kvorum.base.wire.http1.simple import REASONS, Headers
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.peer import Peer, user_agent_of
from kvorum.base.wire.transport.linger import Linger
from kvorum.base.wire.transport.socket_transport import SocketTransport
from kvorum.errors import Status

_WRITE_HIGH = 32 * 1024  # small, because each of many stalled watches keeps this much; the kernel buffers more
_WRITE_LOW = 8 * 1024
_COALESCE_BYTES = 64 * 1024  # the most output coalesced into one write
_PIPELINED_BYTES = 64 * 1024  # buffered during an exchange; beyond this, reading pauses
_CLOSE_LINGER_S = 2.0  # for the client to read the response to a partly read request


class Http1Handler(Protocol):
    def handle(self, exchange: Http1Exchange) -> None:
        """Called once per request, when its headers arrive. The handler may respond now or later."""


class Http1Connection(asyncio.Protocol):
    """The transport's protocol once the first bytes are not HTTP/2's."""

    def __init__(
        self,
        transport: asyncio.Transport,
        handler: Http1Handler,
        limits: ServerLimits,
        *,
        accepted_at: float,
        peer: Peer,
        on_lost: Callable[["Http1Connection"], None],
    ) -> None:
        self._transport = transport
        self._handler = handler
        self._limits = limits
        self._on_lost: Callable[[Http1Connection], None] | None = on_lost
        self._h11 = h11.Connection(h11.SERVER, max_incomplete_event_size=limits.http1_header_bytes)
        self._exchange: Http1Exchange | None = None
        self._is_h11_idle = True
        self._is_simple = self._is_chunked = False  # of the open exchange
        self._simple_body: bytes | None = None  # until the handler has read it
        self._pumping = False
        self._paused = {"body": False, "pipeline": False}
        self._discarded_bytes = 0
        self._unread_bytes = 0  # of a body with a Content-Length
        self._draining = self._is_input_closed = False
        self._linger = Linger()
        self._close_by: float | None = None
        self._loop = asyncio.get_running_loop()
        self._time = self._loop.time
        self._waiting_since = accepted_at
        """The time of the client's last activity, while the server is waiting for it."""
        self.calls = 0
        self._out: list[bytes] = []
        self._out_bytes = 0
        self._flush_scheduled = False
        self._is_finishing = False  # `finish` follows, and flushes
        self._upgraded_protocol: asyncio.Protocol | None = None
        self.congested = False
        self.peer = peer
        transport.set_write_buffer_limits(high=_WRITE_HIGH, low=_WRITE_LOW)

    # From the transport.

    def data_received(self, data: bytes) -> None:
        if self._upgraded_protocol is not None:
            self._upgraded_protocol.data_received(data)
            return
        if self._close_by is not None:
            return
        is_idle = self._is_h11_idle and self._exchange is None and not self.congested
        if is_idle and len(data) <= self._limits.http1_body_bytes:
            request = simple.parse(data, self._limits.http1_header_bytes)
            if request is not None:
                self._is_simple, self._simple_body = True, request.body
                self._handle(Http1Exchange(self, *request))
                return
        self._is_h11_idle = False
        if self._waits_for_body():
            self._waiting_since = self._time()
        self._h11.receive_data(data)
        self._pump()

    def eof_received(self) -> bool:
        if self._upgraded_protocol is not None:
            return bool(self._upgraded_protocol.eof_received())
        if self._close_by is not None:
            return False
        self._is_input_closed, self._is_h11_idle = True, False
        self._pump()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        exchange, self._exchange, self._is_simple = self._exchange, None, False
        if exchange is not None:
            exchange.on_client_disconnect()
        protocol, self._upgraded_protocol = self._upgraded_protocol, None
        if protocol is not None:
            protocol.connection_lost(exc)
        on_lost, self._on_lost = self._on_lost, None
        if on_lost is not None:
            on_lost(self)

    def pause_writing(self) -> None:
        self.congested = True
        if self._upgraded_protocol is not None:
            self._upgraded_protocol.pause_writing()

    def resume_writing(self) -> None:
        self.congested = False
        if self._upgraded_protocol is not None:
            self._upgraded_protocol.resume_writing()
        exchange = self._exchange
        if exchange is not None and exchange.on_writable is not None:
            exchange.on_writable()
        elif exchange is None and not self._is_h11_idle:
            self._pump()

    # From the server.

    def tick(self, now: float) -> None:
        """Checks timeouts; called about once a second."""
        if self._upgraded_protocol is not None:
            return
        if self._close_by is not None:
            if now > self._close_by and self._linger.is_over(self._transport, now, self.calls):
                self._transport.abort()
            return
        if self._exchange is not None and not self._waits_for_body():
            return
        limits = self._limits
        timeout_s = limits.http1_idle_timeout_s if self.calls else limits.preface_timeout_s
        if now - self._waiting_since <= timeout_s:
            return
        if self._exchange is not None or not self.calls or self._linger.is_over(self._transport, now, self.calls):
            self._transport.abort()

    def drain(self) -> None:
        """Finish the exchange that is open, then close."""
        self._draining = True
        if self._exchange is None and self._upgraded_protocol is None and self._close_by is None:
            self._flush()
            if self._transport.get_write_buffer_size():
                self._close()
            else:
                self._transport.close()

    retire = drain

    def abort(self) -> None:
        self._transport.abort()

    def deny(self, status: Status) -> None:
        """Rejects all further requests. An open response cannot change its status, so it is aborted."""
        self.peer.session.denial = status
        if self._exchange is not None or self._upgraded_protocol is not None:
            self.abort()

    def cancel_denied_streams(self) -> None:
        """A WebSocket is closed whatever its authority, since it would outlast the retirement."""
        exchange, denied = self._exchange, self.peer.session.denied_authorities
        if self._upgraded_protocol or (exchange and (field_value(exchange.headers, b"host") or "") in denied):
            self.abort()

    @property
    def transport(self) -> asyncio.Transport:
        return self._transport

    unsent_bytes = 0
    """Besides those in the transport."""

    # From the exchange.

    def start_reading_body(self) -> None:
        if self._h11.they_are_waiting_for_100_continue:
            self._write(self._h11.send(h11.InformationalResponse(status_code=100, headers=[], reason=REASONS[100])))
        self._waiting_since = self._time()
        self._pump()

    def try_respond_at_once(self, status: int, lines: bytes, body: bytes) -> bool:
        """Sends a whole response and finishes the exchange, if it is simple and the connection has nothing else to do.
        Otherwise it has no effect."""
        if (
            not (self._is_simple and self._is_h11_idle)
            or self._draining
            or self.congested
            or self._out
            or self._paused["body"]
            or len(body) > _COALESCE_BYTES
            or self._transport.is_closing()
        ):
            return False
        self._is_simple = False
        self._exchange = self._simple_body = None
        self._waiting_since = self._time()
        start = simple.status_and_date_lines(status, int(time.time()))
        self._transport.write(b"%b%bcontent-length: %d\r\n\r\n%b" % (start, lines, len(body), body))
        return True

    def send_head(self, status: int, headers: Headers, *, is_whole: bool = False) -> None:
        self._is_finishing = is_whole
        if self._is_simple:
            fields = [*headers, (b"connection", b"close")] if self._draining else headers
            head, self._is_chunked, closes = simple.response_head(status, fields, time.time())
            self._draining |= closes
            self._write(head)
            return
        if not is_whole and self._h11.their_http_version == b"1.0" and isinstance(self._transport, SocketTransport):
            self._transport.set_resets(True)  # a normal close would mark the end of the body
        out = [(b"date", http_date(time.time())), *headers]
        # Too much is left to discard, so the client must not send another request on this connection.
        abandons_body = is_whole and self._unread_bytes > self._limits.http1_body_bytes
        if self._draining or abandons_body or self._h11.they_are_waiting_for_100_continue:
            out.append((b"connection", b"close"))
        self._write(self._h11.send(h11.Response(status_code=status, headers=out, reason=REASONS.get(status, b""))))

    def send_chunk(self, chunk: bytes) -> None:
        exchange = self._exchange
        if chunk and exchange is not None and exchange.method != "HEAD":
            if self._transport.get_write_buffer_size() > self._limits.stream_queue_bytes:
                self._transport.abort()  # the handler ignores `writable`; a single chunk may have any size
            if not self._is_simple:
                self._write(self._h11.send(h11.Data(data=chunk)))
            else:
                self._write(b"%x\r\n%b\r\n" % (len(chunk), chunk) if self._is_chunked else chunk)

    def finish(self) -> None:
        was_simple, self._is_simple, self._simple_body = self._is_simple, False, None
        if not was_simple:
            self._write(self._h11.send(h11.EndOfMessage()))
        elif self._is_chunked:
            self._write(b"0\r\n\r\n")
        self._flush()
        self._exchange, self._is_finishing = None, False
        if was_simple:
            self._waiting_since = self._time()
            if self._draining:
                self._close()
        self._discarded_bytes = 0
        if self._paused["body"]:
            self.resume(body=True)
        if not self._is_h11_idle:
            self._pump()

    def switch(self, headers: Headers, protocol: asyncio.Protocol) -> None:
        connection = self._h11
        self._exchange = None
        while connection.their_state is h11.SEND_BODY:
            connection.next_event()  # the end of the empty body
        reply = h11.InformationalResponse(status_code=101, headers=list(headers), reason=REASONS[101])
        self._write(connection.send(reply))
        self._flush()
        self._upgraded_protocol = protocol
        if any(self._paused.values()):  # paused by data pipelined behind an earlier request
            self._paused = {"body": False, "pipeline": False}
            self._transport.resume_reading()
        protocol.connection_made(self._transport)
        if self.congested:
            protocol.pause_writing()
        trailing_data = bytes(connection.trailing_data[0])
        if trailing_data:
            protocol.data_received(trailing_data)

    def pause(self, *, body: bool) -> None:
        was_paused = any(self._paused.values())
        self._paused["body" if body else "pipeline"] = True
        if not was_paused and not self._transport.is_closing():
            self._transport.pause_reading()

    def resume(self, *, body: bool) -> None:
        was_paused = any(self._paused.values())
        self._paused["body" if body else "pipeline"] = False
        if was_paused and not any(self._paused.values()) and not self._transport.is_closing():
            self._transport.resume_reading()
        if body:
            self._waiting_since = self._time()
            self._pump()

    # Internals.

    def _handle(self, exchange: Http1Exchange) -> None:
        self._exchange, session = exchange, self.peer.session
        if not self.calls:
            session.user_agent = user_agent_of(exchange.headers)
        self.calls += 1
        if session.denial is None:
            self._handler.handle(exchange)
        else:
            respond_denied(exchange, session.denial)

    def _is_body_incomplete(self) -> bool:
        return self._h11.their_state is h11.SEND_BODY

    def _waits_for_body(self) -> bool:
        exchange = self._exchange
        return exchange is not None and exchange.reads_body and not self._paused["body"] and self._is_body_incomplete()

    def _pump(self) -> None:
        """Processes h11 events for as long as the exchange accepts them."""
        if self._pumping:
            return
        self._pumping = True
        try:
            while (
                self._close_by is None
                and self._upgraded_protocol is None
                and not self._transport.is_closing()
                and self._step()
            ):
                pass
        except h11.RemoteProtocolError as error:
            error.__traceback__ = None  # h11 raises it from a frame that refers to it, which is a cycle
            self._reject(error.error_status_hint, str(error))
        finally:
            self._pumping = False
        if self._upgraded_protocol is not None or self._is_h11_idle:
            return
        if self._is_input_closed:
            self._close_if_served()
            return
        buffered_bytes = len(self._h11.trailing_data[0])
        self._is_h11_idle = not buffered_bytes and self._h11.their_state is h11.IDLE and self._h11.our_state is h11.IDLE
        if buffered_bytes > _PIPELINED_BYTES and not self._paused["pipeline"]:
            self.pause(body=False)
        elif buffered_bytes <= _PIPELINED_BYTES and self._paused["pipeline"]:
            self.resume(body=False)

    def _close_if_served(self) -> None:
        """A half-closed client still gets the responses to its complete requests; see `Exchange.is_finite`."""
        exchange = self._exchange
        if exchange is None:
            if not self.congested:
                self._close()
        elif self._waits_for_body() or (exchange.on_disconnect is not None and not exchange.is_finite):
            self._flush()
            self._transport.abort()

    def _step(self) -> bool:
        """Processes one event; False if no progress is possible now."""
        connection = self._h11
        exchange = self._exchange
        if self._paused["body"]:
            return False
        if self._is_simple:
            assert exchange is not None
            return self._deliver_simple_body(exchange)
        if connection.our_state is h11.MUST_CLOSE or connection.our_state is h11.CLOSED:
            self._close()
            return False
        if exchange is None and connection.our_state is h11.DONE and connection.their_state is h11.DONE:
            if self._draining:
                self._close()
                return False
            connection.start_next_cycle()
            self._waiting_since = self._time()
        if exchange is not None and not exchange.reads_body and self._is_body_incomplete() and exchange.has_body:
            return False
        if connection.their_state is h11.MUST_CLOSE or (connection.their_state is h11.IDLE and self.congested):
            return False  # h11 would reject any input after the last request, and so interrupt its response
        event = connection.next_event()
        if isinstance(event, h11.Request):
            self._waiting_since = self._time()
            exchange = Http1Exchange(self, event.method, event.target, event.headers)
            self._unread_bytes = int(exchange.header(b"content-length") or 0)  # h11 has validated it
            self._handle(exchange)
        elif isinstance(event, h11.Data):
            self._unread_bytes -= len(event.data)
            if exchange is None:
                # The response is sent; discard the rest of the body so that the connection can be reused.
                self._discarded_bytes += len(event.data)
                if self._discarded_bytes > self._limits.http1_body_bytes:
                    self._close()
                    return False
            else:
                exchange.feed(bytes(event.data))
        elif isinstance(event, h11.EndOfMessage):
            if exchange is not None:
                exchange.end_body()
        elif isinstance(event, h11.ConnectionClosed):
            self._close()
            return False
        else:
            assert event is h11.NEED_DATA or event is h11.PAUSED
            return False
        return True

    def _deliver_simple_body(self, exchange: Http1Exchange) -> bool:
        body = self._simple_body
        if body is None or not exchange.reads_body:
            return False
        self._simple_body = b"" if body else None
        if body:
            exchange.feed(body)
        else:
            exchange.end_body()
        return True

    def _reject(self, status: int, text: str) -> None:
        """Sends an error, unless a response has started, and closes."""
        exchange, self._exchange = self._exchange, None
        if self._h11.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            body = text.encode() + b"\n"
            headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"connection", b"close")]
            self.send_head(status, [*headers, (b"content-length", b"%d" % len(body))])
            self._write(self._h11.send(h11.Data(data=body)))
            self._write(self._h11.send(h11.EndOfMessage()))
        elif exchange is not None and self._h11.their_http_version == b"1.0":
            self._transport.abort()
        if exchange is not None:
            exchange.on_client_disconnect()
        self._close()

    def _close(self) -> None:
        """Half-closes the connection: a full close with unread input would make the kernel drop the response."""
        if self._close_by is not None or self._transport.is_closing():
            return
        self._flush()
        if self._transport.can_write_eof() and not self._is_input_closed:
            self._close_by = self._time() + _CLOSE_LINGER_S
            if any(self._paused.values()):
                self._paused = {"body": False, "pipeline": False}
                self._transport.resume_reading()
            self._transport.write_eof()
        else:
            self._transport.close()

    def _write(self, data: bytes | None) -> None:
        """Coalesces this loop iteration's output, so that status and body leave in one packet and a client gets the
        whole response in one read."""
        if not data:
            return
        self._out.append(data)
        self._out_bytes += len(data)
        if self._out_bytes > _COALESCE_BYTES:
            self._flush()
        elif not (self._flush_scheduled or self._is_finishing):
            self._flush_scheduled = True
            self._loop.call_soon(self._flush_soon)

    def _flush_soon(self) -> None:
        self._flush_scheduled = False
        self._flush()

    def _flush(self) -> None:
        out, self._out = self._out, []
        size, self._out_bytes = self._out_bytes, 0
        if not out or self._transport.is_closing():
            return
        if size > _COALESCE_BYTES:
            self._transport.writelines(out)  # one write too, without a copy
        else:
            self._transport.write(b"".join(out))
