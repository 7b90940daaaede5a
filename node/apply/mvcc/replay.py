"""Writes a source's watch events to a replica's MVCC store, which gives the same rows and HashKV."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc.state import MvccState
from kvorum.node.apply.mvcc.steps import Steps, Work
from kvorum.node.apply.mvcc.txn import PUT_ROWS, WriteTxn
from kvorum.pb.mvcc_pb2 import Event

Write = tuple[bytes, bytes | None, int]
"""The key, value (None: a deletion) and lease."""

Revision = list[Write]

_ABSENT: Final = (0, 0)


def plan_replay(mvcc: MvccState, events: Iterable[Event]) -> Steps[list[Revision]]:
    """Checks that the events continue the store's history. Raises OUT_OF_SEQUENCE and DIVERGED."""
    revisions: list[Revision] = []
    writes: Revision = []
    revision = mvcc.revision
    stored, live_keys, work = mvcc.current.get, mvcc.current.index, Work()
    written: dict[bytes, tuple[int, int]] = {}  # create revision and version; zeros if absent
    for event in events:
        kv = event.kv
        key = kv.key
        main = kv.mod_revision
        if main == revision + 1:
            revision = main
            writes = []
            revisions.append(writes)
        elif main != revision or not writes:
            raise ApiError(errors.OUT_OF_SEQUENCE)
        known = written.get(key)
        if event.type:
            if known == _ABSENT or (known is None and key not in live_keys):
                raise ApiError(errors.DIVERGED)
            written[key] = _ABSENT
            writes.append((key, None, 0))
        else:
            if known is None:
                entry = stored(key)
                known = _ABSENT if entry is None else (entry[1], entry[3])
            known = written[key] = (known[0] or main, known[1] + 1)
            if not key or known != (kv.create_revision, kv.version):
                raise ApiError(errors.DIVERGED)
            writes.append((key, kv.value, kv.lease))
        if work.spend(1, len(key)):
            yield
    return revisions


def write_of(event: Event) -> Write:
    kv = event.kv
    return (kv.key, None, 0) if event.type else (kv.key, kv.value, kv.lease)


def run_writes(txn: WriteTxn, writes: Iterable[Write]) -> Steps[list[bytes]]:
    """Executes a revision that `plan_replay` has checked. Deletions in key order are made in bulk."""
    txn.has_puts = True  # a key may be written twice
    deleted: list[bytes] = []
    for key, value, lease in writes:
        if deleted and (value is not None or key <= deleted[-1]):
            txn.delete_sorted(deleted)
            deleted = []
        if value is None:
            txn.mvcc.counts.deletes += 1
            deleted.append(key)
        else:
            txn.put(key, value, lease)
        if txn.spend(1, len(key)) if value is None else txn.spend(PUT_ROWS, len(key) + len(value)):
            txn.delete_sorted(deleted)
            deleted = []
            yield
    if deleted:
        txn.delete_sorted(deleted)
    return []
