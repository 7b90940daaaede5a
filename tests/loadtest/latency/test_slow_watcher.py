"""The benchmark of watch latency during large reads, against a stub gRPC server."""

import argparse
from types import SimpleNamespace

import pytest

from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import PutRequest, WatchResponse
from loadtest.harness.launcher import Kind, wait_until
from loadtest.latency import slow_watcher
from loadtest.suite.loads import PUT, RANGE
from tests.kvorum.base.wire.serving import Echo, Serving

pytestmark = pytest.mark.slow

SECONDS = 0.5


def test_benchmark_measures_event_latency_during_large_reads(monkeypatch) -> None:
    monkeypatch.setattr(slow_watcher, "PUT_INTERVAL_S", 0.01)
    streams = []

    class Watch(Echo):
        def on_message(self, message: bytes) -> None:
            streams.append(self.stream)
            self.stream.send(WatchResponse(created=True).SerializeToString())

    def put(call, _head, message) -> None:
        value = PutRequest.FromString(message).value
        event = WatchResponse(events=[Event(kv=KeyValue(key=slow_watcher.KEY, value=value))])
        streams[-1].send(event.SerializeToString())
        call.reply(b"")

    def read(call, _head, _message) -> None:
        call.reply(bytes(1 << 20))

    class WaitingClient(slow_watcher.SlowClient):
        def run(self, seconds):
            """The measured run lasts until an event has arrived: the writer can take long to connect."""
            rate, receive = super().run(seconds), super().run
            if seconds == SECONDS:
                wait_until(lambda: self.latencies_s or (receive(0.05) and self.latencies_s), "an event")
            return rate

    monkeypatch.setattr(slow_watcher, "SlowClient", WaitingClient)
    with Serving(unary={PUT: put, RANGE: read}, streams={"/etcdserverpb.Watch/Watch": Watch}) as serving:
        server = SimpleNamespace(address=f"127.0.0.1:{serving.port}", kind=Kind.KVORUM)
        _, latencies = slow_watcher.measure_round(server, argparse.Namespace(rate=50.0, reads=2, seconds=SECONDS))
        assert serving.server.routes[RANGE].ok > 2
    assert latencies.samples_s and min(latencies.samples_s) > 0
