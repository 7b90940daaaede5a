"""The asyncio shell around the server's side of one gRPC connection."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Iterator
from enum import IntEnum, auto
from functools import partial
from typing import TYPE_CHECKING, Any

from kvorum.base.wire.admission.output import Backlog
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.admission.shedding import BACKLOG_READ_BYTES
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.grpc.tenant_input import STEP_BYTES, InputShare, TenantInput
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.exchange import Http2Exchange
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.transport.connection_info import peer_of, send_buffer_bytes
from kvorum.base.wire.transport.linger import Linger, has_unread_input, kernel_output_bytes
from kvorum.base.wire.transport.socket_transport import SocketTransport
from kvorum.errors import Status

if TYPE_CHECKING:
    from kvorum.base.wire.server import Server

TOO_MANY_CONNECTIONS = "the tenant has too many connections"

MAX_PAUSE_S = 4.0
"""How long a connection is not read while its calls wait for memory. A gRPC client with keepalive gives up after
6 s or more of a closed TCP window."""

TICK_S = 1.0
"""The interval at which a server checks the timeouts of its connections."""

_LINGER_S = 2.0  # for the peer to read the final frames before the socket closes
_DRAINED_LINGER_S = 30.0  # the last responses of a drained connection may still be on their way to a slow client
_AGE_JITTER = 0.1  # as in gRPC's MAX_CONNECTION_AGE
_WRITE_HIGH = 256 * 1024
_WRITE_LOW = 64 * 1024
_LARGE_PIECE_BYTES = 4096  # output whose pieces average more is not joined: they may be views of a shared body
_RESPONSE_HEADER_BYTES = 128  # headers and errors bypass flow control, so they accumulate while a client is paused


class Pause(IntEnum):
    """A reason not to read the socket."""

    UNREAD_RESPONSES = auto()
    """The client does not read its responses. It ends when the socket accepts output again."""
    MEMORY = auto()
    """The client's calls wait for memory. It ends when they no longer do, or within MAX_PAUSE_S."""
    TENANT_TIME = auto()
    """Input that has been read waits for its tenant's time slice. It ends when all of that input is processed."""


