"""The v2 key tree: a deterministic core whose writes join the database's pending batch.

Time comes only from requests. A request raises KeysError only before its first write.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.v2 import render, rows
from kvorum.node.apply.v2.children import ChildrenCache
from kvorum.node.apply.v2.rows import (
    DEADLINES,
    GARBAGE,
    NAME_AT,
    NODES,
    ROOT,
    Node,
    TreeState,
    children_prefix,
    unpack_node,
)
from kvorum.node.apply.v2.window import EventWindow
from kvorum.node.links import v2
from kvorum.node.links.v2 import DIR, OF_DIRECTORY, RECURSIVE, REFRESH, REMOVAL, Action, KeysError, Request

# These limits decide what a logged SWEEP does, so a change needs a capability.
SWEEP_COST: Final = 1 << 20
ROW_COST: Final = 2048
DIRECTORY_COST: Final = 8 * ROW_COST
EXPIRY_COST: Final = 4 * ROW_COST
"""A sweep takes about 2 ms. Each step is charged this much on top of the value that it reads."""

ACTION_NAMES: Final[dict[int, bytes]] = {
    Action.SET: b"set",
    Action.CREATE: b"create",
    Action.CREATE_IN_ORDER: b"create",
    Action.UPDATE: b"update",
    Action.COMPARE_AND_SWAP: b"compareAndSwap",
    Action.DELETE: b"delete",
    Action.COMPARE_AND_DELETE: b"compareAndDelete",
}

CACHED_NODES: Final = 10_000
CACHED_NODE_BYTES: Final = 1024
"""A lookup in RocksDB takes 3 us, for each name of a path."""
CACHED_DIRECTORIES: Final = 1000

_SET: Final = int(Action.SET)  # an enum member lookup costs as much as a call
_CREATE_IN_ORDER: Final = int(Action.CREATE_IN_ORDER)
_NEVER: Final = v2.MAX_DEADLINE_NS


class Tree:
    """The caller stores `state` after each change."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.state = TreeState.unpack(database.get(rows.STATE))
        self.window = EventWindow(database, self.state)
        self._cache: dict[bytes, Node] = {}  # by row
        self._prefixes: dict[bytes, bytes] = {}  # of the children's rows, by the path of a directory that exists
        self.children = ChildrenCache(self._load_existing)
        self.on_expiry: Callable[[bytes, bool, int], None] = lambda _path, _is_directory, _index: None
        self._read_bytes = 0
        self._no_deadline_before_ns = 0  # a scan from the table's start would pass all its tombstones

    def find(self, path: bytes) -> tuple[bytes, Node]:
        """A node and its row. Raises KeysError."""
        row, node, end = self._locate(path)
        if node is None:
            raise KeysError(v2.NOT_FOUND, path[:end])
        return row, node

    def row_of(self, path: bytes) -> bytes | None:
        try:
            return self.find(path)[0]
        except KeysError:
            return None

    def _locate(self, path: bytes) -> tuple[bytes, Node | None, int]:
        """The path's row, node and length, or the row and end of its first missing name. Raises KeysError."""
        parent_path, _, name = path.rpartition(b"/")
        if (prefix := self._prefixes.get(parent_path)) is not None and path:
            row = prefix + name
            return row, self._cache.get(row) or self._load(row), len(path)
        row, node, end = b"", ROOT, 0
        for name in path.split(b"/")[1:]:
            if not node.directory:
                raise KeysError(v2.NOT_A_DIRECTORY, path[:end])
            end += 1 + len(name)
            row = children_prefix(node.directory) + name
            found = self._cache.get(row) or self._load(row)
            if found is None:
                return row, None, end
            node = found
        if path and len(parent_path) <= CACHED_NODE_BYTES:
            if len(self._prefixes) >= CACHED_DIRECTORIES:
                self._prefixes.clear()
            self._prefixes[parent_path] = row[:NAME_AT]
        return row, node, end

    def _load(self, row: bytes) -> Node | None:
        data = self._database.get(row)
        if data is None:
            return None
        node = unpack_node(data)
        self._read_bytes += len(data)
        self._cache_node(row, node)
        return node

    def _load_existing(self, row: bytes) -> Node:
        if (node := self._cache.get(row) or self._load(row)) is None:
            raise self._database.missing_row_error(row)
        return node

    def has_nodes(self) -> bool:
        return next(self.nodes(), None) is not None

    def nodes(self) -> Iterator[Node]:
        """All nodes but the root. The iterator is invalid after a write."""
        directories = [ROOT.directory]
        while directories:
            for _, node in self.children.iterate(directories.pop(), self._database.scan):
                yield node
                if node.directory:
                    directories.append(node.directory)

    def _cache_node(self, row: bytes, node: Node) -> None:
        if len(row) + len(node.value) <= CACHED_NODE_BYTES:
            if len(self._cache) >= CACHED_NODES:
                self._cache.clear()
            self._cache[row] = node

    def take_read_bytes(self) -> int:
        """The size of the nodes read since the last call. A tiny request can read a large one."""
        size_bytes, self._read_bytes = self._read_bytes, 0
        return size_bytes

    # requests

    def may_grow(self, request: Request) -> bool:
        """Whether a request that sets a node could make the tree larger."""
        if request.action == _CREATE_IN_ORDER:
            return True
        try:
            row, old = self.find(request.path)
        except KeysError:
            return request.action in (Action.SET, Action.CREATE)
        new = old._replace(deadline_ns=request.deadline_ns, path_bytes=len(request.path), value=request.value)
        return request.action != Action.CREATE and rows.quota_bytes_of(row, new) > rows.quota_bytes_of(row, old)

    def write(self, request: Request) -> tuple[int, bytes]:
        """The HTTP status and body. Raises KeysError."""
        action = request.action
        if not request.path and action not in (Action.CREATE_IN_ORDER, Action.COMPARE_AND_DELETE):
            raise KeysError(v2.ROOT_IS_READ_ONLY, "/")
        if action <= _CREATE_IN_ORDER:
            return self._create(request)
        row, old = self.find(request.path)
        if action in (Action.COMPARE_AND_SWAP, Action.COMPARE_AND_DELETE):
            _check_compare(request, old)
        if action <= Action.COMPARE_AND_SWAP:
            return 200, self._update(request, row, old)
        if old.directory and not request.flags & RECURSIVE:
            if not request.flags & DIR:
                raise KeysError(v2.NOT_A_FILE, request.path)
            if next(self.children.iterate(old.directory, self._database.scan), None):
                raise KeysError(v2.NOT_EMPTY, request.path)
        return 200, self._remove(ACTION_NAMES[action], request.path, row, old, request.now_ns)

    def _create(self, request: Request) -> tuple[int, bytes]:
        action, path, flags, now_ns, deadline_ns, _, _, value = request
        index = self.state.index + 1
        if action == _CREATE_IN_ORDER:
            path += b"/%020d" % index
        row, old, end = self._locate(path)
        if old is not None and action == _SET and not (flags or deadline_ns or old.deadline_ns or old.directory):
            return 200, self._overwrite(path, row, old, value)
        is_refresh = action == _SET and bool(flags & REFRESH)
        if old is None:
            if is_refresh:
                raise KeysError(v2.NOT_FOUND, path[:end])
        elif action != _SET:
            raise KeysError(v2.EXISTS, path)
        elif old.directory:
            raise KeysError(v2.NOT_A_FILE, path)
        else:
            self._delete_rows(row, old)
            value = old.value if is_refresh else value
        for name in path[end:].split(b"/")[1:]:
            parent = Node(index, index, 0, self._new_directory(), 0, b"")
            self._put_rows(row, parent, b"")
            row = children_prefix(parent.directory) + name
        directory = self._new_directory() if flags & DIR else 0
        node = Node(index, index, deadline_ns, directory, len(path), b"" if directory else value)
        self._put_rows(row, node, path)
        json = _event_json(
            ACTION_NAMES[action], render.node_json(path, node, now_ns), old and render.node_json(path, old, now_ns)
        )
        self._advance_index(None if is_refresh else 0, path, json)
        return 201 if old is None else 200, json

    def _overwrite(self, path: bytes, row: bytes, old: Node, value: bytes) -> bytes:
        """The most common set: without a TTL before or after, only the key's own row changes."""
        state = self.state
        index = state.index + 1
        node = tuple.__new__(Node, (index, index, 0, 0, len(path), value))
        self._database.pending[row] = rows.pack_node(node)
        self._cache.pop(row, None)
        self._cache_node(row, node)
        state.size_bytes += len(value) - len(old.value)
        json = _event_json(b"set", render.node_json(path, node, 0), render.node_json(path, old, 0))
        self._advance_index(0, path, json)
        return json

    def _update(self, request: Request, row: bytes, old: Node) -> bytes:
        action, path, flags, now_ns, deadline_ns, _, _, value = request
        if old.directory and value:
            raise KeysError(v2.NOT_A_FILE, path)
        value = old.value if flags & REFRESH else value
        node = Node(old.created, self.state.index + 1, deadline_ns, old.directory, len(path), value)
        self._delete_rows(row, old)
        self._put_rows(row, node._replace(modified=old.modified) if old.directory else node, path)
        json = _event_json(
            ACTION_NAMES[action], render.node_json(path, node, now_ns), render.node_json(path, old, now_ns)
        )
        self._advance_index(None if flags & REFRESH else 0, path, json)
        return json

    def _remove(self, action: bytes, path: bytes, row: bytes, old: Node, now_ns: int) -> bytes:
        self._delete_node(row, old)
        json = _event_json(
            action, render.removed_node_json(path, old, self.state.index + 1), render.node_json(path, old, now_ns)
        )
        self._advance_index(REMOVAL | OF_DIRECTORY if old.directory else REMOVAL, path, json)
        return json

    def _advance_index(self, event_flags: int | None, path: bytes, json: bytes) -> None:
        self.state.index += 1
        if event_flags is not None:
            self.window.add(event_flags, path, json)

    # rows

    def _new_directory(self) -> int:
        self.state.last_directory += 1
        return self.state.last_directory

    def _put_rows(self, row: bytes, node: Node, path: bytes) -> None:
        self._database.pending[row] = rows.pack_node(node)
        self._cache_node(row, node)
        self.children.add(row)
        self.state.size_bytes += rows.quota_bytes_of(row, node)
        if node.deadline_ns:
            self._database.pending[rows.deadline_row(row, node)] = path
            self._no_deadline_before_ns = min(self._no_deadline_before_ns, node.deadline_ns)

    def _delete_rows(self, row: bytes, node: Node) -> None:
        self._database.pending[row] = None
        self._cache.pop(row, None)
        self.children.remove(row)
        self.state.size_bytes -= rows.quota_bytes_of(row, node)
        if node.deadline_ns:
            self._database.pending[rows.deadline_row(row, node)] = None

    def _delete_node(self, row: bytes, node: Node) -> None:
        """Deletes a node, and leaves its children to `sweep`."""
        self._delete_rows(row, node)
        if node.directory:
            self._prefixes.clear()
            self._database.pending[GARBAGE + self.state.garbage_tail.to_bytes(8)] = children_prefix(node.directory)
            self.state.garbage_tail += 1

    # sweeps

    def needs_sweep(self, now_ns: int) -> bool:
        if self.state.garbage_head < self.state.garbage_tail:
            return True
        if now_ns >= self._no_deadline_before_ns:
            first = next(self._deadlines(), None)
            self._no_deadline_before_ns = _NEVER if first is None else _deadline_of(first[0])
        return now_ns >= self._no_deadline_before_ns

    def sweep(self, now_ns: int) -> None:
        """Expires the nodes that are due, earliest first, and then deletes garbage, up to SWEEP_COST."""
        budget = self._expire(now_ns, SWEEP_COST)
        while budget > 0 and self.state.garbage_head < self.state.garbage_tail:
            budget = self._collect_garbage(budget - DIRECTORY_COST)

    def _deadlines(self) -> Iterator[tuple[bytes, bytes]]:
        return self._database.scan(DEADLINES + self._no_deadline_before_ns.to_bytes(8), rows.table_end(DEADLINES))

    def _expire(self, now_ns: int, budget: int) -> int:
        for deadline_row, path in self._deadlines():
            self._no_deadline_before_ns = _deadline_of(deadline_row)
            if budget <= 0 or now_ns < self._no_deadline_before_ns:
                return budget
            budget -= EXPIRY_COST
            row = NODES + deadline_row[NAME_AT:]
            if self.row_of(path) == row:
                node = self.find(path)[1]
                budget -= len(node.value)
                self._remove(b"expire", path, row, node, now_ns)
                self.state.counts["expireCount"] += 1
                self.on_expiry(path, bool(node.directory), self.state.index)
            else:  # it is below a removed directory
                self._database.pending[deadline_row] = None
        self._no_deadline_before_ns = _NEVER
        return budget

    def _collect_garbage(self, budget: int) -> int:
        queue_row = GARBAGE + self.state.garbage_head.to_bytes(8)
        start = self._database.get(queue_row)
        if start is None:
            raise self._database.missing_row_error(queue_row)
        for row, data in self._database.scan(start, children_prefix(int.from_bytes(start[len(NODES) : NAME_AT]) + 1)):
            if budget <= 0:
                self._database.pending[queue_row] = row
                return budget
            budget -= ROW_COST + len(data)
            self._delete_node(row, unpack_node(data))
        self._database.pending[queue_row] = None
        self.state.garbage_head += 1
        return budget


def _check_compare(request: Request, node: Node) -> None:
    if node.directory:
        raise KeysError(v2.NOT_A_FILE, request.path)
    failed = []
    if request.previous and request.previous != node.value:
        failed.append(b"[%b != %b]" % (request.previous, node.value))
    if request.number and request.number != node.modified:
        failed.append(b"[%d != %d]" % (request.number, node.modified))
    if failed:
        raise KeysError(v2.COMPARE_FAILED, b" ".join(failed))


def _event_json(action: bytes, node: bytes, previous: bytes | None) -> bytes:
    if previous is None:
        return b'{"action":"%b","node":%b}\n' % (action, node)
    return b'{"action":"%b","node":%b,"prevNode":%b}\n' % (action, node, previous)


def _deadline_of(row: bytes) -> int:
    return int.from_bytes(row[len(DEADLINES) : NAME_AT])
