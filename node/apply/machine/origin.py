"""The cluster's *origin*: a random ID that a wipe changes, with the IDs from before each restore.

The cluster ID derives from the peer URLs, so it cannot tell a continuous backup whether a cluster still has its data.
Each member proposes an origin ID when it publishes its attributes, which precedes its first client. Earlier releases
ignore the proposal and the row, so neither needs a store format, and no request depends on them.
"""

from __future__ import annotations

from typing import Final

from kvorum.node.apply.mvcc.rows import META
from kvorum.pb.operator_pb2 import Origin, RestoreRecord, RevisionBump

ROW: Final = META + b"origin"

MAX_ANCESTORS: Final = 64
MAX_BUMPS: Final = 16


def successor(
    before: Origin, new_id: int = 0, *, is_empty: bool = False, restore: RestoreRecord | None = None
) -> bytes:
    """Returns the row that replaces `before`. A restore passes no ID, since each member restores separately."""
    ancestors = [*before.ancestors, before.id] if before.id else before.ancestors
    began_empty = before.began_empty if ancestors else is_empty
    bumps = before.bumps if new_id else ()  # a restore begins another log
    if new_id and before.HasField("restore"):
        restore = before.restore
    after = Origin(
        id=new_id, ancestors=ancestors[-MAX_ANCESTORS:], began_empty=began_empty, bumps=bumps, restore=restore
    )
    return after.SerializeToString()


def with_bump(before: Origin, bump: RevisionBump) -> bytes:
    """Returns the row that also records a revision bump, from which a backup can tell whether writes were lost."""
    bumps = [*before.bumps, bump][-MAX_BUMPS:]
    restore = before.restore if before.HasField("restore") else None
    after = Origin(
        id=before.id, ancestors=before.ancestors, began_empty=before.began_empty, bumps=bumps, restore=restore
    )
    return after.SerializeToString()
