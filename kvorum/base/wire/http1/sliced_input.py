"""Passes an HTTP/1.1 connection's input on in small steps, which count against its tenant's time as HTTP/2's do.

One socket read can hold thousands of pipelined requests, or of messages of a JSON stream or WebSocket.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from enum import Enum, auto
from typing import Any, Protocol

from kvorum.base.wire.grpc.tenant_input import STEP_BYTES, Connection, InputShare, TenantInput


class SlicedConnection(Connection, Protocol):
    @property
    def takes_input(self) -> bool:
        """False while further input would only be buffered. It calls `SlicedInput.resume` when that may change."""

    @property
    def transport(self) -> asyncio.Transport: ...

    def receive(self, data: bytes) -> None: ...

    def receive_eof(self) -> bool:
        """Returns whether the transport stays open."""

    def pause_for_tenant(self) -> None: ...

    def resume_for_tenant(self) -> None: ...

    def abort(self) -> None: ...


class _State(Enum):
    EMPTY = auto()
    SCHEDULED = auto()
    """The next step waits for the tenant's time."""
    BLOCKED = auto()
    """The next step waits for the connection, which would otherwise process all that it has buffered in one."""


class SlicedInput:
    """The socket is not read while input is held here. Call `close` when the connection is lost."""

    def __init__(self, tenants: TenantInput, connection: SlicedConnection) -> None:
        self._tenants = tenants
        self._connection: SlicedConnection | None = connection
        self._share: InputShare | None = None
        self._state = _State.EMPTY
        self._held = bytearray()
        self._is_followed_by_eof = False

    def on_data(self, data: bytes) -> None:
        connection = self._connection
        assert connection is not None
        if self._state is not _State.EMPTY:  # an upgrade has resumed reading
            self._held += data
            connection.pause_for_tenant()
            return
        tenant = self._tenants.tenant_of(connection)
        if tenant != (None if self._share is None else self._share.tenant):
            self._move_to(connection, tenant)
            if tenant is not None and self._share is None:  # the tenant has too many connections
                connection.abort()
                return
        if self._share is None or not self._tenants.has_tenants:
            connection.receive(data)
            return
        self._held += data
        self._schedule()
        if self._held:
            connection.pause_for_tenant()

    def defer_eof(self) -> bool:
        """Returns whether the connection gets the end of its input in a step of the tenant's time, after the held
        input. A fleet may leave at once."""
        if self._held:
            self._is_followed_by_eof = True
            return True
        tenant_time = None if self._share is None else self._share.limited_time
        if tenant_time is None:
            return False
        tenant_time.call(self._deliver_eof)
        return True

    def resume(self) -> None:
        if self._state is _State.BLOCKED and self._connection is not None and self._connection.takes_input:
            assert self._share is not None
            self._state = _State.SCHEDULED
            self._share.time.defer(self._take_turn)

    def _schedule(self) -> None:
        assert self._share is not None
        self._state = _State.SCHEDULED
        self._share.time.call(self._take_turn)

    def _take_turn(self) -> None:
        """Passes input on for one turn, and queues the rest behind the tenant's other connections."""
        if self._share is None:  # it has been closed
            return
        for _ in self._share.turn():
            if not self._step():
                return
        self._schedule()

    def _step(self) -> bool:
        """Passes one piece on. Returns whether a further step is needed."""
        connection = self._connection
        if connection is None or connection.transport.is_closing():
            return False
        if not connection.takes_input:
            self._state = _State.BLOCKED
            return False
        piece = bytes(self._held[:STEP_BYTES])
        del self._held[:STEP_BYTES]
        connection.receive(piece)
        if self._held:
            return True
        self._state = _State.EMPTY
        connection.resume_for_tenant()
        if self._is_followed_by_eof:
            self._deliver_eof()
        return False

    def _deliver_eof(self) -> None:
        connection = self._connection
        if connection is not None and not connection.receive_eof():
            connection.transport.close()

    def _move_to(self, connection: SlicedConnection, tenant: Hashable | None) -> None:
        self._share = self._tenants.move(self._share, tenant)
        connection.peer.session.input_share = self._share

    def close(self) -> None:
        connection, self._connection = self._connection, None
        self._held.clear()
        if connection is not None:
            self._move_to(connection, None)


class SharedPauses:
    """A transport for the protocol after an upgrade. Its pauses must not end those for the tenant, nor the reverse."""

    def __init__(self, transport: asyncio.Transport, pause: Callable[[], None], resume: Callable[[], None]) -> None:
        self._transport = transport
        self.pause_reading = pause
        self.resume_reading = resume

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)
