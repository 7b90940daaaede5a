"""Watches deliver whole revisions, in order and once, and report compaction."""

import threading

import pytest

from kvorum import Compacted, Delete, Put
from kvorum.pb.rpc_pb2 import WatchCreateRequest
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


def summarize(change):
    return change.revision, [(event.kind, event.name, event.text) for event in change]


def test_watch_groups_events_into_one_change_per_revision(db):
    with db.watch(prefix="a") as changes:
        first = db.put("a1", "x").revision
        both = db.txn(then=[Put("a1", "y"), Put("a2", "z"), Put("b", "-")]).revision
        deleted_at = db.txn(then=[Delete("a1"), Delete("a2")]).revision
        assert summarize(next(changes)) == (first, [("put", "a1", "x")])
        assert summarize(next(changes)) == (both, [("put", "a1", "y"), ("put", "a2", "z")])
        assert changes.revision == both
        assert summarize(next(changes)) == (deleted_at, [("delete", "a1", ""), ("delete", "a2", "")])


def test_watch_replays_history_with_previous_values(db):
    start = db.put("a", "0").revision
    for number in range(1, 50):
        db.put("a", str(number))
    with db.watch("a", after=start, previous=True) as changes:
        found = [next(changes) for _ in range(49)]
    assert [change.events[0].text for change in found] == [str(number) for number in range(1, 50)]
    assert [change.events[0].previous.text for change in found] == [str(number) for number in range(49)]


def test_watch_can_filter_out_puts_or_deletes(db):
    with db.watch("a", puts=False) as deletes, db.watch("a", deletes=False) as puts:
        db.put("a", "x")
        deleted_at = db.delete("a").revision
        last = db.put("a", "y").revision
        assert next(deletes).revision == deleted_at
        assert next(puts).events[0].text == "x"
        assert next(puts).revision == last


def test_watch_from_compacted_revision_raises_compacted(db):
    old = db.put("a", "x").revision
    now = db.put("a", "y").revision
    db.compact(now)
    with pytest.raises(Compacted) as raised, db.watch("a", after=old - 1) as changes:
        next(changes)
    assert raised.value.revision == now
    assert raised.value.watched == "a"


def test_closing_a_watch_ends_iteration_in_another_thread(db):
    watch = db.watch("a")
    seen = []
    reader = threading.Thread(target=lambda: seen.extend(watch))
    with watch:
        reader.start()
        db.put("a", "x")
        while not seen:
            reader.join(0.01)
    reader.join(DEADLINE_S)
    assert not reader.is_alive()
    assert len(seen) == 1


def test_watch_replies_yields_raw_events_and_progress_responses(db):
    with db.watch_replies(WatchCreateRequest(key=b"a"), progress=True) as replies:
        at = db.put("a", "x").revision
        reply = replies.next()
        assert (reply.events[0].kv.value, reply.header.revision) == (b"x", at)
        later = db.put("b", "x").revision
        while reply.header.revision < later:
            replies.request_progress()
            reply = replies.next()
            assert not reply.events
