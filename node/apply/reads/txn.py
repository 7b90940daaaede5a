"""Executes read-only transactions in slices in the apply process, because their compares and ranges can be large."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.errors import ApiError, Status
from kvorum.node.apply.mvcc.compares import open_compares, scans_hold
from kvorum.node.apply.mvcc.message import HeaderEncoder
from kvorum.node.apply.mvcc.ranges import ALL_ROWS, RangeRead
from kvorum.node.apply.mvcc.sliced_read import SlicedRead
from kvorum.node.apply.mvcc.spans import held_bytes
from kvorum.node.apply.mvcc.state import MvccState
from kvorum.node.apply.mvcc.steps import Steps, Work, advance
from kvorum.node.apply.mvcc.txn import check_txn_revision, response_op
from kvorum.pb.rpc_pb2 import RequestOp, TxnRequest

MAX_TRIED_SCANS: Final = 32

MAX_PAST_OPENS: Final = 2
"""Of a branch's ranges at past revisions, this many are opened with the transaction. Each may take a slice."""


def has_many_scans(body: bytes) -> bool:
    """Whether a transaction has so many range compares that it must not be tried at once. Opening them takes
    milliseconds, and a try that is then deferred opens them again in the same step."""
    compares = TxnRequest.FromString(body).compare
    return len(compares) > MAX_TRIED_SCANS and sum(bool(item.range_end) for item in compares) > MAX_TRIED_SCANS


class TxnRead(SlicedRead):
    """A read-only transaction in progress. `rows` estimates the work.

    All compares and ranges share the view at creation. `header` is the TxnResponse header.
    """

    __slots__ = ("_branches", "_compares", "_done_bytes", "_free_bytes", "_parts", "_reads", "rows")

    def __init__(self, mvcc: MvccState, body: bytes, header: bytes) -> None:
        """Raises FutureRev and Compacted, of the first range that fails (T19). After long compares, a slice does."""
        request = TxnRequest.FromString(body)
        self._parts = [header]
        self._done_bytes = 0
        self._free_bytes: int | None = None
        self._reads: deque[RangeRead] = deque()
        scans = open_compares(mvcc, request.compare)
        self._compares: Steps[bool] | None = scans_hold(scans, Work()) if scans else None
        succeeded = self._step_compares() if scans else scans is not None
        branches = {True: request.success, False: request.failure}
        self._branches = {
            taken: _open_ranges(mvcc, operations)
            for taken, operations in branches.items()
            if succeeded in (taken, None)
        }
        if succeeded is not None:
            self._take_branch(succeeded)
        self.rows = ALL_ROWS if succeeded is None else sum(read.rows * read.row_work for read in self._reads)

    def _step_compares(self) -> bool | None:
        assert self._compares is not None
        if (succeeded := advance(self._compares)) is not None:
            self._compares = None
        return succeeded

    def _take_branch(self, succeeded: bool) -> None:
        reads = self._branches[succeeded]
        self._branches = {}
        if isinstance(reads, Status):
            raise ApiError(reads)
        self._reads = reads
        self._parts.append(b"\x10\x01" if succeeded else b"")

    @property
    def expected_bytes(self) -> int:
        return self._done_bytes + (self._reads[0].expected_bytes if self._reads else 0)

    @property
    def scanned_bytes(self) -> int:
        """As `expected_bytes`, with what the current range reads but does not return."""
        return self._done_bytes + (self._reads[0].scanned_bytes if self._reads else 0)

    @property
    def whole_bytes(self) -> int:
        return max(0, -(self._free_bytes or 0)) + (self._reads[0].whole_bytes if self._reads else 0)

    def hold_at_most(self, size_bytes: int) -> None:
        self._free_bytes = size_bytes
        for reads in (self._reads, *self._branches.values()):
            for read in () if isinstance(reads, Status) else reads:
                read.hold_at_most(size_bytes)

    def step_in_pieces(self, rows: int) -> list[bytes] | None:
        if self._compares is not None:
            if (succeeded := self._step_compares()) is not None:
                self._take_branch(succeeded)
            return None
        reads = self._reads
        if reads:
            response = reads[0].step_in_pieces(rows)
            if response is None:
                return None
            reads.popleft()
            if self._free_bytes is not None:
                self._free_bytes -= held_bytes(response)
                if -self._free_bytes > shares.whole_response:
                    raise ApiError(errors.response_too_large(shares.whole_response))
                if reads:
                    reads[0].hold_at_most(max(0, self._free_bytes))
            size_bytes = sum(map(len, response))
            self._done_bytes += size_bytes
            self._parts += response_op(b"\n", response)
        return None if reads else self._parts


def _open_ranges(mvcc: MvccState, operations: Iterable[RequestOp]) -> deque[RangeRead] | Status:
    inner = HeaderEncoder.inner(mvcc.revision)
    reads: deque[RangeRead] = deque()
    past_reads = 0
    for operation in operations:
        if (kind := operation.WhichOneof("request")) is None:
            return errors.KEY_NOT_FOUND
        assert kind == "request_range", "a transaction that writes was not logged"
        try:
            check_txn_revision(mvcc, operation.request_range.revision)
            reads.append(RangeRead(mvcc, operation.request_range, inner, opens_later=past_reads >= MAX_PAST_OPENS))
            past_reads += 0 < operation.request_range.revision < mvcc.revision
        except ApiError as error:
            return error.status
    return reads
