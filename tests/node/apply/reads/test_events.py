"""Reading the events of an oversized revision, compared with the events that the write produced."""

from itertools import zip_longest
from random import Random

import pytest

from kvorum.base.runtime.memory import shares
from kvorum.node.apply.mvcc.database import POINTERS_FORMAT
from kvorum.node.apply.mvcc.spans import Span
from kvorum.node.apply.reads import events
from kvorum.node.apply.reads.events import EventsRead, SharedEvents
from kvorum.node.links.events import encode_event_field
from kvorum.node.links.requests import REVISION_EVENTS
from kvorum.pb.rpc_pb2 import RequestOp
from kvorum.server.watch.options import NODELETE, NOPUT, PREV
from tests.node.apply.mvcc.store import StoreUnderTest


@pytest.fixture
def db(tmp_path, monkeypatch):
    monkeypatch.setattr(events, "CHUNK_ROWS", 10)
    monkeypatch.setattr(events, "PIECE_BYTES", 5000)
    monkeypatch.setattr(events, "RECENT_BYTES", 20_000)
    db = StoreUnderTest(tmp_path)
    yield db
    db.store.close()


def open_span(shared, db, revision, flags=PREV, key=b"k", range_end=b"l"):
    read = EventsRead(shared, db.store.mvcc, REVISION_EVENTS.pack(revision, flags, len(key)) + key + range_end, b"")
    read.hold_at_most(-1)
    while (pieces := read.step_in_pieces(1)) is None:
        pass
    assert isinstance(pieces[1], Span)
    return pieces[1]


def write_history(db, random, keys):
    """Keys with no, one and many versions, from before and after the store had pointers."""
    for number in range(300):
        if number == 100:
            db.database.require_format(POINTERS_FORMAT)
        key = random.choice(keys[:3] if random.random() < 0.4 else keys)
        if random.random() < 0.15:
            db.delete(key)
        else:
            db.put(key, random.randbytes(random.choice((0, 20, 20, 3000))))
        if random.random() < 0.02:
            db.commit()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(24))
def test_interleaved_readers_get_the_events_of_the_write(db, monkeypatch, seed):
    random = Random(seed)
    monkeypatch.setattr(events, "MAX_VERSIONS", random.choice((10, 20_000)))
    keys = list(dict.fromkeys(b"k" + bytes(random.choices(b"\0\x01a\xff", k=random.randrange(5))) for _ in range(200)))
    write_history(db, random, keys)
    puts = [RequestOp(request_put={"key": key, "value": b"new"}) for key in random.sample(keys, 30)]
    deletion = RequestOp(request_delete_range={"key": b"k", "range_end": random.choice((b"ka", b"l"))})
    db.store.take_events()
    db.txn(random.choice(([deletion], [*puts, deletion], [deletion, *puts])))
    written = db.store.take_events()
    db.store.load_previous(written)
    ((revision, changes),) = written
    write_history(db, random, keys)

    monkeypatch.setattr(shares, "events", random.choice((0, 10_000, 1 << 20)))
    shared, readers = SharedEvents(), []
    for flags in random.choices((PREV, PREV, PREV, 0, PREV | NOPUT, PREV | NODELETE), k=6):
        key = random.choice((b"k", b"k", b"k\x01"))
        end = random.choice((b"l", b"l", b"ka", b"k\x01a"))
        selected = [c for c in changes if key <= c[1] < end and not flags & (NOPUT, NODELETE)[c[0]]]
        expected = b"".join(encode_event_field(change, bool(flags & PREV)) for change in selected)
        span = open_span(shared, db, revision, flags, key, end)
        assert len(span) == len(expected)
        readers.append((span.read(), bytearray(), expected))
    while readers:
        reader = source, received, expected = random.choice(readers)
        for _ in range(random.choice((1, 1, 8))):
            if (data := next(source, None)) is None:
                assert received == expected
                readers.remove(reader)
                break
            received += data


@pytest.mark.slow
@pytest.mark.parametrize("fits_share", [False, True])
def test_watchers_that_keep_pace_share_one_read_and_release_its_pin(db, monkeypatch, fits_share):
    db.txn([RequestOp(request_put={"key": b"k%03d" % number, "value": b"v" * 100}) for number in range(500)])
    revision = db.delete(b"k", b"l").header.revision
    positions, select = [], events._Events._select
    monkeypatch.setattr(events._Events, "_select", lambda *args: positions.append(args[1]) or select(*args))
    monkeypatch.setattr(shares, "events", 1 << 20 if fits_share else 0)
    shared = SharedEvents()
    sources = [open_span(shared, db, revision).read() for _ in range(10)]
    received = [b"".join(pieces) for pieces in zip(*zip_longest(*sources, fillvalue=b""), strict=True)]
    assert len(set(received)) == 1
    # One pass is for the size, and one for the data, which does not have to find the end.
    assert len(positions) == (len(set(positions)) if fits_share else 2 * len(set(positions)) - 1)
    assert not db.store.mvcc.pins and not shared.held_bytes
    assert shared._recent_bytes <= events.RECENT_BYTES


