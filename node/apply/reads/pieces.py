"""Sends large responses to the fronts in pieces, as fast as their clients read them.

The front returns credit as its client reads. A response without credit has no task, so stalled clients cannot use up
the tasks. It is cancelled if it stays without credit while a compaction waits for its pin.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, TypeGuard

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.errors import Code, Status
from kvorum.node.apply.backlog import DeferredWork, Task
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.apply.mvcc.sliced_read import LARGE_REPLY_BYTES
from kvorum.node.apply.mvcc.spans import Pieces, Span, held_bytes
from kvorum.node.apply.outbox import Outbox
from kvorum.node.links.references import References
from kvorum.node.links.requests import CREDIT_BYTES, CREDIT_WINDOW, FIRST_READ_SEQUENCE

MIN_PIECE_BYTES: Final = 16 << 10

MAX_STALL_S: Final = 300.0
"""How long a response may be without credit, and how long it may delay a compaction."""

COMPACTION_STALL_S: Final = 10.0
"""How long it may be without credit while a compaction waits for it."""

_CHANGED: Final = Status(Code.UNAVAILABLE, "kvorum: the keyspace was replaced while its response was sent")


@dataclass(slots=True)
class _Response:
    keyspace: KeyspaceMachine
    source: Iterator[bytes | References]
    size_bytes: int
    held_bytes: int
    pinned_revision: int | None
    allowed_bytes: int
    sent_bytes: int = 0
    paused_at: float | None = None
    delays_since: float | None = None


def must_yield_to_compaction(paused_at: float | None, delays_since: float | None, now: float) -> bool:
    """Whether a response loses its pin. `paused_at`: since when it has had no credit, if it has none. `delays_since`:
    since when a compaction has waited for it, if one does."""
    if delays_since is None:
        return False
    return now - delays_since >= MAX_STALL_S or (paused_at is not None and now - paused_at >= COMPACTION_STALL_S)


class PieceSender:
    def __init__(self, outbox: Outbox, backlog: DeferredWork, now: Callable[[], float]) -> None:
        self._outbox = outbox
        self._backlog = backlog
        self._now = now
        self._responses: dict[tuple[int, int], _Response] = {}
        self.held_bytes = 0
        """The data of the responses that wait for their clients."""

    @property
    def free_bytes(self) -> int:
        """How much data a further response may hold."""
        return max(LARGE_REPLY_BYTES, shares.lists - self.held_bytes)

    def send(self, keyspace: KeyspaceMachine, front: int, sequence: int, pieces: Pieces) -> None:
        """Empties `pieces`. Data beyond `free_bytes` does not wait for the client, because only the front can make
        further reads wait for its memory."""
        size_bytes, held = sum(map(len, pieces)), held_bytes(pieces)
        pinned = min([piece.pin.revision for piece in pieces if type(piece) is Span], default=None)
        allowed_bytes = CREDIT_WINDOW * CREDIT_BYTES + (held if held > self.free_bytes else 0)
        self._responses[front, sequence] = _Response(
            keyspace, _in_even_pieces(deque(pieces)), size_bytes, held, pinned, allowed_bytes
        )
        self.held_bytes += held
        pieces.clear()
        self._schedule(front, sequence)

    def on_credit(self, front: int, sequence: int, credits: int) -> None:
        """Without credits, the response is cancelled."""
        if (response := self._responses.get((front, sequence))) is None:
            return
        if not credits:
            self._fail(front, sequence, Status(Code.CANCELLED, ""))
            return
        response.allowed_bytes += credits * CREDIT_BYTES
        if response.paused_at is not None:
            response.paused_at = None
            self._schedule(front, sequence)

    def expire(self, now: float) -> None:
        """Call it periodically."""
        for (front, sequence), response in list(self._responses.items()):
            stalled_s = 0.0 if response.paused_at is None else now - response.paused_at
            pinned = response.pinned_revision
            if pinned is not None and response.delays_since is None:
                response.delays_since = now if response.keyspace.store.compacted_revision > pinned else None
            if stalled_s >= MAX_STALL_S or must_yield_to_compaction(response.paused_at, response.delays_since, now):
                self._fail(front, sequence, errors.RESPONSE_NOT_READ)

    def close(self) -> None:
        self._responses.clear()

    def _schedule(self, front: int, sequence: int) -> None:
        response = self._responses[front, sequence]
        add = self._backlog.add_sender if response.pinned_revision is None else self._backlog.add_long
        add(response.keyspace, self._run(front, sequence))

    def _run(self, front: int, sequence: int) -> Task:
        while (response := self._responses.get((front, sequence))) is not None:
            if response.sent_bytes >= response.allowed_bytes:
                response.paused_at = self._now()
                return
            is_ready = self._outbox.has_piece_credit(front)
            if is_ready and (error := self._send_next(front, sequence, response)) is not None:
                self._fail(front, sequence, error)
            del response  # a cancellation must free its pin at once
            yield is_ready

    def _send_next(self, front: int, sequence: int, response: _Response) -> Status | None:
        if response.keyspace.is_deleted and response.pinned_revision is not None:
            return errors.NO_KEYSPACE
        try:
            piece = next(response.source, None)
        except ReadFailed as error:
            return error.status
        if piece is None:
            return _CHANGED
        if piece:
            self._outbox.send_piece(front, sequence, response.size_bytes, response.sent_bytes, piece)
            response.sent_bytes += len(piece)
            if response.sent_bytes == response.size_bytes:
                self._remove(front, sequence)
        return None

    def _fail(self, front: int, sequence: int, status: Status) -> None:
        self._remove(front, sequence)
        if sequence < FIRST_READ_SEQUENCE:
            status = errors.undelivered_response(status.message)
        self._outbox.fail(front, sequence, *status)

    def _remove(self, front: int, sequence: int) -> None:
        self.held_bytes -= self._responses.pop((front, sequence)).held_bytes


def _in_even_pieces(remaining: deque[bytes | Span | References]) -> Iterator[bytes | References]:
    """Joins small pieces, splits large ones, and reads the spans. It stops early if a span does not have its size."""
    while remaining:
        piece = remaining.popleft()
        if isinstance(piece, References):
            yield piece
        elif isinstance(piece, Span):
            missing_bytes, last = len(piece), b""
            for data in piece.read():
                missing_bytes -= len(data)
                if missing_bytes > 0:
                    yield data
                else:  # withheld until it is certain that nothing follows
                    last += data
                    if missing_bytes:
                        return
                    yield b""
            if missing_bytes:
                return
            remaining.appendleft(last)
        elif len(piece) < MIN_PIECE_BYTES and remaining and _is_small(following := remaining[0]):
            remaining[0] = piece + following
        elif len(piece) > LARGE_REPLY_BYTES:
            remaining.extendleft((piece[len(piece) // 2 :], piece[: len(piece) // 2]))
        elif piece:
            yield piece


def _is_small(piece: bytes | Span | References) -> TypeGuard[bytes]:
    return isinstance(piece, bytes) and len(piece) < MIN_PIECE_BYTES
