"""Raft configuration changes (ConfChange), and the encoding of changes in entries and configurations in snapshots.

Little-endian, sizes in bytes. Change: version (1), transition (1), count (2), then type (1) and ID (8) of each, then
the context. Configuration: version (1), auto-leave (1), four counts (2 each), then the IDs (8 each) in `ConfState`
order. Leaving a joint configuration encodes as zero bytes, so no size limit can reject it.
"""

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from kvorum.node.raft.core.messages import ConfState

FORMAT_VERSION: Final = 1

_CHANGE_HEAD: Final = struct.Struct("<BBH")
_SINGLE: Final = struct.Struct("<BQ")
_STATE_HEAD: Final = struct.Struct("<BBHHHH")


class ChangeType(IntEnum):
    ADD_VOTER = 0
    REMOVE = 1
    UPDATE = 2  # a no-op for Raft; the application interprets the context
    ADD_LEARNER = 3


class Transition(IntEnum):
    """How a change takes effect: directly where that is safe, otherwise through joint consensus."""

    AUTO = 0  # joint only if more than one change; left as soon as possible
    JOINT_IMPLICIT = 1  # joint; left as soon as possible
    JOINT_EXPLICIT = 2  # joint; left by an explicit proposal


_CHANGE_NAMES: Final = ("ConfChangeAddNode", "ConfChangeRemoveNode", "ConfChangeUpdateNode", "ConfChangeAddLearnerNode")
_TRANSITION_NAMES: Final = (
    "ConfChangeTransitionAuto",
    "ConfChangeTransitionJointImplicit",
    "ConfChangeTransitionJointExplicit",
)


@dataclass(frozen=True, slots=True)
class ConfChange:
    """An atomic configuration change. `changes` are (type, member ID); if empty, it leaves the joint configuration.

    `context` is opaque application data.
    """

    changes: tuple[tuple[ChangeType, int], ...] = ()
    transition: Transition = Transition.AUTO
    context: bytes = b""

    @property
    def leaves_joint(self) -> bool:
        return self.transition is Transition.AUTO and not self.changes

    @property
    def enters_joint(self) -> bool:
        return self.transition is not Transition.AUTO or len(self.changes) > 1

    @property
    def auto_leave(self) -> bool:
        return self.transition is not Transition.JOINT_EXPLICIT

    def describe(self, *, single: bool) -> str:
        """Formats the change for logs. `single`: it is a single-change entry."""
        texts = [f"type:{_CHANGE_NAMES[type_]} node_id:{member}" for type_, member in self.changes]
        if not single:
            texts = [f"transition:{_TRANSITION_NAMES[self.transition]}"] + [f"changes:{{{text}}}" for text in texts]
        return " ".join(texts)


def encode_change(change: ConfChange) -> bytes:
    if change == ConfChange():
        return b""
    parts = [_CHANGE_HEAD.pack(FORMAT_VERSION, change.transition, len(change.changes))]
    parts += [_SINGLE.pack(type_, member) for type_, member in change.changes]
    parts.append(change.context)
    return b"".join(parts)


def decode_change(data: bytes) -> ConfChange:
    """The reverse of `encode_change`; ValueError when the data is not a change."""
    if not data:
        return ConfChange()
    if len(data) < _CHANGE_HEAD.size:
        raise ValueError(f"invalid membership change of {len(data)} bytes")
    version, transition, count = _CHANGE_HEAD.unpack_from(data)
    if version != FORMAT_VERSION:
        raise ValueError(f"a membership change in format {version}, this release supports {FORMAT_VERSION}")
    end = _CHANGE_HEAD.size + count * _SINGLE.size
    if len(data) < end:
        raise ValueError(f"{count} membership changes in {len(data)} bytes")
    singles = _SINGLE.iter_unpack(data[_CHANGE_HEAD.size : end])
    changes = tuple((ChangeType(type_), member) for type_, member in singles)
    return ConfChange(changes, Transition(transition), data[end:])


def encode_conf_state(state: ConfState) -> bytes:
    sets = (state.voters, state.voters_outgoing, state.learners, state.learners_next)
    ids = [member for members in sets for member in members]
    head = _STATE_HEAD.pack(FORMAT_VERSION, state.auto_leave, *map(len, sets))
    return head + struct.pack(f"<{len(ids)}Q", *ids)


def decode_conf_state(data: bytes) -> ConfState:
    """The reverse of `encode_conf_state`; ValueError when the data is not a configuration."""
    if len(data) < _STATE_HEAD.size:
        raise ValueError(f"invalid configuration of {len(data)} bytes")
    version, auto_leave, *counts = _STATE_HEAD.unpack_from(data)
    if version != FORMAT_VERSION:
        raise ValueError(f"a configuration in format {version}, this release supports {FORMAT_VERSION}")
    if len(data) != _STATE_HEAD.size + 8 * sum(counts):
        raise ValueError(f"invalid configuration of {sum(counts)} members in {len(data)} bytes")
    ids = struct.unpack_from(f"<{sum(counts)}Q", data, _STATE_HEAD.size)
    sets: list[tuple[int, ...]] = []
    begin = 0
    for count in counts:
        sets.append(ids[begin : begin + count])
        begin += count
    return ConfState(sets[0], sets[1], sets[2], sets[3], bool(auto_leave))
