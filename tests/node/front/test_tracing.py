"""HT28: the spans that a call produces."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvorum.base.wire.peer import Peer

pytest.importorskip("opentelemetry.sdk", reason="kvorum[tracing] is not installed")

from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.wire.routes import CancelReason
from kvorum.errors import Code
from kvorum.node.config import Tracing
from kvorum.node.front.member import CallHeaders
from kvorum.node.front.tracing.details import DETAILS
from kvorum.node.front.tracing.traces import Traces
from kvorum.node.front.tracing.watches import MAX_SPANS
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    WatchCancelRequest,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from tests.fakes import Head, Responses, Stream

TRACE, PARENT = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
TRACED = Head({"traceparent": (f"00-{TRACE}-{PARENT}-01",), "tracestate": ("vendor=1",)})
NOT_RECORDED = Head({"traceparent": (f"00-{TRACE}-{PARENT}-00",)})


class Client(Responses):
    peer = Peer("[2001:db8::1]:4711")


class Harness:
    """Records spans in memory; the sampler's random number is 0.25."""

    def __init__(self, rate: int = 0) -> None:
        self._exporter = InMemorySpanExporter()
        self.traces = Traces(Tracing("", "etcd", "m1", rate), self._exporter, lambda: 0.25)

    def spans(self) -> dict[str, ReadableSpan]:
        """The finished spans, by name."""
        self.traces._provider.force_flush()
        return {span.name: span for span in self._exporter.get_finished_spans()}

    def call(
        self, path: str, message: bytes, head: CallHeaders = TRACED, status: errors.Status | None = None
    ) -> Client:
        def handler(call, _head: CallHeaders, message: bytes) -> None:
            if status is None:
                call.reply(message)
            else:
                call.fail(*status)

        client = Client()
        self.traces.wrap_unary({path: handler})[path](client(7), head, message)
        return client


class Watcher:
    """Records the events that a stream's handler receives."""

    def __init__(self) -> None:
        self.events: list[object] = []
        self.on_message: Callable[[bytes], None] = self.events.append
        self.on_cancel: Callable[[CancelReason], None] = self.events.append

    def on_half_close(self) -> None:
        self.events.append("half-close")

    def on_writable(self) -> None:
        self.events.append("writable")


def test_span_continues_callers_trace() -> None:
    harness = Harness()
    client = harness.call(methods.PUT, PutRequest(key=b"k", value=b"v").SerializeToString())
    assert client.responses == [(7, b"\n\x01k\x12\x01v")]
    spans = harness.spans()
    assert list(spans) == ["put", "etcdserverpb.KV/Put"]
    call, inner = spans["etcdserverpb.KV/Put"], spans["put"]
    assert call.parent is not None
    assert call.context is not None
    assert (f"{call.context.trace_id:032x}", f"{call.parent.span_id:016x}") == (TRACE, PARENT)
    assert call.context.trace_state.get("vendor") == "1"
    assert inner.parent == call.context
    assert dict(call.attributes or {}) == {
        "rpc.system": "grpc",
        "rpc.service": "etcdserverpb.KV",
        "rpc.method": "Put",
        "rpc.grpc.status_code": 0,
        "network.peer.address": "2001:db8::1",
        "network.peer.port": 4711,
    }
    assert call.resource.attributes["service.name"] == "etcd"
    assert call.resource.attributes["service.instance.id"] == "m1"


@pytest.mark.parametrize(
    ("rate", "head", "recorded"),
    [
        (0, Head(), False),
        (250_000, Head(), False),
        (250_001, Head(), True),
        (1_000_000, Head(), True),
        (0, TRACED, True),
        (1_000_000, NOT_RECORDED, False),
        (0, Head({"traceparent": ("nonsense",)}), False),
        (0, Head({"traceparent": (b"\xff",)}), False),
    ],
)
def test_sampling_follows_traceparent_or_else_sampling_rate(rate: int, head: Head, recorded: bool) -> None:
    harness = Harness(rate)
    assert harness.call(methods.MEMBER_LIST, b"", head).responses == [(7, b"")]
    assert bool(harness.spans()) is recorded


@pytest.mark.parametrize(("status", "is_error"), [(errors.NO_LEADER, True), (errors.EMPTY_KEY, False)])
def test_failed_call_span_has_status_code_and_is_error_only_for_server_errors(
    status: errors.Status, is_error: bool
) -> None:
    harness = Harness()
    assert harness.call(methods.PUT, b"", status=status).responses == [(7, *status)]
    span = harness.spans()["etcdserverpb.KV/Put"]
    assert (span.attributes or {})["rpc.grpc.status_code"] == status.code
    assert span.status.is_ok is not is_error
    assert span.status.description == (status.message if is_error else None)


def test_malformed_request_reaches_service_and_gets_only_rpc_span() -> None:
    harness = Harness()
    assert harness.call(methods.PUT, b"\xff").responses == [(7, b"\xff")]
    assert list(harness.spans()) == ["etcdserverpb.KV/Put"]


PUT = RequestOp(request_put=PutRequest(key=b"p", lease=5))
RANGE = RequestOp(request_range=RangeRequest(key=b"r"))


