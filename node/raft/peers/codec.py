"""The wire encoding of Raft message batches between peers.

A batch is one or more messages, one after the other. A message, little-endian:

| bytes | what |
|---|---|
| 1 | type |
| 1 | flags: 1 reject, 2 a snapshot follows |
| 2 | length of the context |
| 4 | number of entries |
| 8 x 8 | to, sender, term, log_term, index, commit, vote, reject_hint |
| n | context |
| n | snapshot, if one follows |
| 24 per entry | term, index, length of the data, type, padding |
| n | the entries' data, one after the other |

The entry headers are contiguous, so that one C call decodes them all. A snapshot is index, term, length of its
data (8 bytes each), the numbers of voters, outgoing voters, learners and next learners (2 bytes each), auto_leave (1),
padding (7); then these members' ids, then the data.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from kvorum.node.raft.core import ConfState, Entry, EntryType, Message, MessageType, Snapshot
from kvorum.node.raft.core.messages import DATA, INDEX

_MESSAGE: Final = struct.Struct("<BBHI8Q")
_ENTRY: Final = struct.Struct("<QQIB3x")
_SNAPSHOT: Final = struct.Struct("<QQQHHHHB7x")

_REJECT: Final = 1
_WITH_SNAPSHOT: Final = 2

_TYPES: Final = tuple(MessageType)[: MessageType.PRE_VOTE_RESP + 1]
"""The network message types; later ones are local storage messages."""

_MAX_ENTRY_TYPE: Final = max(EntryType)
_TERM_INDEX_LIMIT: Final = 1 << 62
"""No real term or index gets this large; such values would overflow arithmetic and WAL records."""

MESSAGE_BYTES: Final = _MESSAGE.size
ENTRY_BYTES: Final = _ENTRY.size


def encode(messages: Sequence[Message]) -> list[bytes]:
    """Encodes a batch as a list of buffers, without copying entry data.

    0.8 us per message plus 0.2 to 1 us per entry; joining 1 MiB takes 30 us.
    """
    parts: list[bytes] = []
    append = parts.append
    for message in messages:
        type_ = message.type
        assert type_ < len(_TYPES), f"{type_!r} does not travel"
        entries = message.entries
        context = message.context
        snapshot = message.snapshot
        append(
            _MESSAGE.pack(
                type_,
                (_REJECT if message.reject else 0) | (_WITH_SNAPSHOT if snapshot is not None else 0),
                len(context),
                len(entries),
                message.to,
                message.sender,
                message.term,
                message.log_term,
                message.index,
                message.commit,
                message.vote,
                message.reject_hint,
            )
        )
        if context:
            append(context)
        if snapshot is not None:
            _encode_snapshot(snapshot, parts)
        if entries:
            for term, index, entry_type, data in entries:
                append(_ENTRY.pack(term, index, len(data), entry_type))
            for entry in entries:
                append(entry[DATA])
    return parts


def decode(data: bytes) -> list[Message]:
    """Decodes a batch; raises ValueError if it is malformed. Member IDs are not checked, and entries must be contiguous
    only in an APP."""
    messages: list[Message] = []
    end = len(data)
    if not end:
        raise ValueError("empty message batch")
    offset = 0
    while offset < end:
        body = offset + MESSAGE_BYTES
        if body > end:
            raise ValueError("truncated message")
        (
            type_,
            flags,
            context_bytes,
            entry_count,
            to,
            sender,
            term,
            log_term,
            index,
            commit,
            vote,
            reject_hint,
        ) = _MESSAGE.unpack_from(data, offset)
        if type_ >= len(_TYPES):
            raise ValueError(f"invalid message type {type_}")
        if flags > (_REJECT | _WITH_SNAPSHOT):
            raise ValueError(f"invalid message flags {flags:#x}")
        if (term | log_term | index | commit | reject_hint) >= _TERM_INDEX_LIMIT:
            raise ValueError("invalid message term or index")
        offset = body + context_bytes
        if offset > end:
            raise ValueError("truncated context")
        context = data[body:offset]
        snapshot = None
        if flags & _WITH_SNAPSHOT:
            snapshot, offset = _decode_snapshot(data, offset)
        entries: Sequence[Entry] = ()
        if entry_count:
            entries, offset = _decode_entries(data, offset, entry_count)
            if type_ == MessageType.APP and (
                entries[0][INDEX] != index + 1 or (entry_count > 1 and not _are_consecutive(entries))
            ):
                raise ValueError(f"entries do not follow entry {index}")
        messages.append(
            Message(
                _TYPES[type_],
                to,
                sender,
                term,
                log_term,
                index,
                commit,
                vote,
                entries,
                flags & _REJECT != 0,
                reject_hint,
                context,
                snapshot,
            )
        )
    return messages


def _decode_entries(data: bytes, offset: int, count: int) -> tuple[list[Entry], int]:
    body = offset + count * ENTRY_BYTES
    if body > len(data):
        raise ValueError("truncated entries")
    entries: list[Entry] = []
    append = entries.append
    start = body
    for term, index, size, type_ in _ENTRY.iter_unpack(data[offset:body]):
        stop = start + size
        append((term, index, type_, data[start:stop]))
        start = stop
        if type_ > _MAX_ENTRY_TYPE or term >= _TERM_INDEX_LIMIT or index >= _TERM_INDEX_LIMIT:
            raise ValueError(f"invalid entry of type {type_}, term {term} and index {index}")
    if start > len(data):
        raise ValueError("truncated entries")
    return entries, start


def _are_consecutive(entries: Sequence[Entry]) -> bool:
    previous_term, expected_index, _, _ = entries[0]
    for term, index, _, _ in entries[1:]:
        expected_index += 1
        if index != expected_index or term < previous_term:
            return False
        previous_term = term
    return True


def _encode_snapshot(snapshot: Snapshot, parts: list[bytes]) -> None:
    conf = snapshot.conf_state
    groups = (conf.voters, conf.voters_outgoing, conf.learners, conf.learners_next)
    ids = [member for group in groups for member in group]
    sizes = [len(group) for group in groups]
    parts.append(_SNAPSHOT.pack(snapshot.index, snapshot.term, len(snapshot.data), *sizes, conf.auto_leave))
    parts.append(struct.pack(f"<{len(ids)}Q", *ids))
    parts.append(snapshot.data)


def _decode_snapshot(data: bytes, offset: int) -> tuple[Snapshot, int]:
    body = offset + _SNAPSHOT.size
    if body > len(data):
        raise ValueError("truncated snapshot")
    index, term, data_bytes, *sizes, auto_leave = _SNAPSHOT.unpack_from(data, offset)
    if auto_leave > 1 or index >= _TERM_INDEX_LIMIT or term >= _TERM_INDEX_LIMIT:
        raise ValueError("invalid snapshot term or index")
    count = sum(sizes)
    start = body + 8 * count
    end = start + data_bytes
    if end > len(data):
        raise ValueError("truncated snapshot")
    ids = struct.unpack_from(f"<{count}Q", data, body)
    groups: list[tuple[int, ...]] = []
    first = 0
    for size in sizes:
        groups.append(ids[first : first + size])
        first += size
    conf_state = ConfState(groups[0], groups[1], groups[2], groups[3], bool(auto_leave))
    return Snapshot(index, term, conf_state, data[start:end]), end
