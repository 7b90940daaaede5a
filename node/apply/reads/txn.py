"""Executes read-only transactions in slices in the apply process, because their ranges can be large."""

from __future__ import annotations

from collections import deque

from kvorum.node.apply.mvcc.message import HeaderEncoder
from kvorum.node.apply.mvcc.ranges import RangeRead
from kvorum.node.apply.mvcc.sliced_read import SlicedRead
from kvorum.node.apply.mvcc.state import MvccState
from kvorum.node.apply.mvcc.txn import plan_txn
from kvorum.pb.rpc_pb2 import RangeRequest, TxnRequest
from kvorum.pb.varint import varint


class TxnRead(SlicedRead):
    """A read-only transaction in progress. `rows` estimates the work.

    All ranges share the view at creation. `header` is the TxnResponse header.
    """

    __slots__ = ("_done_bytes", "_parts", "_reads", "rows")

    def __init__(self, mvcc: MvccState, body: bytes, header: bytes) -> None:
        """Raises FutureRev and Compacted, of the first range that fails (T19)."""
        path = plan_txn(mvcc, TxnRequest.FromString(body))
        inner = HeaderEncoder.inner(mvcc.revision)
        self._parts = [header, b"\x10\x01" if path.succeeded else b""]
        self._reads: deque[RangeRead] = deque()
        for step in path.steps:
            assert isinstance(step, RangeRequest), "a transaction that writes was not logged"
            self._reads.append(RangeRead(mvcc, step, inner))
        self._done_bytes = 0
        self.rows = sum(read.rows for read in self._reads)

    @property
    def expected_bytes(self) -> int:
        return self._done_bytes + (self._reads[0].expected_bytes if self._reads else 0)

    @property
    def scanned_bytes(self) -> int:
        """As `expected_bytes`, with what the current range reads but does not return."""
        return self._done_bytes + (self._reads[0].scanned_bytes if self._reads else 0)

    def step_in_pieces(self, rows: int) -> list[bytes] | None:
        reads = self._reads
        if reads:
            response = reads[0].step_in_pieces(rows)
            if response is None:
                return None
            reads.popleft()
            size_bytes = sum(map(len, response))
            self._done_bytes += size_bytes
            size = varint(size_bytes)
            # responses (3): a ResponseOp with response_range (1)
            self._parts += (b"\x1a" + varint(1 + len(size) + size_bytes) + b"\n" + size, *response)
        return None if reads else self._parts
