"""The server's side of TLS on accepted sockets: the handshake, and the transport that follows it.

A memory BIO never shrinks, so a pair per connection would keep the size of its largest response. OpenSSL directly on
the socket would need two reads and one write per record. Instead, all sessions of a listener share one pair.

The invariant: both BIOs are empty between calls, so no byte reaches another session. OpenSSL keeps an incomplete record
in the session itself. Each use of a session below therefore empties them on every exit, before any callback.
"""

import asyncio
import contextlib
import errno
import socket
import ssl
from collections import deque
from types import MappingProxyType
from typing import Final

from kvorum.base.wire.tls.contexts import HandshakeFailed
from kvorum.base.wire.transport.linger import Linger
from kvorum.base.wire.transport.socket_transport import CHUNK_BYTES, Piece, SocketTransport, State, Transports

TLS_CONNECTION_BYTES: Final = (38 if ssl.OPENSSL_VERSION_INFO >= (3, 5) else 28) << 10
"""The memory of a connection. From OpenSSL 3.5, its session also retains the client's post-quantum key."""

TLS_AGENT_BYTES: Final = TLS_CONNECTION_BYTES + (8 << 10)
"""A connection with a watch and a keep-alive stream. A listener accepts no more connections than fit at this size,
or a storm would fill the pool with agents that can never watch. A plaintext connection is smaller than its streams, so
the same rule would exclude most clients that have none. Without streams, that many TLS connections must still make
the pool short, because only then do gateways prefer other endpoints."""

LINGER_S: Final = 2.0
"""A closing connection discards input for at least this long: unread input would make the kernel drop the output."""

_RECORD_BYTES: Final = 16_384
"""The largest plaintext of a record (RFC 8446, section 5.1), so that a read leaves nothing in the session."""


class SharedBios:
    __slots__ = ("incoming", "outgoing")

    def __init__(self) -> None:
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()


class ServerHandshake:
    __slots__ = ("_bios", "_is_verified", "_sock", "session", "unsent")

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, bios: SharedBios) -> None:
        self._sock = sock
        self._bios = bios
        self.session = context.wrap_bio(bios.incoming, bios.outgoing, server_side=True)
        self._is_verified = False
        self.unsent = b""
        """Output for which the socket must become writable."""

    @property
    def is_complete(self) -> bool:
        return self._is_verified and not self.unsent

    def receive(self, peeked: memoryview) -> None:
        """Processes input that is still in the socket, and removes the handshake's part of it. Raises OSError."""
        incoming, outgoing = self._bios.incoming, self._bios.outgoing
        incoming.write(peeked)
        try:
            self.session.do_handshake()
            self._is_verified = True
        except ssl.SSLWantReadError:
            pass
        except HandshakeFailed as error:
            # Only the alert: the other output could hold a session ticket for a peer that the guard has rejected.
            with contextlib.suppress(OSError):  # the client has already disconnected
                self._sock.recv_into(peeked)
                self._sock.send(error.alert)
            raise
        finally:
            unused_bytes, self.unsent = len(incoming.read()), outgoing.read()
        self._sock.recv_into(peeked[: len(peeked) - unused_bytes])
        self.send()

    def send(self) -> None:
        if self.unsent:
            try:
                self.unsent = self.unsent[self._sock.send(self.unsent) :]
            except BlockingIOError:
                return


class TlsTransport(SocketTransport):
    """A connection after its handshake. Only the client can half-close it."""

    _MEMORY_BYTES = TLS_CONNECTION_BYTES
    EVENTUAL_BYTES = TLS_AGENT_BYTES
    _INFO_ATTRIBUTES = MappingProxyType(SocketTransport._INFO_ATTRIBUTES | {"ssl_object": "_session"})

    __slots__ = ("_close_timer", "_has_sent_close", "_incoming", "_outgoing", "_session")

    def __init__(
        self,
        transports: Transports,
        sock: socket.socket,
        peer: object,
        protocol: asyncio.Protocol,
        session: ssl.SSLObject,
        bios: SharedBios,
    ) -> None:
        super().__init__(transports, sock, peer, protocol)
        self._session = session
        self._incoming, self._outgoing = bios.incoming, bios.outgoing
        self._has_sent_close = False
        self._close_timer: asyncio.TimerHandle | None = None

    def can_write_eof(self) -> bool:
        return False

    def write_eof(self) -> None:
        raise NotImplementedError("TLS has no half-close")

    def close(self) -> None:
        if not self.is_closing():
            super().close()
            if self._state is State.CLOSING:
                self._close_timer = self._transports.loop.call_later(LINGER_S, self._abort_after, Linger())

    def _encode(self, data: Piece) -> Piece:
        try:
            written = self._session.write(data)
            while written < len(data):  # only where OpenSSL has partial writes enabled
                written += self._session.write(memoryview(data)[written:])
        finally:
            encoded = self._outgoing.read()
        return encoded

    def _advance_queue(self, queue: deque[Piece]) -> None:
        pieces: list[Piece] = []
        free_bytes = chunk_bytes = self._chunk_bytes
        while queue and free_bytes:
            piece = queue.popleft()
            if len(piece) > free_bytes:
                view = memoryview(piece)
                queue.appendleft(view[free_bytes:])
                piece = view[:free_bytes]
            pieces.append(piece)
            free_bytes -= len(piece)
        self._queued_bytes -= chunk_bytes - free_bytes
        self._unsent = self._encode(pieces[0] if len(pieces) == 1 else b"".join(pieces))

    def _on_input(self, data: memoryview) -> None:
        if not self._is_direct and self._state is State.CLOSING:
            return
        incoming, session = self._incoming, self._session
        records = []
        has_ended = False
        incoming.write(data)
        try:
            while record := session.read(_RECORD_BYTES):
                records.append(record)
                if not incoming.pending:
                    break
            else:
                has_ended = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            has_ended = True
        finally:
            if incoming.pending:
                incoming.read()
            if self._outgoing.pending:
                self._send_alert(self._outgoing.read())
        if records and not self.is_closing():
            self._protocol.data_received(b"".join(records))
        if has_ended:
            self._on_eof()

    def _send_alert(self, encoded: bytes) -> None:
        """Sends a record that OpenSSL has produced by itself, after the records that precede it."""
        self._unsent = b"".join((self._unsent, encoded))
        if len(self._unsent) > 2 * CHUNK_BYTES:
            raise OSError(errno.ENOBUFS, "too many unread TLS alerts")
        if self._is_direct:
            self._flush()

    def _on_eof(self) -> None:
        self._is_input_closed = True
        if self._state is State.OPEN:
            super()._on_eof()
        elif self._state is State.CLOSING:
            self._flush()

    def _wants_input(self) -> bool:
        return not self._is_input_closed and (self._state is State.CLOSING or not self._is_read_paused)

    def _finish_closing(self) -> None:
        if not self._has_sent_close:
            self._has_sent_close = True
            try:
                with contextlib.suppress(ssl.SSLWantReadError):  # the peer's close_notify is not awaited
                    self._session.unwrap()
            finally:
                self._unsent = self._outgoing.read()
            self._flush()
        elif self._is_input_closed:
            self._lose(None)
        else:
            self._sock.shutdown(socket.SHUT_WR)

    def _abort_after(self, linger: Linger) -> None:
        loop = self._transports.loop
        if linger.is_over(self, loop.time()):
            self.abort()
        else:
            self._close_timer = loop.call_later(LINGER_S, self._abort_after, linger)

    def _lose(self, error: OSError | None) -> None:
        if self._close_timer is not None:
            self._close_timer.cancel()
            self._close_timer = None
        super()._lose(error)
