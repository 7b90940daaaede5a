"""Sends responses in pieces, at the pace of their clients.

Nothing is produced before the client has read the previous pieces and the memory pool has capacity. Then a transfer
*pulls*: it reads its next references, or returns credit to apply for further pieces. A call that takes no pieces, such
as a gzip or v2 call, gets the joined response.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Final

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.base.timers import CallSoon
from kvorum.base.wire.admission.accounts import CALLS, RESPONSES, Charge
from kvorum.base.wire.admission.output import Output
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.server_connection import MAX_GZIP_BYTES
from kvorum.errors import CANCELLED_TEXT, Code, Status
from kvorum.node.front.dispatch.reads import Reads
from kvorum.node.front.dispatch.values import ValueReader
from kvorum.node.links.references import References, held_bytes_of
from kvorum.node.links.requests import CREDIT_BYTES, FIRST_READ_SEQUENCE

QUANTUM_BYTES: Final = 4 << 20
"""Each keyspace has one queue for transfers up to this size and one for larger ones, and all queues alternate. A queue
is in order of arrival, so that under overload some lists meet their deadline. After this much, a transfer goes last."""

TIME_SHARE: Final = 0.25
MAX_TURN_S: Final = 0.005
"""In each loop iteration, transfers read one piece, or for this share of the time that other work has taken."""

RETAIN_FILES_S: Final = 30.0
"""A transfer keeps its files open until it has made no progress for this long."""

_CANCELLED: Final = Status(Code.CANCELLED, CANCELLED_TEXT)
_CLOSED: Final = ServerCall()


class Transfers:
    """A front's transfers. `fail_pending` fails calls that still wait for apply."""

    def __init__(
        self,
        reads: Reads,
        values: ValueReader,
        output: Output,
        call_soon: CallSoon,
        fail_pending: Callable[[list[int], Status], None],
    ) -> None:
        self.reads, self.values, self.output = reads, values, output
        self.call_soon, self.fail_pending = call_soon, fail_pending
        self.by_sequence: dict[int, Transfer] = {}
        self.ranks = count()
        self._ready: dict[Hashable, list[tuple[int, Transfer]]] = {}
        self._is_scheduled = False

    def close(self, sequence: int) -> None:
        if sequence in self.by_sequence:
            self.by_sequence[sequence].close()

    def fail_all(self, status: Status) -> None:
        for transfer in list(self.by_sequence.values()):
            transfer.fail(status)

    def tick(self, timeout_s: float) -> None:
        cutoff = self.reads.now() - RETAIN_FILES_S
        active = [transfer.files for transfer in self.by_sequence.values() if transfer.progress_at > cutoff]
        self.values.files.tick(set[int]().union(*active), timeout_s)

    def add_ready(self, transfer: Transfer) -> None:
        heappush(self._ready.setdefault(transfer.queue_key, []), (transfer.rank, transfer))
        self._schedule()

    def _schedule(self) -> None:
        if self._ready and not self._is_scheduled:
            self._is_scheduled = True
            self.call_soon(partial(self._run, self.reads.now()))

    def _run(self, scheduled_at: float) -> None:
        now = self.reads.now
        deadline = now() + min(MAX_TURN_S, TIME_SHARE * (now() - scheduled_at))
        while self._ready:
            key = next(iter(self._ready))
            _, transfer = heappop(queue := self._ready.pop(key))
            if queue:
                self._ready[key] = queue
            transfer.read_next()
            if now() >= deadline:
                break
        self._is_scheduled = False
        self._schedule()