@pytest.mark.slow
def test_stopped_watchers_of_other_ranges_do_not_size_the_revision_again(db, monkeypatch):
    monkeypatch.setattr(events, "MAX_VERSIONS", 10)
    db.txn([RequestOp(request_put={"key": b"k%03d" % number, "value": b"v"}) for number in range(500)])
    revision = db.delete(b"k", b"l").header.revision
    positions, select = [], events._Events._select
    monkeypatch.setattr(events._Events, "_select", lambda *args: positions.append(args[1]) or select(*args))
    shared = SharedEvents()
    stopped = [open_span(shared, db, revision, key=b"k%03d" % number) for number in range(20)]
    reader = open_span(shared, db, revision)
    assert len(b"".join(reader.read())) == len(reader) == len(stopped[0])
    assert len(positions) <= 2 * len(set(positions)) + len(stopped)


@pytest.mark.parametrize("is_committed", [False, True])
@pytest.mark.parametrize("keys_per_revision", [1, 100])
@pytest.mark.parametrize("has_foreign_rows", [False, True])
def test_previous_values_of_imported_keys_are_complete(
    db, monkeypatch, is_committed, keys_per_revision, has_foreign_rows
):
    monkeypatch.setattr(events, "CHUNK_ROWS", 200)
    monkeypatch.setattr(events, "PIECE_BYTES", 1 << 20)
    db.database.require_format(POINTERS_FORMAT)
    for first in range(0, 500, keys_per_revision):
        keys = [b"k%03d" % number for number in range(first, first + keys_per_revision)] + [b"x"] * has_foreign_rows
        db.txn([RequestOp(request_put={"key": key, "value": key * 2}) for key in keys])
        if is_committed or first < 250:
            db.commit()
    db.store.take_events()
    db.delete(b"k", b"l")
    ((revision, changes),) = db.store.take_events()
    span = open_span(shared := SharedEvents(), db, revision)
    assert b"".join(span.read()) == b"".join(encode_event_field(change, True) for change in changes)
    assert 0 < shared.held_bytes < len(span) / 2


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("seed", range(12))
def test_cached_rows_of_a_deletion_give_the_same_events_as_history(db, monkeypatch, seed):
    random = Random(seed)
    monkeypatch.setattr(events, "MAX_VERSIONS", 10)
    monkeypatch.setattr("kvorum.node.apply.mvcc.steps.STEP_ROWS", random.choice((14, 40)))
    monkeypatch.setattr(shares, "events", random.choice((4000, 30_000)))
    db.database.require_format(POINTERS_FORMAT)
    for number in random.sample(range(400), 400):
        db.put(b"k%03d" % number, bytes(100_000 if number % 97 == 0 else random.choice((0, 20, 150))))
    db.store.take_events()
    ranges = [(b"k200", b"l"), (b"k000", b"k002"), (b"k", b"k200")]
    db.txn([RequestOp(request_delete_range={"key": key, "range_end": end}) for key, end in ranges])
    ((revision, oversized),) = db.store.take_events()
    assert 0 < oversized.cache.size_bytes < shares.events + 1000  # the last run crosses the limit
    selections = [(PREV,), (PREV, b"k103", b"k355"), (0,), (PREV | NODELETE,), (PREV | NOPUT,)]
    monkeypatch.setattr(shares, "events", random.choice((0, 150_000, 1 << 20)))
    rows, select = [], events._Events._select
    monkeypatch.setattr(events._Events, "_select", lambda *args: rows.extend((found := select(*args))[0]) or found)

    def read_all():
        rows.clear()
        spans = [open_span(SharedEvents(), db, revision, *selection) for selection in selections]
        return [(len(span), b"".join(span.read())) for span in spans], len(rows)

    cached, rows_with_cache = read_all()
    del oversized
    assert not db.store.mvcc.deleted_rows
    stored, rows_without_cache = read_all()
    assert cached == stored and rows_with_cache < rows_without_cache


@pytest.mark.parametrize("keys", [130, 400], ids=["just oversized", "far oversized"])
def test_rows_deleted_before_the_revision_became_oversized_are_cached_too(db, monkeypatch, keys):
    monkeypatch.setattr(events, "MAX_VERSIONS", 10)
    monkeypatch.setattr("kvorum.node.apply.mvcc.steps.STEP_ROWS", 20)
    monkeypatch.setattr(shares, "events", 35_000)
    for number in range(keys):
        db.put(b"k%03d" % number, b"v%d" % number)
    db.store.take_events()
    db.delete(b"k", b"l")
    ((revision, oversized),) = db.store.take_events()
    rows, select = [], events._Events._select
    monkeypatch.setattr(events._Events, "_select", lambda *args: rows.extend((found := select(*args))[0]) or found)
    cached = b"".join(open_span(SharedEvents(), db, revision).read())
    assert not rows
    del oversized
    assert b"".join(open_span(SharedEvents(), db, revision).read()) == cached and len(set(rows)) == keys
