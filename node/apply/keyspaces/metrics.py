"""Metrics of named keyspaces. Only the fullest and the busiest have series, which bounds the cardinality."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from heapq import nlargest
from math import inf
from typing import Final

from kvorum.base.protocol.limits import MAX_QUOTA_USE
from kvorum.base.protocol.restored import awaiting_promotion, has_unknown_cause, state_before_restore
from kvorum.base.protocol.shared_reports import current_progress, shared_reports
from kvorum.base.protocol.tombstones import is_tombstone
from kvorum.node.apply.machine.named import NamedKeyspace
from kvorum.node.links.stats import MetricValues
from kvorum.pb.operator_pb2 import CatalogEntry
from kvorum.pb.rpc_pb2 import AlarmType

MAX_SELECTED: Final = 100
"""The number of fullest keyspaces, and the number of busiest ones."""

SELECT_INTERVAL_S: Final = 30.0
"""With more keyspaces, the interval between selections, which take 2 us per keyspace."""

MAX_NAMED: Final = 10
"""The number of keyspaces that have a series for each condition."""

_STATES: Final = {number: name.lower() for name, number in CatalogEntry.State.items()}

_SERIES: Final[dict[str, Callable[[NamedKeyspace], float]]] = {
    "kvorum_keyspace_used_bytes": lambda keyspace: keyspace.used_bytes,
    "kvorum_keyspace_quota_bytes": lambda keyspace: keyspace.quota_bytes,
    "kvorum_keyspace_keys": lambda keyspace: len(keyspace.store.mvcc.current.index),
    "kvorum_keyspace_no_space": lambda keyspace: int(_is_full(keyspace)),
    "kvorum_keyspace_writes_total": lambda keyspace: keyspace.writes,
    "kvorum_keyspace_busy_seconds_total": lambda keyspace: keyspace.busy_s,
    "kvorum_keyspace_parked_requests_total": lambda keyspace: keyspace.parked_requests,
    "kvorum_keyspace_reads_total": lambda keyspace: keyspace.reads,
}


class KeyspaceMetrics:
    def __init__(self, keyspaces: Mapping[int, NamedKeyspace]) -> None:
        self._keyspaces = keyspaces
        self._selected: list[int] = []
        self._selected_at = -inf
        self._busy_s: dict[int, float] = {}
        self._states: Counter[int] = Counter()
        self._oldest_replica_ms = self._digest = self.revoked_names = 0
        self._conditions: dict[str, list[str]] = {}

    def snapshot(self, now: float, digest: int = 0) -> MetricValues:
        """`digest` is the catalog's, so that an operator's change shows at once."""
        is_due = now >= self._selected_at + SELECT_INTERVAL_S or digest != self._digest
        if is_due or len(self._keyspaces) <= MAX_SELECTED:
            self._selected_at, self._digest = now, digest
            self._select()
        keyspaces = filter(None, map(self._keyspaces.get, self._selected))
        labelled = {(keyspace.name, _STATES[keyspace.replica.entry.state]): keyspace for keyspace in keyspaces}
        return {
            "kvorum_keyspaces": [[[name], self._states[state]] for state, name in _STATES.items()],
            "kvorum_keyspaces_caught_up_timestamp_seconds": self._oldest_replica_ms / 1000,
            "kvorum_keyspaces_in_condition": [[[kind], len(names)] for kind, names in self._conditions.items()],
            "kvorum_keyspace_condition": [
                [[name, kind], 1] for kind, names in self._conditions.items() for name in names[:MAX_NAMED]
            ],
            **{
                name: [[list(labels), value(keyspace)] for labels, keyspace in labelled.items()]
                for name, value in _SERIES.items()
            },
        }

    def _select(self) -> None:
        keyspaces = [keyspace for keyspace in self._keyspaces.values() if not is_tombstone(keyspace.replica.entry)]
        entries = [keyspace.replica.entry for keyspace in keyspaces]
        self._states = Counter(entry.state for entry in entries)
        replicas = [entry for entry in entries if entry.state == CatalogEntry.REPLICA]
        shared = shared_reports(replicas)
        times = (current_progress(entry, shared).caught_up_ms for entry in replicas if not entry.progress.source_moved)
        self._oldest_replica_ms = min(times, default=0)
        self.revoked_names = sum(len(one.settings.revoked_names) for one in entries if one.state != one.RETIRED)
        self._conditions = _conditions(keyspaces)
        before = self._busy_s
        self._busy_s = {keyspace.id: keyspace.busy_s for keyspace in keyspaces}
        busiest = nlargest(MAX_SELECTED, self._busy_s, key=lambda key: self._busy_s[key] - before.get(key, 0))
        self._selected = sorted(
            {*busiest, *(keyspace.id for keyspace in nlargest(MAX_SELECTED, keyspaces, key=_fullness))}
        )


def _is_full(keyspace: NamedKeyspace) -> bool:
    return keyspace.alarms.any_active and bool(keyspace.alarms.active(AlarmType.NOSPACE))


def _is_near_quota(keyspace: NamedKeyspace) -> bool:
    is_near = 0 < MAX_QUOTA_USE * keyspace.quota_bytes < keyspace.used_bytes
    return is_near and keyspace.replica.entry.state == CatalogEntry.ACTIVE and not _is_full(keyspace)


def _conditions(keyspaces: Collection[NamedKeyspace]) -> dict[str, list[str]]:
    """The sorted names of the keyspaces that need an operator's attention, by condition."""
    entries = [keyspace.replica.entry for keyspace in keyspaces]
    inactive = [entry for entry in entries if entry.state != CatalogEntry.ACTIVE and not entry.progress.source_moved]
    retired = _without_successor(inactive, entries)
    explained = {entry.name for entry in entries if not has_unknown_cause(entry)}
    full = (keyspace.replica.entry for keyspace in filter(_is_full, keyspaces))
    found: dict[str, Iterable[CatalogEntry]] = {
        "restored": awaiting_promotion(entries),
        "retired": [entry for entry in retired if entry.name not in explained],
        "frozen": [entry for entry in entries if entry.state == CatalogEntry.FROZEN],
        "no_space": [entry for entry in full if entry.state != CatalogEntry.RETIRED],
        "near_quota": [keyspace.replica.entry for keyspace in filter(_is_near_quota, keyspaces)],
        "no_retention": filter(_lacks_retention, entries),
        "replica_stopped": [*filter(_is_failed_replica, inactive), *filter(_was_replica_before_restore, retired)],
        "incomplete": filter(_is_incomplete, inactive),
    }
    return {kind: sorted({entry.name for entry in matches}) for kind, matches in found.items()}


