"""The consensus core: a deterministic state machine of one raft member, without I/O, clock or randomness of its own."""

from kvorum.node.raft.core.change import (
    ChangeType,
    ConfChange,
    Transition,
    decode_change,
    decode_conf_state,
    encode_change,
    encode_conf_state,
)
from kvorum.node.raft.core.confchange import ChangeRejected, Configuration
from kvorum.node.raft.core.config import RaftConfig, ReadOnly
from kvorum.node.raft.core.errors import NotFromStorage, PeerNotFound, ProposalDropped
from kvorum.node.raft.core.messages import (
    APPEND_THREAD,
    APPLY_THREAD,
    NO_LIMIT,
    NO_MEMBER,
    ConfState,
    Entry,
    EntryType,
    HardState,
    LogLevel,
    Message,
    MessageType,
    ReadState,
    Role,
    Snapshot,
    SoftState,
)
from kvorum.node.raft.core.node import RaftStatus, RawNode, Ready
from kvorum.node.raft.core.storage import MemoryStorage, Storage

__all__ = [
    "APPEND_THREAD",
    "APPLY_THREAD",
    "NO_LIMIT",
    "NO_MEMBER",
    "ChangeRejected",
    "ChangeType",
    "ConfChange",
    "ConfState",
    "Configuration",
    "Entry",
    "EntryType",
    "HardState",
    "LogLevel",
    "MemoryStorage",
    "Message",
    "MessageType",
    "NotFromStorage",
    "PeerNotFound",
    "ProposalDropped",
    "RaftConfig",
    "RaftStatus",
    "RawNode",
    "ReadOnly",
    "ReadState",
    "Ready",
    "Role",
    "Snapshot",
    "SoftState",
    "Storage",
    "Transition",
    "decode_change",
    "decode_conf_state",
    "encode_change",
    "encode_conf_state",
]
