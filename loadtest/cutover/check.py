"""Checks that the journal of the Go clients could have come from one cluster that never moved.

The first watch's events serve as the log. They are replayed on a model, which must agree with every transaction, read
and lease, with the other watches, and with the final list of keys.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby, pairwise, zip_longest
from typing import Any, NamedTuple

from kvorum.locust.checks import LockCheck, RevisionFloor, Violation, ViolationKind

Record = Mapping[str, Any]
"""A line of the journal; `loadtest/generators/realload/journal` defines the kinds and their fields."""

NOT_APPLIED = "request not applied"


class Row(NamedTuple):
    """A KeyValue. Version 0 is a delete event."""

    key: str
    revision: int
    value: str = ""
    create_revision: int = 0
    version: int = 0
    lease: int = 0


def check(journal: Sequence[Record]) -> list[Violation]:
    (start,), (end,) = select(journal, "start"), select(journal, "end")
    watches: dict[int, list[Row]] = defaultdict(list)
    for record in select(journal, "events"):
        watches[record["watch"]] += rows_of(record)
    violations = [*_check_real_time(journal), *_check_watches(watches, start["revision"], end["revision"])]
    model = _Model(journal)
    for revision, events in groupby(watches[0], key=lambda row: row.revision):
        violations += model.apply(revision, list(events))
    if differing := set(rows_of(end)) ^ set(model.keys.values()):
        violations.append(
            Violation(ViolationKind.WRONG, f"the final list and the events differ in {min(differing).key}")
        )
    return [*violations, *_check_outcomes(journal, model.applied), *_check_leases(journal, rows_of(end))]


def longest_pause_s(journal: Sequence[Record], after_revision: int) -> float:
    """The longest time without an acknowledged transaction."""
    times = [record["at_s"] for record in select(journal, "acknowledged") if record["revision"] >= after_revision]
    return float(max(later - earlier for earlier, later in pairwise(times)))


def select(journal: Sequence[Record], kind: str) -> list[Record]:
    return [record for record in journal if record["kind"] == kind]


def rows_of(record: Record) -> list[Row]:
    return [Row(*row) for row in record["rows"]]


def _check_real_time(journal: Sequence[Record]) -> Iterator[Violation]:
    floor, locks = RevisionFloor(), LockCheck()
    floors: dict[int, int] = {}
    for record in journal:
        match record["kind"]:
            case "txn" | "get":
                floors[record["call"]] = floor.begin()
            case "acknowledged" | "got" as kind:
                call = record["call"]
                yield from floor.end(f"call {call}", floors[call], record["revision"], wrote=kind == "acknowledged")
            case "locked":
                yield from locks.on_acquired(record["lock"].encode(), record["key"].encode(), record["revision"])
            case "unlocking":
                locks.on_released(record["lock"].encode(), record["key"].encode())


def _check_watches(watches: Mapping[int, list[Row]], start: int, end: int) -> Iterator[Violation]:
    log = watches[0]
    for earlier, later in pairwise([start, *(row.revision for row in log), end + 1]):
        if later - earlier not in (0, 1):
            kind = ViolationKind.LOST if later > earlier else ViolationKind.OUT_OF_ORDER
            yield Violation(kind, f"watch 0: revision {later} follows {earlier}")
    for watch, rows in watches.items():
        for row, expected in zip_longest(rows, log):
            if row != expected:
                yield Violation(
                    ViolationKind.WRONG, f"watches 0 and {watch} differ at revision {(expected or row).revision}"
                )
                break


def _check_outcomes(journal: Sequence[Record], applied: Mapping[int, int]) -> Iterator[Violation]:
    for record in select(journal, "acknowledged"):
        if applied.get(record["call"]) != record["revision"]:
            yield Violation(
                ViolationKind.LOST, f"acknowledged call {record['call']} is not at revision {record['revision']}"
            )
    for record in select(journal, "failed"):
        if NOT_APPLIED in record["error"] and record["call"] in applied:
            yield Violation(ViolationKind.WRONG, f"call {record['call']} was rejected but applied")


def _check_leases(journal: Sequence[Record], rows: Sequence[Row]) -> Iterator[Violation]:
    final_leases = {record["lease"]: record for record in select(journal, "lease")}
    keys = Counter(row.lease for row in rows)
    for grant in select(journal, "granted"):
        lease = grant["lease"]
        ttl_s, expected_s = final_leases[lease]["ttl_s"], grant["ttl_s"] if grant["plan"] == "keep" else 0
        if ttl_s != expected_s:
            kind = ViolationKind.WRONG if ttl_s else ViolationKind.EXPIRED
            yield Violation(kind, f"lease {lease:x} has TTL {ttl_s} instead of {expected_s}")
        if final_leases[lease]["keys"] != keys[lease]:
            yield Violation(
                ViolationKind.WRONG,
                f"lease {lease:x} has {final_leases[lease]['keys']} keys, but {keys[lease]} name it",
            )


class _Model:
    """The keys after each revision of the log."""

    def __init__(self, journal: Sequence[Record]) -> None:
        self.keys: dict[str, Row] = {}
        self.applied: dict[int, int] = {}
        """The revision of each transaction in the log, by call."""
        self._txns = {
            (txn["operations"][0]["key"], txn["operations"][0]["value"]): txn for txn in select(journal, "txn")
        }
        self._grants = {grant["lease"]: grant for grant in select(journal, "granted")}
        self._reads: dict[int, list[Record]] = defaultdict(list)
        for read in select(journal, "got"):
            self._reads[read["revision"]].append(read)
        self._first_seen_s = {
            row.revision: record["at_s"] for record in reversed(select(journal, "events")) for row in rows_of(record)
        }

    def apply(self, revision: int, events: Sequence[Row]) -> Iterator[Violation]:
        if txn := self._txns.get((events[0].key, events[0].value)):
            if self.applied.setdefault(txn["call"], revision) != revision:
                yield Violation(ViolationKind.OUT_OF_ORDER, f"call {txn['call']} was applied twice")
            if events != list(self._execute(txn, revision)):
                yield Violation(
                    ViolationKind.WRONG, f"revision {revision} does not have the events of call {txn['call']}"
                )
        else:
            for event in events:
                yield from self._apply_lock_or_lease(event)
        for read in self._reads[revision]:
            if rows_of(read) != ([self.keys[read["key"]]] if read["key"] in self.keys else []):
                yield Violation(
                    ViolationKind.WRONG, f"call {read['call']} did not read the value at revision {revision}"
                )

    def _execute(self, txn: Record, revision: int) -> Iterator[Row]:
        for operation in txn["operations"][: 1 if txn["guard"] in self.keys else None]:
            key = operation["key"]
            if "end" in operation:
                for deleted in sorted(other for other in self.keys if key <= other < operation["end"]):
                    del self.keys[deleted]
                    yield Row(deleted, revision)
            else:
                old = self.keys.get(key, Row(key, revision, create_revision=revision))
                value, lease = operation.get("value", ""), operation.get("lease", 0)
                self.keys[key] = Row(key, revision, value, old.create_revision, old.version + 1, lease)
                yield self.keys[key]

    def _apply_lock_or_lease(self, event: Row) -> Iterator[Violation]:
        old = self.keys.pop(event.key, None)
        if event.version:
            self.keys[event.key] = event
        if "/lock/" in event.key and (old is None) == bool(event.version):
            return
        if event.version or old is None or not old.lease:
            yield Violation(ViolationKind.WRONG, f"no client changed {event.key} at revision {event.revision}")
            return
        grant = self._grants[old.lease]
        if grant["plan"] != "revoke" and self._first_seen_s[event.revision] < grant["sent_s"] + grant["ttl_s"]:
            yield Violation(ViolationKind.EXPIRED, f"{event.key} was deleted before its lease's TTL had passed")
