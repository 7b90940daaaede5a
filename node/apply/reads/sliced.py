"""Schedules long reads in the apply process as generators whose slices take at most a few milliseconds."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.errors import NO_KEYSPACE, ApiError, Code
from kvorum.node.apply.host.host import Job
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.mvcc.errors import ReadFailed, describe
from kvorum.node.apply.mvcc.sliced_read import WHOLE_BYTES, SlicedRead
from kvorum.node.apply.mvcc.stream import RangeStream
from kvorum.node.apply.outbox import Outbox, Reader
from kvorum.node.apply.reads.txn import TxnRead
from kvorum.node.apply.timing import ApplyTimer, CompletedRead
from kvorum.node.links.requests import DEFERRABLE, DEFERRED, STREAM_CREDIT
from kvorum.node.links.stats import Histogram

Task = Iterator[bool]
"""Yields after each slice: True if it can continue immediately, False if it waits for a thread or its front."""

SLICE_ROWS: Final = 1000
"""A slice of long work: about a millisecond."""

SAMPLE_ROWS: Final = 100
"""The first slice, from which the size of a reply is estimated. It is wasted if the read is deferred."""

STREAM_WINDOW: Final = 2
"""Messages of a RangeStream that the front has not acknowledged."""

STREAM_VIEW_S: Final = 1.0
"""How long a RangeStream without credit keeps its view of the database; to open it again may take a scan."""

MAX_TASKS: Final = 64
MAX_WAITING: Final = 1000
"""Limits on concurrent long reads with a database view, and on those without one that wait for credit or a thread.
Further reads are queued."""


class ReadRequest(NamedTuple):
    """A read request and its arrival time."""

    reader: Reader
    sequence: int
    op: int
    body: bytes
    came_s: float
    asks: bytes
    """The caller (`pack_user`); set only while authentication is enabled."""
    flags: int
    keyspace: KeyspaceMachine


@dataclass(slots=True)
class _Flow:
    """A RangeStream in progress. While paused it has no task, so stalled clients cannot use up the tasks."""

    ask: ReadRequest
    stream: RangeStream | None = None
    credit: int = STREAM_WINDOW
    is_paused: bool = False
    is_cancelled: bool = False


class SlicedReads:
    """The scheduler of running and queued long reads. Replies go to the outbox."""

    def __init__(
        self,
        machine: StateMachine,
        outbox: Outbox,
        figures: ApplyMetrics,
        now: Callable[[], float],
        run_in_thread: Callable[[str, Callable[[], None]], Job],
        times: ApplyTimer,
        max_request_bytes: int,
        on_defragment: Callable[[bool], None],
    ) -> None:
        self._machine = machine
        self._outbox = outbox
        self._metrics = figures
        self._now = now
        self._run_in_thread = run_in_thread
        self._times = times
        self._max_request_bytes = max_request_bytes
        self._on_defragment = on_defragment
        self._tasks: deque[Task] = deque()
        self._queued: deque[Task] = deque()  # not started
        self._flows: dict[tuple[Reader, int], _Flow] = {}
        self._defragment_requests: list[tuple[Reader, int]] = []
        self._defragmenting = False

    @property
    def open_reads(self) -> int:
        """The number of running long reads."""
        return len(self._tasks)

    @property
    def long_reads(self) -> int:
        """The number of running and queued long reads."""
        return len(self._tasks) + len(self._queued)

    def run(self, until: float) -> bool:
        """Runs slices round-robin until the deadline; returns whether more are runnable."""
        tasks = self._tasks
        queued = self._queued
        waiting: list[Task] = []
        while self._now() < until:
            if queued and len(tasks) < MAX_TASKS and len(waiting) < MAX_WAITING:
                tasks.append(queued.popleft())
            if not tasks:
                break
            task = tasks.popleft()
            can_continue = next(task, None)
            if can_continue:
                tasks.append(task)
            elif can_continue is not None:
                waiting.append(task)
        more = bool(tasks or (queued and len(waiting) < MAX_WAITING))
        tasks.extend(waiting)
        return more

    def close(self) -> None:
        """Releases all database views. Pending reads get no response."""
        self._tasks.clear()
        self._queued.clear()
        self._flows.clear()

    def _txn(self, ask: ReadRequest) -> bytes | None:
        """The response to a read-only transaction, or None if it follows later."""
        store = ask.keyspace.store
        txn = TxnRead(store.keyspace, ask.body, store.header())
        while txn.rows <= SLICE_ROWS and txn.scanned_bytes <= WHOLE_BYTES:
            if (reply := txn.step(SLICE_ROWS)) is not None:
                return reply
        self._later(ask, lambda: TxnRead(store.keyspace, ask.body, store.header()))
        return None

    def _stream(self, ask: ReadRequest) -> None:
        flow = self._flows[ask.reader, ask.sequence] = _Flow(ask)
        self._queued.append(self._streamed(flow))

    def _credit_stream(self, ask: ReadRequest) -> None:
        sequence, goes_on = STREAM_CREDIT.unpack(ask.body)
        self._outbox.reply(ask.reader, ask.sequence, b"")  # the front paces its batches by their replies
        flow = self._flows.get((ask.reader, sequence))
        if flow is not None:
            flow.credit += 1
            flow.is_cancelled = not goes_on
            if flow.is_paused:
                flow.is_paused = False
                self._queued.append(self._streamed(flow))

    def _defragment(self, front: Reader, sequence: int) -> None:
        self._defragment_requests.append((front, sequence))
        if not self._defragmenting:
            self._defragmenting = True
            self._queued.append(self._defragmented())

    def _later(
        self, ask: ReadRequest, begin: Callable[[], bytes | SlicedRead], took_s: Histogram | None = None
    ) -> None:
        self._queued.append(self._stepped(ask, begin, took_s))

    def _stepped(self, ask: ReadRequest, begin: Callable[[], bytes | SlicedRead], histogram: Histogram | None) -> Task:
        front, sequence, op, body, came_s, _, flags, _ = ask
        while not self._outbox.open(front):
            yield False
        started = self._now()
        try:
            self._check_again(ask)
            reading = begin()
            if isinstance(reading, bytes):  # the range has shrunk meanwhile
                pieces = [reading]
            else:
                rows = SAMPLE_ROWS
                while (slice_ := reading.pieces(rows)) is None:
                    if flags & DEFERRABLE and reading.expected_bytes > WHOLE_BYTES:
                        self._outbox.fail(front, sequence, DEFERRED, "")
                        return
                    rows = SLICE_ROWS
                    yield True
                    _check_exists(ask)
                pieces = slice_
        except (ApiError, ReadFailed) as error:
            self._times.read_alone(came_s, started, CompletedRead(op, body, b"", error.status.message))
            self._outbox.fail(front, sequence, *error.status)
            return
        if histogram is not None:
            histogram.observe(self._now() - started)
        size_bytes = sum(map(len, pieces))
        if size_bytes <= WHOLE_BYTES or isinstance(front, bytes):
            reply = b"".join(pieces)
            self._times.read_alone(came_s, started, CompletedRead(op, body, reply))
            self._outbox.reply(front, sequence, reply)
        elif flags & DEFERRABLE:
            self._outbox.fail(front, sequence, DEFERRED, "")
        else:
            self._times.read_alone(came_s, started, CompletedRead(op, body, pieces[-1], size_bytes=size_bytes))
            del reading  # releases its database view
            yield from self._in_pieces(front, sequence, pieces, size_bytes)

    def _in_pieces(self, front: int, sequence: int, pieces: list[bytes], size_bytes: int) -> Task:
        """Sends a large reply in chunks, freeing each one once sent."""
        left = deque(filter(None, pieces))
        pieces.clear()
        at = 0
        while left:
            piece = left.popleft()
            if len(piece) > WHOLE_BYTES:
                half = len(piece) // 2
                left.extendleft((piece[half:], piece[:half]))
                continue
            while not self._outbox.takes_pieces(front):
                yield False
            self._outbox.piece(front, sequence, size_bytes, at, piece)
            at += len(piece)
            yield True

    def _check_again(self, ask: ReadRequest) -> None:
        """Authorizes a queued read again, because it will see the current data. Raises ApiError."""
        _check_exists(ask)
        if ask.asks:  # otherwise authentication was disabled when it arrived
            ask.keyspace.check_read(ask.op, ask.asks, ask.body)

    def _streamed(self, flow: _Flow) -> Task:
        """A RangeStream continues as its client reads."""
        front, sequence, _, body, _, _, flags, keyspace = flow.ask
        try:
            if flow.stream is None:
                self._check_again(flow.ask)
                flow.stream = keyspace.store.begin_range_stream(body, self._max_request_bytes)
            stream = flow.stream
            while not stream.done:
                if flow.is_cancelled:
                    self._outbox.fail(front, sequence, Code.CANCELLED, "")
                    break
                if flags & DEFERRABLE and not flow.credit:
                    release_at = self._now() + STREAM_VIEW_S
                    while not flow.credit and self._now() < release_at:
                        yield False
                    if flow.credit:
                        continue
                    stream.release()
                    flow.is_paused = True
                    return
                if not self._outbox.open(front):
                    stream.release()
                    yield False
                    continue
                _check_exists(flow.ask)
                message = stream.step(SLICE_ROWS)
                if message is None:
                    yield True
                elif stream.done:
                    self._outbox.reply(front, sequence, message)
                else:
                    flow.credit -= 1
                    self._outbox.part(front, sequence, message)
                    self._outbox.flush()
                    yield True
        except (ApiError, ReadFailed) as error:
            self._outbox.fail(front, sequence, *error.status)
        del self._flows[front, sequence]

    def _defragmented(self) -> Task:
        """Defragment: RocksDB rewrites its files in a thread while other requests continue (MA18).

        Requests that arrive meanwhile are served by the next run.
        """
        database = self._machine.store.database
        self._on_defragment(True)
        while self._defragment_requests:
            asks = self._defragment_requests
            self._defragment_requests = []
            failures: list[str] = []

            def work(failures: list[str] = failures) -> None:
                try:
                    database.flush()
                    database.defragment()
                except Exception as error:  # a database error, returned to the client
                    failures.append(describe(error))

            started = self._now()
            self._metrics.defrag_inflight = 1
            thread = self._run_in_thread("defragment", work)
            while thread.is_alive():
                yield False
            self._metrics.defrag_inflight = 0
            self._metrics.defrag_s.observe(self._now() - started)
            for front, sequence in asks:
                if failures:
                    self._outbox.fail(front, sequence, Code.UNKNOWN, failures[0])
                else:
                    self._outbox.reply(front, sequence, b"")
        self._defragmenting = False
        self._on_defragment(False)  # before the replies are flushed


def _check_exists(ask: ReadRequest) -> None:
    """The rows of a deleted keyspace disappear between slices."""
    if ask.keyspace.is_deleted:
        raise ApiError(NO_KEYSPACE)
