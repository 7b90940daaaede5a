"""The keep-alive service between fake clients and a fake member."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

from kvorum import errors
from kvorum.base.protocol.methods import KEEP_ALIVE as PATH
from kvorum.base.tenancy.time_slices import TimeShare, TimeSlices
from kvorum.base.upstream.upstream import Upstream, encode_metadata
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import Fields
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.errors import ApiError, Code
from kvorum.pb.relay_pb2 import RelayedRenewalRequest
from kvorum.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse
from kvorum.proxy.callers.resolver import Caller, Callers
from kvorum.proxy.forward.pools import Pools
from kvorum.proxy.lease.keep_alive import (
    KeepAliveService,
)
from tests.fakes import Clock, Stream, pool_on


class KeepAliveStream(Stream):
    """A client's stream of renewals."""

    def __init__(self) -> None:
        super().__init__()
        self.connection = SimpleNamespace()

    @property
    def responses(self) -> list[tuple[int, int]]:
        """(ID, TTL) of each reply."""
        replies = [LeaseKeepAliveResponse.FromString(message) for message in self.sent]
        return [(reply.ID, reply.TTL) for reply in replies]


class UpstreamStream:
    """The proxy's stream to a member."""

    def __init__(self, handler: Any, metadata: Fields) -> None:
        self.handler = handler
        self.metadata = metadata
        self.writable = True
        self.requested_leases: list[int] = []
        self.requests: list[RelayedRenewalRequest] = []
        self.tokens: list[str] = []
        self.numbers: list[int] = []
        self.writes = 0
        self.cancelled = False

    def send_framed(self, framed: bytes) -> None:
        self.writes += 1
        reader = codec.MessageReader(1 << 20, gzip=False)
        reader.feed(framed)
        while (message := reader.next()) is not None:
            self.requests.append(RelayedRenewalRequest.FromString(message))
            self.requested_leases.append(LeaseKeepAliveRequest.FromString(message).ID)
            self.tokens.append(RelayedRenewalRequest.FromString(message).token.decode())
            self.numbers.append(RelayedRenewalRequest.FromString(message).number)

    def half_close(self) -> None:
        self.writable = False

    def cancel(self) -> None:
        self.cancelled = True
        self.end(Code.CANCELLED, "context canceled")

    def respond(self, *responses: tuple[int, int]) -> None:
        for lease, ttl_s in responses:
            self.handler.on_message(LeaseKeepAliveResponse(ID=lease, TTL=ttl_s).SerializeToString())

    def end(self, code: int, text: str) -> None:
        handler, self.handler = self.handler, None
        if handler is not None:
            handler.on_end(code, text, codec.NO_METADATA)


class Proxy:
    """The service between fakes, with a clock that tests move."""

    def __init__(self) -> None:
        self.clock = Clock(100.0)
        self.clock.after_each = self.run_once
        self.upstreams: list[UpstreamStream] = []
        self.hedges: list[UpstreamStream] = []
        self.ready_callbacks: list[Callable[[], None]] = []
        self.tenant: Any = None
        self.rejection: errors.Status | None = None
        self.calls: list[tuple[str, bytes, Any]] = []
        self.work_time = self.clock.time
        """The clock by which slices end. By default it does not advance during work, so that none does."""
        self.service = KeepAliveService(
            cast(Upstream, self),
            cast(Callers, self),
            Pools(pool_on()),
            TimeShare(TimeSlices(self.ready_callbacks.append, lambda: self.work_time())),
            now=self.clock.time,
            call_soon=self.ready_callbacks.append,
            call_later=self.clock.call_later,
            open_elsewhere=self.open_elsewhere,
        )

    def open_elsewhere(self, path, handler, metadata, _timeout_s):
        assert path == PATH
        self.hedges.append(UpstreamStream(handler, metadata))
        return self.hedges[-1]

    def open(self, path: str, handler: Any, metadata: Fields = ()) -> UpstreamStream:
        assert path == PATH
        self.upstreams.append(UpstreamStream(handler, metadata))
        return self.upstreams[-1]

    def call(self, path: str, message: bytes, done: Any, metadata: Fields, timeout_s: float | None) -> None:
        self.calls.append((path, message, done))

    def resolve_or_wait(self, connection: Any, head: Head) -> Caller:
        return self.resolve(connection, head)

    def resolve(self, _connection: Any, head: Head) -> Caller:
        if self.rejection is not None:
            raise ApiError(self.rejection)
        return Caller(
            head.metadata.get("token", ("",))[0],
            "hasleader" in head.metadata,
            encode_metadata(head.metadata),
            None,
            self.tenant,
        )

    def run_once(self) -> None:
        ready_callbacks = self.ready_callbacks[:]
        self.ready_callbacks.clear()
        for callback in ready_callbacks:
            callback()

    def advance(self, seconds: float) -> None:
        """Runs the loop for that long, firing due timers."""
        self.run_once()
        self.clock.advance(seconds)

    def open_client_stream(self, **metadata: str) -> tuple[Any, KeepAliveStream]:
        head = make_head(**metadata)
        stream = KeepAliveStream()
        return self.service.open(cast(ServerStream, stream), head), stream

    @property
    def upstream(self) -> UpstreamStream:
        return self.upstreams[-1]


def make_head(**metadata: str) -> Head:
    head = Head.__new__(Head)
    head.metadata = {name: (value,) for name, value in metadata.items()}
    head.timeout_s = None
    return head


def send_keep_alive(handler: Any, *leases: int) -> None:
    for lease in leases:
        handler.on_message(LeaseKeepAliveRequest(ID=lease).SerializeToString())
