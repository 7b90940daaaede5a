"""HTTP/1.1 on the same port as gRPC, parsed by h11: JSON, health and metrics are written against this.

One exchange at a time per connection; pipelined requests wait until the client has read most of its reply.
An exchange's body and reply are independent: a reply may begin before the body has ended, and stay open after it.
A simple exchange (`simple.py`) bypasses h11, which stays idle and only buffers what arrives meanwhile.
"""

import asyncio
import time
from collections.abc import Callable
from enum import Enum, IntEnum, auto
from functools import partial
from math import inf
from typing import Final, Protocol, cast

import h11

from kvorum.base.wire.exchange import field_value, respond_denied
from kvorum.base.wire.grpc.tenant_input import STEP_BYTES, TenantInput
from kvorum.base.wire.http1 import simple
from kvorum.base.wire.http1.exchange import Http1Exchange as Http1Exchange
from kvorum.base.wire.http1.output import COALESCE_BYTES, OutputBuffer
from kvorum.base.wire.http1.simple import Headers
from kvorum.base.wire.http1.sliced_input import SharedPauses, SlicedInput
from kvorum.base.wire.http1.writers import H11Writer, ResponseWriter, SimpleWriter
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.peer import Peer, user_agent_of
from kvorum.base.wire.transport.linger import Linger
from kvorum.errors import Status

_WRITE_HIGH = 32 * 1024  # small, because each of many stalled watches keeps this much; the kernel buffers more
_WRITE_LOW = 8 * 1024
_PIPELINED_BYTES = 64 * 1024  # buffered during an exchange; beyond this, reading pauses
_CLOSE_LINGER_S = 2.0  # for the client to read the response to a partly read request


class State(Enum):
    """The life of a connection. It only moves down this list, and may skip states."""

    SERVING = auto()
    """It serves one exchange after another."""
    DRAINING = auto()
    """It closes after the open exchange, unless that is an upgrade."""
    UPGRADED = auto()
    """Another protocol, such as WebSocket, gets the transport's events until the connection is lost."""
    LINGERING = auto()
    """It has sent its last byte, and discards input while the client reads the response."""
    LOST = auto()
    """The transport is closed."""


class Input(Enum):
    """The client's side of a connection."""

    IDLE = auto()
    """h11 holds no input and no exchange, so a simple request may bypass it. An open exchange is a simple one."""
    PARSING = auto()
    """h11 holds input or an exchange. It returns to IDLE when it has finished both."""
    ENDED = auto()
    """The client has half-closed the connection. h11 may still hold requests."""


class Pause(IntEnum):
    """A reason not to read the socket."""

    BODY = auto()
    """The handler takes no more of the body for now."""
    PIPELINE = auto()
    """Too many pipelined bytes wait for the open exchange."""
    TENANT_TIME = auto()
    """Input that has been read waits for its tenant's time slice."""


_ACTIVE: Final = (State.SERVING, State.DRAINING)

_NO_PROTOCOL: Final = asyncio.Protocol()


class Http1Handler(Protocol):
    def handle(self, exchange: Http1Exchange) -> None:
        """Called once per request, when its headers arrive. The handler may respond now or later."""


