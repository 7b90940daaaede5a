"""Writes a source's watch events to a replica's MVCC store, which gives the same rows and HashKV."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc.state import MvccState
from kvorum.node.apply.mvcc.txn import WriteTxn
from kvorum.pb.mvcc_pb2 import Event

Revision = list[tuple[bytes, bytes | None, int]]
"""The key, value (None: a deletion) and lease of each write."""


def plan_replay(mvcc: MvccState, events: Iterable[Event]) -> list[Revision]:
    """Checks that the events continue the store's history. Raises OUT_OF_SEQUENCE and DIVERGED."""
    revisions: list[Revision] = []
    writes: Revision = []
    revision = mvcc.revision
    stored = mvcc.current.get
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
        if known is None:
            entry = stored(key)
            known = (0, 0) if entry is None else (entry[1], entry[3])
        if event.type:
            if not known[1]:
                raise ApiError(errors.DIVERGED)
            written[key] = (0, 0)
            writes.append((key, None, 0))
        else:
            known = written[key] = (known[0] or main, known[1] + 1)
            if not key or known != (kv.create_revision, kv.version):
                raise ApiError(errors.DIVERGED)
            writes.append((key, kv.value, kv.lease))
    return revisions


def replay(mvcc: MvccState, revisions: list[Revision]) -> Iterator[WriteTxn]:
    """Executes the result of `plan_replay`, and yields each finished transaction."""
    for writes in revisions:
        txn = WriteTxn(mvcc)
        for key, value, lease in writes:
            if value is None:
                deleted = txn.delete(key)
                assert deleted is not None
            else:
                txn.put(key, value, lease)
        yield txn