class GrpcProtocol(asyncio.Protocol):
    """Moves bytes between a transport and a `ServerConnection`, and decides when the socket is read and closed."""

    __slots__ = (
        "_close_by",
        "_input_share",
        "_is_write_scheduled",
        "_linger",
        "_pauses",
        "_server",
        "_time",
        "_transport",
        "connection",
        "quiet_until_s",
    )

    def __init__(self, server: Server, transport: asyncio.Transport, accepted_at: float) -> None:
        self._server = server
        self._transport = transport
        self._time = time.monotonic
        self._pauses: dict[Pause, float] = {}
        """The reasons not to read the socket, each with the time at which it began. Without any, the socket is read."""
        self._input_share: InputShare | None = None
        self._is_write_scheduled = False
        self._close_by: float | None = None
        self._linger: Linger | None = None
        self.quiet_until_s = 0
        """The second of the next tick, or 0 if it is ticked each second."""
        high_bytes = min(_WRITE_HIGH, send_buffer_bytes(transport))
        transport.set_write_buffer_limits(high=high_bytes, low=high_bytes // 4)
        self.connection = ServerConnection(
            server.shared, partial(server.wake, self), accepted_at, peer_of(transport, is_grpc=True)
        )
        if isinstance(transport, SocketTransport):
            self.connection.transport = transport
        if server.limits.max_age_s is not None:
            jitter = random.uniform(1 - _AGE_JITTER, 1 + _AGE_JITTER)
            self.connection.keepalive.retire_at = accepted_at + server.limits.max_age_s * jitter
        if transport.get_extra_info("ssl_object") is not None:
            self.connection.out.append(self.connection.windows.grow())  # G14

    def data_received(self, data: bytes) -> None:
        server = self._server
        if (delay := self.connection.gate.input) is not None:
            has_backlog = delay.has_waited or (len(data) >= BACKLOG_READ_BYTES and has_unread_input(self._transport))
            was_stale = self.connection.gate.is_stale
            self.connection.on_socket_read(has_backlog, self._time())
            if was_stale:
                self.connection.look_ahead(data)
        tenants = server.tenant_input
        if tenants is None or (share := self._find_input_share(tenants)) is None or not tenants.has_tenants:
            self._receive(data)
        elif len(data) <= STEP_BYTES and not share.time.must_wait:
            started = self._time()
            self._receive(data)
            share.time.charge(started)
        else:
            self._pauses[Pause.TENANT_TIME] = self._time()
            share.time.call(partial(self._receive_steps, share, data, 0))
            if Pause.TENANT_TIME in self._pauses:  # the steps may all have run at once
                self._transport.pause_reading()

    def _find_input_share(self, tenants: TenantInput) -> InputShare | None:
        """Returns the share of the connection's tenant, if it has one. If the tenant has changed, the connection moves
        to the new one, or is rejected if that has too many."""
        tenant = tenants.tenant_of(self.connection)
        share = self._input_share
        if tenant != (None if share is None else share.tenant):
            share = self._input_share = tenants.move(share, tenant)
            self.peer.session.input_share = share
            self.connection.time_share = None if share is None else share.time
            self.connection.gate.account.move_to(tenant or "")
            if tenant is not None and share is None:
                self.connection.reject(TOO_MANY_CONNECTIONS)
        return share

    def _receive_steps(self, share: InputShare, data: bytes, offset: int) -> None:
        """Processes a read from this offset for one turn, and queues the rest behind the tenant's other connections."""
        for _ in share.turn():
            if self._transport.is_closing():
                return
            now = self._time()
            self.connection.on_queued_input(now - self._pauses[Pause.TENANT_TIME], now)
            end = offset + self.connection.missing_frame_bytes + STEP_BYTES
            self._receive(data[offset:end])
            if end >= len(data):
                self._end_pause(Pause.TENANT_TIME)
                return
            offset = end
        share.time.call(partial(self._receive_steps, share, data, offset))

    def _lacks_memory(self) -> bool:
        return self.connection.input_budget.must_pause(self.connection.queued_bytes)

    def _begin_pause(self, reason: Pause, now: float) -> None:
        self._pauses[reason] = now
        self._transport.pause_reading()

    def _end_pause(self, reason: Pause) -> None:
        self._pauses.pop(reason, None)
        if not self._pauses:
            self._transport.resume_reading()

    def _receive(self, data: bytes) -> None:
        server = self._server
        connection = self.connection
        ledger = connection.gate.account.ledger
        server.bytes_received += len(data)
        last_stream_id = connection.last_stream_id
        connection.receive(data, self._time())
        if connection.gate.dropped_reads and connection.gate.is_stale and connection.transport is not None:
            connection.transport.mark_stale()
        if self.quiet_until_s and connection.last_stream_id != last_stream_id:
            server.resume_ticks(self)
        if (
            connection.out
            or connection.ready_streams
            or connection.closed
            or connection.keepalive.final_stream_id is not None
        ):
            self.write()
        else:  # most responses are sent later
            connection.dirty = False
        if ledger.used_bytes >= ledger.short_bytes and Pause.MEMORY not in self._pauses and self._lacks_memory():
            now = self._time()
            connection.on_socket_read(False, now)  # a pause does not show that the server is too slow
            self._begin_pause(Pause.MEMORY, now)
            server.resume_ticks(self)
        if connection.shared.deadlines.has_earlier_slot:
            server.schedule_deadline_timer()

    def pause_writing(self) -> None:
        self.connection.set_congested(True)

    def resume_writing(self) -> None:
        if Pause.UNREAD_RESPONSES in self._pauses:
            self._end_pause(Pause.UNREAD_RESPONSES)
        self.connection.set_congested(False)
        self.write()

    def eof_received(self) -> bool:
        """Closes the connection in its tenant's time, because a fleet may leave at once."""
        if not self._server.has_tenants:
            return False
        self._call_in_share(self._transport.close)
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.remove(self)
        tenants = self._server.tenant_input
        if tenants is not None and self._input_share is not None:
            tenants.leave(self._input_share)
            self.peer.session.input_share = None
        elif tenants is not None:  # a proxy may have very many streams, of all its tenants
            self.connection.time_share = tenants.separate_time()
        self.connection.on_connection_lost("connection lost" if exc is None else str(exc))
        self._server.flush()

    def write(self) -> None:
        """Passes the connection's output to the transport, and closes a connection that has finished.

        Every response passes here, so it stays one function.
        """
        connection = self.connection
        transport = self._transport
        if self._close_by is not None or transport.is_closing():
            connection.out.clear()
            connection.dirty = False
            return
        pieces = connection.take_pieces()
        if pieces:
            size_bytes = sum(map(len, pieces))
            connection.shared.sent_bytes += size_bytes
            if size_bytes > _WRITE_LOW and size_bytes > _LARGE_PIECE_BYTES * len(pieces):
                transport.writelines(pieces)
            else:
                transport.write(b"".join(pieces))
            if connection.congested:
                self._check_backlog()
        if connection.queued_bytes:
            connection.shared.pool.output.track(self, connection.queued_bytes)
        if self._pauses and Pause.MEMORY in self._pauses and not self._lacks_memory():
            self._end_pause(Pause.MEMORY)
        if connection.ready_streams and connection.has_more_output and not connection.closed:
            self._schedule_writing()
        elif connection.closed or (connection.keepalive.final_stream_id is not None and connection.drained):
            self._close_with_linger()

    def tick(self, now: float) -> None:
        if self._close_by is not None:
            if now > self._close_by and (self._linger is None or self._linger.is_over(self._transport, now)):
                self._transport.abort()
            return
        self.connection.tick(now)
        if self._pauses and Pause.MEMORY in self._pauses:
            if now >= self._pauses[Pause.MEMORY] + MAX_PAUSE_S - TICK_S:
                self._end_pause(Pause.MEMORY)
                self.connection.send_control(frames.settings({}))  # its keepalive ping may be behind the unread data
        elif (quiet_until := self.connection.quiet_until(now)) > now + TICK_S:
            self._server.suspend_ticks(self, quiet_until)
        if self.connection.dirty:  # its output may be waiting for its tenant's time
            self._call_in_share(self.write)
        else:
            self.write()

    def drain(self) -> None:
        self._server.resume_ticks(self)
        self.connection.drain(self._time())
        self.write()

    def retire(self) -> None:
        self.connection.keepalive.retire_at = min(self.connection.keepalive.retire_at, self._time())
        self.drain()

    def abort(self) -> None:
        self._transport.abort()

    def deny(self, status: Status) -> None:
        """Fails the client's calls with this status, or closes the connection if the client is a proxy.

        A proxy would forward the error to its clients. Without the connection, it connects again with a renewed
        certificate, or else its clients fail over.
        """
        self._server.resume_ticks(self)
        if self.peer.proxy_name:
            self.peer.session.denial = status
            self.connection.reject(status.message)
        else:
            self.connection.deny(status)
        self.write()

    # For the list of clients.

    @property
    def peer(self) -> Peer:
        return self.connection.peer

    @property
    def calls(self) -> int:
        return (self.connection.last_stream_id + 1) // 2

    @property
    def transport(self) -> asyncio.Transport:
        return self._transport

    @property
    def unsent_bytes(self) -> int:
        return self.connection.queued_bytes

    def backlogs(self) -> Iterator[Backlog]:
        """Yields the unsent output of each stream, for the pool's sweep."""
        connection = self.connection
        if not connection.queued_bytes:
            return
        kernel_bytes = kernel_output_bytes(self._transport)
        buffered_bytes = self._transport.get_write_buffer_size()
        received_bytes = connection.sent_data_bytes - buffered_bytes - (kernel_bytes or 0)
        has_output = buffered_bytes > 0 or self._is_write_scheduled
        awaits_refill = connection.transport is not None and kernel_bytes == 0 and has_output
        for stream in connection.streams.values():
            if stream.queue is not None:
                # A stream that has a window only waits for its turn, as long as the connection moves.
                sent_bytes = stream.dequeued_bytes + (received_bytes if stream.send_window > 0 else 0)
                awaits_server = awaits_refill and stream.send_window > 0
                drop = None if awaits_server else partial(self._drop_response, stream)
                is_coarse = kernel_bytes is None and stream.send_window > 0
                yield Backlog(stream, stream.account, sent_bytes, stream.queue, drop, is_coarse=is_coarse)

    def _drop_response(self, stream: Any) -> None:
        error = reject(Reason.STALLED_RESPONSE)
        if isinstance(stream, Http2Exchange):
            stream.drop_response()
        else:
            self.connection.abort_response(stream, *error)

    def _call_in_share(self, callback: Callable[[], None]) -> None:
        """Calls it in the time of the connection's tenant, or at once if the server has no tenants."""
        tenant_time = self.peer.session.tenant_time
        if tenant_time is None:
            callback()
        else:
            tenant_time.call(callback)

    def _schedule_writing(self) -> None:
        """Continues long output later, and in its tenant's time, because a fleet may have it on each connection."""
        if self._is_write_scheduled:
            return
        self._is_write_scheduled = True
        if self._input_share is not None and self._server.has_tenants:
            self._input_share.output_time.defer(self._continue_writing)
        else:
            asyncio.get_running_loop().call_soon(self._continue_writing)

    def _continue_writing(self) -> None:
        self._is_write_scheduled = False
        if not self._transport.is_closing():
            self.connection.refill_output()
            self.write()

    def _check_backlog(self) -> None:
        """Pauses a client that leaves many responses unread, and aborts one that leaves many control frames unread."""
        limits = self._server.limits
        calls = min(self.connection.last_stream_id // 2, limits.streams_hard_limit)
        control_bytes = limits.control_backlog_bytes + calls * _RESPONSE_HEADER_BYTES
        if self._transport.get_write_buffer_size() > _WRITE_HIGH + limits.turn_bytes + control_bytes:
            self._server.on_violation(self.connection.peer.address, "too many unread control frames")
            self._transport.abort()
        elif not (Pause.UNREAD_RESPONSES in self._pauses or self.connection.is_relay) and (
            self.connection.unread_replies.backlog_bytes(self.connection) > limits.queued_bytes // 2
        ):
            self._begin_pause(Pause.UNREAD_RESPONSES, self._time())

    def _close_with_linger(self) -> None:
        """Half-closes the connection, and lingers so that the peer can read the reason."""
        if self._close_by is None:
            self._close_by = self._time() + (_LINGER_S if self.connection.closed else _DRAINED_LINGER_S)
            self._linger = None if self.connection.closed else Linger()
            self._server.resume_ticks(self)
            violation = self.connection.violation
            if violation is not None and violation.code != frames.ErrorCode.NO_ERROR:
                self._server.on_violation(self.connection.peer.address, violation.text)
            self.connection.on_connection_lost("connection closed")
            if self._transport.can_write_eof() and not self.connection.is_idle_since_goaway:
                self._transport.write_eof()
            else:  # there is nothing to lose
                self._transport.close()
