"""Charges the pool for the input that one HTTP/2 connection buffers, and rejects the requests that do not fit."""

from collections.abc import Iterator, Mapping
from typing import Final, cast

from kvorum.base.wire.admission.accounts import CONNECTIONS, INPUT, SMALL_BYTES, Account
from kvorum.base.wire.admission.calls import BufferingCall, BufferingRequest
from kvorum.base.wire.admission.gate import Gate
from kvorum.base.wire.admission.output import Backlog
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.http2.flow import Stream
from kvorum.base.wire.http2.receive_windows import ReceiveWindows
from kvorum.base.wire.limits import ServerLimits
from kvorum.errors import Code

_FLOOD_BYTES: Final = 8 * SMALL_BYTES
"""A connection that buffers more than this is sending more than the messages that keep a session."""


class InputBudget:
    """Accounts for a connection's unfinished messages and its header cache.

    A request that arrives in one frame is never buffered, so it does not pass here. The budget shares the connection's
    streams, windows and gate, but does not refer to the connection.
    """

    __slots__ = ("_gate", "_head_bytes", "_limits", "_pool", "_progress_bytes", "_streams", "_windows")

    def __init__(
        self, pool: MemoryPool, limits: ServerLimits, gate: Gate, streams: Mapping[int, Stream], windows: ReceiveWindows
    ) -> None:
        self._pool = pool
        self._limits = limits
        self._gate = gate
        self._streams = streams
        self._windows = windows
        self._progress_bytes = 0
        """All input that the streams have ever buffered. It grows while the client is not stalled."""
        self._head_bytes = 0
        """The account's charge for the header cache."""

    def count(self, account: Account, size_bytes: int, large_request: BufferingCall | None = None) -> bool:
        """Charges for input that a stream has buffered. Returns False if the caller must fail the stream.

        A `large_request` may have a memory grant.
        """
        windows = self._windows
        windows.unfinished_bytes += size_bytes
        self._progress_bytes += size_bytes
        account.charge(size_bytes, INPUT)
        self._pool.output.track(self, 0)
        if windows.unfinished_bytes > self._limits.unfinished_bytes:
            return False
        if large_request is not None:
            return self._pool.waiters.may_receive(large_request, account)
        return account.fits_session(is_flood=windows.unfinished_bytes > _FLOOD_BYTES)

    def buffer(self, stream: BufferingCall, data: memoryview) -> bool:
        """Buffers part of a message. Over a limit, fails the stream and returns False. That is safe to retry."""
        reader = stream.reader
        assert reader is not None
        if stream.is_unary:
            reader.feed_request(data)
        else:
            reader.feed(data)
        is_large = stream.is_unary and max(reader.held_bytes, reader.plain_bytes) > SMALL_BYTES
        if self.count(stream.account, len(data), stream if is_large else None):
            return True
        route = stream.route  # RESOURCE_EXHAUSTED for a watch or a login would close a Go client's watches for good
        if self._windows.unfinished_bytes <= self._limits.unfinished_bytes or route.is_endless or route.keeps_session:
            self._reject_request(stream, Reason.INPUT_MEMORY)
        else:
            stream.fail_input(Code.RESOURCE_EXHAUSTED, "grpc: too many unfinished messages on the connection")
        return False

    def charge_heads(self, size_bytes: int) -> None:
        """Sets the charge for the header cache to this size."""
        self._gate.account.charge(size_bytes - self._head_bytes, CONNECTIONS)
        self._head_bytes = size_bytes

    def must_pause(self, queued_bytes: int) -> bool:
        """Whether the connection should not be read for now. One with queued responses or memory grants is always
        read, because those need its window updates and its data."""
        if queued_bytes or self._gate.memory_grant_bytes:
            return False
        return self._gate.must_pause(len(self._streams))

    def half_received(self) -> list[BufferingRequest]:
        """Returns the unary calls that have only a part of their request."""
        streams = self._streams.values() if self._windows.unfinished_bytes else ()
        calls = (cast(BufferingRequest, stream) for stream in streams if stream.is_unary)
        return [call for call in calls if call.reader and not call.remote_closed]

    def backlogs(self) -> Iterator[Backlog]:
        """Yields the half-received requests that wait only for their client, so that the pool's sweep finds a stall."""
        for call in self.half_received():
            if call.id not in self._windows.waiting:
                yield Backlog(call, call.account, self._progress_bytes, (), self._reject_half_received)

    def _reject_half_received(self) -> None:
        """Rejects all half-received requests of a stalled client. Otherwise those that wait would each get a memory
        grant in turn, and stall the other clients."""
        for call in self.half_received():
            self._reject_request(call, Reason.STALLED_REQUEST)

    def _reject_request(self, stream: BufferingCall, reason: Reason) -> None:
        stream.fail_input(*reject(Reason.STREAM_MEMORY if stream.route.is_endless else reason))
