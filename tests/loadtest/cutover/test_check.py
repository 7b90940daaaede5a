"""The cutover checker accepts a correct journal, and detects each fault that is planted in it."""

import pytest

from loadtest.cutover.check import Row, check, longest_pause_s

CALL, KEY, LEASED, LOCK = "app/call", "app/hot/1", "app/leased/7", "app/lock/brief/8"
FIRST = [Row(CALL, 2, "1", 2, 1), Row(KEY, 2, "a", 2, 1), Row(LEASED, 2, "", 2, 1, 7)]
SECOND = [Row(CALL, 3, "3", 2, 2), Row(KEY, 3, "b", 2, 2), Row(KEY, 3)]
GUARDED = Row(CALL, 4, "4", 2, 3)
EXPIRY = Row(LEASED, 5)
LOCKED = Row(LOCK, 6, "", 6, 1, 8)
LOG = [*FIRST, *SECOND, GUARDED, EXPIRY, LOCKED]


def txn(call, *operations, guard=""):
    return {"kind": "txn", "call": call, "guard": guard, "operations": [{"key": CALL, "value": str(call)}, *operations]}


JOURNAL = {
    "start": {"kind": "start", "revision": 1},
    "short grant": {"kind": "granted", "lease": 7, "ttl_s": 3, "plan": "expire", "sent_s": 0},
    "long grant": {"kind": "granted", "lease": 8, "ttl_s": 20, "plan": "keep", "sent_s": 0},
    "first": txn(1, {"key": KEY, "value": "a"}, {"key": LEASED, "lease": 7}),
    "first ack": {"kind": "acknowledged", "call": 1, "revision": 2, "at_s": 0.5},
    "get": {"kind": "get", "call": 2},
    "got": {"kind": "got", "call": 2, "key": KEY, "revision": 2, "rows": [FIRST[1]]},
    "second": txn(3, {"key": KEY, "value": "b"}, {"key": "app/hot/", "end": "app/hot0"}),
    "second ack": {"kind": "acknowledged", "call": 3, "revision": 3, "at_s": 2},
    "guarded": txn(4, {"key": KEY}, guard=LEASED),
    "timeout": {"kind": "failed", "call": 4, "error": "context deadline exceeded"},
    "rejected": txn(5),
    "rejection": {"kind": "failed", "call": 5, "error": "kvorum: request not applied: the keyspace is retired"},
    "lock": {"kind": "locked", "lock": "brief", "key": LOCK, "revision": 6},
    "unlock": {"kind": "unlocking", "lock": "brief", "key": LOCK},
    "watch": {"kind": "events", "watch": 0, "rows": LOG, "at_s": 4},
    "other watch": {"kind": "events", "watch": 1, "rows": LOG, "at_s": 4},
    "short lease": {"kind": "lease", "lease": 7, "ttl_s": 0, "keys": 0},
    "long lease": {"kind": "lease", "lease": 8, "ttl_s": 20, "keys": 1},
    "end": {"kind": "end", "revision": 6, "rows": [GUARDED, LOCKED]},
}


def test_checker_accepts_correct_journal():
    assert check(list(JOURNAL.values())) == []
    assert longest_pause_s(list(JOURNAL.values()), 2) == 1.5


@pytest.mark.parametrize(
    ("record", "change", "report"),
    [
        ("rejection", {"kind": "acknowledged", "revision": 4}, "acknowledged call 5 is not at revision 4"),
        ("rejection", {"call": 4}, "rejected but applied"),
        ("guarded", {"guard": KEY}, "does not have the events of call 4"),
        ("got", {"revision": 1, "rows": []}, "started after 2 was returned"),
        ("got", {"rows": []}, "did not read the value"),
        ("watch", {"rows": [*FIRST, GUARDED, EXPIRY, LOCKED]}, "revision 4 follows 2"),
        ("watch", {"rows": LOG[:-1]}, "revision 7 follows 5"),
        ("watch", {"rows": [*FIRST, *SECOND, *LOG]}, "revision 2 follows 3"),
        ("watch", {"rows": [*FIRST, *LOG]}, "does not have the events of call 1"),
        ("watch", {"rows": [row for row in LOG if row != SECOND[1]]}, "does not have the events of call 3"),
        ("watch", {"rows": [*LOG, LOCKED]}, f"no client changed {LOCK}"),
        ("watch", {"rows": [*LOG, Row(CALL, 7)]}, f"no client changed {CALL}"),
        ("watch", {"rows": [*LOG, Row(CALL, 7, "4", 2, 4)]}, "applied twice"),
        ("other watch", {"rows": LOG[:-1]}, "watches 0 and 1 differ at revision 6"),
        ("other watch", {"rows": [*LOG, LOCKED]}, "watches 0 and 1 differ at revision 6"),
        ("unlock", {"kind": "locked", "key": "other", "revision": 7}, "holds it"),
        ("watch", {"at_s": 2.9}, "before its lease's TTL had passed"),
        ("long lease", {"ttl_s": 0}, "has TTL 0 instead of 20"),
        ("long lease", {"keys": 0}, "has 0 keys, but 1 name it"),
        ("short lease", {"ttl_s": 3}, "has TTL 3 instead of 0"),
        ("end", {"rows": [LOCKED]}, f"differ in {CALL}"),
    ],
)
def test_checker_reports_each_planted_fault(record, change, report):
    faults = check(list((JOURNAL | {record: JOURNAL[record] | change}).values()))
    assert any(report in fault.detail for fault in faults), faults
