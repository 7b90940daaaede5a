"""The frame format and frame kinds that a member's processes exchange. One frame carries one batch.

A frame is a fixed header and a payload. `start` and `end` are payload byte offsets in its stream since the generation
started, so a receiver detects loss, duplication and reordering (`link.py`). Its number orders all frames from one
sender to one inbox across two transports (`inbox.py`). The kind defines the payload; integers are little-endian.
"""

import struct
from enum import IntEnum
from typing import Final, NamedTuple

from kvorum.base.runtime.memory import shares


class Process(IntEnum):
    """Process addresses. Front i is `FRONT + i`, for up to 64 fronts."""

    RAFT = 1
    APPLY = 2
    WATCH = 3
    FRONT = 16


class Kind(IntEnum):
    """Frame types. Data frames flow in bulk; control frames are few, small and read first."""

    # data
    PROPOSALS = 1  # front, apply -> raft: batches of requests to log
    ENTRIES = 2  # raft -> apply: committed entries
    READS = 3  # front -> apply: requests that need no log
    REPLIES = 4  # apply -> front
    EVENTS = 5  # apply -> watch, by keyspace: events, markers and history; an empty SECTION: no such keyspace
    WATCHES = 6  # front -> watch, by scope: a keyspace ID, then creates and cancels; an empty SECTION closes the scope
    DELIVERIES = 7  # watch -> front, by scope: created, events, progress
    CHANGES = 8  # front -> raft: single-record batches, each a membership change or leadership transfer
    FORWARDS = 9  # front -> raft -> (the leader's raft) -> apply: reads that only the leader can serve
    FORWARD_REPLIES = 10  # apply -> raft -> (the origin's raft), which sends its front REPLIES
    PIECES = 11  # apply -> front: large replies, one chunk per frame
    SPECULATIVE_ENTRIES = 12  # raft -> apply: entries to execute speculatively during their WAL sync
    SYNCED = 13  # raft -> apply: the entry is synced
    DEFERRED_REPLIES = 14  # apply -> raft: responses to forward once the speculative entry is synced
    SYNCED_AND_REPLIED = 15  # raft -> apply: the entry is synced and its responses were forwarded
    SYNC_QUERY = 16  # apply -> raft: requests SYNCED or SYNCED_AND_REPLIED for this entry
    IN_SHARED_MEMORY = 20  # the position of any large data frame, which the inbox returns instead
    ABANDONED_READS = 22  # front -> apply: the sequences of all reads in flight whose clients have left

    # control
    CREDIT = 32  # receiver -> sender of a stream: (kind of the stream, bytes granted in total)
    APPLIED = 33  # apply -> raft: the store's position at startup
    LEADERSHIP = 34  # raft -> apply, front: term, leader, and the conditions for serving reads
    FLUSHED = 35  # apply -> raft: the index up to which the store is on disk
    WATCH_REQUEST = 36  # watch -> apply, by keyspace: a marker or a slice of history
    STATE_REQUEST = 37  # front -> any process: counters and state for Status and metrics
    STATE = 38  # any process -> front
    SERVING = 39  # apply -> front: the store has caught up, reads may be served
    PROGRESS = 40  # apply -> raft: the last entry executed
    READ_INDEX_REQUEST = 41  # apply -> raft: a ReadIndex request
    READ_INDEX = 42  # raft -> apply: its response
    LEADER_CONFIRMED = 43  # raft -> apply: a quorum confirmed that this member leads
    MEMBERS = 44  # apply -> raft, front: MembershipState, after each change
    READ_GRANT_RETURNED = 45  # apply -> raft: acknowledges that the read grant is revoked
    CHECKPOINT_REQUEST = 46  # raft -> apply: a follower needs a snapshot
    CHECKPOINT = 47  # apply -> raft: the checkpoint's path
    BACKUP_REQUEST = 48  # front -> apply: a client wants a snapshot
    BACKUP = 49  # apply -> front: the backup file's path
    STORE_CONDITION = 51  # apply -> raft, with --join: a StoreCondition message
    OUTVOTED = 52  # front -> raft, with --join: a member's hash differs from that of a majority of the voters
    QUOTA_USE = 53  # apply -> raft: the store's size and the quotas, for the check of joining members
    DISK_PRESSURE = 58  # apply -> raft: the store needs the WAL's disk space, or no longer does
    FLUSH_REQUEST = 59  # raft -> apply: flush the store, so that WAL segments can be deleted
    DEFRAGMENTING = 60  # apply -> front: defragmentation started or finished (feature-gated)