def _without_successor(inactive: list[CatalogEntry], entries: list[CatalogEntry]) -> list[CatalogEntry]:
    """Returns the inactive copies whose name has only retired ones."""
    in_use = {entry.name for entry in entries if entry.state != CatalogEntry.RETIRED}
    return [entry for entry in inactive if entry.name not in in_use]


def _lacks_retention(entry: CatalogEntry) -> bool:
    settings = entry.settings
    return entry.state == CatalogEntry.ACTIVE and not (settings.retention_seconds or settings.retention_revisions)


def _is_failed_replica(entry: CatalogEntry) -> bool:
    return entry.state == CatalogEntry.REPLICA and bool(entry.progress.error)


def _was_replica_before_restore(entry: CatalogEntry) -> bool:
    return state_before_restore(entry) == CatalogEntry.REPLICA


def _is_incomplete(entry: CatalogEntry) -> bool:
    """Returns whether this is an unfinished import, or a replica that has never caught up."""
    if entry.state == CatalogEntry.REPLICA:
        return not (entry.progress.caught_up_ms or entry.progress.shared_caught_up_ms)
    return entry.state == CatalogEntry.IMPORTING


def _fullness(keyspace: NamedKeyspace) -> tuple[bool, float]:
    return keyspace.alarms.any_active, keyspace.used_bytes / (keyspace.quota_bytes or 2 << 30)
