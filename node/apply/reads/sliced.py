"""Schedules long reads in the apply process as generators whose slices take at most a few milliseconds."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.base.runtime.memory import shares
from kvorum.errors import (
    NO_KEYSPACE,
    REQUEST_TOO_MANY_REQUESTS,
    RESPONSE_NOT_READ,
    ApiError,
    Code,
    response_too_large,
    undelivered_response,
)
from kvorum.node.apply.backlog import DeferredWork, Task
from kvorum.node.apply.host.host import Job
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.state_machine import DELETED_WHILE_PARKED, StateMachine
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.mvcc.errors import ReadFailed, describe_store_error
from kvorum.node.apply.mvcc.sliced_read import LARGE_REPLY_BYTES, SlicedRead
from kvorum.node.apply.mvcc.spans import Span, held_bytes, is_small
from kvorum.node.apply.mvcc.steps import advance
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.apply.mvcc.stream import RangeStream
from kvorum.node.apply.mvcc.txn import UnfinishedResponse
from kvorum.node.apply.outbox import Outbox, Requester
from kvorum.node.apply.reads.pieces import PieceSender, must_yield_to_compaction
from kvorum.node.apply.reads.shared_lists import (
    MAX_FRONT_COPY_BYTES,
    EventsKey,
    ListKey,
    SharedList,
    SharedLists,
    body_pieces,
)
from kvorum.node.apply.reads.txn import TxnRead, has_many_scans
from kvorum.node.apply.timing import ApplyTimer, CompletedRead
from kvorum.node.links.frames import Process
from kvorum.node.links.references import References, pack_pieces
from kvorum.node.links.requests import BY_REFERENCE, CREDIT_WINDOW, DEFERRABLE, DEFERRED, STREAM_CREDIT, Op
from kvorum.node.links.stats import Histogram

SLICE_ROWS: Final = 1000
"""A slice of long work: about a millisecond."""

SAMPLE_ROWS: Final = 100
"""The first slice, from which the size of a reply is estimated. It is wasted if the read is deferred."""

STREAM_VIEW_S: Final = 1.0
"""How long a RangeStream without credit keeps its view of the database; to open it again may take a scan."""

MAX_UNSCHEDULED: Final = 4
"""With more tasks in a keyspace, a large read by reference is deferred like any other."""

SHORT_REPLY_BYTES: Final = 256 << 10
"""A read with a smaller reply may use memory that is denied to the larger ones."""

SORT_STALL_S: Final = 30.0
"""A sorted RangeStream that is without credit for this long fails if another one needs its memory."""

MAX_READS: Final = 200_000
"""Waiting reads of one keyspace. Fronts admit fewer; this limits those that other members forward."""


class ReadRequest(NamedTuple):
    requester: Requester
    sequence: int
    op: int
    body: bytes
    arrived_at: float
    caller: bytes
    """The caller (`pack_user`); set only while authentication is enabled."""
    flags: int
    keyspace: KeyspaceMachine
    is_current: bool
    """Whether the store has every write that was acknowledged before the read arrived."""


@dataclass(slots=True)
class _StreamState:
    """A RangeStream in progress. While paused it has no task, so stalled clients cannot use up the tasks."""

    request: ReadRequest
    stream: RangeStream | None = None
    credit: int = CREDIT_WINDOW
    paused_at: float | None = None
    delays_since: float | None = None
    is_cancelled: bool = False


class _Deferred(Exception):
    """The read has to wait in the front. The text is the body of a DEFERRED reply."""


def _merge_roles(keyspace: KeyspaceMachine, caller: bytes) -> Generator[bool]:
    while not keyspace.is_deleted and not keyspace.users.advance_merge(caller):
        yield True


class SlicedReads:
    def __init__(
        self,
        machine: StateMachine,
        outbox: Outbox,
        metrics: ApplyMetrics,
        now: Callable[[], float],
        run_in_thread: Callable[[str, Callable[[], None]], Job],
        timer: ApplyTimer,
        max_request_bytes: int,
        on_defragment: Callable[[bool], None],
        must_delay_defragment: Callable[[], bool],
    ) -> None:
        self._machine = machine
        self._outbox = outbox
        self._metrics = metrics
        self._now = now
        self._run_in_thread = run_in_thread
        self._timer = timer
        self._max_request_bytes = max_request_bytes
        self._on_defragment = on_defragment
        self._must_delay_defragment = must_delay_defragment
        self.lists = SharedLists(outbox)
        self.backlog = DeferredWork(machine, now)
        self.sender = PieceSender(outbox, self.backlog, now)
        self._cancellable: dict[tuple[Requester, int], Generator[bool]] = {}
        self._streams: dict[tuple[Requester, int], _StreamState] = {}
        self._chunk_bytes = self._sorted_bytes = 0
        """The sums of these sizes over all streams."""
        self._unfinished: dict[KeyspaceMachine, deque[tuple[int, int, UnfinishedResponse]]] = {}
        self._defragment_requests: list[tuple[Requester, int]] = []
        self._defragmenting = False
        self._whole_read: SlicedRead | None = None
        """The only read that may hold much of the `whole_response` share. Others wait before they do."""
        self._building = Counter[KeyspaceMachine]()
        """The expected size of the replies that each keyspace's deferrable reads are building."""

    def close(self) -> None:
        """Releases all database views. Pending reads get no response."""
        self.backlog.close()
        self.sender.close()
        self._cancellable.clear()
        self._streams.clear()

    def expire_pins(self, now: float) -> None:
        """Lets compactions pass the responses and streams that have stalled. Call it periodically."""
        self.sender.expire(now)
        for state in self._streams.values():
            if state.stream is None or not state.stream.delays_compaction:
                continue
            state.delays_since = state.delays_since or now
            if must_yield_to_compaction(state.paused_at, state.delays_since, now):
                state.stream.unpin()

    def send_long_reply(self, keyspace: KeyspaceMachine, front: int, sequence: int, pieces: list[bytes]) -> None:
        """Sends a response that is large, or that still has to read a transaction's ranges."""
        if not isinstance(pieces, UnfinishedResponse):
            self.sender.send(keyspace, front, sequence, pieces)
            return
        if keyspace not in self._unfinished:
            self._unfinished[keyspace] = deque()
            self.backlog.add_long(keyspace, self._finish_responses(keyspace))
        self._unfinished[keyspace].append((front, sequence, pieces))

    def _finish_responses(self, keyspace: KeyspaceMachine) -> Task:
        """One response at a time, because a write cannot wait for the front's memory budget as a read does."""
        unfinished = self._unfinished[keyspace]
        while unfinished:
            front, sequence, response = unfinished.popleft()
            steps, pieces = response.finish(), None
            try:
                while not keyspace.is_deleted and (pieces := advance(steps)) is None:
                    yield True
            except ReadFailed as error:
                self._outbox.fail(front, sequence, *error.status)
                continue
            except ApiError as error:
                self._outbox.fail(front, sequence, *undelivered_response(error.status.message))
                continue
            if pieces is None:
                self._outbox.fail(front, sequence, *DELETED_WHILE_PARKED)
            elif not is_small(pieces):
                yield True  # the last step has joined all pieces, and the next measures them
                self.send_long_reply(keyspace, front, sequence, pieces)
            else:
                self._outbox.reply(front, sequence, b"".join(pieces))
            yield True
        del self._unfinished[keyspace]

    def _wait(self, keyspace: KeyspaceMachine, front: Requester, sequence: int, serve: Callable[[], object]) -> None:
        """Calls `serve` in the keyspace's turn, after its parked requests."""

        def task() -> Generator[bool]:
            while not self._outbox.has_credit(front):
                yield False
            self._cancellable.pop((front, sequence), None)
            serve()

        if self.backlog.count(keyspace) < MAX_READS:
            self.backlog.add_waiting(keyspace, self._accept(front, sequence, task()))
        else:
            self._outbox.fail(front, sequence, *REQUEST_TOO_MANY_REQUESTS)

    def _wait_for_merge(
        self,
        keyspace: KeyspaceMachine,
        caller: bytes,
        front: Requester,
        sequence: int,
        serve: Callable[[], object],
        *,
        passes_writes: bool,
    ) -> None:
        """Calls `serve` once the caller's roles are merged, which takes steps if they have many permissions.

        With `passes_writes`, as for a keep-alive, that can be while a write is partly applied.
        """

        def task() -> Generator[bool]:
            yield from _merge_roles(keyspace, caller)
            while not self._outbox.has_credit(front):
                yield False
            self._cancellable.pop((front, sequence), None)
            serve()

        if self.backlog.count(keyspace) < MAX_READS:
            add = self.backlog.add_sender if passes_writes else self.backlog.add_long
            add(keyspace, self._accept(front, sequence, task()))
        else:
            self._outbox.fail(front, sequence, *REQUEST_TOO_MANY_REQUESTS)

    def _accept(self, front: Requester, sequence: int, task: Generator[bool]) -> Task:
        """Notifies the front that the response takes longer. It then cancels the read if the client leaves."""
        if isinstance(front, int) and front >= Process.FRONT:
            self._cancellable[front, sequence] = task
            self._outbox.partial_reply(front, sequence, b"")
        return task

    def _read_txn(self, request: ReadRequest) -> bytes | None:
        """The response to a read-only transaction, or None if it follows later."""
        self._metrics.read_txns += 1
        store = request.keyspace.store
        if response := store.read_plain_txn(request.body):
            return response
        if not has_many_scans(request.body):
            txn = TxnRead(store.mvcc, request.body, store.header())
            while txn.rows <= SLICE_ROWS and txn.scanned_bytes <= LARGE_REPLY_BYTES:
                if (reply := txn.step(SLICE_ROWS)) is not None:
                    return reply
        self._queue_long_read(request, lambda: TxnRead(store.mvcc, request.body, store.header()))
        return None

    def _start_stream(self, request: ReadRequest) -> None:
        state = self._streams[request.requester, request.sequence] = _StreamState(request)
        self.backlog.add_long(state.request.keyspace, self._stream_task(state))

    def _credit_stream(self, request: ReadRequest) -> None:
        sequence, credits = STREAM_CREDIT.unpack(request.body)
        keep_going = credits > 0
        assert isinstance(request.requester, int), "credit is not forwarded"
        self.sender.on_credit(request.requester, sequence, credits)
        self._outbox.reply(request.requester, request.sequence, b"")  # the front paces its batches by their replies
        if not keep_going and (task := self._cancellable.pop((request.requester, sequence), None)) is not None:
            task.close()
            self._outbox.fail(request.requester, sequence, Code.CANCELLED, "")
        state = self._streams.get((request.requester, sequence))
        if state is not None:
            state.credit += 1
            state.is_cancelled = not keep_going
            if state.paused_at is not None:
                state.paused_at = None
                self.backlog.add_long(state.request.keyspace, self._stream_task(state))

    def _request_defragment(self, request: ReadRequest) -> None:
        self._defragment_requests.append((request.requester, request.sequence))
        if not self._defragmenting:
            self._defragmenting = True
            self.backlog.add_sender(self._machine.default, self._defragment_task())

    def _queue_long_read(
        self, request: ReadRequest, begin: Callable[[], bytes | SlicedRead], took_s: Histogram | None = None
    ) -> None:
        task = self._read_task(request, begin, took_s, request.keyspace.store.revision)
        self.backlog.add_long(request.keyspace, self._accept(request.requester, request.sequence, task))

    def _read_task(
        self, request: ReadRequest, begin: Callable[[], bytes | SlicedRead], histogram: Histogram | None, revision: int
    ) -> Generator[bool]:
        """`revision` was the store's when the read was queued, so a shared list that is as recent is linearizable."""
        front, sequence, op, body, arrived_at, _, _, keyspace, _ = request
        shared_as = body if op == Op.RANGE else EventsKey(body) if op == Op.REVISION_EVENTS else None
        key = None if shared_as is None else (keyspace.store, shared_as)
        while (must_wait := not self._outbox.has_credit(front)) or self.lists.is_awaited(key, revision):
            yield not must_wait
        started = self._now()
        try:
            yield from self._reauthorize(request)
            shared = None if shared_as is None else self.lists.find(keyspace, shared_as, revision, started)
            if shared is None or shared.size_bytes > max(MAX_FRONT_COPY_BYTES, self.sender.free_bytes):
                pieces = yield from self._encode(request, begin, key)
            elif shared.size_bytes <= MAX_FRONT_COPY_BYTES:
                self._reply_shared(request, shared)
                return
            else:
                pieces = [keyspace.store.header(shared.revision), *body_pieces(shared)]
        except _Deferred as deferred:
            self._outbox.fail(front, sequence, DEFERRED, str(deferred))
            return
        except (ApiError, ReadFailed) as error:
            self._timer.observe_sliced_read(arrived_at, started, CompletedRead(op, body, b"", error.status.message))
            self._outbox.fail(front, sequence, *error.status)
            return
        finally:
            self._cancellable.pop((front, sequence), None)
        if histogram is not None:
            histogram.observe(self._now() - started)
        self._send_reply(request, pieces, started)

    def _send_reply(self, request: ReadRequest, pieces: list[bytes], started: float) -> None:
        """Sends a reply by reference, in one frame or in pieces, or defers it, depending on its size."""
        front, sequence, op, body, arrived_at, _, flags, keyspace, _ = request
        size_bytes = sum(map(len, pieces))
        if References in map(type, pieces) and held_bytes(pieces) <= LARGE_REPLY_BYTES:
            completed = CompletedRead(op, body, pieces[-1], size_bytes=size_bytes)
            self._timer.observe_sliced_read(arrived_at, started, completed)
            self._outbox.reply(front, sequence, pack_pieces(filter(None, pieces)), BY_REFERENCE)
        elif (size_bytes <= LARGE_REPLY_BYTES and is_small(pieces)) or isinstance(front, bytes):
            reply = b"".join(pieces)
            self._timer.observe_sliced_read(arrived_at, started, CompletedRead(op, body, reply))
            self._outbox.reply(front, sequence, reply)
        elif flags & DEFERRABLE and size_bytes > LARGE_REPLY_BYTES:
            self._outbox.fail(front, sequence, DEFERRED, "")
        else:
            assert isinstance(front, int)
            last_piece = pieces[-1] if isinstance(pieces[-1], bytes) else b""
            self._timer.observe_sliced_read(
                arrived_at, started, CompletedRead(op, body, last_piece, size_bytes=size_bytes)
            )
            self.send_long_reply(keyspace, front, sequence, pieces)

    def _encode(
        self, request: ReadRequest, begin: Callable[[], bytes | SlicedRead], key: tuple[Store, ListKey] | None
    ) -> Generator[bool, None, list[bytes]]:
        """Returns the reply's pieces, or raises _Deferred. `key` is that of a range."""
        keyspace, revision, reserved_bytes = request.keyspace, request.keyspace.store.revision, 0
        read = begin()
        if isinstance(read, bytes):  # the range has shrunk meanwhile
            return [read]
        if request.flags & DEFERRABLE and (read.is_known_large or self._is_crowding(request, read)):
            raise _Deferred
        read.hold_at_most(self.sender.free_bytes)
        if key is not None:
            self.lists.encoding.add(key)
        try:
            rows = SAMPLE_ROWS
            while (pieces := read.step_in_pieces(rows)) is None:
                if request.flags & DEFERRABLE:
                    if (expected_bytes := read.expected_bytes) > LARGE_REPLY_BYTES or self._is_crowding(request, read):
                        raise _Deferred
                    # An estimate varies a little with each slice, which must not discard a read that is half done.
                    if expected_bytes > 1.25 * reserved_bytes:
                        reserved_bytes = self._reserve(keyspace, reserved_bytes, expected_bytes)
                rows = SLICE_ROWS
                yield True
                while read.whole_bytes > shares.whole_response // 8 and self._whole_read is not read:
                    self._whole_read = self._whole_read or read
                    yield self._whole_read is read
                _check_exists(request)
        finally:
            self._whole_read = None if self._whole_read is read else self._whole_read
            self.lists.encoding.discard(key)
            if reserved_bytes:
                self._building -= Counter({keyspace: reserved_bytes})
        # A list by reference is only counted there, so the span that pins its revision does no harm.
        if key is not None and (References in map(type, pieces) or Span not in map(type, pieces)):
            self.lists.add(keyspace, key[1], pieces, revision, self._now())
        return pieces

    def _reserve(self, keyspace: KeyspaceMachine, reserved_bytes: int, size_bytes: int) -> int:
        """Increases a read's reservation to `size_bytes` and returns that, or raises _Deferred.

        Reads get their slices in rotation, so hundreds of unfinished replies could be in memory at once. Half of the
        capacity is only for short replies and for a keyspace's first, so that one burst does not defer all others.
        """
        has_priority = size_bytes <= SHORT_REPLY_BYTES or self._building[keyspace] == reserved_bytes
        if self._building.total() - reserved_bytes + size_bytes > shares.lists * (4 if has_priority else 2):
            raise _Deferred(size_bytes)
        self._building[keyspace] += size_bytes - reserved_bytes
        return size_bytes

    def _is_crowding(self, request: ReadRequest, read: SlicedRead) -> bool:
        """A large reply by reference takes little memory. But many of them would delay the short lists behind them,
        whereas the front admits them in turn."""
        return read.referred_bytes > LARGE_REPLY_BYTES and self.backlog.count(request.keyspace) > MAX_UNSCHEDULED

    def _reply_shared(self, request: ReadRequest, shared: SharedList) -> None:
        front, sequence, op, body, arrived_at, _, _, keyspace, _ = request
        assert isinstance(front, int), "ranges are not forwarded"
        self.lists.reply(shared, front, sequence, keyspace.store.header(shared.revision))
        completed = CompletedRead(op, body, shared.pieces[-1], size_bytes=shared.size_bytes)
        self._timer.observe_sliced_read(arrived_at, self._now(), completed)

    def _reauthorize(self, request: ReadRequest) -> Generator[bool]:
        """Authorizes a queued read again, because it will see the current data. Raises ApiError."""
        yield from _merge_roles(request.keyspace, request.caller)
        _check_exists(request)
        if request.caller:  # otherwise authentication was disabled when it arrived
            request.keyspace.check_read(request.op, request.caller, request.body)

    def _stream_task(self, state: _StreamState) -> Task:
        front, sequence, _, body, _, _, flags, keyspace, _ = state.request
        try:
            if state.stream is None:
                yield from self._reauthorize(state.request)
                state.stream = keyspace.store.begin_range_stream(body, self._max_request_bytes)
            stream = state.stream
            while not stream.done:
                if state.is_cancelled:
                    self._outbox.fail(front, sequence, Code.CANCELLED, "")
                    break
                if flags & DEFERRABLE and not state.credit:
                    release_at = self._now() + STREAM_VIEW_S
                    while not state.credit and self._now() < release_at:
                        yield False
                    if state.credit:
                        continue
                    stream.release()
                    state.paused_at = self._now()
                    return
                if not self._outbox.has_credit(front):
                    stream.release()
                    yield False
                    continue
                _check_exists(state.request)
                message = self._step_stream(stream)
                if message is None:
                    yield True
                elif stream.done:
                    self._outbox.reply(front, sequence, message)
                else:
                    state.credit -= 1
                    self._outbox.partial_reply(front, sequence, message)
                    self._outbox.flush()
                    del message  # Otherwise each waiting stream would retain its last one.
                    yield True
        except (ApiError, ReadFailed) as error:
            self._outbox.fail(front, sequence, *error.status)
        self._remove_stream(front, sequence)

    def _remove_stream(self, front: Requester, sequence: int) -> None:
        if (stream := self._streams.pop((front, sequence)).stream) is not None:
            self._chunk_bytes -= stream.chunk_bytes
            self._sorted_bytes -= stream.sorted_bytes

    def _step_stream(self, stream: RangeStream) -> bytes | None:
        """Runs one slice. While the unfinished messages of all streams are too large, each slice completes one, so
        that no stream has to wait for memory. Raises ApiError and ReadFailed."""
        others_bytes, sorted_bytes = self._chunk_bytes - stream.chunk_bytes, stream.sorted_bytes
        # A message is copied several times on its way to the front.
        max_bytes = shares.whole_response // 4 if stream.is_one_message else shares.lists
        try:
            message = stream.step(SLICE_ROWS)
            if message is None and others_bytes + stream.chunk_bytes > max_bytes:
                message = stream.cut_message()
        finally:
            self._chunk_bytes = others_bytes + stream.chunk_bytes
            self._sorted_bytes += stream.sorted_bytes - sorted_bytes
        if stream.sorted_bytes > sorted_bytes:
            self._check_sort_fits(stream)
        return message

    def _check_sort_fits(self, stream: RangeStream) -> None:
        """A sort holds all its rows until its client has read them, so waiting for the others could take any time. It
        fails instead, before its first message. Raises ApiError."""
        if stream.sorted_bytes > shares.whole_response:
            raise ApiError(response_too_large(shares.whole_response))
        if stream.sorted_bytes <= SHORT_REPLY_BYTES:
            max_bytes = shares.whole_response + shares.lists
        else:
            max_bytes = shares.whole_response - (self._whole_read.whole_bytes if self._whole_read else 0)
        if self._sorted_bytes <= max_bytes:
            return
        cutoff = self._now() - SORT_STALL_S
        for (front, sequence), state in list(self._streams.items()):
            if state.paused_at is not None and state.paused_at <= cutoff and state.stream and state.stream.sorted_bytes:
                self._remove_stream(front, sequence)
                self._outbox.fail(front, sequence, *RESPONSE_NOT_READ)
        if self._sorted_bytes > max_bytes:
            raise ApiError(REQUEST_TOO_MANY_REQUESTS)

    def _defragment_task(self) -> Task:
        """Defragment: RocksDB rewrites its files in a thread while other requests continue (MA18).

        Requests that arrive meanwhile are served by the next run.
        """
        database = self._machine.default.store.database
        self._on_defragment(True)
        while self._must_delay_defragment():
            yield False
        while self._defragment_requests:
            requests = self._defragment_requests
            self._defragment_requests = []
            failures: list[str] = []

            def work(failures: list[str] = failures) -> None:
                try:
                    database.flush()
                    database.files.defragment()
                except Exception as error:  # a database error, returned to the client
                    failures.append(describe_store_error(error))

            started = self._now()
            self._metrics.defrag_inflight = 1
            thread = self._run_in_thread("defragment", work)
            while thread.is_alive():
                yield False
            self._metrics.defrag_inflight = 0
            self._metrics.defrag_s.observe(self._now() - started)
            for front, sequence in requests:
                if failures:
                    self._outbox.fail(front, sequence, Code.UNKNOWN, failures[0])
                else:
                    self._outbox.reply(front, sequence, b"")
        self._defragmenting = False
        self._on_defragment(False)  # before the replies are flushed


def _check_exists(request: ReadRequest) -> None:
    """The rows of a deleted keyspace disappear between slices."""
    if request.keyspace.is_deleted:
        raise ApiError(NO_KEYSPACE)
