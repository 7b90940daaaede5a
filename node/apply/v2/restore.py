"""Restores the v2 tree from a snapshot file."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable

from kvorum.base.etcd_files.page import CorruptFile
from kvorum.node.apply.mvcc.database import V2_FORMAT, Database
from kvorum.node.apply.mvcc.rows import V2
from kvorum.node.apply.v2.accounts import Accounts
from kvorum.node.apply.v2.rows import NODES, STATE, unpack_node
from kvorum.node.apply.v2.tree import Tree

_BATCH_BYTES = 1 << 20


def restore_tree(rows: Iterable[tuple[bytes, bytes]], database: Database, raised: Callable[[int], int]) -> int:
    """Writes a bucket's rows, with the index that `raised` derives from the saved one. Raises CorruptFile.

    Returns the saved index, or 0 without any rows.
    """
    saved_index = 0
    batch, size_bytes, has_rows = [], 0, False
    try:
        for key, value in rows:
            database.require_format(V2_FORMAT)
            row, has_rows = V2 + key, True
            if row.startswith(NODES):
                unpack_node(value)
            batch.append((row, value))
            size_bytes += len(row) + len(value)
            if size_bytes >= _BATCH_BYTES:
                database.write_unbatched(batch)
                batch, size_bytes = [], 0
        if has_rows:
            database.write_unbatched(batch)
            if database.get(STATE) is None:
                raise CorruptFile("the v2 tree has no index")
            state = Tree(database).state
            Accounts(database, state)
            saved_index = state.index
            state.raise_index(raised(saved_index))
            database.pending[STATE] = state.pack()
    except (struct.error, ValueError) as error:
        raise CorruptFile(f"the v2 tree cannot be read: {error}") from None
    return saved_index
