"""The cluster's *origin*: a random ID that a wipe changes, with the IDs from before each restore.

The cluster ID derives from the peer URLs, so it cannot tell a continuous backup whether a cluster still has its data.
Each member proposes an origin ID when it publishes its attributes, which precedes its first client. Earlier releases
ignore the proposal and the row, so neither needs a store format, and no request depends on them.
"""

from __future__ import annotations

from typing import Final

from kvorum.node.apply.mvcc.rows import META
from kvorum.pb.operator_pb2 import DueRaise, Origin, RestoreRecord, RevisionBump

ROW: Final = META + b"origin"

MAX_ANCESTORS: Final = 64
MAX_BUMPS: Final = 16


def restored(before: Origin, record: RestoreRecord | None, due_raise: DueRaise | None) -> bytes:
    """Returns the row of a store that is restored from data with the origin `before`.

    It has no ID, since each member restores separately, and no bumps, since it begins another log.
    """
    ancestors = _ancestors(before)
    began_empty = bool(ancestors) and before.began_empty
    return Origin(ancestors=ancestors, began_empty=began_empty, restore=record, due_raise=due_raise).SerializeToString()


def successor(before: Origin, new_id: int, *, is_empty: bool) -> bytes:
    """Returns the row that replaces `before` when the cluster takes a new ID."""
    after = _copy(before)
    after.id = new_id
    after.ancestors[:] = _ancestors(before)
    if not after.ancestors:
        after.began_empty = is_empty
    return after.SerializeToString()


def with_bump(before: Origin, bump: RevisionBump) -> bytes:
    """Returns the row that also records a revision bump, from which a backup can tell whether writes were lost."""
    after = _copy(before)
    after.bumps.append(bump)
    del after.bumps[:-MAX_BUMPS]
    return after.SerializeToString()


def without_due_raise(before: Origin) -> bytes:
    after = _copy(before)
    after.ClearField("due_raise")
    return after.SerializeToString()


def _ancestors(before: Origin) -> list[int]:
    ids = [*before.ancestors, before.id] if before.id else [*before.ancestors]
    return ids[-MAX_ANCESTORS:]


def _copy(origin: Origin) -> Origin:
    copied = Origin()
    copied.CopyFrom(origin)
    return copied
