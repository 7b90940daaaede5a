"""The server's side of one gRPC connection, without I/O: requests to handlers, replies to octets."""

from collections import deque
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from operator import methodcaller
from struct import Struct
from typing import Any, Final

from kvorum.base.protocol.methods import RANGE
from kvorum.base.protocol.request_kinds import is_probe
from kvorum.base.tenancy.time_slices import TimeShare
from kvorum.base.wire.admission.accounts import (
    CALLS,
    CONNECTIONS,
    COUNTED_REQUEST_BYTES,
    INPUT,
    REJECT,
    REQUEST_COPIES,
    STREAM_BYTES,
    Account,
)
from kvorum.base.wire.admission.gate import Gate
from kvorum.base.wire.admission.input_budget import InputBudget
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.admission.shedding import DELAY_PING
from kvorum.base.wire.deadlines import SLOTS_PER_S
from kvorum.base.wire.exchange import field_value, respond_denied
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.codec import DEADLINE_TEXT
from kvorum.base.wire.grpc.head import Head, Rejection
from kvorum.base.wire.grpc.server_calls import REPLY_BLOCK, ServerStream, UnaryCall
from kvorum.base.wire.grpc.unread_replies import UnreadReplies
from kvorum.base.wire.http2 import frames, hpack
from kvorum.base.wire.http2.connection import Connection
from kvorum.base.wire.http2.exchange import DiscardedRequest, Http2Exchange, RequestBodies
from kvorum.base.wire.http2.flow import Stream
from kvorum.base.wire.http2.frames import ErrorCode, ProtocolViolation
from kvorum.base.wire.http2.keepalive import PROBE_PING, Keepalive
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.peer import NO_PEER, Peer
from kvorum.base.wire.routes import (
    CancelReason,
    Route,
    ServerShared,
    StreamHandler,
    StreamOpen,
    StreamRoute,
    UnaryHandler,
    UnaryRoute,
)
from kvorum.base.wire.transport.socket_transport import SocketTransport
from kvorum.errors import TIMEOUT, Code, Status, undelivered_response

# Re-exports the types that handlers need.
__all__ = ["CancelReason", "Route", "ServerConnection", "ServerStream", "StreamHandler", "StreamOpen", "UnaryHandler"]


_REPLY_BLOCK_GZIP: Final = REPLY_BLOCK + hpack.encode_stateless([(b"grpc-encoding", b"gzip")])

_unpack_message: Final = Struct(">IBIBI").unpack_from
"""Unpacks a DATA frame header and a gRPC message prefix."""
_MESSAGE_OFFSET: Final = frames.HEADER_SIZE + codec.PREFIX_SIZE

MAX_GZIP_BYTES: Final = 8 << 20
_MAX_TENANT_GZIP_BYTES: Final = 256 << 10
"""A compressed message must be whole in memory, because its size precedes it. And compressing more than the second
limit would delay other tenants by over a slice."""

STEP_STREAMS: Final = 64
"""A step ends this many streams of a tenant's connection, in about 30 us each."""

RETIRE_GRACE_S: Final = 5.0
"""How long the endless streams of a retired connection wait for its other calls."""

OpenStream = UnaryCall | ServerStream | Http2Exchange | DiscardedRequest
"""The kinds of stream that a server's connection has."""


