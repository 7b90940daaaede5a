"""Reads the Raft index, term and membership of a RocksDB checkpoint for the apply process.

Opening a database holds the GIL for up to 50 ms, so this runs in a subprocess.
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
    index: int
    term: int
    membership: bytes


def read_in_subprocess(path: str) -> CheckpointInfo:
    """Blocks until the subprocess is done; call it from a thread. Raises CheckpointError."""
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
    """Reads the checkpoint in this process. Raises database errors."""
    database = Database(path, read_only=True)
    database.verify()  # the files are sent as they are, so damage would spread to the follower
    cursor = database.position.cursor
    state: MembershipState = Membership(database.scan_table(TABLE)).state()
    database.close()
    return CheckpointInfo(cursor.index, cursor.term, state.SerializeToString(deterministic=True))
