"""The Raft core's value types: entries, messages, snapshots and states."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple

type Entry = tuple[int, int, int, bytes]
"""(term, index, type, data). A plain tuple: building a NamedTuple costs 0.3 us more, one per entry."""

TERM: Final = 0
INDEX: Final = 1
TYPE: Final = 2
DATA: Final = 3
"""The fields of an `Entry`."""


class HardState(NamedTuple):
    """Raft's persistent state (paper, figure 2) plus the commit index."""

    term: int
    vote: int
    commit: int


NO_MEMBER: Final = 0
"""The id that no member has: no leader, no vote."""

QUIET: Final = b"quiet"
"""The context of an APP that needs no response. Releases that do not know it respond anyway."""

APPEND_THREAD: Final = (1 << 64) - 1
"""The address of the local log and hard state writer, with asynchronous storage writes."""

APPLY_THREAD: Final = (1 << 64) - 2
"""The address of the local state machine, with asynchronous storage writes."""

NO_LIMIT: Final = (1 << 64) - 1


class LogLevel(IntEnum):
    DEBUG = 0
    INFO = 1
    WARN = 2
    ERROR = 3
    FATAL = 4


class EntryType(IntEnum):
    NORMAL = 0
    CONF_CHANGE = 1  # exactly one change
    CONF_CHANGE_V2 = 2  # any number of changes; without data it leaves the joint configuration
    BOOTSTRAP = 3  # the bootstrap entry with the initial members; written by the shell, never the core


class Role(IntEnum):
    """A member's Raft role (paper, figure 4; pre-candidate: thesis, section 9.6)."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2
    PRE_CANDIDATE = 3


ROLE_NAMES: Final = ("StateFollower", "StateCandidate", "StateLeader", "StatePreCandidate")
"""By role: the name in log lines."""


class MessageType(IntEnum):
    PROP = 0
    APP = 1
    APP_RESP = 2
    VOTE = 3
    VOTE_RESP = 4
    SNAP = 5
    HEARTBEAT = 6
    HEARTBEAT_RESP = 7
    TRANSFER_LEADER = 8
    TIMEOUT_NOW = 9
    READ_INDEX = 10
    READ_INDEX_RESP = 11
    PRE_VOTE = 12
    PRE_VOTE_RESP = 13
    # Local storage messages, never sent over the network.
    STORAGE_APPEND = 14
    STORAGE_APPEND_RESP = 15
    STORAGE_APPLY = 16
    STORAGE_APPLY_RESP = 17


MESSAGE_NAMES: Final = tuple("Msg" + type_.name.title().replace("_", "") for type_ in MessageType)
"""By message type: the name in log lines."""


class SoftState(NamedTuple):
    lead: int
    role: Role


@dataclass(frozen=True, slots=True)
class ReadState:
    """The result of `read_index`: the read identified by `context` is linearizable once `index` is applied."""

    index: int
    context: bytes


@dataclass(frozen=True, slots=True)
class ConfState:
    """A configuration as snapshots carry it; ids in ascending order. Joint while `voters_outgoing` is not empty."""

    voters: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()  # outgoing voters that become learners
    auto_leave: bool = False


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A snapshot of the state up to `index`. `data` is opaque application data."""

    index: int
    term: int
    conf_state: ConfState
    data: bytes = b""


@dataclass(slots=True)
class Message:
    """A Raft message. Unused fields keep their defaults. Receivers must not modify it.

    | type | fields beside to, sender, term |
    |---|---|
    | PROP | entries (term and index still 0); no term |
    | APP | log_term, index: the entry before `entries`; entries; commit; context `QUIET`: respond only to reject |
    | APP_RESP | index: matched up to here; or reject, index: of the rejected APP, reject_hint and log_term: try here |
    | VOTE, PRE_VOTE | log_term, index: the candidate's last entry; context `TRANSFER`: a leadership transfer |
    | VOTE_RESP, PRE_VOTE_RESP | reject |
    | SNAP | snapshot |
    | HEARTBEAT, HEARTBEAT_RESP | commit; context: of the last read that waits for a quorum |
    | TRANSFER_LEADER | sender: the transferee |
    | READ_INDEX | entries: one whose data is the context; no term; log_term: the requester's term, or 0 |
    | READ_INDEX_RESP | index, entries: as in the request |
    | STORAGE_APPEND | entries, snapshot; term, vote, commit: the hard state, all 0 for none; responses |
    | STORAGE_APPEND_RESP | log_term, index: stable up to here; snapshot: installed |
    | STORAGE_APPLY, STORAGE_APPLY_RESP | entries; responses |
    """

    type: MessageType
    to: int = NO_MEMBER
    sender: int = NO_MEMBER
    term: int = 0
    log_term: int = 0
    index: int = 0
    commit: int = 0
    vote: int = NO_MEMBER
    entries: Sequence[Entry] = ()
    reject: bool = False
    reject_hint: int = 0
    context: bytes = b""
    snapshot: Snapshot | None = None
    responses: Sequence[Message] = ()


def payload_bytes(entries: Sequence[Entry]) -> int:
    """The total payload size; empty entries count as 0."""
    if len(entries) == 1:
        return len(entries[0][DATA])
    return sum([len(entry[DATA]) for entry in entries])


def encoded_size(entry: Entry) -> int:
    """The size of an entry on the wire, as the protocol buffer (type, term, index, data) that etcd peers exchange."""
    term, index, _, data = entry
    size = 4 + max(1, (term.bit_length() + 6) // 7) + max(1, (index.bit_length() + 6) // 7)
    length = len(data)
    if length:
        size += 1 + (length.bit_length() + 6) // 7 + length
    return size
