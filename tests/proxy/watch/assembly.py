"""A member's watch components with a proxy's in front, wired together in one process."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from itertools import count
from types import SimpleNamespace
from typing import Any

from kvorum import errors
from kvorum.base.tenancy.time_slices import SLICE_S, TimeShare, TimeSlices
from kvorum.base.upstream.upstream import encode_metadata
from kvorum.base.wire.grpc.calls import CallHandler, Fields, UnaryDone
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import ResponseHeader, StatusResponse, TxnRequest, TxnResponse, WatchRequest
from kvorum.proxy.forward.pools import Pools
from kvorum.proxy.tenants.tenant import Tenant
from kvorum.proxy.watch import hub, progress, requests, retirement, upstream_stream
from kvorum.proxy.watch import stream as proxy_stream
from kvorum.proxy.watch.hub import WatchHub
from kvorum.server.watch import retirement as base_retirement
from kvorum.server.watch import stream as base_stream
from kvorum.server.watch.stream import rejection_text
from tests.fakes import Head, pool_on
from tests.node.watch.assembly import CLUSTER_ID, MEMBER_ID, TERM, Client, World
from tests.proxy.watch.invariants import check_invariants

MAX_CHECKED_WATCHES = 50  # recounting more after each step would take quadratic time
DENIED = (Code.PERMISSION_DENIED, "etcdserver: permission denied")


def slow_clock() -> Callable[[], float]:
    """Each step takes a whole slice by it."""
    ticks = count()
    return lambda: 2 * SLICE_S * next(ticks)


def set_step_watches(monkeypatch, watches: int) -> None:
    for module in (base_retirement, base_stream, hub, progress, proxy_stream, upstream_stream):
        monkeypatch.setattr(module, "STEP_WATCHES", watches)
    monkeypatch.setattr(requests, "STEP_RESPONSES", watches)
    for module in (progress, retirement):
        monkeypatch.setattr(module, "SURVEY_WATCHES", watches)


class Member(World):
    """A member whose `run` also runs the proxy until idle."""

    outer: ProxyWorld

    def run(self) -> None:
        self.outer.settle()

    def run_member_only(self) -> None:
        super().run()


class FakeUpstreamStream:
    """A stream between proxy and member; messages stay in flight until a step delivers them."""

    def __init__(
        self, client: Client, handler: CallHandler, fields: Fields, rejections: dict[Fields, errors.Status]
    ) -> None:
        self.rejections = rejections
        self.client = client
        self.handler: CallHandler | None = handler
        self.fields = fields
        self.sent: deque[bytes] = deque()
        self.requests = 0
        self.writable = True
        self.is_reading = True

    connection = SimpleNamespace(has_spare_streams=True)

    def send_framed(self, framed: bytes) -> None:
        assert self.writable
        offset = 0
        while offset < len(framed):
            _, size = struct.unpack_from(">BI", framed, offset)
            self.sent.append(framed[offset + 5 : offset + 5 + size])
            offset += 5 + size

    def pause_reading(self) -> None:
        self.is_reading = False

    def resume_reading(self) -> None:
        self.is_reading = True

    def cancel(self) -> None:
        self.end(Code.CANCELLED, "context canceled")

    def end(self, code: int, text: str) -> None:
        handler, self.handler = self.handler, None
        if handler is not None:
            if self.client.handler is not None and not self.client.handler.is_closed:
                self.client.handler.on_cancel(None)
            handler.on_end(code, text, {})

    def step_requests(self, max_messages: int = 1 << 30) -> bool:
        """Delivers requests to the member."""
        moved = False
        while self.sent and self.handler is not None and max_messages:
            message = self.sent.popleft()
            self.requests += 1
            assert self.client.handler is not None
            if self.fields in self.rejections and WatchRequest.FromString(message).HasField("create_request"):
                reason = rejection_text(*self.rejections[self.fields])
                self.client.handler._request_marker(self.client.handler._on_rejected, reason, 0)
            elif self.client.reading:
                self.client.handler.on_message(message)
            else:
                self.client.held.append(message)
            max_messages -= 1
            moved = True
        return moved

    def step_replies(self, max_messages: int = 1 << 30) -> bool:
        """Delivers replies to the proxy."""
        moved = False
        while self.client.buffer and self.handler is not None and self.is_reading and max_messages:
            message = self.client.buffer[0]
            self.client.read(1)
            self.client.replies.clear()
            self.handler.on_message(message[5:])
            max_messages -= 1
            moved = True
        if self.handler is not None and self.client.status is not None:
            self.end(*self.client.status)
        return moved


class Call:
    """A unary call in flight."""

    def __init__(self, path: str, message: bytes, done: UnaryDone, fields: Fields) -> None:
        self.path = path
        self.message = message
        self.done = done
        self.fields = fields


class FakeUpstream:
    """The proxy's upstream: one of the member's fronts at a time."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.endpoint = 0
        self.up = True
        self.mark_bytes = 1 << 40
        self.streams: list[FakeUpstreamStream] = []
        self.calls: deque[Call] = deque()
        self.listeners: list[Callable[[], None]] = []
        self.denied: set[bytes] = set()
        self.rejections: dict[Fields, errors.Status] = {}
        """Errors for the checks and upstream creates with these credentials."""
        self.version = "3.7.0"
        self.status_code = 0
        self.max_txn_ranges = 128
        self.max_message_bytes = 2 << 20
        self.checks = 0
        self.opened = 0
        self.failing_streams: deque[FakeUpstreamStream] = deque()

    def call(
        self,
        path: str,
        message: bytes,
        done: UnaryDone,
        metadata: Fields | None = None,
        timeout_s: float | None = None,
    ) -> None:
        assert metadata is not None
        self.calls.append(Call(path, message, done, metadata))

    def open(self, path: str, handler: CallHandler, metadata: Fields) -> FakeUpstreamStream:
        assert path == "/etcdserverpb.Watch/Watch"
        self.opened += 1
        client = Client(self.mark_bytes)
        end = FakeUpstreamStream(client, handler, metadata, self.rejections)
        if self.up:
            client.handler = self.member.fronts[self.endpoint].service.open(client, Head())
            self.streams.append(end)
        else:
            self.failing_streams.append(end)
        return end

    # controls for tests

    def step_calls(self) -> bool:
        moved = bool(self.calls or self.failing_streams)
        calls, self.calls = self.calls, deque()
        for call in calls:
            if not self.up:
                call.done(Code.UNAVAILABLE, "connection error: refused", b"")
            elif call.path.endswith("/Status"):
                status = StatusResponse(version=self.version, header=self._header())
                code, text = self.rejections.get(call.fields, (self.status_code, ""))
                call.done(code, text, b"" if code else status.SerializeToString())
            else:
                self._txn(call)
        while self.failing_streams:
            self.failing_streams.popleft().end(Code.UNAVAILABLE, "connection error: refused")
        return moved

    def _txn(self, call: Call) -> None:
        request = TxnRequest.FromString(call.message)
        self.checks += 1
        ranges = [operation.request_range for operation in request.success]
        probes = [operation.request_range for operation in request.failure]
        assert ranges and all(probe.count_only and probe.serializable and not probe.range_end for probe in probes)
        assert all(range_request.serializable for range_request in ranges), "a check would wait for the leader"
        (false_compare,) = request.compare
        assert (false_compare.result, false_compare.target, false_compare.version) == (
            false_compare.LESS,
            false_compare.VERSION,
            0,
        )
        if len(call.message) > self.max_message_bytes:
            call.done(Code.RESOURCE_EXHAUSTED, "grpc: received message larger than max", b"")
        elif len(ranges) > self.max_txn_ranges:
            call.done(Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request", b"")
        elif {false_compare.key, *[range_request.key for range_request in ranges]} & self.denied:
            call.done(*DENIED, b"")
        elif call.fields in self.rejections:
            call.done(*self.rejections[call.fields], b"")
        elif any(probe.revision < self.member.store.compacted for probe in probes):
            call.done(*errors.COMPACTED, b"")
        elif any(probe.revision > self.member.store.revision for probe in probes):
            call.done(*errors.FUTURE_REV, b"")
        else:
            call.done(0, "", TxnResponse(header=self._header()).SerializeToString())

    def _header(self) -> ResponseHeader:
        revision = self.member.store.revision
        return ResponseHeader(cluster_id=CLUSTER_ID, member_id=MEMBER_ID, raft_term=TERM, revision=revision)

    def disconnect(self) -> None:
        """Fails all streams and calls in flight."""
        streams, self.streams = self.streams, []
        for end in streams:
            end.end(Code.UNAVAILABLE, "connection lost")
        calls, self.calls = self.calls, deque()
        for call in calls:
            call.done(Code.UNAVAILABLE, "connection lost", b"")

    def stall(self, stalled: bool) -> None:
        """Makes the streams to the member unwritable, or writable again."""
        for end in list(self.streams):
            was_writable, end.writable = end.writable, not stalled
            if not was_writable and not stalled and end.handler is not None:
                end.handler.on_writable()

    def switch_endpoint(self) -> None:
        """Streams to the previous endpoint stay open until the proxy closes them."""
        self.endpoint = (self.endpoint + 1) % len(self.member.fronts)
        for listener in self.listeners:
            listener()


class ProxyClient(Client):
    connection = None

    def send_framed(self, framed: bytes, messages: int) -> None:
        """As a real stream, it drops what is sent after its end. Only one with very many watches may do that."""
        if self.status is None or self.handler.is_closed:
            super().send_framed(framed, messages)

    def try_send_framed(self, framed: bytes, messages: int) -> bool:
        if not self.writable:
            return False
        self.send_framed(framed, messages)
        return True


class Caller:
    def __init__(self, metadata: Fields, prefix: bytes, tenant: Tenant | None) -> None:
        self.metadata = metadata
        self.prefix = prefix
        self.tenant = tenant
        self.credentials = None
        self.relayed_token = ""


class ProxyWorld:
    """A member and a proxy, with the same interface as the member's harness."""

    upstream_type = FakeUpstream

    def __init__(self, *, prefix: bytes = b"", is_named_keyspace: bool = False, **member: Any) -> None:
        self.member = Member(**member)
        self.member.outer = self
        self.upstream = self.upstream_type(self.member)
        self.soon: list[Callable[[], None]] = []
        self.prefix = prefix
        self.tenant: Tenant | None = None
        clock = self.member.clock
        self.pools = Pools(pool_on(clock))
        self.work_time = clock.time
        """The clock by which the hub's slices end. By default it stands still, so that none does."""
        share = TimeShare(TimeSlices(self.soon.append, lambda: self.work_time()))
        self.hub = WatchHub(
            self.upstream,
            self.pools,
            self.soon.append,
            clock.call_later,
            clock.time,
            share,
            is_named_keyspace=is_named_keyspace,
        )
        self.resolve = lambda _, head: Caller(encode_metadata(head.metadata), self.prefix, self.tenant)
        self.upstream.listeners.append(self.hub.reconnect)
        self.fronts = [self]

    def __getattr__(self, name: str) -> Any:
        return getattr(self.member, name)

    def open(self, mark_bytes: int = 1 << 20, metadata: dict[str, Any] | None = None) -> ProxyClient:
        """A new Watch stream through the proxy."""
        client = ProxyClient(mark_bytes)
        client.handler = self.hub.open_stream(self.resolve, client, Head(metadata))  # type: ignore[assignment]  # same methods
        return client

    def step_soon(self) -> bool:
        soon, self.soon[:] = list(self.soon), []
        for callback in soon:
            callback()
        return bool(soon)

    def jump_clock(self, seconds: float) -> None:
        """Fires due timers without delivering any message."""
        self.member.clock.jump(seconds)

    def settle(self) -> None:
        """Runs until idle, without firing timers."""
        upstream = self.upstream
        for _ in range(10_000):
            moved = self.step_soon()
            moved |= upstream.step_calls()
            for end in list(upstream.streams):
                moved |= end.step_requests()
            self.member.run_member_only()
            for end in list(upstream.streams):
                moved |= end.step_replies()
            if not moved and not self.soon:
                return
        raise AssertionError("it never becomes idle")

    def run(self) -> None:
        """Runs until idle, including the proxy's short timers."""
        self.settle()
        self.member.pass_time(0.03)
        if self.hub.watches <= MAX_CHECKED_WATCHES:
            check_invariants([self.hub])

    def pass_time(self, seconds: float) -> None:
        self.member.pass_time(seconds)

    @property
    def upstream_watches(self) -> int:
        """Watches at the member, as it sees them."""
        return sum(front.deliveries.watches for front in self.member.fronts)


def open_watch(world: ProxyWorld, **fields: object) -> ProxyClient:
    client = world.open()
    client.create(**fields)  # type: ignore[arg-type]  # a create's fields
    world.run()
    (reply,) = [reply for reply in client.take() if reply.created]
    assert not reply.canceled
    return client