HEADER: Final = struct.Struct("<BBxxxxxxQQQ")  # sender, kind, number, start, end
HEADER_BYTES: Final = HEADER.size


class Frame(NamedTuple):
    """One received frame; the payload is `data[HEADER_BYTES:]`, left in place so that nothing is copied."""

    sender: int
    kind: int
    start: int
    end: int
    data: bytes
    number: int = 0


def pack_frame(sender: int, kind: int, start: int, payload: bytes, number: int = 0) -> bytes:
    return HEADER.pack(sender, kind, number, start, start + len(payload)) + payload


def unpack_frame(data: bytes) -> Frame:
    """Reads a frame's header. The peers are processes of this member, so damage is a broken invariant."""
    sender, kind, number, start, end = HEADER.unpack_from(data)
    assert end - start == len(data) - HEADER_BYTES, "a frame between processes is not as long as it says"
    return tuple.__new__(Frame, (sender, kind, start, end, data, number))  # skips the constructor written in Python


APPLIED: Final = struct.Struct("<QQ")  # raft index and term of the store's cursor; a MembershipState follows
LEADERSHIP: Final = struct.Struct("<QQQ?")  # term, leader's member id, last index to catch up with, local reads granted
FLUSHED: Final = struct.Struct("<Q")  # raft index
OUTVOTED: Final = struct.Struct("<Q")  # member ID
QUOTA_USE: Final = struct.Struct("<qqq")  # a QuotaUse
DISK_PRESSURE: Final = struct.Struct("<?")
FLUSH_REQUEST: Final = struct.Struct("<Q")  # the raft index that the flush must cover
SERVING: Final = struct.Struct("<Q?B")  # store revision, whether authentication is enabled, catalog state
STATE_REQUEST: Final = struct.Struct("<Q")  # request number; a STATE frame repeats it before its JSON
PROGRESS: Final = struct.Struct("<Q")  # raft index
READ_INDEX_REQUEST: Final = struct.Struct("<Q")  # request number, unique within a generation
READ_INDEX: Final = struct.Struct("<QQ")  # request number, raft index
LEADER_CONFIRMED: Final = struct.Struct("<Qd")  # term, leader lease expiry in monotonic seconds
READ_GRANT_RETURNED: Final = struct.Struct("<Q")  # term
CHECKPOINT_REQUEST: Final = struct.Struct("<Q")  # request number, unique within a generation
CHECKPOINT: Final = struct.Struct("<QQQI")
"""Request number, the checkpoint's Raft index and term, and the length of the path that follows, before a
MembershipState. Index 0 means failure, and the error text follows instead."""
BACKUP_REQUEST: Final = struct.Struct("<QQ")  # request number, unique per front and generation; keyspace ID or 0
BACKUP: Final = struct.Struct("<Q?")
"""Request number and success. Followed by the path, which the front unlinks, or by the error text."""
DEFRAGMENTING: Final = struct.Struct("<?")  # whether it is in progress
SYNCED: Final = struct.Struct("<Q")  # of SYNCED, SYNCED_AND_REPLIED and SYNC_QUERY: raft index of the entry
DEFERRED_REPLIES: Final = struct.Struct("<QQ?")
"""Raft index of the entry; the front, whose REPLIES follow; whether apply waits for SYNCED_AND_REPLIED."""
FORWARD: Final = struct.Struct("<QQQ")  # FORWARDS and FORWARD_REPLIES: originating member, incarnation, front
ENTRY_HEADER: Final = struct.Struct("<QQBxxxI")  # per entry: index, term, type, data length
SECTION: Final = struct.Struct("<QI")
"""The four kinds of watch frames consist of sections: a keyspace's ID or a front's scope, and the payload's length."""

PAUSE: Final = b"\x01"
RESUME: Final = b"\x00"
"""Section payloads with which a receiver stops and restarts one keyspace's events. The link's credit would stop all."""


def pause_bytes() -> int:
    """The unprocessed events of one keyspace at which a receiver pauses it."""
    return shares.events // 4


def split_sections(frame: bytes) -> list[tuple[int, bytes, int]]:
    """Each section's number, data and offset: its payload is `data[offset:]`. The last, and usually only one, is not
    copied."""
    sections = []
    end = HEADER_BYTES
    while end < len(frame):
        number, length = SECTION.unpack_from(frame, end)
        start = end + SECTION.size
        end = start + length
        sections.append((number, frame, start) if end == len(frame) else (number, frame[start:end], 0))
    return sections
