"""Finds the losses and pauses in the journals of one tenant's clients. It does no I/O.

The baseline is the state that a member reports after the recovery, without proxy or gateway. All journals use the same
clock. `client.py` defines their records.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import Enum
from itertools import accumulate, pairwise
from typing import NamedTuple

from loadtest.cutover.check import Record, Row, rows_of, select

Journals = Mapping[str, Sequence[Record]]
"""By the client's name."""


class Loss(Enum):
    WRITE_LOST = "writes lost"
    WRITE_REPLAYED = "writes applied twice"
    STALE_READ = "stale reads"
    EVENT_MISSED = "events missed"
    EVENT_DUPLICATED = "events duplicated"
    EVENT_REORDERED = "events out of order"
    EVENT_UNKNOWN = "unknown events"
    WATCH_FAILED = "watches failed"
    LEASE_LOST = "leases lost"
    LOCK_LOST = "locks lost"
    WAITER_LOST = "waiters' sessions lost"
    HELD_TWICE = "locks held twice"
    STALLED = "clients not recovered"


Finding = tuple[Loss, str]


class Stored(NamedTuple):
    """A tenant's state at a member, which was read after `at_s`."""

    at_s: float
    history: Sequence[Row]
    leases: Collection[int]


def check(journals: Journals, stored: Stored, repaired_s: float) -> Iterator[Finding]:
    """The journals must have been read after `stored`. The fault ended at `repaired_s`."""
    merged = sorted((record for journal in journals.values() for record in journal), key=lambda record: record["at_s"])
    yield from _check_calls(merged, stored)
    yield from _check_locks(merged, stored)
    for client, journal in journals.items():
        for loss, detail in (*_check_watch(journal, stored.history), *_check_leases(journal, stored)):
            yield loss, f"{client}: {detail}"
        if missing := outstanding(journal, repaired_s, stored.history[-1].revision):
            yield Loss.STALLED, f"{client}: no {', '.join(missing)}"


def outstanding(journal: Sequence[Record], since_s: float, revision: int = 0) -> list[str]:
    """The activities that have not succeeded since that time, except those that have ended in a reported loss. The
    watch must also have reached `revision`."""
    recent = [record for record in journal if record["at_s"] > since_s]
    has_events = any(row.revision >= revision for record in select(recent, "events") for row in rows_of(record))
    succeeded = {
        "write": select(recent, "acknowledged"),
        "read": select(recent, "got"),
        "lock acquisition": select(recent, "locked"),
        "current event": has_events or select(journal, "watch failed"),
        "renewal": _leases(journal, "granted") <= _leases(recent, "renewed") | _leases(journal, "lease lost"),
    }
    return [activity for activity, evidence in succeeded.items() if not evidence]


def longest_pause_s(journal: Sequence[Record], kind: str, start_s: float, end_s: float) -> float:
    """The longest part of the period without a record of this kind."""
    times: list[float] = [record["at_s"] for record in select(journal, kind) if start_s < record["at_s"] < end_s]
    return max(later - earlier for earlier, later in pairwise([start_s, *times, end_s]))


def _leases(journal: Sequence[Record], kind: str) -> set[int]:
    return {record["lease"] for record in select(journal, kind)}


def _check_calls(journal: Sequence[Record], stored: Stored) -> Iterator[Finding]:
    """Each put has a key of its own, which is also its value."""
    puts = [row for row in stored.history if row.value == row.key]
    for key, count in Counter(row.key for row in puts).items():
        if count > 1:
            yield Loss.WRITE_REPLAYED, key
    applied = {(row.key, row.revision) for row in puts}
    writes = select(journal, "acknowledged")
    for write in writes:
        if write["at_s"] < stored.at_s and (write["key"], write["revision"]) not in applied:
            yield Loss.WRITE_LOST, f"{write['key']} is not at revision {write['revision']}"
    floors = list(accumulate((write["revision"] for write in writes), max, initial=0))
    for read in select(journal, "got"):
        floor = floors[bisect_left(writes, read["sent_s"], key=lambda write: write["at_s"])]
        if read["revision"] < floor:
            yield Loss.STALE_READ, f"revision {read['revision']} after {floor} was acknowledged"


def _check_watch(journal: Sequence[Record], history: Sequence[Row]) -> Iterator[Finding]:
    expected, seen, position = set(history), set[Row](), 0
    for row in (row for record in select(journal, "events") for row in rows_of(record)):
        if row in seen:
            yield Loss.EVENT_DUPLICATED, f"revision {row.revision}"
        elif row not in expected and row.revision <= history[-1].revision:
            yield Loss.EVENT_UNKNOWN, str(row)
        elif row.revision < position:
            yield Loss.EVENT_REORDERED, f"revision {row.revision} after {position}"
        seen.add(row)
        position = max(position, row.revision)
    # A watch that is only behind has skipped nothing. `outstanding` reports it.
    for row in history:
        if row.revision <= position and row not in seen:
            yield Loss.EVENT_MISSED, f"revision {row.revision}"
    for record in select(journal, "watch failed"):
        yield Loss.WATCH_FAILED, record["error"]


def _check_leases(journal: Sequence[Record], stored: Stored) -> Iterator[Finding]:
    expired = _leases(journal, "granted").difference(stored.leases)
    for lease in sorted(expired | _leases(journal, "lease lost")):
        yield Loss.LEASE_LOST, f"{lease:x} {'has expired' if lease in expired else 'was given up by the client'}"
    for record in select(journal, "waiter lost"):
        yield Loss.WAITER_LOST, f"lock {record['lock']}"


def _check_locks(journal: Sequence[Record], stored: Stored) -> Iterator[Finding]:
    """Each acquisition has a key of its own."""
    holders: dict[str, set[str]] = defaultdict(set)
    for record in journal:
        match record:
            case {"kind": "locked", "lock": lock, "key": key}:
                if holders[lock]:
                    yield Loss.HELD_TWICE, f"{key} and {min(holders[lock])}"
                holders[lock].add(key)
            case {"kind": "unlocking" | "lock lost" as kind, "lock": lock, "key": key}:
                holders[lock].discard(key)
                if kind == "lock lost":
                    yield Loss.LOCK_LOST, key
    held = set[str]().union(*holders.values())
    for row in stored.history:
        if not row.version and row.key in held:
            yield Loss.LOCK_LOST, f"{row.key} was deleted, and its holder has not noticed"
