"""Cutting watch responses into batches."""

import asyncio
from contextlib import aclosing

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.base.wire.grpc import codec
from kvorum.pb.operator_pb2 import Changes
from kvorum.pb.rpc_pb2 import ResponseHeader, WatchResponse
from kvorum.tools.source.batches import RawWatchResponse
from kvorum.tools.source.etcd import EtcdSource
from kvorum.tools.source.network import ClusterConnection
from kvorum.tools.source.splitting import WHOLE_BYTES, WatchSplitter
from tests.servers import start_etcd
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

value_sizes = st.lists(st.integers(0, 300), min_size=1, max_size=4)


@given(st.lists(value_sizes, min_size=1, max_size=8), st.integers(0, 9), st.integers(1, 2000))
def test_replication_batches_hold_whole_revisions_within_the_size_limit(revisions, after, max_bytes):
    response = WatchResponse(header=ResponseHeader(revision=90), watch_id=300)
    for revision, sizes in enumerate(revisions, 2):
        for size in sizes:
            response.events.add(kv={"mod_revision": revision, "value": b"Z" * size})
    copied = []
    for batch in RawWatchResponse(response.SerializeToString()).batches(after, max_bytes):
        events = list(Changes.FromString(batch.data).events)
        assert events == [event for event in response.events if batch.first <= event.kv.mod_revision <= batch.last]
        assert batch.events == len(events)
        assert len(batch.data) <= max_bytes or batch.first == batch.last
        copied += events
    assert copied == [event for event in response.events if event.kv.mod_revision > after]


@given(st.lists(st.lists(value_sizes, max_size=30), min_size=1, max_size=3), st.integers(1, 700))
def test_large_watch_response_is_split_into_whole_revisions_in_bounded_memory(responses, chunk_bytes):
    stream, sent, revision = b"", [], 1
    for revisions in responses:
        response = WatchResponse(header=ResponseHeader(revision=90), watch_id=300)
        for sizes in revisions:
            revision += 1
            for size in sizes:
                response.events.add(kv={"mod_revision": revision, "value": b"Z" * size})
        stream += codec.frame(response.SerializeToString())
        sent += response.events
    splitter, received = WatchSplitter(whole_bytes=1000, part_bytes=500), []
    for start in range(0, len(stream), chunk_bytes):
        splitter.feed(stream[start : start + chunk_bytes])
        for part in map(WatchResponse.FromString, iter(splitter.next, None)):
            assert (part.header.revision, part.watch_id) == (90, 300)
            assert not (received and part.events) or part.events[0].kv.mod_revision > received[-1].kv.mod_revision
            received += part.events
        assert splitter.held_bytes < 1700 and splitter.missing_bytes <= 500
    assert received == sent and splitter.held_bytes == 0


def test_backlog_that_etcd_sends_as_one_message_arrives_in_small_responses():
    async def read(address, last):
        values = []
        connection = ClusterConnection(
            "source", 30, endpoints=[address], tls=None, user=None, password=None, limits=None
        )
        async with aclosing(connection), aclosing(EtcdSource(connection).watch(2)) as responses:
            async for events in responses:
                assert events.size < WHOLE_BYTES
                values += [event.kv.value for event in events.up_to(last).events]
                if events.last == last:
                    break
        return values

    values = [bytes([number]) * 1_000_000 for number in range(20)]
    with start_etcd() as server, server.client(timeout=DEADLINE_S) as db:
        revisions = [db.put("k", value).revision for value in values]
        assert asyncio.run(read(server.address, revisions[-1])) == values
