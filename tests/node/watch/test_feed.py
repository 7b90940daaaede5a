"""The event feed from apply to the watch process."""

import pytest

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.event_feed import EventFeed
from kvorum.node.links.events import (
    Gap,
    History,
    HistoryRequest,
    Marker,
    MarkerRequest,
    Revision,
    decode_items,
    encode_request,
)
from tests.node.watch.store import Store


@pytest.fixture
def store() -> Store:
    return Store()


@pytest.fixture
def feed(store: Store) -> EventFeed:
    return EventFeed(store.history)


def items(payload: bytes | None) -> list[object]:
    """The items, events reduced to (revision, previous values sent)."""
    found: list[object] = []
    for item in decode_items(b"".join(payload)) if payload is not None else ():
        if isinstance(item, Revision):
            found.append((item.revision, [change[3] is not None for change in item.changes]))
        else:
            found.append(item)
    return found


def take(feed: EventFeed, store: Store, is_open: bool = True) -> list[object]:
    return items(feed.take_items(is_open, store.revision, store.compacted))


def put(feed: EventFeed, store: Store, with_prev: bool = True) -> None:
    feed.on_revisions([store.txn([(b"k", b"v")])], with_prev)


def request_marker(feed: EventFeed, number: int, events: bool = True, prev: bool = False) -> None:
    feed.on_request(encode_request(MarkerRequest(number, events, prev)), 0)


def test_feed_sends_no_events_until_requested(feed: EventFeed, store: Store) -> None:
    put(feed, store)
    assert feed.take_items(True, store.revision, store.compacted) is None
    assert not feed.wants_events and feed.pending_bytes == 0


def test_events_start_after_marker_that_requests_them(feed: EventFeed, store: Store) -> None:
    put(feed, store)
    request_marker(feed, 1)
    assert take(feed, store) == [Marker(1, 2, -1)]
    put(feed, store)
    put(feed, store)
    assert feed.pending_bytes > 0
    assert take(feed, store) == [(3, [False]), (4, [False])]
    assert feed.pending_bytes == 0


def test_pending_events_precede_marker(feed: EventFeed, store: Store) -> None:
    request_marker(feed, 1)
    take(feed, store)
    put(feed, store)
    request_marker(feed, 2)
    assert take(feed, store) == [(2, [False]), Marker(2, 2, -1)]


def test_prev_kv_is_sent_only_if_requested(feed: EventFeed, store: Store) -> None:
    put(feed, store)
    request_marker(feed, 1, prev=True)
    take(feed, store)
    put(feed, store)
    assert take(feed, store) == [(3, [True])]
    request_marker(feed, 2, prev=False)
    take(feed, store)
    put(feed, store)
    assert take(feed, store) == [(4, [False])]


def test_marker_request_can_turn_events_off(feed: EventFeed, store: Store) -> None:
    request_marker(feed, 1)
    take(feed, store)
    request_marker(feed, 2, events=False)
    take(feed, store)
    put(feed, store)
    assert take(feed, store) == []


def test_without_credit_and_space_events_become_gap_and_requests_wait(feed: EventFeed, store: Store) -> None:
    feed.max_queued_bytes = 0
    request_marker(feed, 1)
    take(feed, store)
    assert take(feed, store, is_open=False) == []
    put(feed, store)
    put(feed, store)
    assert feed.pending_bytes == 0, "nothing is encoded while there is no credit"
    request_marker(feed, 2)
    assert take(feed, store, is_open=False) == []
    assert not feed.has_request, "there is nothing to do before credit comes"
    put(feed, store)
    assert take(feed, store) == [Gap(1, 4), Marker(2, 4, -1)]
    put(feed, store)
    assert take(feed, store) == [(5, [False])]
    assert feed.gaps == 1


def test_revision_applied_without_required_prev_kv_becomes_gap(feed: EventFeed, store: Store) -> None:
    request_marker(feed, 1, prev=True)
    take(feed, store)
    put(feed, store, with_prev=False)
    assert take(feed, store) == [Gap(1, 2)]
    put(feed, store, with_prev=False)
    put(feed, store)
    assert take(feed, store) == [Gap(2, 3), (4, [True])]


def test_revision_missed_by_feed_becomes_gap(feed: EventFeed, store: Store) -> None:
    request_marker(feed, 1)
    take(feed, store)
    store.txn([(b"k", b"v")])
    put(feed, store)
    assert take(feed, store) == [Gap(1, 2), (3, [False])]


def test_one_slice_of_history_is_read_at_a_time(feed: EventFeed, store: Store) -> None:
    for _ in range(5):
        put(feed, store)
    feed.on_request(encode_request(HistoryRequest(1, 3, 1 << 20, 2, False, None)), 0)
    request_marker(feed, 2)
    (history,) = take(feed, store)
    assert isinstance(history, History)
    assert (history.start, history.end, [revision for revision, _ in history.revisions]) == (3, 4, [3, 4])
    assert feed.has_request and store.reads == 1
    assert take(feed, store) == [Marker(2, 6, -1)]


@pytest.mark.parametrize(
    ("ranges", "expected"),
    [
        (((b"a", b""),), [b"a"]),
        (((b"a", b"b"),), [b"a", b"aa"]),
        (((b"b", b"\0"),), [b"b", b"c"]),
        (((b"c", b""), (b"a", b"")), [b"a", b"c"]),
        (None, [b"a", b"aa", b"b", b"c"]),
    ],
)
def test_history_request_is_filtered_by_key_ranges(
    feed: EventFeed, store: Store, ranges: tuple[tuple[bytes, bytes], ...] | None, expected: list[bytes]
) -> None:
    store.txn([(key, b"v") for key in (b"a", b"aa", b"b", b"c")])
    feed.on_request(encode_request(HistoryRequest(1, 2, 1 << 20, 10, True, ranges)), 0)
    (history,) = take(feed, store)
    assert isinstance(history, History)
    assert [change[1] for _, changes in history.revisions for change in changes] == expected


def test_history_request_below_compacted_revision_is_rejected(feed: EventFeed, store: Store) -> None:
    put(feed, store)
    put(feed, store)
    store.compacted = 3
    feed.on_request(encode_request(HistoryRequest(1, 2, 1 << 20, 10, False, None)), 0)
    (history,) = take(feed, store)
    assert isinstance(history, History) and history.is_compacted
    assert (history.compacted, history.revisions) == (3, [])


def test_history_error_other_than_compacted_propagates(store: Store) -> None:
    def history(*_: object, **__: object) -> None:
        raise ApiError(errors.CORRUPT)

    feed = EventFeed(history)  # type: ignore[arg-type]  # it never returns
    feed.on_request(encode_request(HistoryRequest(1, 2, 1, 1, False, None)), 0)
    with pytest.raises(ApiError, match="corrupt"):
        take(feed, store)


def test_third_pending_feed_request_raises(feed: EventFeed) -> None:
    request_marker(feed, 1)
    request_marker(feed, 2)
    with pytest.raises(AssertionError, match="too many requests in flight"):
        request_marker(feed, 3)
