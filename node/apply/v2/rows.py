"""The rows of the v2 tree. All start with `V2`, and numbers are big-endian.

- `2m`: the tree's `TreeState`
- `2n` + the parent directory's ID + name: a `Node`
- `2e` + deadline + parent ID + name: the path of a node with a TTL
- `2g` + sequence: a removed directory's ID, and the name at which the deletion of its children continues
- `2h` + index modulo the window: an event (`EVENT`)
- `2u` + name, `2r` + name: a user or role as JSON; `2a`: present while authentication is enabled

Children belong to an ID instead of a path, so removing a directory is one write, however much it holds.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvorum.node.apply.mvcc.rows import V2
from kvorum.node.links.v2 import FIRST_INDEX

STATE: Final = V2 + b"m"
NODES: Final = V2 + b"n"
DEADLINES: Final = V2 + b"e"
GARBAGE: Final = V2 + b"g"
EVENTS: Final = V2 + b"h"
USERS: Final = V2 + b"u"
ROLES: Final = V2 + b"r"
AUTH_ENABLED: Final = V2 + b"a"

NAME_AT: Final = len(NODES) + 8

ROOT_ID: Final = 1

COUNTS: Final = (
    *(
        name + outcome
        for name in ("sets", "create", "update", "compareAndSwap", "delete", "compareAndDelete")
        for outcome in ("Success", "Fail")
    ),
    "expireCount",
)
"""The replicated counters of /v2/stats/store, in stored order."""

_NODE: Final = struct.Struct(">QQQQH")
_STATE: Final = struct.Struct(f">{6 + len(COUNTS)}Q")


class Node(NamedTuple):
    """A key, or a directory if it has a `directory` ID. `path_bytes` is the size of its deadline row's value."""

    created: int
    modified: int
    deadline_ns: int
    directory: int
    path_bytes: int
    value: bytes


ROOT: Final = Node(0, 0, 0, ROOT_ID, 0, b"")


def pack_node(node: Node) -> bytes:
    return _NODE.pack(*node[:5]) + node.value


def unpack_node(data: bytes) -> Node:
    return tuple.__new__(Node, (*_NODE.unpack_from(data), data[_NODE.size :]))  # skips the constructor's 0.3 us


def children_prefix(directory: int) -> bytes:
    return NODES + directory.to_bytes(8)


def deadline_row(row: bytes, node: Node) -> bytes:
    return DEADLINES + node.deadline_ns.to_bytes(8) + row[len(NODES) :]


def quota_bytes_of(row: bytes, node: Node) -> int:
    size_bytes = len(row) + _NODE.size + len(node.value)
    return size_bytes + len(row) + 8 + node.path_bytes if node.deadline_ns else size_bytes


def table_end(table: bytes) -> bytes:
    return table[:-1] + bytes((table[-1] + 1,))


@dataclass(slots=True)
class TreeState:
    """The tree's counters. Events before `window_floor` are gone; `garbage_head` to `garbage_tail` is a queue."""

    index: int = FIRST_INDEX - 1
    window_floor: int = 1
    last_directory: int = ROOT_ID
    garbage_head: int = 0
    garbage_tail: int = 0
    size_bytes: int = 0
    counts: dict[str, int] = field(default_factory=lambda: dict.fromkeys(COUNTS, 0))

    def pack(self) -> bytes:
        numbers = (self.index, self.window_floor, self.last_directory, self.garbage_head, self.garbage_tail)
        return _STATE.pack(*numbers, self.size_bytes, *self.counts.values())

    @classmethod
    def unpack(cls, data: bytes | None) -> TreeState:
        """The inverse of `pack`; an empty tree's for None. Raises struct.error."""
        if data is None:
            return cls()
        index, floor, last_directory, head, tail, size_bytes, *counts = _STATE.unpack(data)
        return cls(index, floor, last_directory, head, tail, size_bytes, dict(zip(COUNTS, counts, strict=True)))

    def raise_index(self, index: int) -> None:
        """Skips to this index. Watches from an earlier one fail, so their clients list again."""
        if index > self.index:
            self.index, self.window_floor = index, index + 1
