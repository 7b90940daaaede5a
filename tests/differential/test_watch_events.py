"""Rules WE and WP: events, fragments and progress."""

import itertools
from collections.abc import Iterator

import pytest

from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    LeaseRevokeRequest,
    TxnRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from loadtest.harness.launcher import Kind
from tests.calls import WatchStream
from tests.differential.side import Side, delete_op, differs, event_batches, put_op, wait_events
from tests.servers import start_in_process

pytestmark = pytest.mark.live

FRAGMENT_BYTES = 1_572_864 + 524_288


def request_progress(stream: WatchStream) -> None:
    stream.send(WatchRequest(progress_request=WatchProgressRequest()))


def is_progress(reply: WatchResponse, watch_id: int) -> bool:
    return reply.watch_id == watch_id and not (reply.events or reply.created or reply.canceled)


def test_WE1_WE7_synced_watch_response_header_has_the_revision_of_its_events(api: Side) -> None:
    lease = api.grant()
    with api.watch() as stream:
        api.create_watch(stream)
        first = api.put("a", b"1", lease=lease).header.revision
        wait_events(
            stream, 1
        )  # a new watch may still be catching up, and would then get both revisions in one response
        second = api(TxnRequest(success=[put_op(api.key("a"), b"2"), put_op(api.key("b"))])).header.revision
        wait_events(stream, 3)
        one, two = event_batches(stream)
    assert (one.header.revision, two.header.revision) == (first, second)
    assert [event.kv.mod_revision for event in two.events] == [second, second]
    a = KeyValue(key=api.key("a"), value=b"1", create_revision=first, mod_revision=first, version=1, lease=lease)
    assert one.events[0] == Event(type=Event.PUT, kv=a)


def test_WE2_catch_up_response_header_has_the_current_revision(api: Side) -> None:
    first = api.put("a").header.revision
    now = api.put("b").header.revision
    with api.watch() as stream:
        api.create_watch(stream, "a", start_revision=first)
        assert wait_events(stream, 1)[0].kv.mod_revision == first
        assert event_batches(stream)[0].header.revision == now


