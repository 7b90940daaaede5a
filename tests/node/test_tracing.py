"""Traces of a real member at a collector on loopback (behaviour HT28)."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest

pytest.importorskip("opentelemetry.sdk", reason="kvorum[tracing] is not installed")

from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc

from kvorum.pb.rpc_pb2 import PutRequest, RangeRequest, WatchCreateRequest, WatchRequest
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.calls import Api

pytestmark = pytest.mark.live

TRACE = "0af7651916cd43dd8448eb211c80319c"
TRACEPARENT = ("traceparent", f"00-{TRACE}-b7ad6b7169203331-01")


class Collector(trace_service_pb2_grpc.TraceServiceServicer):
    """Records (service, span name, trace id) of every exported span."""

    def __init__(self) -> None:
        self._server = grpc.server(ThreadPoolExecutor(2))
        trace_service_pb2_grpc.add_TraceServiceServicer_to_server(self, self._server)
        self.port = self._server.add_insecure_port("127.0.0.1:0")
        self._lock = threading.Lock()
        self._spans: list[tuple[str, str, str]] = []
        self._server.start()

    def Export(self, request: Any, _context: object) -> Any:
        with self._lock:
            for resource in request.resource_spans:
                about = {attribute.key: attribute.value.string_value for attribute in resource.resource.attributes}
                for scope in resource.scope_spans:
                    self._spans += [(about["service.name"], span.name, span.trace_id.hex()) for span in scope.spans]
        return trace_service_pb2.ExportTraceServiceResponse()

    def spans(self) -> list[tuple[str, str, str]]:
        with self._lock:
            return list(self._spans)

    def close(self) -> None:
        self._server.stop(None).wait()


@pytest.fixture
def collector() -> Iterator[Collector]:
    started = Collector()
    yield started
    started.close()


@pytest.mark.smoke
def test_calls_of_traced_callers_reach_the_collector(collector: Collector, tmp_path: Path) -> None:
    flags = {
        "enable-distributed-tracing": "true",
        "distributed-tracing-address": f"127.0.0.1:{collector.port}",
        "distributed-tracing-service-name": "store",
    }
    member = Server(Kind.KVORUM, tmp_path, flags)
    try:
        member.start()
        with Api(member.address) as api:
            api(PutRequest(key=b"untraced"))
            api(RangeRequest(key=b"k"), metadata=[TRACEPARENT])
            with api.watch(metadata=[TRACEPARENT]) as stream:
                stream.send(WatchRequest(create_request=WatchCreateRequest(key=b"k")))
                stream.wait(bool)
        member.stop()  # the last spans leave before it ends
    finally:
        member.close()
    names = {"etcdserverpb.KV/Range", "range", "etcdserverpb.Watch/Watch", "watch"}
    wait_until(lambda: len(collector.spans()) >= len(names), "spans")
    assert sorted(collector.spans()) == sorted(("store", name, TRACE) for name in names)
