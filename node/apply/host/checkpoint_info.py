"""What a checkpoint holds: the raft index and term of its cursor, and the members as of there.

Opening a database takes up to 50 ms, and holds Python's lock all the while: a process of its own does it.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Final

from kvorum.node.apply.host.checkpoint_worker import CheckpointError, CheckpointWorker
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.membership import TABLE, Membership
from kvorum.pb.internal_pb2 import MembershipState

_POSITION: Final = struct.Struct("<QQ")  # raft index and term; a MembershipState follows


@dataclass(frozen=True, slots=True)
class CheckpointInfo:
    """Raft index and term of the last whole entry, and the members as of there: MembershipState bytes."""

    index: int
    term: int
    membership: bytes


def read_in_subprocess(path: str) -> CheckpointInfo:
    """Reads in a process of its own, and waits for it: for a thread. Raises CheckpointError."""
    try:
        packed = CheckpointWorker("kvorum-checkpoint", _read_packed, path).result()
    except CheckpointError as error:
        raise CheckpointError(f"{path}: {error}") from None
    index, term = _POSITION.unpack_from(packed)
    return CheckpointInfo(index, term, packed[_POSITION.size :])


def _read_packed(path: str) -> bytes:
    contents = read_contents(path)
    return _POSITION.pack(contents.index, contents.term) + contents.membership


def read_contents(path: str) -> CheckpointInfo:
    """Reads here. Raises what the database raises."""
    database = Database(path, read_only=True)
    database.verify()  # the files are sent as they are, so damage would spread to the follower
    cursor = database.position.cursor
    state: MembershipState = Membership(database.scan(TABLE, bytes((TABLE[0] + 1,)))).state()
    database.close()
    return CheckpointInfo(cursor.index, cursor.term, state.SerializeToString(deterministic=True))