@pytest.mark.slow
def test_WE3_catch_up_response_has_at_most_1000_revisions_and_splits_none(api: Side) -> None:
    first = api.revision + 1
    write = TxnRequest(success=[put_op(api.key("a")), put_op(api.key("b"))])
    for _ in range(25):  # concurrent writes share WAL syncs
        calls = [api.start_call(write) for _ in range(50)]
        assert all(call.outcome().succeeded for call in calls)
    with api.watch() as stream:
        api.create_watch(stream, start_revision=first)
        found = wait_events(stream, 2500)
        revisions = [{event.kv.mod_revision for event in reply.events} for reply in event_batches(stream)]
    assert [event.kv.mod_revision for event in found] == [first + number // 2 for number in range(2500)]
    assert all(len(batch) <= 1000 for batch in revisions)
    assert all(max(one) < min(two) for one, two in itertools.pairwise(revisions))


@pytest.mark.slow
def test_WE5_slow_watcher_gets_every_event_exactly_once(api: Side) -> None:
    value, count = bytes(100_000), 300  # far more than flow control and any buffer of replies hold
    requests = [WatchRequest(create_request=WatchCreateRequest(key=api.key("a")))]
    with api.watch_unread(requests) as replies:
        assert next(replies).created
        written = [api.put("a", value).header.revision for _ in range(count)]
        seen: list[int] = []
        while len(seen) < count:
            seen += [event.kv.mod_revision for event in next(replies).events]
    assert seen == written
    api(CompactionRequest(revision=written[-1]))


def test_WE9_create_and_update_events_differ_by_create_revision(api: Side) -> None:
    with api.watch() as stream:
        api.create_watch(stream)
        api.put("a")
        api.put("a")
        create, update = wait_events(stream, 2)
    assert create.kv.create_revision == create.kv.mod_revision
    assert update.kv.create_revision < update.kv.mod_revision


def test_WE10_WE11_prev_kv_is_the_state_before_the_whole_txn(api: Side) -> None:
    a = api.key("a")
    with api.watch() as stream:
        api.create_watch(stream, prev_kv=True)
        api.put("a", b"1")
        before = api.get("a").kvs[0]
        api(TxnRequest(success=[put_op(a, b"2")]))
        last = api.get("a").kvs[0]
        api.delete("a")
        create, update, delete = wait_events(stream, 3)
    assert not create.HasField("prev_kv")
    assert update.prev_kv == before
    assert (delete.type, delete.prev_kv) == (Event.DELETE, last)


def test_WE10_two_changes_of_a_key_in_one_txn_have_the_same_prev_kv(api: Side) -> None:
    api.prefix = b"\xf0" + api.prefix
    api.put("a", b"0")
    before = api.get("a").kvs[0]
    with api.watch() as stream:
        api.create_watch(stream, prev_kv=True)
        api(TxnRequest(success=[put_op(api.key("a"), b"1"), delete_op(api.key("a"), b"\0")]))
        put, delete = wait_events(stream, 2)
    assert put.prev_kv == delete.prev_kv == before


def test_WE10_prev_kv_is_absent_when_its_revision_is_compacted(api: Side) -> None:
    api.put("a", b"1")
    at = api.put("a", b"2").header.revision
    api.put("a", b"3")
    api.compact(at, physical=True)
    with api.watch() as stream:
        api.create_watch(stream, prev_kv=True, start_revision=at)
        second, third = wait_events(stream, 2)
    assert not second.HasField("prev_kv")
    assert third.prev_kv.value == b"2"


def test_WE8_WE11_delete_event_without_prev_kv_has_no_old_value(api: Side) -> None:
    api.put("a", b"1")
    with api.watch() as stream:
        api.create_watch(stream)
        at = api.delete("a").header.revision
        assert wait_events(stream, 1)[0] == Event(type=Event.DELETE, kv=KeyValue(key=api.key("a"), mod_revision=at))


def test_WE12_revoke_deletes_all_lease_keys_at_one_revision_in_key_order(api: Side) -> None:
    lease = api.grant()
    for name in ("c", "a", "b"):
        api.put(name, lease=lease)
    with api.watch() as stream:
        api.create_watch(stream)
        at = api(LeaseRevokeRequest(ID=lease)).header.revision
        found = wait_events(stream, 3)
        assert len(event_batches(stream)) == 1
    assert [(event.type, api.key_names([event.kv]), event.kv.mod_revision) for event in found] == [
        (Event.DELETE, name, at) for name in "abc"
    ]


@pytest.mark.slow
@pytest.mark.parametrize("fragment", [True, False])
def test_WE14_WE15_WE16_oversized_watch_response_is_fragmented_only_on_request(api: Side, fragment: bool) -> None:
    for name in "abcde":
        api.put(name, name.encode() * 1_000_000)
    with api.watch() as stream:
        api.create_watch(stream, prev_kv=True, fragment=fragment)
        at = api(DeleteRangeRequest(key=api.prefix, range_end=api.prefix_end)).header.revision
        found = wait_events(stream, 5)
        pieces = event_batches(stream)
    assert [event.prev_kv.value[:1] for event in found] == [b"a", b"b", b"c", b"d", b"e"]
    assert all((piece.header.revision, piece.watch_id) == (at, 0) for piece in pieces)
    if fragment:
        assert len(pieces) > 1
        assert [piece.fragment for piece in pieces] == [True] * (len(pieces) - 1) + [False]
        assert all(len(piece.events) == 1 or piece.ByteSize() < FRAGMENT_BYTES for piece in pieces)
    else:
        assert [piece.fragment for piece in pieces] == [False]
    api(CompactionRequest(revision=at))


def test_WE14_small_watch_response_is_not_fragmented(api: Side) -> None:
    with api.watch() as stream:
        api.create_watch(stream, fragment=True)
        api.put("a")
        wait_events(stream, 1)
        assert [reply.fragment for reply in event_batches(stream)] == [False]


def test_WP6_progress_request_gets_one_response_for_the_whole_stream(api: Side) -> None:
    with api.watch() as stream:
        api.create_watch(stream, watch_id=1)
        api.create_watch(stream, "b", watch_id=2)
        at = api.put("a").header.revision
        wait_events(stream, 1, 1)
        request_progress(stream)
        reply = stream.wait(lambda replies: [reply for reply in replies if is_progress(reply, -1)])[0]
    assert (reply.header.revision, reply.cancel_reason, reply.compact_revision) == (at, "", 0)


@differs("X12")
def test_WP7_progress_request_without_watchers_gets_no_response(api: Side) -> None:
    with api.watch() as stream:
        request_progress(stream)
        api.create_watch(stream)
        at = api.put("a").header.revision
        wait_events(stream, 1)
        request_progress(stream)
        stream.wait(lambda replies: any(is_progress(reply, -1) for reply in replies))
        assert [reply.header.revision for reply in stream.replies if is_progress(reply, -1)] == [at]


@differs("X13")
def test_WP6_progress_request_gets_no_response_before_future_start_revision(api: Side) -> None:
    at = api.put("a").header.revision
    with api.watch() as stream:
        api.create_watch(stream, start_revision=at + 2)
        request_progress(stream)
        api.put("a")
        request_progress(stream)
        api.put("a")
        wait_events(stream, 1)
        request_progress(stream)
        stream.wait(lambda replies: any(is_progress(reply, -1) for reply in replies))
        seen = [reply.header.revision for reply in stream.replies if is_progress(reply, -1)]
    assert seen[-1] == at + 2 and min(seen) >= at + 2


@pytest.mark.slow
@differs("X14")
def test_WP5_WP8_events_after_progress_response_have_higher_revisions(api: Side) -> None:
    first = api.revision + 1
    for _ in range(200):
        api.put("a")
    with api.watch() as stream:
        api.create_watch(stream, start_revision=first)
        for _ in range(200):
            api.put("a")
            request_progress(stream)
        wait_events(stream, 400)
        request_progress(stream)
        stream.wait(lambda replies: any(is_progress(r, -1) and r.header.revision == first + 399 for r in replies))
        promised = 0
        for reply in stream.replies:
            if is_progress(reply, -1):
                promised = max(promised, reply.header.revision)
            assert all(event.kv.mod_revision > promised for event in reply.events)


@pytest.fixture
def fast_progress(kind: Kind) -> Iterator[Side]:
    """A server that sends progress ten times a second."""
    with start_in_process({"watch-progress-notify-interval": "100ms"}, kind) as server, Side(kind, server) as side:
        yield side


@pytest.mark.slow
def test_WP1_WP2_periodic_progress_is_sent_only_to_progress_notify_watchers(fast_progress: Side) -> None:
    at = fast_progress.put("a").header.revision
    with fast_progress.watch() as stream:
        fast_progress.create_watch(stream, watch_id=1, progress_notify=True)
        fast_progress.create_watch(stream, watch_id=2)
        fast_progress.put("b")
        wait_events(stream, 1, 1)
        stream.wait(lambda replies: sum(is_progress(r, 1) and r.header.revision > at for r in replies) >= 2)
        notified = stream.wait(
            lambda replies: found if len(found := [r.header.revision for r in replies if is_progress(r, 1)]) > 2 else []
        )
        assert notified[-2:] == [at + 1, at + 1] and set(notified) <= {at, at + 1}  # some may precede the put
        assert not any(is_progress(reply, 2) for reply in stream.replies)


@pytest.mark.slow
@differs("X13")
def test_WP4_no_periodic_progress_before_future_start_revision(fast_progress: Side) -> None:
    at = fast_progress.put("a").header.revision
    with fast_progress.watch() as stream:
        fast_progress.create_watch(stream, watch_id=1, progress_notify=True, start_revision=at + 2)
        fast_progress.create_watch(stream, watch_id=2, progress_notify=True)
        stream.wait(lambda replies: len([reply for reply in replies if is_progress(reply, 2)]) > 2)
        assert not any(is_progress(reply, 1) for reply in stream.replies)
        fast_progress.put("a")
        fast_progress.put("a")
        stream.wait(lambda replies: any(is_progress(r, 1) and r.header.revision == at + 2 for r in replies))


def test_WP13_watch_with_hasleader_metadata_works_while_there_is_a_leader(api: Side) -> None:
    for value in ("true", "1"):
        with api.watch([("hasleader", value)]) as stream:
            api.create_watch(stream)
            api.put("a")
            wait_events(stream, 1)
        assert api.get("a").count == 1


def test_WP14_resumed_watch_neither_misses_nor_repeats_events(api: Side) -> None:
    with api.watch() as stream:
        next_revision = api.create_watch(stream).header.revision + 1
        api.put("a", b"1")
        next_revision = wait_events(stream, 1)[-1].kv.mod_revision + 1
    api.put("a", b"2")
    with api.watch() as stream:
        api.create_watch(stream, start_revision=next_revision)
        api.put("a", b"3")
        assert [event.kv.value for event in wait_events(stream, 2)] == [b"2", b"3"]
