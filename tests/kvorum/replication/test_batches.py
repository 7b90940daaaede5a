"""Cutting watch responses into batches."""

from hypothesis import given
from hypothesis import strategies as st

from kvorum.pb.operator_pb2 import Changes
from kvorum.pb.rpc_pb2 import ResponseHeader, WatchResponse
from kvorum.replication.batches import RawWatchResponse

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
