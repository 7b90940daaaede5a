"""A *witness* is a member with --join whose store is unusable, and whose raft process runs alone on its intact WAL.

It votes and stores entries until its repair, so that damage in two stores does not cost the cluster its quorum. The
membership normally comes from the store, so every member with --join saves a copy. This module is pure.
"""

import struct
import zlib
from typing import Final, NamedTuple

from kvorum.node.links.link import Outlet
from kvorum.node.membership import Membership
from kvorum.node.raft.core.change import encode_conf_state
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.pb.internal_pb2 import MembershipState

_CHECKSUM: Final = struct.Struct("<I")
_INDEX: Final = struct.Struct("<Q")


class StartingPoint(NamedTuple):
    """A committed entry of the WAL, and the membership as of that entry."""

    applied_index: int
    term: int
    state: MembershipState


def encode_membership(index: int, state: MembershipState) -> bytes:
    body = _INDEX.pack(index) + state.SerializeToString(deterministic=True)
    return _CHECKSUM.pack(zlib.crc32(body)) + body


def starting_point(saved: bytes, log: WriteAheadLog, member_id: int) -> StartingPoint | None:
    """None if the saved membership is damaged or does not fit the WAL, or if no other voter can use this one's vote."""
    body = saved[_CHECKSUM.size :]
    if len(body) < _INDEX.size or saved[: _CHECKSUM.size] != _CHECKSUM.pack(zlib.crc32(body)):
        return None
    (index,), state = _INDEX.unpack_from(body), MembershipState.FromString(body[_INDEX.size :])
    conf_state = Membership.restore(state).conf_state()
    if member_id not in conf_state.voters or len(conf_state.voters) == 1:
        return None
    if index < log.snapshot.index:
        if encode_conf_state(conf_state) != log.snapshot.conf_state:
            return None
        index = log.snapshot.index
    term = log.term_of(index)
    return None if term is None else StartingPoint(index, term, state)


class NoLinks:
    """The `Streams` of a witness, which has no other processes. Peers retry the queries that it drops."""

    def outlet(self, to: int, kind: int) -> Outlet:
        return Outlet()

    def send(self, to: int, kind: int, payload: bytes) -> None:
        pass

    def send_control(self, to: int, kind: int, payload: bytes) -> None:
        pass

    def open_inlet(self, sender: int, kind: int) -> None:
        pass

    def consume(self, sender: int, kind: int, size_bytes: int) -> None:
        pass
