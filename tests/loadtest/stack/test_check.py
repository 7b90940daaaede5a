"""The stack's checker accepts correct journals, and detects each kind of loss that is planted in them."""

import pytest

from loadtest.cutover.check import Row
from loadtest.stack.check import Loss, Stored, check, longest_pause_s

LOCK, FIRST, SECOND = Row("lock/a", 2, "", 2, 1, 7), Row("w/1", 3, "w/1", 3, 1), Row("w/2", 4, "w/2", 4, 1)
END = Row("end", 9, "", 9, 1)
HISTORY = [LOCK, FIRST, SECOND, END]
REPAIRED_S = 5
STORED = Stored(20, HISTORY, [7])
JOURNAL = {
    "grant": {"kind": "granted", "at_s": 1, "lease": 7},
    "own lock": {"kind": "locked", "at_s": 2, "lock": "own", "key": LOCK.key},
    "first": {"kind": "acknowledged", "at_s": 3, "key": FIRST.key, "revision": 3},
    "failure": {"kind": "failed", "at_s": 4, "call": "put", "error": "timeout"},
    "second": {"kind": "acknowledged", "at_s": 6, "key": SECOND.key, "revision": 4},
    "read": {"kind": "got", "at_s": 7, "sent_s": 5.5, "revision": 3},
    "lock": {"kind": "locked", "at_s": 8, "lock": "shared", "key": "lock/b"},
    "unlock": {"kind": "unlocking", "at_s": 9, "lock": "shared", "key": "lock/b"},
    "renewal": {"kind": "renewed", "at_s": 10, "lease": 7},
    "watch": {"kind": "events", "at_s": 21, "rows": HISTORY},
}


def losses(changes, stored=STORED, **others):
    journal = [record | changes.get(name, {}) for name, record in JOURNAL.items()]
    return [loss for loss, _ in check({"client": journal, **others}, stored, REPAIRED_S)]


def test_correct_journal_has_no_loss():
    assert losses({}) == []


def test_failed_write_may_have_been_applied():
    assert losses({"first": {"kind": "failed"}}) == []


def test_write_after_the_stored_state_was_read_is_no_loss():
    late = Row("w/3", 10, "w/3", 10, 1)
    write = {"at_s": 22, "key": late.key, "revision": 10}
    assert losses({"second": write, "watch": {"rows": [*HISTORY, late]}}) == []


@pytest.mark.parametrize(
    ("record", "change", "loss"),
    [
        ("first", {"key": "w/0"}, Loss.WRITE_LOST),
        ("second", {"revision": 5}, Loss.WRITE_LOST),
        ("read", {"sent_s": 6.5}, Loss.STALE_READ),
        ("watch", {"rows": HISTORY[1:]}, Loss.EVENT_MISSED),
        ("watch", {"rows": [LOCK, FIRST, END]}, Loss.EVENT_MISSED),
        ("watch", {"rows": [LOCK, FIRST, SECOND, FIRST, END]}, Loss.EVENT_DUPLICATED),
        ("watch", {"rows": [LOCK, SECOND, FIRST, END]}, Loss.EVENT_REORDERED),
        ("watch", {"rows": [Row("other tenant", 2), *HISTORY]}, Loss.EVENT_UNKNOWN),
        ("watch", {"kind": "watch failed", "error": "canceled"}, Loss.WATCH_FAILED),
        ("watch", {"rows": HISTORY[:-1]}, Loss.STALLED),
        ("renewal", {"kind": "lease lost"}, Loss.LEASE_LOST),
        ("unlock", {"kind": "lock lost"}, Loss.LOCK_LOST),
        ("failure", {"kind": "waiter lost", "lock": "own"}, Loss.WAITER_LOST),
        *((record, {"kind": "failed"}, Loss.STALLED) for record in ("second", "read", "watch")),
        *((record, {"at_s": 4}, Loss.STALLED) for record in ("lock", "renewal")),
    ],
)
def test_loss_in_a_journal_is_reported(record, change, loss):
    assert losses({record: change}) == [loss]


@pytest.mark.parametrize(
    ("event", "loss"),
    [(FIRST._replace(revision=5, version=2), Loss.WRITE_REPLAYED), (Row(LOCK.key, 5), Loss.LOCK_LOST)],
)
def test_loss_that_only_the_history_shows_is_reported(event, loss):
    history = [*HISTORY[:-1], event, END]
    assert losses({"watch": {"rows": history}}, STORED._replace(history=history)) == [loss]


def test_lease_that_expires_unnoticed_is_reported():
    assert losses({}, STORED._replace(leases=[])) == [Loss.LEASE_LOST]


@pytest.mark.parametrize(("at_s", "expected"), [(8.5, [Loss.HELD_TWICE]), (9.5, [])])
def test_rival_may_hold_the_lock_only_after_its_release(at_s, expected):
    rival = [JOURNAL["second"], JOURNAL["read"], JOURNAL["lock"] | {"at_s": at_s, "key": "lock/c"}, JOURNAL["watch"]]
    assert losses({}, rival=rival) == expected


@pytest.mark.parametrize(("start_s", "end_s", "pause_s"), [(2, 7, 3), (4, 7, 2), (2, 16, 10), (7, 12, 5)])
def test_pause_ignores_failed_calls_and_includes_both_ends_of_the_period(start_s, end_s, pause_s):
    assert longest_pause_s(list(JOURNAL.values()), "acknowledged", start_s, end_s) == pause_s