class Http1Connection(asyncio.Protocol):
    """The transport's protocol once the first bytes are not HTTP/2's."""

    is_trusted = False

    def __init__(
        self,
        transport: asyncio.Transport,
        handler: Http1Handler,
        limits: ServerLimits,
        *,
        accepted_at: float,
        peer: Peer,
        on_lost: Callable[[Http1Connection], None],
        tenants: TenantInput | None = None,
    ) -> None:
        self._needs_input = True
        """Whether h11 has stopped for lack of input, and not behind the open exchange."""
        self._sliced = None if tenants is None else SlicedInput(tenants, self)
        self._transport = transport
        self._handler = handler
        self._limits = limits
        self._on_lost: Callable[[Http1Connection], None] | None = on_lost
        self._h11 = h11.Connection(h11.SERVER, max_incomplete_event_size=limits.http1_header_bytes)
        self._loop = asyncio.get_running_loop()
        self._time = self._loop.time
        self._state: State = State.SERVING
        self._input: Input = Input.IDLE
        self._pauses: set[Pause] = set()
        self._exchange: Http1Exchange | None = None
        self._output = OutputBuffer(transport, self._loop)
        self._simple_writer = SimpleWriter(self._output)
        self._h11_writer = H11Writer(self._output, self._h11, transport)
        self._writer: ResponseWriter = self._h11_writer
        """The writer of the open exchange."""
        self._simple_body: bytes | None = None
        """What the handler of a simple request has yet to get: the body, then b"" for its end, and then None."""
        self._unread_bytes = 0
        """The rest of a body with a Content-Length that h11 parses."""
        self._discarded_bytes = 0
        self._is_pumping = False
        self._upgraded_protocol = _NO_PROTOCOL
        self._linger = Linger()
        self._linger_until = inf
        self._waiting_since = accepted_at
        """The time of the client's last activity, while the server is waiting for it."""
        self.calls = 0
        self.congested = False
        self.peer: Peer = peer
        transport.set_write_buffer_limits(high=_WRITE_HIGH, low=_WRITE_LOW)

    # From the transport.

    def data_received(self, data: bytes) -> None:
        if self._sliced is None:
            self.receive(data)
        else:
            self._sliced.on_data(data)

    def receive(self, data: bytes) -> None:
        if self._state not in _ACTIVE:
            if self._state is State.UPGRADED:
                self._upgraded_protocol.data_received(data)
            return
        if self._input is Input.IDLE:
            if self._exchange is None and not self.congested and len(data) <= self._limits.http1_body_bytes:
                request = simple.parse(data, self._limits.http1_header_bytes)
                if request is not None:
                    self._writer = self._simple_writer
                    self._simple_body = request.body
                    self._handle(Http1Exchange(self, *request))
                    return
            self._input = Input.PARSING
        if self._waits_for_body():
            self._waiting_since = self._time()
        self._h11.receive_data(data)
        self._pump()

    def eof_received(self) -> bool:
        if self._sliced is not None and self._sliced.defer_eof():
            return True
        return self.receive_eof()

    def receive_eof(self) -> bool:
        if self._state is State.UPGRADED:
            return bool(self._upgraded_protocol.eof_received())
        if self._state is State.LINGERING:
            return False
        self._input = Input.ENDED
        self._pump()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        exchange = self._exchange
        protocol = self._upgraded_protocol
        on_lost = self._on_lost
        self._state = State.LOST
        self._exchange = None
        self._upgraded_protocol = _NO_PROTOCOL
        self._on_lost = None
        if self._sliced is not None:
            self._sliced.close()
        if exchange is not None:
            exchange.on_client_disconnect()
        protocol.connection_lost(exc)
        if on_lost is not None:
            on_lost(self)

    def pause_writing(self) -> None:
        self.congested = True
        if self._state is State.UPGRADED:
            self._upgraded_protocol.pause_writing()

    def resume_writing(self) -> None:
        self.congested = False
        if self._state is State.UPGRADED:
            self._upgraded_protocol.resume_writing()
        exchange = self._exchange
        if exchange is not None and exchange.on_writable is not None:
            exchange.on_writable()
        elif exchange is None and self._input is not Input.IDLE:
            self._pump()

    # From the server.

    def tick(self, now: float) -> None:
        """Checks timeouts; called about once a second."""
        if self._state is State.LINGERING:
            if now > self._linger_until and self._linger.is_over(self._transport, now, self.calls):
                self._transport.abort()
        elif self._state in _ACTIVE and self._has_timed_out(now):
            self._transport.abort()

    def _has_timed_out(self, now: float) -> bool:
        """Whether the server has waited too long for input. A client that still reads its last response may go on."""
        if self._exchange is not None and not self._waits_for_body():
            return False
        timeout_s = self._limits.http1_idle_timeout_s if self.calls else self._limits.preface_timeout_s
        if now - self._waiting_since <= timeout_s:
            return False
        return self._exchange is not None or not self.calls or self._linger.is_over(self._transport, now, self.calls)

    def drain(self) -> None:
        """Closes the connection once the open exchange has finished. An upgraded connection stays open."""
        if self._state not in _ACTIVE:
            return
        self._state = State.DRAINING
        if self._exchange is None:
            self._output.flush()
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
        if self._exchange is not None or self._state is State.UPGRADED:
            self.abort()

    def cancel_denied_streams(self) -> None:
        """Aborts an open exchange whose authority is denied. A WebSocket is closed whatever its authority, since it
        would outlast the retirement."""
        exchange = self._exchange
        denied = self.peer.session.denied_authorities
        if self._state is State.UPGRADED or (exchange and (field_value(exchange.headers, b"host") or "") in denied):
            self.abort()

    @property
    def transport(self) -> asyncio.Transport:
        return self._transport

    unsent_bytes = 0
    """The output that waits outside the transport, for the list of clients."""

    # From the exchange.

    def start_reading_body(self) -> None:
        if self._h11.they_are_waiting_for_100_continue:
            self._h11_writer.write_interim(100)
        self._waiting_since = self._time()
        self._pump()

    def try_respond_at_once(self, status: int, lines: bytes, body: bytes) -> bool:
        """Sends a whole response and finishes the exchange, if it is simple and the connection has nothing else to do.
        Otherwise it has no effect, and returns False."""
        if (
            self._input is not Input.IDLE
            or self._state is not State.SERVING
            or self.congested
            or self._output.pieces
            or self._pauses
            or len(body) > COALESCE_BYTES
            or self._transport.is_closing()
        ):
            return False
        self._exchange = self._simple_body = None
        self._waiting_since = self._time()
        start = simple.status_and_date_lines(status, int(time.time()))
        self._transport.write(b"%b%bcontent-length: %d\r\n\r\n%b" % (start, lines, len(body), body))
        return True

    def send_head(self, status: int, headers: Headers, *, is_whole: bool = False) -> None:
        """Begins the response. With `is_whole`, the caller sends the body and calls `finish` at once."""
        self._output.owner_flushes = is_whole
        # If too much is left to discard, the client must not send another request on this connection.
        abandons_body = is_whole and self._unread_bytes > self._limits.http1_body_bytes
        is_last = self._state is State.DRAINING or abandons_body
        must_close = self._writer.write_head(status, headers, is_whole=is_whole, is_last=is_last)
        if must_close and self._state is State.SERVING:
            self._state = State.DRAINING

    def send_chunk(self, chunk: bytes) -> None:
        exchange = self._exchange
        if chunk and exchange is not None and exchange.method != "HEAD":
            if self._transport.get_write_buffer_size() > self._limits.stream_queue_bytes:
                self._transport.abort()  # the handler ignores `writable`; a single chunk may have any size
            self._writer.write_chunk(chunk)

    def finish(self) -> None:
        """Ends the response, and continues with the next request or closes the connection."""
        exchange = self._exchange
        assert exchange is not None
        self._simple_body = None
        self._writer.write_end()
        self._output.flush()
        self._output.owner_flushes = False
        self._exchange = None
        if exchange.whole_body is not None:  # otherwise `_step` does this, once h11 has read the whole request
            self._waiting_since = self._time()
            if self._state is State.DRAINING:
                self._close()
        self._discarded_bytes = 0
        if Pause.BODY in self._pauses:
            self.resume_body()
        if self._input is not Input.IDLE:
            self._pump()

    def switch(self, headers: Headers, protocol: asyncio.Protocol) -> None:
        """Responds with 101, and hands the transport and any further input to this protocol."""
        connection = self._h11
        self._exchange = None
        while connection.their_state is h11.SEND_BODY:
            connection.next_event()  # the end of the empty body
        self._h11_writer.write_interim(101, headers)
        self._output.flush()
        self._state = State.UPGRADED
        self._upgraded_protocol = protocol
        self._end_all_pauses()  # data that was pipelined behind an earlier request may have caused one
        protocol.connection_made(self._transport if self._sliced is None else self._share_pauses(self._sliced))
        if self.congested:
            protocol.pause_writing()
        trailing_data = bytes(connection.trailing_data[0])
        if trailing_data:
            protocol.data_received(trailing_data)

    def _share_pauses(self, sliced: SlicedInput) -> asyncio.Transport:
        sliced.resume()
        return cast(
            asyncio.Transport, SharedPauses(self._transport, self.pause_body, partial(self._end_pause, Pause.BODY))
        )

    def pause_body(self) -> None:
        self._begin_pause(Pause.BODY)

    def resume_body(self) -> None:
        self._end_pause(Pause.BODY)
        self._waiting_since = self._time()
        self._pump()

    # From `SlicedInput`.

    def pause_for_tenant(self) -> None:
        self._begin_pause(Pause.TENANT_TIME)

    def resume_for_tenant(self) -> None:
        self._end_pause(Pause.TENANT_TIME)

    @property
    def takes_input(self) -> bool:
        """Whether `receive` would process more input, instead of only buffering it."""
        return self._state not in _ACTIVE or self._needs_input or len(self._h11.trailing_data[0]) < STEP_BYTES

    # Pauses.

    def _begin_pause(self, reason: Pause) -> None:
        was_reading = not self._pauses
        self._pauses.add(reason)
        if was_reading and not self._transport.is_closing():
            self._transport.pause_reading()

    def _end_pause(self, reason: Pause) -> None:
        if reason in self._pauses:
            self._pauses.remove(reason)
            if not self._pauses and not self._transport.is_closing():
                self._transport.resume_reading()

    def _end_all_pauses(self) -> None:
        if self._pauses:
            self._pauses.clear()
            self._transport.resume_reading()

    # Input.

    def _handle(self, exchange: Http1Exchange) -> None:
        self._exchange = exchange
        session = self.peer.session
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
        return (
            exchange is not None
            and exchange.reads_body
            and Pause.BODY not in self._pauses
            and self._is_body_incomplete()
        )

    def _pump(self) -> None:
        """Processes input for as long as the exchange accepts it. A handler's call from within does nothing."""
        if self._is_pumping:
            return
        self._is_pumping = True
        self._needs_input = False
        try:
            while self._state in _ACTIVE and not self._transport.is_closing() and self._step():
                pass
        except h11.RemoteProtocolError as error:
            error.__traceback__ = None  # h11 raises it from a frame that refers to it, which is a cycle
            self._reject(error.error_status_hint, str(error))
        finally:
            self._is_pumping = False
        if self._sliced is not None:
            self._sliced.resume()
        if self._state is State.UPGRADED or self._input is Input.IDLE:
            return
        if self._input is Input.ENDED:
            self._close_if_served()
        else:
            self._check_buffered_input()

    def _check_buffered_input(self) -> None:
        """Lets requests bypass h11 again once it is empty, and pauses reading while it holds too much."""
        buffered_bytes = len(self._h11.trailing_data[0])
        if not buffered_bytes and self._h11.their_state is h11.IDLE and self._h11.our_state is h11.IDLE:
            self._input = Input.IDLE
        if buffered_bytes > _PIPELINED_BYTES:
            self._begin_pause(Pause.PIPELINE)
        elif self._pauses:
            self._end_pause(Pause.PIPELINE)

    def _close_if_served(self) -> None:
        """Closes a half-closed connection, unless the client still gets a response to a complete request. See
        `Exchange.is_finite`."""
        exchange = self._exchange
        if exchange is None:
            if not self.congested:
                self._close()
        elif self._waits_for_body() or (exchange.on_disconnect is not None and not exchange.is_finite):
            self._output.flush()
            self._transport.abort()

    def _step(self) -> bool:
        """Processes one event. Returns False if no progress is possible now."""
        exchange = self._exchange
        if Pause.BODY in self._pauses:
            return False
        if exchange is not None and exchange.whole_body is not None:
            return self._deliver_simple_body(exchange)
        connection = self._h11
        is_cycle_done = exchange is None and connection.our_state is h11.DONE and connection.their_state is h11.DONE
        if connection.our_state in (h11.MUST_CLOSE, h11.CLOSED) or (is_cycle_done and self._state is State.DRAINING):
            self._close()
            return False
        if is_cycle_done:
            connection.start_next_cycle()
            self._unread_bytes = 0
            self._waiting_since = self._time()
        return self._may_parse(exchange) and self._on_event(connection.next_event())

    def _may_parse(self, exchange: Http1Exchange | None) -> bool:
        """Whether h11's next event can be handled now. A body waits for its handler, and a request for the socket."""
        their_state = self._h11.their_state
        if their_state is h11.SEND_BODY:
            return exchange is None or exchange.reads_body or not exchange.has_body
        if their_state is h11.IDLE:
            return not self.congested
        # h11 would reject any input after the last request, and so interrupt its response.
        return their_state is not h11.MUST_CLOSE

    def _on_event(self, event: h11.Event | type[h11.NEED_DATA] | type[h11.PAUSED]) -> bool:
        """Handles an event of h11. Returns whether another may follow now."""
        if isinstance(event, h11.Request):
            self._waiting_since = self._time()
            exchange = Http1Exchange(self, event.method, event.target, event.headers)
            self._unread_bytes = int(exchange.header(b"content-length") or 0)  # h11 has validated it
            self._writer = self._h11_writer
            self._handle(exchange)
            return True
        if isinstance(event, h11.Data):
            self._unread_bytes -= len(event.data)
            if self._exchange is None:
                return self._discard_body(len(event.data))
            self._exchange.feed(bytes(event.data))
            return True
        if isinstance(event, h11.EndOfMessage):
            if self._exchange is not None:
                self._exchange.end_body()
            return True
        if isinstance(event, h11.ConnectionClosed):
            self._close()
            return False
        assert event is h11.NEED_DATA or event is h11.PAUSED
        self._needs_input = event is h11.NEED_DATA
        return False

    def _discard_body(self, size_bytes: int) -> bool:
        """Discards a part of a body whose response is sent, so that the connection can be reused. Beyond the limit, it
        closes the connection and returns False."""
        self._discarded_bytes += size_bytes
        if self._discarded_bytes > self._limits.http1_body_bytes:
            self._close()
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

    # Closing.

    def _reject(self, status: int, text: str) -> None:
        """Sends an error, unless a response has started, and closes."""
        exchange = self._exchange
        self._exchange = None
        if self._h11.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            body = text.encode() + b"\n"
            headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"connection", b"close")]
            self._writer = self._h11_writer
            self.send_head(status, [*headers, (b"content-length", b"%d" % len(body))])
            self._writer.write_chunk(body)
            self._writer.write_end()
        elif exchange is not None and self._h11.their_http_version == b"1.0":
            self._transport.abort()
        if exchange is not None:
            exchange.on_client_disconnect()
        self._close()

    def _close(self) -> None:
        """Half-closes the connection: a full close with unread input would make the kernel drop the response."""
        if self._state not in _ACTIVE or self._transport.is_closing():
            return
        self._output.flush()
        if self._transport.can_write_eof() and self._input is not Input.ENDED:
            self._state = State.LINGERING
            self._linger_until = self._time() + _CLOSE_LINGER_S
            self._end_all_pauses()
            self._transport.write_eof()
        else:
            self._transport.close()
