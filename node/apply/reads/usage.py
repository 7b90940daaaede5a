"""Serves Usage: sums the storage of keys by prefix from the versions table, which has their sizes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from kvorum.base.protocol.usage import folder_of
from kvorum.node.apply.machine.auth.permissions import EVERYTHING
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.history import Interval
from kvorum.node.apply.mvcc.message import encode_tombstone
from kvorum.node.apply.mvcc.rows import (
    HISTORY,
    MARK_BYTES,
    TOMBSTONE,
    VERSIONS_END,
    key_of_version,
    versions_lower_bound,
    versions_prefix,
)
from kvorum.node.apply.mvcc.scans import BoundedScan
from kvorum.node.apply.mvcc.state import key_interval
from kvorum.node.apply.mvcc.steps import Steps, Work
from kvorum.pb.usage_pb2 import TenantStatus, UsageRequest, UsageResponse

PAGE_STEPS: Final = 100
PAGE_PREFIXES: Final = 1000
PAGE_BYTES: Final = 256 << 10
"""A page ends at the first of these limits. It then takes about 0.1 s, however large the store is."""

_SEEK_ROWS: Final = 10
_CHUNK_ROWS: Final = 100

Totals = defaultdict[bytes, list[int]]
"""By prefix: live keys and their bytes, then other versions and their bytes."""


def read_usage(keyspace: KeyspaceMachine, caller: bytes, body: bytes, cluster_name: str) -> Steps[list[bytes]]:
    """One page for a validated UsageRequest, with only the keys that `caller` may read."""
    request = UsageRequest.FromString(body)
    readable = keyspace.users.permissions_for(caller).read if caller and keyspace.users.enabled else EVERYTHING
    entry = keyspace.replica.entry
    response = UsageResponse(
        restricted=not readable.covers(request.key, request.range_end), keyspace=entry.name, lineage=entry.lineage
    )
    response.cluster_name = cluster_name
    if request.status and entry.name:
        response.status.CopyFrom(_tenant_status(keyspace))
    totals: Totals = defaultdict(lambda: [0, 0, 0, 0])
    intervals = readable.within(*key_interval(request.key, request.range_end))
    response.next_key, response.next_position = yield from _scan(keyspace.store.database, request, intervals, totals)
    for prefix, (keys, live_bytes, versions, history_bytes) in totals.items():
        response.prefixes.add(
            prefix=prefix, keys=keys, live_bytes=live_bytes, history_versions=versions, history_bytes=history_bytes
        )
    return [keyspace.store.header() + response.SerializeToString()]


def _tenant_status(keyspace: KeyspaceMachine) -> TenantStatus:
    settings = keyspace.replica.entry.settings
    return TenantStatus(
        used_bytes=keyspace.usage(0).used_bytes,
        quota_bytes=settings.quota_bytes,
        retention_seconds=settings.retention_seconds,
        retention_revisions=settings.retention_revisions,
        alarms=sorted({item.alarm for item in (*keyspace.alarms.active(), *keyspace.alarms.inherited())}),
    )


def _scan(
    database: Database, request: UsageRequest, intervals: Iterable[Interval], totals: Totals
) -> Steps[tuple[bytes, bytes]]:
    """Returns the key and position at which the next page starts, which may be within a key's versions."""
    grouping = request.prefix_bytes, request.separator, request.depth
    work, steps, prefix_bytes = Work(), 0, 0
    for start, end in intervals:
        if steps >= PAGE_STEPS:
            return start, b""
        first = versions_prefix(start) + (request.position if start == request.key else b"")
        rows = BoundedScan(database, first, VERSIONS_END if end is None else versions_lower_bound(end))
        key_rows = b""
        for item in _with_following_rows(rows, work):
            if item is None:
                steps += 1
                yield
                continue
            row, value, following = item
            if steps >= PAGE_STEPS or len(totals) >= PAGE_PREFIXES or prefix_bytes >= PAGE_BYTES:
                return key_of_version(row), row[-MARK_BYTES:]
            if not key_rows:
                key_rows, key = row[:-MARK_BYTES], key_of_version(row)
                prefix = folder_of(key, *grouping)
                prefix_bytes += 0 if prefix in totals else len(prefix)
                counts = totals[prefix]
            copied_bytes = len(row)
            if value == TOMBSTONE:
                size_bytes = len(encode_tombstone(key))
            elif value:
                size_bytes = int.from_bytes(value)
            else:  # written before format 3
                size_bytes = len(database.get(HISTORY + row[-MARK_BYTES:]) or b"")
                copied_bytes += size_bytes
            is_last = not following.startswith(key_rows)
            column = 0 if is_last and value != TOMBSTONE else 2
            counts[column] += 1
            counts[column + 1] += size_bytes
            if is_last:
                key_rows = b""
            if work.spend(1, copied_bytes):
                steps += 1
                yield
        if work.spend(_SEEK_ROWS + len(database.pending) // _SEEK_ROWS):  # each scan inspects the pending batch
            steps += 1
            yield
    return b"", b""


def _with_following_rows(scan: BoundedScan, work: Work) -> Iterator[tuple[bytes, bytes, bytes] | None]:
    """Each row with its value and the next row, which is empty for the last. None stands for a step of work that went
    into passing deleted rows."""
    previous: tuple[bytes, bytes] | None = None
    while not scan.is_done:
        work_before = scan.work
        chunk = scan.take(_CHUNK_ROWS)
        for item in chunk:
            if previous is not None:
                yield *previous, item[0]
            previous = item
        if work.spend(max(0, scan.work - work_before - len(chunk))):
            yield None
    if previous is not None:
        yield *previous, b""
