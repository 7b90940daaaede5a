"""Watches of the blocking client on dedicated connections: timeouts, signals, closing and reconnecting."""

import gc
import signal
import sys
import threading

import pytest

from kvorum import Client, Closed, Timeout
from kvorum.client.blocking import watch_connection
from kvorum.pb.rpc_pb2 import WatchCreateRequest
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.usefixtures("always_busy")]


class Interrupted(Exception):
    """Raised by a signal handler."""


def test_blocking_watch_starts_no_event_loop_thread(db):
    threads = set(threading.enumerate())
    with db.watch("a") as changes:
        at = db.put("a", "x").revision
        assert next(changes).revision == at
        assert set(threading.enumerate()) <= threads


def test_watch_next_times_out_without_events_and_stays_usable(db):
    with db.watch("a") as changes:
        for wait_s in (0.0, 0.05):
            with pytest.raises(Timeout):
                changes.next(wait_s)
        at = db.put("a", "x").revision
        assert changes.next(15).revision == at


def test_watch_next_with_zero_timeout_returns_received_changes(db):
    with db.watch("a") as changes:
        written = [db.put("a", "x").revision for _ in range(3)]
        found = [changes.next(15).revision]
        while len(found) < 3:
            try:
                found.append(changes.next(0).revision)
            except Timeout:
                continue
        assert found == written


def test_watches_beyond_dedicated_connection_limit_still_get_events(db, monkeypatch):
    monkeypatch.setattr(watch_connection, "MAX_CONNECTIONS", 2)
    start = db.put("a", "0").revision
    watches = [db.watch("a", after=start) for _ in range(4)]
    revision = db.put("a", "x").revision
    for watch in watches:
        assert next(watch).revision == revision
        watch.close()
    with db.watch("a", after=revision - 1) as again:
        assert type(again._inner.replies._core) is watch_connection.BlockingStreams
        assert next(again).revision == revision


@pytest.fixture
def interruptible_finalizers(monkeypatch):
    """Replaces pytest's unraisable hook, which fails the test if a signal handler raises inside it, with a builtin.

    Two errors are expected: the handler's, inside a finalizer, and that of a socket whose constructor it interrupted.
    """
    unraisable = []
    monkeypatch.setattr(sys, "unraisablehook", unraisable.append)
    yield
    gc.collect()
    assert {error.exc_type for error in unraisable} <= {Interrupted, ResourceWarning}


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # if the signal came before it started
@pytest.mark.usefixtures("interruptible_finalizers")
def test_watch_interrupted_by_signal_neither_loses_nor_repeats_changes(db):
    """The handler raises an exception. Wherever it interrupts, no change is lost or delivered twice."""

    def interrupt(*_):
        raise Interrupted

    before = signal.signal(signal.SIGALRM, interrupt)
    start = db.put("a", "0").revision
    written = []
    writer = threading.Thread(target=lambda: written.extend(db.put("a", "x").revision for _ in range(300)))
    found = []
    interruptions = 0
    try:
        with db.watch("a", after=start) as changes:
            writer.start()
            while len(found) < 300:
                try:
                    signal.setitimer(
                        signal.ITIMER_REAL, 0.00005 * 1.3**interruptions
                    )  # eventually long enough to succeed
                    found.append(changes.next(15).revision)
                    signal.setitimer(signal.ITIMER_REAL, 0)
                except Interrupted:
                    interruptions += 1
                    if changes.revision > max(found, default=start):  # delivered, but interrupted before the append
                        found.append(changes.revision)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        writer.join()
    assert interruptions
    assert found == written


def test_signal_handler_can_close_the_watch_it_interrupts(db):
    with db.watch("a") as changes:
        before = signal.signal(signal.SIGALRM, lambda *_: changes.close())
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.05)
            assert list(changes) == []
        finally:
            signal.signal(signal.SIGALRM, before)


def test_closing_the_client_ends_its_watches(server):
    client = Client(server.address)
    watch = client.watch("a")
    seen = []
    with watch:
        reader = threading.Thread(target=lambda: seen.extend(watch))
        reader.start()
        client.close()
        reader.join(DEADLINE_S)
        assert not reader.is_alive()
    with pytest.raises(Closed):
        client.watch("a").next()


def test_watch_reconnects_after_losing_its_connection(db):
    with db.watch_replies(WatchCreateRequest(key=b"a")) as replies:
        written = []
        for _ in range(3):
            db._watch_connections.fail_over_from(replies._inner._call.address)
            written.append(db.put("a", "x").revision)
            assert replies.next().events[0].kv.mod_revision == written[-1]
