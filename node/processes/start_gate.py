"""The start gate: neither raft nor apply writes to the data directory until both have found their part intact.

Apply reads the store read-only and sends its cursor. Raft replays the WAL, checks that it continues this store, and
acknowledges. A process that finds damage exits instead, and the supervisor kills the other one. Only the first call
in a process waits, so opening the WAL or the store can be retried.
"""

from __future__ import annotations

import os
import select
import struct
from collections.abc import Callable
from typing import Final

from kvorum.node.processes.child import ChildContext

_CURSOR: Final = struct.Struct("<QQ")


def confirm_store(child: ChildContext, index: int, term: int) -> bool:
    """Apply's side: waits until it may write. False if the supervisor requests a stop first."""
    if not child.start_gate:
        return True
    gate = child.start_gate.pop()
    os.write(gate, _CURSOR.pack(index, term))
    return _receive(child, gate) is not None


def await_store(child: ChildContext, check: Callable[[int, int], None]) -> bool:
    """Raft's side, likewise. `check(index, term)` raises if the WAL does not continue the store."""
    if not child.start_gate:
        return True
    gate = child.start_gate.pop()
    cursor = _receive(child, gate)
    if cursor is not None:
        check(*_CURSOR.unpack(cursor))
        os.write(gate, cursor)
    return cursor is not None


def _receive(child: ChildContext, gate: int) -> bytes | None:
    poll = select.poll()
    poll.register(gate, select.POLLIN)
    poll.register(child.lifeline, select.POLLIN)
    poll.poll()
    return None if child.lifeline.stop_requested() else os.read(gate, _CURSOR.size)