@pytest.mark.parametrize(
    ("path", "request_", "name", "attributes"),
    [
        (
            methods.RANGE,
            RangeRequest(key=b"a", range_end=b"\xff", limit=3, revision=4, keys_only=True),
            "range",
            {"range_begin": "a", "range_end": "\ufffd", "rev": 4, "limit": 3, "count_only": False, "keys_only": True},
        ),
        (methods.PUT, PutRequest(key=b"k" * 1000, value=b"v"), "put", {"key": "k" * 300}),
        (
            methods.DELETE_RANGE,
            DeleteRangeRequest(key=b"a", range_end=b"b"),
            "delete_range",
            {"range_begin": "a", "range_end": "b"},
        ),
        (
            methods.TXN,
            TxnRequest(compare=[Compare(), Compare(key=b"c")], success=[RANGE, PUT], failure=[RANGE]),
            "txn",
            {
                "compare_first_key": "c",
                "success_first_key": "r",
                "success_first_type": "range",
                "success_first_lease": 5,
                "compare_len": 2,
                "success_len": 2,
                "failure_len": 1,
                "read_only": False,
            },
        ),
        (
            methods.TXN,
            TxnRequest(),
            "txn",
            {
                "compare_first_key": "",
                "success_first_key": "",
                "success_first_type": "",
                "success_first_lease": -1,
                "compare_len": 0,
                "success_len": 0,
                "failure_len": 0,
                "read_only": True,
            },
        ),
        (methods.COMPACT, CompactionRequest(revision=9, physical=True), "compact", {"is_physical": True, "rev": 9}),
        (methods.LEASE_GRANT, LeaseGrantRequest(TTL=60, ID=7), "lease_grant", {"id": 7, "ttl": 60}),
        (methods.LEASE_REVOKE, LeaseRevokeRequest(ID=7), "lease_revoke", {"id": 7}),
    ],
)
def test_span_attributes_describe_request(path: str, request_: Any, name: str, attributes: dict[str, object]) -> None:
    detail = DETAILS[path]
    assert detail.name == name
    assert detail.attributes(request_.SerializeToString()) == attributes


def test_stream_span_ends_on_client_cancel_or_server_close() -> None:
    for by_client in (True, False):
        harness, wire, watcher = Harness(), Stream(), Watcher()
        streams: list[Any] = []
        path = methods.KEEP_ALIVE
        handler = harness.traces.wrap_streams(
            {path: lambda stream, _head, w=watcher, g=streams: g.append(stream) or w}
        )[path](wire, TRACED)
        handler.on_message(b"m")
        handler.on_half_close()
        streams[0].send(b"r")
        assert (watcher.events, wire.sent, streams[0].writable) == ([b"m", "half-close"], [b"r"], True)
        assert not harness.spans()
        if by_client:
            handler.on_cancel(CancelReason.RESET)
            assert watcher.events[-1] is CancelReason.RESET
        else:
            streams[0].end(*errors.NO_LEADER)
            assert wire.end_status == errors.NO_LEADER
        span = harness.spans()["etcdserverpb.Lease/LeaseKeepAlive"]
        code = Code.CANCELLED if by_client else errors.NO_LEADER.code
        assert (span.attributes or {})["rpc.grpc.status_code"] == code


class Watches:
    """A traced Watch stream."""

    def __init__(self) -> None:
        self.harness = Harness()
        self._stream: Any = None
        self.handler = self.harness.traces.wrap_streams({methods.WATCH: self._open})[methods.WATCH](Stream(), TRACED)

    def _open(self, stream: Any, _head: object) -> Watcher:
        self._stream = stream
        return Watcher()

    def request(self, **request: Any) -> None:
        self.handler.on_message(WatchRequest(**request).SerializeToString())

    def respond(self, **reply: Any) -> None:
        self._stream.send(WatchResponse(**reply).SerializeToString())

    def take_finished(self) -> list[object]:
        self.harness.traces._provider.force_flush()
        exporter = self.harness._exporter
        spans = [span for span in exporter.get_finished_spans() if span.name == "watch"]
        exporter.clear()
        return [(span.attributes or {})["key"] for span in spans]


def test_each_watch_of_a_stream_has_a_span() -> None:
    watches = Watches()
    for key in (b"a", b"b", b"bad", b"c"):
        watches.request(create_request=WatchCreateRequest(key=key, start_revision=3))
    watches.respond(created=True, watch_id=0)
    watches.respond(created=True, watch_id=1)
    watches.respond(created=True, canceled=True, watch_id=-1)
    watches.respond(created=True, watch_id=2)
    watches.respond(watch_id=-1)  # progress
    assert watches.take_finished() == ["bad"]
    watches.request(cancel_request=WatchCancelRequest(watch_id=1))
    watches.respond(canceled=True, watch_id=1)
    assert watches.take_finished() == ["b"]
    watches.handler.on_cancel(CancelReason.LOST)
    assert watches.take_finished() == ["a", "c"]


@pytest.mark.slow
def test_watch_spans_per_stream_are_bounded() -> None:
    watches = Watches()
    for _ in range(MAX_SPANS + 5):
        watches.request(create_request=WatchCreateRequest(key=b"k"))
    for number in range(MAX_SPANS + 5):
        watches.respond(created=True, watch_id=number)
    watches.handler.on_cancel(CancelReason.LOST)
    assert len(watches.take_finished()) == MAX_SPANS
