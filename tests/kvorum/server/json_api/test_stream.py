"""Streaming calls over JSON (behaviour J23-J26, MA23)."""

from __future__ import annotations

from typing import Any

import orjson
import pytest

from kvorum import errors
from kvorum.base.runtime.side_thread import RunInThread
from kvorum.base.wire.exchange import Request
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.codec import PREFIX_SIZE
from kvorum.base.wire.grpc.server_connection import CancelReason
from kvorum.errors import Code
from kvorum.pb.election_pb2 import LeaderRequest
from kvorum.pb.rpc_pb2 import (
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    SnapshotRequest,
    SnapshotResponse,
    WatchCancelRequest,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from kvorum.server.json_api.call import THREAD_THRESHOLD_BYTES
from kvorum.server.json_api.gateway import JsonGateway
from kvorum.server.json_api.stream import QUEUE_BYTES
from tests.fakes import Clock, pool_on
from tests.http_fake import FakeExchange, FakeStreams, ManualThread, run_inline

MESSAGE_BYTES = 1000
REQUESTS = {
    "/etcdserverpb.Watch/Watch": ("/v3/watch", WatchRequest),
    "/etcdserverpb.Lease/LeaseKeepAlive": ("/v3/lease/keepalive", LeaseKeepAliveRequest),
    "/etcdserverpb.Maintenance/Snapshot": ("/v3/maintenance/snapshot", SnapshotRequest),
    "/v3electionpb.Election/Observe": ("/v3/election/observe", LeaderRequest),
}
JSON_REPLY = {"content-type": "application/json", "grpc-metadata-content-type": "application/grpc"}
CREATE_FOO = WatchRequest(create_request=WatchCreateRequest(key=b"foo"))


class StreamHarness:
    """One gateway stream, served by a recording fake."""

    def __init__(
        self, path: str, headers: dict[str, str] | None = None, run_in_thread: RunInThread = run_inline
    ) -> None:
        http_path, request = REQUESTS[path]
        self.clock = Clock()
        self.service = FakeStreams(request)
        gateway = JsonGateway(
            unary={},
            streams={path: self.service},
            call_later=self.clock.call_later,
            run_in_thread=run_in_thread,
            message_bytes=MESSAGE_BYTES,
            pool=pool_on(),
            json=orjson,
        )
        self.counts = gateway.routes[path]
        self.exchange = FakeExchange("POST", http_path, headers)
        gateway.handle(Request(self.exchange))

    @property
    def stream(self) -> Any:
        return self.service.stream

    @property
    def callbacks(self) -> list[str]:
        return [call[0] for call in self.service.events]


@pytest.fixture
def watch() -> StreamHarness:
    return StreamHarness("/etcdserverpb.Watch/Watch")


@pytest.fixture
def keep_alive() -> StreamHarness:
    return StreamHarness("/etcdserverpb.Lease/LeaseKeepAlive")


@pytest.fixture
def snapshot() -> StreamHarness:
    return StreamHarness("/etcdserverpb.Maintenance/Snapshot")


def test_j23_each_stream_response_is_sent_immediately_as_one_line(watch: StreamHarness) -> None:
    watch.exchange.body(b'{"create_request":{"key":"Zm9v"}}', end=False)
    assert not watch.exchange.chunks
    watch.stream.send(WatchResponse(created=True).SerializeToString())
    assert watch.exchange.chunks == [b'{"result":{"created":true}}\n']
    assert (watch.exchange.status, watch.exchange.reply_headers) == (200, JSON_REPLY)
    watch.stream.send(WatchResponse(watch_id=1).SerializeToString())
    assert watch.exchange.chunks[1:] == [b'{"result":{"watch_id":"1"}}\n']
    assert watch.exchange.chunked and not watch.exchange.finished


def test_j23_batched_responses_are_sent_as_one_chunk(watch: StreamHarness) -> None:
    replies = [WatchResponse(created=True), WatchResponse(), WatchResponse(watch_id=1)]
    watch.stream.send_framed(b"".join(codec.frame(reply.SerializeToString()) for reply in replies))
    assert watch.exchange.chunks == [b'{"result":{"created":true}}\n{"result":{}}\n{"result":{"watch_id":"1"}}\n']


def test_j24_error_after_first_response_is_sent_as_a_line(watch: StreamHarness) -> None:
    watch.exchange.body(b'{"create_request":{}}', end=False)
    watch.stream.send(WatchResponse(created=True).SerializeToString())
    watch.stream.end(*errors.NO_LEADER)
    assert watch.exchange.status == 200
    assert watch.exchange.lines[1] == {"error": {"code": 14, "message": "etcdserver: no leader"}}
    assert watch.exchange.finished


def test_j24_error_before_first_response_sets_the_http_status(watch: StreamHarness) -> None:
    watch.stream.end(*errors.NO_LEADER)
    assert (watch.exchange.status, watch.exchange.reply_headers) == (503, {"content-type": "application/json"})
    assert watch.exchange.lines == [{"error": {"code": 14, "message": "etcdserver: no leader"}}]
    watch.exchange.body(b'{"create_request":{}}')
    assert watch.callbacks == []


def test_j25_each_json_object_in_the_body_is_one_watch_request(watch: StreamHarness) -> None:
    watch.exchange.body(
        b'{"create_request":{"key":"Zm9v"}} {"create_re',
        b'quest":{"key":"Zm9v","watch_id":"5"}}\n{"cancelRequest":{"watch_id":5}}',
        b'{"progress_request":{}}',
        end=False,
    )
    assert watch.service.requests == [
        CREATE_FOO,
        WatchRequest(create_request=WatchCreateRequest(key=b"foo", watch_id=5)),
        WatchRequest(cancel_request=WatchCancelRequest(watch_id=5)),
        WatchRequest(progress_request={}),
    ]


def test_j25_watch_response_stays_open_after_the_request_body_ends(watch: StreamHarness) -> None:
    watch.exchange.body(b'{"create_request":{"key":"Zm9v"}}')
    assert watch.callbacks == ["message", "half_close"]
    watch.stream.send(WatchResponse(created=True).SerializeToString())
    watch.stream.send(WatchResponse(events=[{"type": "DELETE", "kv": {"key": b"foo"}}]).SerializeToString())
    watch.stream.send(WatchResponse(events=[{"kv": {"key": b"foo"}}]).SerializeToString())
    assert not watch.exchange.finished
    assert watch.exchange.lines[1:] == [
        {"result": {"events": [{"type": "DELETE", "kv": {"key": "Zm9v"}}]}},
        {"result": {"events": [{"kv": {"key": "Zm9v"}}]}},
    ]


def test_j25_client_disconnect_cancels_the_watch(watch: StreamHarness) -> None:
    watch.exchange.body(b'{"create_request":{"key":"Zm9v"}}')
    watch.exchange.disconnect()
    assert watch.service.events[2] == ("cancel", CancelReason.LOST)
    watch.stream.send(WatchResponse(created=True).SerializeToString())
    watch.stream.end(0, "")
    assert watch.exchange.status is None


def test_j26_keep_alive_stream_sends_one_line_per_request(keep_alive: StreamHarness) -> None:
    keep_alive.service.message_hook = lambda request: keep_alive.stream.send(
        LeaseKeepAliveResponse(ID=request.ID, TTL=100 if request.ID == 5 else 0).SerializeToString()
    )
    keep_alive.exchange.body(b'{"ID":"5"}{"ID":6}')
    assert keep_alive.exchange.lines == [{"result": {"ID": "5", "TTL": "100"}}, {"result": {"ID": "6"}}]
    assert keep_alive.callbacks == ["message", "message", "half_close"]
    keep_alive.stream.end(0, "")
    assert keep_alive.exchange.finished


def test_j26_keep_alive_with_empty_body_gets_empty_response(keep_alive: StreamHarness) -> None:
    keep_alive.exchange.body(b"")
    assert keep_alive.callbacks == ["half_close"]
    keep_alive.stream.end(0, "")
    assert (keep_alive.exchange.status, keep_alive.exchange.reply) == (200, b"")
    assert keep_alive.exchange.reply_headers == {"content-type": "application/json"}


@pytest.mark.parametrize("body", [b"x", b"null", b'{"ID":', b'{"ID":"x"}', b"{,}"])
def test_invalid_first_json_object_returns_invalid_argument(keep_alive: StreamHarness, body: bytes) -> None:
    keep_alive.exchange.body(body)
    assert (keep_alive.exchange.status, keep_alive.exchange.json["code"]) == (400, 3)
    assert keep_alive.callbacks == ["cancel"]


@pytest.mark.parametrize("rest", [b"x", b"null", b'{"ID":', b'{"ID":"x"}', b"{,}{}"])
def test_invalid_later_json_object_half_closes_the_stream(keep_alive: StreamHarness, rest: bytes) -> None:
    keep_alive.exchange.body(b'{"ID":"5"}' + rest)
    assert keep_alive.callbacks == ["message", "half_close"]
    keep_alive.stream.end(0, "")
    assert keep_alive.exchange.status == 200


@pytest.mark.parametrize("body", [b"", b"{}", b"{} trailing"])
def test_ma23_snapshot_chunks_are_streamed_as_json_lines(snapshot: StreamHarness, body: bytes) -> None:
    snapshot.exchange.body(body)
    assert snapshot.callbacks == ["message", "half_close"]
    snapshot.stream.send(SnapshotResponse(remaining_bytes=7, blob=b"abc", version="3.7.0").SerializeToString())
    snapshot.stream.end(0, "")
    assert snapshot.exchange.reply == b'{"result":{"remaining_bytes":"7","blob":"YWJj","version":"3.7.0"}}\n'
    assert snapshot.exchange.finished


def test_oversized_server_stream_request_returns_429(snapshot: StreamHarness) -> None:
    snapshot.exchange.body(b'{"x":"' + b"x" * 100_000, end=False)
    assert (snapshot.exchange.status, snapshot.exchange.json["code"]) == (429, 8)
    assert snapshot.callbacks == ["cancel"]
    snapshot.exchange.body(b"x")
    assert snapshot.callbacks == ["cancel"]


def test_invalid_server_stream_request_returns_400(snapshot: StreamHarness) -> None:
    snapshot.exchange.body(b"[]")
    assert (snapshot.exchange.status, snapshot.exchange.json["code"]) == (400, 3)


def test_election_observe_request_is_decoded_and_dispatched() -> None:
    observe = StreamHarness("/v3electionpb.Election/Observe")
    observe.exchange.body(b'{"name":"Zm9v"}')
    assert observe.service.requests == [LeaderRequest(name=b"foo")]


def test_paused_stream_holds_back_requests_until_resumed(watch: StreamHarness) -> None:
    watch.service.message_hook = lambda _request: watch.stream.pause_reading()
    watch.exchange.body(b'{"create_request":{}}' * 3)
    assert watch.exchange.paused
    assert watch.callbacks == ["message"]
    watch.stream.resume_reading()
    assert watch.callbacks == ["message", "message"]
    watch.stream.resume_reading()
    watch.stream.resume_reading()
    assert watch.callbacks == ["message", "message", "message", "half_close"]
    assert not watch.exchange.paused


def test_service_can_pause_and_resume_inside_its_message_callback(watch: StreamHarness) -> None:
    def pause_and_resume(_request: object) -> None:
        watch.stream.pause_reading()
        watch.stream.resume_reading()

    watch.service.message_hook = pause_and_resume
    watch.exchange.body(b'{"create_request":{}}' * 3)
    assert watch.callbacks == ["message", "message", "message", "half_close"]


def test_service_can_end_the_call_inside_its_message_callback(watch: StreamHarness) -> None:
    watch.service.message_hook = lambda _request: watch.stream.end(Code.INVALID_ARGUMENT, "no")
    watch.exchange.body(b'{"create_request":{}}' * 3)
    assert watch.callbacks == ["message"]
    assert watch.exchange.lines == [{"error": {"code": 3, "message": "no"}}]


def test_stream_writability_follows_the_http_connection(watch: StreamHarness) -> None:
    assert watch.stream.writable
    watch.exchange.writable = False
    assert not watch.stream.writable
    assert watch.stream.buffered_bytes == 0
    watch.exchange.writable = True
    assert watch.exchange.on_writable is not None
    watch.exchange.on_writable()
    assert watch.callbacks == ["writable"]


def test_p4_oversized_stream_request_fails_the_call_with_resource_exhausted(watch: StreamHarness) -> None:
    key = "Zm9v" * (MESSAGE_BYTES // 2)
    watch.exchange.body(b'{"create_request":{}}', f'{{"create_request":{{"key":"{key}"}}}}'.encode())
    assert watch.callbacks == ["message", "cancel"]
    (line,) = watch.exchange.lines
    assert line["error"]["code"] == 8
    assert f"vs. {MESSAGE_BYTES}" in line["error"]["message"]


def test_unterminated_json_object_is_rejected_at_the_size_limit(watch: StreamHarness) -> None:
    watch.exchange.body(b'{"create_request":{"key":"' + b"x" * 100_000, end=False)
    assert (watch.exchange.status, watch.exchange.json["code"]) == (429, 8)
    assert watch.callbacks == ["cancel"]


def test_j22_grpc_timeout_cancels_a_stream_with_deadline_exceeded() -> None:
    watch = StreamHarness("/etcdserverpb.Watch/Watch", {"Grpc-Timeout": "1S", "Grpc-Metadata-hasleader": "true"})
    assert watch.stream.head.metadata == {"hasleader": ("true",)}
    assert watch.service.head is watch.stream.head
    watch.exchange.body(b'{"create_request":{}}')
    watch.stream.send(WatchResponse(created=True).SerializeToString())
    (timer,) = watch.clock.running
    assert timer.delay_s == 1.0
    timer.fire()
    assert watch.exchange.lines[1] == {"error": {"code": 4, "message": "context deadline exceeded"}}
    assert watch.service.events[2] == ("cancel", CancelReason.DEADLINE)


def test_j22_finishing_a_stream_cancels_its_deadline_timer() -> None:
    watch = StreamHarness("/etcdserverpb.Watch/Watch", {"Grpc-Timeout": "1S"})
    watch.stream.end(0, "")
    assert watch.clock.timer_count and not watch.clock.running


def test_service_can_reject_a_stream_when_it_is_opened() -> None:
    clock = Clock()
    exchange = FakeExchange("POST", "/v3/watch")
    service = FakeStreams(WatchRequest)

    def stream_open(stream: Any, head: Any) -> FakeStreams:
        stream.end(*errors.NO_LEADER)
        return service(stream, head)

    gateway = JsonGateway(
        unary={},
        streams={"/etcdserverpb.Watch/Watch": stream_open},
        call_later=clock.call_later,
        run_in_thread=run_inline,
        message_bytes=MESSAGE_BYTES,
        json=orjson,
    )
    gateway.handle(Request(exchange))
    assert (exchange.status, exchange.finished, service.events) == (503, True, [])


def test_finished_stream_drops_its_reference_to_the_handler(watch: StreamHarness) -> None:
    def holds_its_service() -> bool:
        return vars(watch.stream)["_handler"] is watch.service

    assert holds_its_service()
    watch.stream.end(0, "")
    assert not holds_its_service()


def event(number: int, size: int = 1) -> bytes:
    return WatchResponse(watch_id=number, events=[{"kv": {"value": b"v" * size}}]).SerializeToString()


class LargeWatch(StreamHarness):
    """A watch whose large messages are encoded only when the test releases the thread."""

    def __init__(self) -> None:
        self.thread = ManualThread()
        super().__init__("/etcdserverpb.Watch/Watch", run_in_thread=self.thread.run)
        self.exchange.body(b'{"create_request":{}}', end=False)

    @property
    def received(self) -> list[int]:
        return [int(line["result"]["watch_id"]) for line in self.exchange.lines if "result" in line]


def test_responses_stay_in_order_while_a_large_one_is_encoded_in_a_thread() -> None:
    watch = LargeWatch()
    watch.stream.send(event(1))
    watch.stream.send(event(2, THREAD_THRESHOLD_BYTES))
    watch.stream.send(event(3))
    watch.stream.send(event(4, THREAD_THRESHOLD_BYTES))
    assert watch.received == [1]
    assert not watch.stream.writable
    assert watch.stream.buffered_bytes == 3 * PREFIX_SIZE + sum(
        map(len, (event(2, THREAD_THRESHOLD_BYTES), event(3), event(4, THREAD_THRESHOLD_BYTES)))
    )
    for expected in ([1, 2], [1, 2, 3], [1, 2, 3, 4]):
        assert (watch.stream.writable, "writable" in watch.callbacks) == (False, False)
        watch.thread.run_next()
        assert watch.received == expected
    assert (watch.stream.writable, watch.stream.buffered_bytes, watch.callbacks[-1]) == (True, 0, "writable")
    watch.stream.send(event(5))
    assert watch.received == [1, 2, 3, 4, 5]


def test_stream_ends_only_after_its_large_response_is_encoded() -> None:
    watch = LargeWatch()
    watch.stream.send(event(1, THREAD_THRESHOLD_BYTES))
    watch.stream.end(*errors.NO_LEADER)
    watch.stream.send(event(2))
    assert not watch.exchange.finished
    watch.thread.run_next()
    assert (watch.received, watch.exchange.finished) == ([1], True)
    assert watch.exchange.lines[-1]["error"]["code"] == Code.UNAVAILABLE
    assert not watch.thread.pending


def test_disconnect_during_large_response_encoding_drops_queued_responses() -> None:
    watch = LargeWatch()
    watch.stream.send(event(1, THREAD_THRESHOLD_BYTES))
    watch.stream.send(event(2))
    watch.exchange.disconnect()
    assert watch.service.events[-1] == ("cancel", CancelReason.LOST)
    watch.thread.run_next()
    assert (watch.exchange.reply, watch.thread.pending) == (b"", [])


@pytest.mark.slow
def test_stream_fails_when_service_ignores_backpressure_and_fills_the_queue() -> None:
    watch = LargeWatch()
    size = QUEUE_BYTES // 8
    sent = 0
    while watch.service.events[-1] != ("cancel", CancelReason.OVERFLOW):
        sent += 1
        watch.stream.send(event(sent, size))
        assert sent < 20
    assert watch.counts.failed == {Code.RESOURCE_EXHAUSTED: 1}
    while watch.thread.pending:
        watch.thread.run_next()
    assert watch.received == list(range(1, sent))
    assert watch.exchange.lines[-1]["error"]["message"] == "grpc: stream queue is full"


def test_json_streams_are_counted_in_grpc_metrics() -> None:
    watch = StreamHarness("/etcdserverpb.Watch/Watch")
    watch.exchange.body(b'{"create_request":{}}{"progress_request":{}}', end=False)
    watch.stream.send(event(1))
    counts = watch.counts
    assert (counts.started, counts.received, counts.sent_messages, counts.ok, counts.failed) == (1, 2, 1, 0, {})
    watch.exchange.disconnect()
    assert counts.failed == {Code.CANCELLED: 1}


def test_grpc_metrics_count_successful_and_undecodable_json_streams() -> None:
    keep_alive = StreamHarness("/etcdserverpb.Lease/LeaseKeepAlive")
    keep_alive.exchange.body(b'{"ID":"5"}')
    keep_alive.stream.end(0, "")
    assert (keep_alive.counts.started, keep_alive.counts.ok, keep_alive.counts.failed) == (1, 1, {})
    snapshot = StreamHarness("/etcdserverpb.Maintenance/Snapshot")
    snapshot.exchange.body(b"nope")
    assert (snapshot.counts.started, snapshot.counts.failed) == (0, {})
    watch = StreamHarness("/etcdserverpb.Watch/Watch")
    watch.exchange.body(b"nope")
    assert (watch.counts.started, watch.counts.failed) == (1, {Code.CANCELLED: 1})