class Transfer:
    """One response of `size_bytes`. Pieces may be added before it starts. `address` is that of its keyspace."""

    def __init__(self, owner: Transfers, sequence: int, call: ServerCall, size_bytes: int, address: bytes) -> None:
        self._owner, self._sequence, self._call, self._address = owner, sequence, call, address
        self.size_bytes = size_bytes
        self.queue_key, self.rank = (address, size_bytes > QUANTUM_BYTES), next(owner.ranks)
        self.on_close: Callable[[], None] | None = None
        self.files: set[int] = set()
        self.progress_at = owner.reads.now()
        self._pieces: deque[memoryview | References] = deque()
        self._buffered: list[memoryview] | None = None
        # Not RESPONSES: that memory is expected to drain by itself, whereas this waits for further memory.
        self._charge = Charge(call.account, CALLS)
        self._pending_read: Charge | None = None
        self._sent_bytes = self._credited_bytes = 0
        self._is_waiting = True  # for `start`, the client, memory, its turn or a read
        self._has_started = self._is_abandoned = False
        owner.by_sequence[sequence] = self
        call.on_abandon(self._on_abandoned)

    @property
    def is_closed(self) -> bool:
        return self._call is _CLOSED

    @property
    def is_buffered(self) -> bool:
        return self._buffered is not None

    def begin(self) -> None:
        """Begins the response, which shows whether it `is_buffered`. Nothing is sent before `start`."""
        if not self._call.begin_reply(self.size_bytes):
            self._buffered = []
            if self.size_bytes > max(shares.whole_response, MAX_GZIP_BYTES):
                error = errors.response_too_large(shares.whole_response)
                is_read = self._sequence >= FIRST_READ_SEQUENCE
                self.fail(error if is_read else errors.undelivered_response(error.message))

    def start(self) -> None:
        self._has_started, self._is_waiting = True, False
        self._advance()

    def add(self, pieces: list[bytes | memoryview | References]) -> None:
        if self.is_closed:
            return
        self._pieces += [piece if isinstance(piece, References) else memoryview(piece) for piece in pieces]
        self._charge.resize(self._charge.size_bytes + sum(map(held_bytes_of, pieces)))
        if references := [piece for piece in pieces if isinstance(piece, References)]:
            if self._is_abandoned:
                self.fail(_CANCELLED)
                return
            files = set[int]().union(*(piece.files for piece in references))
            self.files |= files
            self._owner.values.files.open(references[0].directory, files)
        if self._has_started:
            self._advance()

    def fail(self, status: Status) -> None:
        if self.is_closed:
            return
        call, owner, sequence = self._call, self._owner, self._sequence
        self.close()
        if sequence in owner.reads.table:
            owner.reads.credit_stream(sequence, keep_going=False)
            owner.fail_pending([sequence], status)
        else:
            call.fail(*status)

    def close(self) -> None:
        del self._owner.by_sequence[self._sequence]
        self._call, self._buffered = _CLOSED, None  # the call's callbacks refer to this object
        if self._pending_read is not None and self._owner.values.files.cancel(self._pieces[0]):
            self._pending_read = None  # a read that has begun keeps its buffer, and so its charge, until it ends
        self._pieces.clear()
        self._charge.resize(0)
        if self.on_close is not None:
            self._owner.call_soon(self.on_close)
            self.on_close = None

    def _on_abandoned(self) -> None:
        """Apply responds to the cancellation, unless it has already sent its last piece."""
        if not self.is_closed:
            self._is_abandoned = True
            self._owner.reads.credit_stream(self._sequence, keep_going=False)
            if self.files:
                self._owner.call_soon(partial(self.fail, _CANCELLED))

    def _advance(self) -> None:
        """Sends the pieces that are in memory, and then waits until it may pull further ones."""
        pieces = self._pieces
        while pieces and isinstance(piece := pieces[0], memoryview):
            pieces.popleft()
            self._send(piece)
        if (pieces or self._owes_credit) and not (self._is_waiting or self.is_closed):
            self._is_waiting = True
            if self._buffered is None:
                self._call.when_writable(self._pull)
            else:
                self._pull()

    def _send(self, piece: memoryview) -> None:
        call, buffered, owner = self._call, self._buffered, self._owner
        if buffered is None and self._sent_bytes % QUANTUM_BYTES + len(piece) >= QUANTUM_BYTES:
            self.rank = next(owner.ranks)
        self._sent_bytes += len(piece)
        self.progress_at = owner.reads.now()
        if is_last := self._sent_bytes == self.size_bytes:
            self.close()
        if buffered is None:
            self._charge.resize(max(0, self._charge.size_bytes - len(piece)))
            call.reply_piece(piece, is_last)
            return
        buffered.append(piece)
        if is_last:
            call.reply(b"".join(buffered))
            owner.output.charge(call.account, self.size_bytes)

    @property
    def _owes_credit(self) -> bool:
        return self._sent_bytes - self._credited_bytes >= CREDIT_BYTES and self._sequence in self._owner.reads.table

    def _pull(self) -> None:
        if not self._owes_credit:
            self._owner.add_ready(self)
        elif self._buffered is None:
            self._owner.output.run(self._call.account, CREDIT_BYTES, self._return_credit)
        else:
            self._return_credit()

    def _return_credit(self) -> None:
        # A piece may be much larger than a credit. An unpaced response gets credit too, which apply ignores.
        credits = (self._sent_bytes - self._credited_bytes) // CREDIT_BYTES
        self._credited_bytes += credits * CREDIT_BYTES
        self._owner.reads.credit_stream(self._sequence, keep_going=True, credits=credits)
        self._is_waiting = False
        self._advance()

    def read_next(self) -> None:
        if self._pieces:
            self._owner.output.run(self._call.account, len(self._pieces[0]), self._read)
        else:
            self._is_waiting = False

    def _read(self) -> None:
        if self._pieces and isinstance(references := self._pieces[0], References):
            self._owner.values.read(self._address, references, self._on_read)
            if self._pieces and self._pieces[0] is references:
                # The pool's estimate for this piece ends with the next sweep, but a disk or apply can take longer.
                self._pending_read = Charge(self._call.account, RESPONSES, len(references))

    def _on_read(self, result: bytes | Status) -> None:
        was_pending, self._pending_read = self._pending_read is not None, None
        if isinstance(result, Status):
            self.fail(result)
        elif not self.is_closed:
            if was_pending:
                self._owner.output.charge(self._call.account, len(result))
            self._charge.resize(self._charge.size_bytes - held_bytes_of(self._pieces[0]) + len(result))
            self._pieces[0], self._is_waiting = memoryview(result), False
            self._advance()