class ServerConnection(Connection):
    """Parses requests and sends responses. Flood budgets, window sizing, keep-alive, the header cache and the
    accounting of input and unread responses are objects of their own, none of which refers back to the connection."""

    __slots__ = (
        "_bodies",
        "_congested_bytes",
        "direct_write_flush_count",
        "fast_reply_limit",
        "gate",
        "input_budget",
        "is_relay",
        "keepalive",
        "peer",
        "shared",
        "time_share",
        "transport",
        "unread_replies",
    )

    limits: ServerLimits

    def __init__(self, shared: ServerShared, wake: Callable[[Any], None], now: float, peer: Peer = NO_PEER) -> None:
        self.shared = shared
        self.peer = peer
        self.time_share: TimeShare | None = None
        """The time share of the connection's tenant, if the server has tenants."""
        self.transport: SocketTransport | None = None
        """For frames that bypass `out`; None once the connection is closed."""
        self.direct_write_flush_count = 0
        """The server's `flush_count` at the last direct write."""
        self.fast_reply_limit = 0
        """The largest DATA for the response fast path: 0 until the first block is sent, then the peer's frame size."""
        self.unread_replies = UnreadReplies()
        self._congested_bytes = 0
        """Written by streams since the socket became full."""
        self.is_relay = False
        """Whether the client has announced that it is a proxy. Anyone may, so the memory pool still bounds it."""
        self._bodies = RequestBodies()
        self.keepalive = Keepalive(shared.limits, now)
        self.gate = Gate(peer.session.account)
        window_bytes = shared.pool.first_window_bytes(shared.limits.connection_window_bytes)
        super().__init__(shared.limits, wake, now, shared.parse_head, window_bytes)
        self.input_budget = InputBudget(shared.pool, shared.limits, self.gate, self.streams, self.windows)

    # For handlers.

    @property
    def alive(self) -> bool:
        return not self.closed

    @property
    def is_trusted(self) -> bool:
        """Whether the peer is an operator's proxy, which relays the calls of many tenants."""
        return self._flood.is_trusted

    def trust(self) -> None:
        self._flood.is_trusted = True

    def may_compress(self, size_bytes: int) -> bool:
        """Whether a message is small enough to compress. gRPC lets any message of a gzip call go uncompressed."""
        return size_bytes <= (MAX_GZIP_BYTES if self.time_share is None else _MAX_TENANT_GZIP_BYTES)

    def reject(self, text: str) -> None:
        """Closes the connection for exceeding a limit."""
        self._fail(ProtocolViolation(ErrorCode.ENHANCE_YOUR_CALM, text))

    def deny(self, status: Status) -> None:
        """Fails the open calls and all further ones. A write that may have been applied still gets its response.

        This takes one step, however many streams there are, so that none gets a later event."""
        self.peer.session.denial = status
        for stream in list(self.streams.values()):
            if isinstance(stream, Http2Exchange):
                stream.abort()
            elif isinstance(stream, DiscardedRequest):
                continue
            elif stream.queued_bytes or stream.tail == b"":
                self.abort_response(stream, *status)
            elif isinstance(stream, ServerStream):
                stream.cancel(*status, CancelReason.DENIED)
            elif not (stream.route.is_write and stream.remote_closed and stream.id not in self.windows.waiting):
                stream.end(*status)
                stream.notify_cancelled()

    def cancel_denied_streams(self) -> None:
        denied = self.peer.session.denied_authorities
        for stream in list(self.streams.values()):
            if isinstance(stream, ServerStream) and stream.head.authority in denied:
                stream.cancel(*denied[stream.head.authority], CancelReason.DENIED)
            elif isinstance(stream, Http2Exchange) and (field_value(stream.headers, b"host") or "") in denied:
                stream.abort()

    def abort_response(self, stream: UnaryCall | ServerStream, code: int, text: str) -> None:
        """Discards the rest of a response that has begun. The trailers keep it from looking complete."""
        if self.streams.get(stream.id) is not stream:
            return
        if stream.route.is_write:
            code, text = undelivered_response(text)
        is_sending = not stream.remote_closed
        has_status = bool(stream.tail)
        self._remove_stream(stream)
        self._remember_reset(stream.id)
        block = _trailer_block(code, text, True)
        self.out.append(frames.headers(stream.id, block, end_stream=True, max_frame_size=self.peer_max_frame))
        if is_sending:
            self.out.append(frames.rst_stream(stream.id, ErrorCode.NO_ERROR))
        self._mark_dirty()
        if not has_status:
            stream.on_aborted(self, CancelReason.OVERFLOW, code)

    # For streams, calls and exchanges.

    @property
    def streams_may_queue(self) -> bool:
        """Whether streams may write although the socket is full. Large replies keep it full for as long as they last,
        so watches get a share of each write."""
        return self.unread_replies.largest is not None and self._congested_bytes < self.limits.high_water_bytes

    def set_congested(self, congested: bool) -> None:
        self._congested_bytes = 0
        super().set_congested(congested)

    def send_reply_headers(self, stream: UnaryCall | ServerStream) -> None:
        block = self._take_first_block() + (_REPLY_BLOCK_GZIP if stream.head.gzip else REPLY_BLOCK)
        self.out.append(frames.frame(frames.HEADERS, frames.END_HEADERS, stream.id, block))

    def send_reply_data(self, call: Stream, data: bytes | memoryview) -> None:
        self._send(call, data)
        if call.queued_bytes:
            self.unread_replies.on_reply_queued(call)

    def send_data(self, stream: Stream, data: bytes | memoryview) -> None:
        self._congested_bytes += len(data)
        self._send(stream, data)

    def send_http_headers(self, exchange: Http2Exchange, block: bytes) -> None:
        block = self._take_first_block() + block
        self.out.append(frames.headers(exchange.id, block, end_stream=False, max_frame_size=self.peer_max_frame))
        self._mark_dirty()

    def reset_http(self, exchange: Http2Exchange, code: ErrorCode) -> None:
        self._reset(exchange, code)

    def stop_request(self, stream: OpenStream) -> None:
        """Closes a stream whose response is complete. A reset stops a client that is still sending (section 8.1)."""
        if stream.remote_closed:
            self._remove_stream(stream)
        else:
            self._reset(stream, ErrorCode.NO_ERROR)

    def replenish(self, stream: Stream) -> None:
        self.send_control(self.windows.replenish(stream))
        self._regulate()

    def on_memory_grant(self) -> None:
        self._regulate()
        self._mark_dirty()  # the shell may have to read the socket again

    def end_stream(self, stream: UnaryCall | ServerStream, code: int, text: str, headers_sent: bool) -> None:
        """Sends trailers, or a Trailers-Only response."""
        route = stream.route
        if code:
            route.count_failed(code)
        else:
            route.ok += 1
        self.on_finished(stream)
        block = (_cached_trailer_block if len(text) <= 256 else _trailer_block)(code, text, headers_sent)
        if not headers_sent:
            block = self._take_first_block() + block
        self.send_tail(stream, frames.headers(stream.id, block, end_stream=True, max_frame_size=self.peer_max_frame))

    def on_input_freed(self, stream: UnaryCall | ServerStream | Http2Exchange, size_bytes: int) -> None:
        """Frees the charge and the window of input that a stream no longer buffers."""
        stream.account.charge(-size_bytes, INPUT)
        self.on_delivered(size_bytes)

    def wake_throttled(self) -> None:
        self._notify_writable()

    def expire(self, call: UnaryCall | ServerStream) -> None:
        call.slot = 0
        if isinstance(call, ServerStream):
            call.cancel(Code.DEADLINE_EXCEEDED, DEADLINE_TEXT, CancelReason.DEADLINE)
        else:
            call.end(*(TIMEOUT if call.route.is_write else (Code.DEADLINE_EXCEEDED, DEADLINE_TEXT)))
            call.notify_cancelled()

    # For the shell.

    def on_socket_read(self, has_backlog: bool, now: float) -> None:
        """Records a read of the socket, and sends a PING if the delay of the input must be measured. Call it before
        `receive`, which may get the input later and in parts."""
        if self.gate.on_read(has_backlog, now):
            self.send_control(frames.ping(DELAY_PING, ack=False))

    def on_queued_input(self, queued_s: float, now: float) -> None:
        """As `on_socket_read`, before each part of a read that has waited for its tenant's time."""
        if self.gate.on_queued_input(queued_s, now):
            self.send_control(frames.ping(DELAY_PING, ack=False))

    def look_ahead(self, data: bytes) -> None:
        """Finds the calls whose clients cancel them within this read, so that `receive` does not start them."""
        self.gate.set_cancelled(frames.reset_streams(self._unparsed + data))

    def tick(self, now: float) -> None:
        """Checks timeouts; called about once a second, but see `quiet_until`."""
        if self._bodies.has_discarded:
            self._bodies.has_discarded = False
            for stream in [stream for stream in self.streams.values() if isinstance(stream, DiscardedRequest)]:
                self.stop_request(stream)
        self._flood.tick(self.last_stream_id)
        self.input_budget.charge_heads(0 if self.closed else self._heads.size_bytes)
        try:
            self.keepalive.tick(self, now)
        except ProtocolViolation as violation:
            self._fail(violation)
        self._close_endless_streams(now)

    def quiet_until(self, now: float) -> float:
        """Returns the time before which no further tick is needed, unless a call starts or the connection drains."""
        has_recent_call = not self.last_stream_id or self._flood.aged_id != self.last_stream_id
        if has_recent_call or self._bodies.has_served_http:
            return now
        return self.keepalive.next_tick_at(self, now)

    def drain(self, now: float) -> None:
        if not self.closed:
            self.keepalive.drain(self, now, b"graceful_stop")

    def finish_drain(self, now: float) -> None:
        self.keepalive.finish_drain(self)
        self._close_endless_streams(now)

    @property
    def accepts_calls(self) -> bool:
        return self.keepalive.final_stream_id is None and not self.closed

    @property
    def drained(self) -> bool:
        """Whether the connection may be closed: the second GOAWAY is out and no call is open."""
        return self.keepalive.final_stream_id is not None and not self.streams and not self.out

    @property
    def is_idle_since_goaway(self) -> bool:
        return self.keepalive.drain_started_at is not None and self.now <= self.keepalive.drain_started_at

    def _close_endless_streams(self, now: float) -> None:
        """Closes the endless streams of a retired connection, once its other calls have finished or have had their
        time. GOAWAY alone moves no stream. The other calls go on: a snapshot or a lock's waiter could not resume."""
        if now < self.keepalive.retire_at or self.accepts_calls:
            return
        streams = self.streams.values()
        endless = [stream for stream in streams if isinstance(stream, ServerStream) and stream.route.is_endless]
        if len(endless) == len(streams) or now >= self.keepalive.retire_at + RETIRE_GRACE_S:
            retire = methodcaller("cancel", Code.UNAVAILABLE, CancelReason.RETIRED.value, CancelReason.RETIRED)
            self._for_each_stream(endless, retire)

    def on_connection_lost(self, text: str) -> None:
        super().on_connection_lost(text)
        self.input_budget.charge_heads(0)
        self.transport = None
        self.unread_replies.largest = None  # its `on_cancel` may refer to this connection

    # Hooks of the base class.

    def _for_each_stream(self, streams: Iterable[OpenStream], action: Callable[[Any], None]) -> None:
        """Runs the action for each stream in steps of the tenant's time, because there may be very many."""
        if self.time_share is None:
            super()._for_each_stream(streams, action)
        elif remaining := deque(streams):
            self.time_share.call(partial(self._for_next_streams, self.time_share, remaining, action))

    def _for_next_streams(self, share: TimeShare, remaining: deque[OpenStream], action: Callable[[Any], None]) -> None:
        """Runs the action for the next streams that are still open. The rest are queued again, so that the input of
        the tenant's other connections comes first."""
        for _ in range(min(STEP_STREAMS, len(remaining))):
            stream = remaining.popleft()
            if stream.id in self.streams:
                action(stream)
        if remaining:
            share.call(partial(self._for_next_streams, share, remaining, action))

    def _charge_peer_reset(self, stream: Any) -> None:
        """Charges the flood budget for a rapid reset (CVE-2023-44487), which immediately follows its request and wastes
        the work. A reset after a response, a second, or half of the call's timeout is an ordinary cancellation."""
        if stream.response_started:
            return
        min_age_s = 1.0
        if stream.slot:
            timeout_s = stream.head.timeout_s
            self.gate.dropped_reads += stream.route.rpc == RANGE
            if isinstance(stream, UnaryCall) and not stream.remote_closed:
                self.gate.on_unsent_request(timeout_s)
            half_s = timeout_s / 2
            if stream.slot / SLOTS_PER_S - stream.route.grace_s - self.now <= half_s:
                return
            min_age_s = min(min_age_s, half_s)
        self._flood.charge_cancellation(stream.id, min_age_s, self.now)

    def _on_input_gap(self, gap_s: float) -> None:
        self._flood.on_input_gap(gap_s, self.limits.streams_hard_limit)

    def _on_ping(self, payload: bytes) -> None:
        self.keepalive.on_ping(self, payload)

    def _on_pong(self, payload: bytes) -> None:
        if self.keepalive.is_drain_ack(payload):
            self.finish_drain(self.now)
        elif payload == PROBE_PING:
            self.keepalive.is_probe_pending = False
        elif payload == DELAY_PING and self.gate.input is not None:
            self.gate.input.on_ack()

    def _regulate(self) -> None:
        if not self.windows.is_throttling and self.windows.should_throttle:
            for call in self.input_budget.half_received():  # the smaller window applies to all streams
                call.wait_for_memory_grant()
        super()._regulate()

    def _replenish_connection(self) -> None:
        window_bytes = self.shared.pool.next_window_bytes(self.gate.account, self.windows.max_connection_window)
        self.windows.max_connection_window = min(window_bytes, self.limits.connection_window_bytes)
        super()._replenish_connection()

    def _add_connection_window(self, increment: int) -> None:
        self.keepalive.on_window_update(self)
        super()._add_connection_window(increment)

    def _last_served_id(self) -> int:
        """Returns the stream id for a GOAWAY. A later GOAWAY never raises it (section 6.8), because the peer has
        retried the higher streams elsewhere."""
        final_id = self.keepalive.final_stream_id
        return self.last_stream_id if final_id is None else final_id

    def _initial_settings(self) -> dict[int, int]:
        settings = super()._initial_settings()
        if self.limits.max_concurrent_streams < frames.UNLIMITED_STREAMS:
            settings[frames.MAX_CONCURRENT_STREAMS] = self.limits.max_concurrent_streams
        return settings

    def _on_settings(self, values: list[tuple[int, int]]) -> None:
        super()._on_settings(values)
        if (frames.IS_RELAY, 1) in values:
            self.is_relay = self.gate.account.is_shared = True
            self._heads.max_entries = self.limits.head_cache_entries
        if self.fast_reply_limit:
            self.fast_reply_limit = self.peer_max_frame

    def _on_headers(self, stream_id: int, head: Head, end_stream: bool) -> None:
        self._on_block(stream_id, head, end_stream, b"", 0)

    def _on_block(self, stream_id: int, head: Head, end_stream: bool, data: bytes, end: int) -> int:
        """Begins the call of a header block that ends at `data[end]`. Returns the offset of the next unread frame.

        Every call passes here, so it stays one function: its fast path saves 10% of the transport's cost for a call.
        """
        if stream_id <= self.last_stream_id or not stream_id & 1:
            self._on_trailers(stream_id, head, end_stream)
            return end
        session = self.peer.session
        if not self.last_stream_id:
            session.user_agent = head.user_agent
        self.last_stream_id = stream_id
        if head.content_length is not None:
            self._bodies.remaining_bytes[stream_id] = head.content_length
            if not self._matches_length(stream_id, 0, end_stream):
                return end
        route = None if session.denial else head.route
        if route is None or len(self.streams) >= self.shared.max_streams or self.keepalive.final_stream_id is not None:
            self._on_unrouted_request(stream_id, head, end_stream)
        elif (
            self.queued_bytes
            and self.unread_replies.block_calls(self)
            and not self._is_urgent(stream_id, head, data, end)
        ):
            self._reject_stream(stream_id)
        elif isinstance(route, UnaryRoute):
            route.started += 1
            gate = self.gate
            timeout_s = head.timeout_s
            account = self._account_of(head) if route.is_named else gate.account
            if len(self.streams) >= gate.unchecked_calls or account.ledger.used_bytes >= account.ledger.short_bytes:
                next_frame = self._try_reject(stream_id, head, account, end_stream, data, end)
                if next_frame is not None:
                    return next_frame
            call = UnaryCall(self, stream_id, head, route, account)
            self.streams[stream_id] = call
            if timeout_s is not None:
                call.slot = self.shared.deadlines.add(call, self, self.now, timeout_s + route.grace_s)
            if end_stream:
                call.remote_closed = True
                call.on_end_without_data(self)
            elif len(data) - end >= _MESSAGE_OFFSET and head.content_length is None:
                # Fast path: the whole message nearly always follows in one frame, which its first bytes show.
                length, flags, data_id, compressed, size = _unpack_message(data, end)
                start = end + _MESSAGE_OFFSET
                if (
                    size <= self.shared.max_single_frame_message
                    and (length, flags, data_id, compressed) == (size + 5 << 8, frames.END_STREAM, stream_id, 0)
                    and (window := self.windows.connection_window - size - 5) >= 0
                    and start + size <= len(data)
                ):
                    self.windows.connection_window = window
                    call.remote_closed = True
                    route.received += 1
                    if size > COUNTED_REQUEST_BYTES:
                        call.size_bytes += REQUEST_COPIES * size
                        account.charge(REQUEST_COPIES * size, CALLS)
                    end = start + size
                    request_context = self.shared.request_context
                    request_context.has_more = end < len(data)
                    route.handler(call, head, data[start:end])
                    request_context.has_more = False
        else:
            self._open_stream(stream_id, head, end_stream)
        return end

    def _is_urgent(self, stream_id: int, head: Head, data: bytes, end: int) -> bool:
        """Whether a call keeps a session or is a health probe. Its response is short, and passes the unread ones."""
        route = head.route
        assert isinstance(route, Route)
        if route.keeps_session:
            return True
        request_end = self._single_frame_end(stream_id, head, data, end)
        return request_end > 0 and is_probe(route.rpc, data[end + _MESSAGE_OFFSET : request_end])

    def _account_of(self, head: Head) -> Account:
        """Returns the account that a call to a named keyspace is charged to: the keyspace's if the client is a trusted
        proxy, and otherwise the connection's. Other clients could choose a path in order to evade their account."""
        if not self._flood.is_trusted:
            return self.gate.account
        return self.gate.account.ledger.shared_account(head.path.split("/", 3)[2])

    def _single_frame_end(self, stream_id: int, head: Head, data: bytes, end: int) -> int:
        """Returns the offset after a whole request that follows in one frame, or 0 if none does."""
        if len(data) - end < frames.HEADER_SIZE or head.content_length is not None:
            return 0
        length, flags, data_id = frames.unpack_head(data, end)
        size = length >> 8
        start = end + frames.HEADER_SIZE
        is_whole = (length & 0xFF, flags, data_id) == (frames.DATA, frames.END_STREAM, stream_id)
        fits = size <= min(frames.DEFAULT_FRAME_SIZE, self.windows.connection_window, len(data) - start)
        return start + size if is_whole and fits else 0

    def _try_reject(
        self, stream_id: int, head: Head, account: Account, end_stream: bool, data: bytes, end: int
    ) -> int | None:
        """Returns None if the gate admits a unary call, and otherwise the offset of the next frame."""
        route = head.route
        request_end = 0 if end_stream else self._single_frame_end(stream_id, head, data, end)
        assert isinstance(route, UnaryRoute)
        is_needed = request_end and route.may_release and not head.gzip
        request = data[end + _MESSAGE_OFFSET : request_end] if is_needed else None
        reason = self.gate.check_call(route, account, head.timeout_s, request, len(self.streams), self.now, stream_id)
        return None if reason is None else self._reject_call(stream_id, route, reason, end_stream, end, request_end)

    def _reject_call(
        self, stream_id: int, route: Route, reason: Reason, end_stream: bool, end: int, request_end: int
    ) -> int:
        """Rejects a unary call without opening a stream, and returns the offset of the next frame.

        Rejections take time from the admitted calls. So a request in a single frame is skipped, for which both sides
        would otherwise send a reset.
        """
        code, text = reject(reason)
        route.count_failed(code)
        block = self._take_first_block() + _cached_trailer_block(code, text, False)
        self.out.append(frames.headers(stream_id, block, end_stream=True, max_frame_size=self.peer_max_frame))
        if request_end:
            self.windows.connection_window -= request_end - end - frames.HEADER_SIZE
        elif not end_stream:
            self.out.append(frames.rst_stream(stream_id, ErrorCode.NO_ERROR))
            self._remember_reset(stream_id)
        return request_end or end

    def _open_stream(self, stream_id: int, head: Head, end_stream: bool) -> None:
        route = head.route
        assert isinstance(route, StreamRoute)
        route.started += 1
        account = self._account_of(head) if route.is_named else self.gate.account
        stream = self.streams[stream_id] = ServerStream(self, stream_id, head, route, account)
        stream.remote_closed = end_stream
        account.charge(STREAM_BYTES, CONNECTIONS)
        self.gate.streams += 1
        reason = self.gate.check_call(route, account, head.timeout_s, None, len(self.streams), self.now, stream_id)
        if reason is not None:
            stream.end(*reject(reason))
            return
        if head.timeout_s is not None:
            stream.slot = self.shared.deadlines.add(stream, self, self.now, head.timeout_s)
        handler = route.open(stream, head)
        if stream.tail is None and not stream.local_closed:
            assert handler is not None, "a stream that goes on has a handler"
            stream.handler = handler
            if end_stream:
                stream.on_end_without_data(self)

    def _on_unrouted_request(self, stream_id: int, head: Head, end_stream: bool) -> None:
        """Handles a request that starts no gRPC call, because it is plain HTTP or must be rejected."""
        if self.keepalive.final_stream_id is not None:
            # Sent before the peer saw the final GOAWAY; the peer retries it elsewhere.
            self._remember_reset(stream_id)
            return
        if head.malformed or head.trailers:
            self._reset_for_stream_error(stream_id, ErrorCode.PROTOCOL_ERROR)
            return
        if len(self.streams) >= self.shared.max_streams:
            self._reject_stream(stream_id)
            return
        if head.http is None or self.shared.http is None:
            self._send_rejection(stream_id, head, end_stream)
        elif self.unread_replies.block_calls(self) or not self.gate.account.fits(REJECT):
            self._reject_stream(stream_id)
        else:
            self._open_exchange(stream_id, head, end_stream)

    def _open_exchange(self, stream_id: int, head: Head, end_stream: bool) -> None:
        """Passes a request that is not gRPC to the server's HTTP handler."""
        assert head.http is not None and self.shared.http is not None
        self.gate.account.charge(STREAM_BYTES, CONNECTIONS)
        self._bodies.has_served_http = True
        self.gate.streams += 1
        exchange = Http2Exchange(self, stream_id, head.http)
        exchange.remote_closed = end_stream
        self.streams[stream_id] = exchange
        denial = self.peer.session.denial
        if denial is None:
            self.shared.http.handle(exchange)
        else:
            respond_denied(exchange, denial)

    def _send_rejection(self, stream_id: int, head: Head, end_stream: bool) -> None:
        """Responds with the error of a request that has no handler, or whose client is denied."""
        denial = self.peer.session.denial
        rejection = head.rejection or (denial and Rejection(*denial))
        assert rejection is not None
        block = self._take_first_block() + hpack.encode_stateless(
            [
                (b":status", b"%d" % rejection.http_status),
                (b"content-type", codec.CONTENT_TYPE),
                (b"grpc-status", b"%d" % rejection.code),
                (b"grpc-message", codec.encode_status_message(rejection.text)),
                *rejection.fields,
            ]
        )
        self.out.append(frames.headers(stream_id, block, end_stream=True, max_frame_size=self.peer_max_frame))
        if end_stream:
            return
        if head.http is not None:
            self._discard_request(stream_id, self.windows.stream_window)
        else:
            self.out.append(frames.rst_stream(stream_id, ErrorCode.NO_ERROR))
            self._remember_reset(stream_id)

    def _discard_request(self, stream_id: int, recv_window: int) -> None:
        self._bodies.has_discarded = True
        self.streams[stream_id] = DiscardedRequest(stream_id, recv_window)

    def _matches_length(self, stream_id: int, size_bytes: int, end_stream: bool) -> bool:
        """Resets a request whose data contradicts its content-length."""
        matches = self._bodies.count(stream_id, size_bytes, end_stream)
        if not matches:
            self._reset_for_stream_error(stream_id, ErrorCode.PROTOCOL_ERROR)
        return matches

    def _remember_reset(self, stream_id: int) -> None:
        super()._remember_reset(stream_id)
        self._bodies.remaining_bytes.pop(stream_id, None)

    def _reject_stream(self, stream_id: int) -> None:
        """Rejects a stream at capacity; the peer retries it. No work is wasted, so it does not count against the reset
        budget: a burst of calls over a limit must not close the connection's watches."""
        reject(Reason.STREAM_LIMIT)
        self._remember_reset(stream_id)
        self.out.append(frames.rst_stream(stream_id, ErrorCode.REFUSED_STREAM))

    def _on_trailers(self, stream_id: int, head: Head, end_stream: bool) -> None:
        if self._is_idle(stream_id):
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "HEADERS on an even stream")
        stream = self.streams.get(stream_id)
        if stream is None:
            if stream_id not in self._flood.reset_ids:
                raise ProtocolViolation(ErrorCode.STREAM_CLOSED, "HEADERS on a closed stream")
            self._flood.charge_control_frames(1, self)
        elif stream.remote_closed:
            self._reset_for_stream_error(stream_id, ErrorCode.STREAM_CLOSED)
        elif not head.trailers or not end_stream:
            self._reset_for_stream_error(stream_id, ErrorCode.PROTOCOL_ERROR)
        elif self._matches_length(stream_id, 0, True):
            stream.remote_closed = True
            stream.on_end_without_data(self)

    def _on_data(self, stream: OpenStream, data: bytes, start: int, end: int, end_stream: bool) -> None:
        if not self._bodies.remaining_bytes or self._matches_length(stream.id, end - start, end_stream):
            stream.on_data(self, data, start, end, end_stream)

    def _on_reset(self, stream: OpenStream, code: int) -> None:
        self._bodies.remaining_bytes.pop(stream.id, None)
        stream.on_aborted(self, CancelReason.RESET)

    def _on_lost(self, stream: OpenStream, text: str) -> None:
        stream.on_aborted(self, CancelReason.LOST)

    def _on_writable(self, stream: Stream) -> None:
        if isinstance(stream, UnaryCall | ServerStream):
            stream.notify_writable()
        elif isinstance(stream, Http2Exchange) and stream.on_writable is not None:
            stream.on_writable()

    def _on_local_close(self, stream: OpenStream) -> None:
        if (
            isinstance(stream, Http2Exchange)
            and not stream.remote_closed
            and stream.recv_window >= self.windows.stream_window >> 1
        ):
            self._remove_stream(stream)
            self._discard_request(stream.id, stream.recv_window)
        else:
            self.stop_request(stream)

    def _remove_stream(self, stream: OpenStream) -> None:
        if self.streams.get(stream.id) is stream:
            if isinstance(stream, UnaryCall):
                stream.account.charge(-stream.size_bytes, CALLS)
            elif not isinstance(stream, DiscardedRequest):
                stream.account.charge(-STREAM_BYTES, CONNECTIONS)
                self.gate.streams -= 1
        super()._remove_stream(stream)
        self.on_finished(stream)
        if stream.reader is not None:
            held_bytes = stream.reader.held_bytes
            if held_bytes:
                stream.reader = codec.MessageReader(0, gzip=False)
            self.on_input_freed(stream, held_bytes)

    def _take_first_block(self) -> bytes:
        """Returns the prefix of the next header block, which is empty except for the connection's first.

        The server's blocks never use the dynamic table. The first one sets its size to 0, which is valid under any
        limit that the peer sets later (RFC 7541, section 4.2), so the constant blocks stay correct.
        """
        prefix = b"" if self.fast_reply_limit else b"\x20"
        self.fast_reply_limit = self.peer_max_frame
        return prefix

    def on_finished(self, call: OpenStream) -> None:
        """Releases the memory grant and the deadline of a call whose outcome is decided. The call may stay open until
        its response is sent."""
        if isinstance(call, UnaryCall):
            call.end_memory_grant()
        if call.slot:
            self.shared.deadlines.discard(call, call.slot)
            call.slot = 0


def _trailer_block(code: int, text: str, headers_sent: bool) -> bytes:
    """Encodes the trailers, preceded by the reply's own headers if none were sent."""
    fields = [(b"grpc-status", b"%d" % code)]
    if text:
        fields.append((b"grpc-message", codec.encode_status_message(text)))
    return (b"" if headers_sent else REPLY_BLOCK) + hpack.encode_stateless(fields)


_cached_trailer_block: Final = lru_cache(256)(_trailer_block)  # short error texts are few
