"""The shell of the real `Front` core in the simulator, with clients in place of connections."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from math import inf
from types import SimpleNamespace
from typing import Any, Protocol

from kvorum.base.protocol import keyspaces, methods
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.admission.accounts import UNCHARGED
from kvorum.base.wire.peer import Peer
from kvorum.node.front.blob_files import BlobFiles
from kvorum.node.front.core import Front
from kvorum.node.front.features import Features
from kvorum.node.front.runtime import FrontRuntime
from kvorum.node.links.frames import HEADER_BYTES, LEADERSHIP, Kind
from kvorum.node.processes.child import ChildContext
from kvorum.node.processes.event_loop import TICK_S
from tests.sim.bcrypt import SimulatedBcrypt
from tests.sim.clock import Scheduler
from tests.sim.links import SimulatedLinks
from tests.sim.worker import Worker

STREAMS = {"Watch": methods.WATCH, "LeaseKeepAlive": methods.KEEP_ALIVE, "RangeStream": methods.RANGE_STREAM}
FRAMED = struct.Struct(">BI")


HIGH_WATER_BYTES = 4096
"""A stream is unwritable while this much is in flight to its client."""


class StreamClient(Protocol):
    """The client's end of a stream."""

    def on_response(self, message: bytes) -> None:
        """A message of the server."""

    def on_end(self, code: int, text: str) -> None:
        """The server has ended the stream."""

    def read_delay_s(self) -> float:
        """The delay until the client reads the buffered messages."""


class SimulatedStream:
    """The server's side of a stream: sent messages are buffered until the client has read them."""

    account = UNCHARGED

    def __init__(self, client: StreamClient, scheduler: Scheduler, worker: Worker) -> None:
        self.peer = Peer("", "root", is_grpc=True)  # A shared one would carry its session into the next run.
        self.handler: Any = None
        self._client = client
        self._scheduler = scheduler
        self._worker = worker
        self._buffer: deque[bytes] = deque()
        self.buffered_bytes = 0
        self._writable_notified = True
        self._in_flight = False
        self._status: tuple[int, str] | None = None
        self._cancelled = False
        self._reading = True
        self._unread: deque[bytes] = deque()
        self._pieces: bytes | None = None
        self._held: list[bytes] = []

    # the service's side

    connection = SimpleNamespace(trust=lambda: None)

    @property
    def writable(self) -> bool:
        if self.buffered_bytes >= HIGH_WATER_BYTES or self._pieces is not None:
            self._writable_notified = False
            return False
        return True

    def send(self, message: bytes) -> None:
        self.send_framed(FRAMED.pack(0, len(message)) + message, 1)

    def begin_pieces(self) -> bool:
        assert self._pieces is None
        self._pieces = b""
        return True

    def send_piece(self, framed: bytes, is_last: bool) -> None:
        self._pieces += framed
        if is_last:
            data, self._pieces, self._held = b"".join([self._pieces, *self._held]), None, []
            self.send_framed(data, 1)

    def when_writable(self, callback: Callable[[], None]) -> None:
        self._scheduler.call_after(self._client.read_delay_s(), lambda: self._worker.post(callback))

    def send_framed(self, framed: bytes, _messages: int) -> None:
        if self._pieces is not None:
            self._held.append(framed)
            return
        offset = 0
        while offset < len(framed):
            _, size = FRAMED.unpack_from(framed, offset)
            offset += FRAMED.size
            self._buffer.append(framed[offset : offset + size])
            offset += size
        self.buffered_bytes += len(framed)
        self._schedule_delivery()

    def end(self, code: int, text: str) -> None:
        self._status = (code, text)
        self._schedule_delivery()

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        self._worker.post(self._read)

    # the client's side

    def receive(self, message: bytes) -> None:
        self._unread.append(message)
        self._read()

    def cancel(self) -> None:
        """The client has disconnected."""
        if not self._cancelled and self._status is None:
            self._cancelled = True
            if self.handler is not None:
                self.handler.on_cancel(None)

    # delivery

    def _read(self) -> None:
        while self.handler and self._reading and self._unread and self._status is None and not self._cancelled:
            self.handler.on_message(self._unread.popleft())

    def _schedule_delivery(self) -> None:
        if not self._in_flight:
            self._in_flight = True
            self._scheduler.call_after(self._client.read_delay_s(), self._deliver)

    def _deliver(self) -> None:
        if not self._worker.alive or self._cancelled:
            return
        self._in_flight = False
        while self._buffer:
            self._client.on_response(self._buffer.popleft())
        self.buffered_bytes = 0
        if self._status is not None:
            self._client.on_end(*self._status)
        elif not self._writable_notified and self._pieces is None:
            self._writable_notified = True
            self._worker.post(self._on_writable)

    def _on_writable(self) -> None:
        if self._status is None and not self._cancelled:
            self.handler.on_writable()


class SimulatedFront:
    """The event loop and the Transport of a `Front`."""

    def __init__(
        self,
        child: ChildContext,
        links: SimulatedLinks,
        worker: Worker,
        scheduler: Scheduler,
        logger: Logger,
        on_leader: Callable[[int, int], None],
    ) -> None:
        self._links = links
        self.worker = worker
        self._scheduler = scheduler
        self._on_leader = on_leader
        self._soon: deque[Callable[[], None]] = deque()
        self.serving = False
        runtime = FrontRuntime(
            now=worker.now,
            loop_time=worker.now,
            unix_ns=lambda: int(scheduler.now_s * 1e9),
            call_soon=self._soon.append,
            call_later=worker.call_later,
            run_in_thread=lambda work, on_done: worker.post(lambda: on_done(work())),
            blob_files=BlobFiles(lambda work, on_done: worker.post(lambda: on_done(work())), worker.now),
            random=scheduler.random,
            secure_random=scheduler.random,
            logger=logger,
            yield_cpu=lambda: None,
            is_cpu_short=lambda: child.incarnation % 2 == 0,
        )
        self.core = Front(child, links, runtime, SimulatedBcrypt(worker, scheduler.random).passwords, self)
        self.core.member.client_cert_auth = True  # There is no TLS, but each client has a certificate's name.
        self.features = Features(self.core)
        self.serve_v2 = self.features.v2
        self._handlers = self.core.handlers.all_unary() | self.core.handlers.all_streams()
        worker.run_once = self._run_once
        self._tick()

    def _run_once(self) -> float:
        links = self._links
        if frames := links.receive_control():
            for frame in frames:
                if frame.kind == Kind.LEADERSHIP:
                    self._on_leader(*LEADERSHIP.unpack_from(frame.data, HEADER_BYTES)[:2])
            self.core.on_control(frames)
        if frames := links.receive():
            self.core.on_data(frames)
        while self._soon:
            self._soon.popleft()()
        return 0.0 if links.has_more_data or links.waiting else inf

    def _tick(self) -> None:
        self.worker.call_later(TICK_S, self._tick)
        self.core.tick()

    # Transport

    def start_serving(self) -> None:
        self.serving = True

    def flush(self) -> None:
        """Each client schedules the delivery of its own responses."""

    def share_input(self, _time_slices: object, _has_tenants: object) -> None:
        """Requests arrive parsed."""

    # clients

    @property
    def has_leader(self) -> bool:
        return self.core.member.leader != 0

    def call(self, method: str, message: bytes, sink: Any, token: str = "", keyspace_id: int = 0) -> None:
        head = _head(method, token, keyspace_id)
        self._handlers[keyspaces.route_of(head.path)](sink, head, message)

    def open_stream(self, name: str, client: StreamClient, keyspace_id: int = 0, token: str = "") -> SimulatedStream:
        stream, head = SimulatedStream(client, self._scheduler, self.worker), _head(STREAMS[name], token, keyspace_id)
        stream.handler = self._handlers[keyspaces.route_of(head.path)](stream, head)
        return stream

    def take_snapshot(self, done: Callable[[str | None], None]) -> None:
        """Gives `done` the file's path on the member's disk, or None."""
        call = SimpleNamespace(keyspace_id=0, start_streaming=done, fail=lambda _text: done(None))
        self.core.shared.snapshots.request_file(call)


def _head(method: str, token: str, keyspace_id: int) -> SimpleNamespace:
    epoch = keyspaces.ANY_EPOCH if ".Operator/" in method else 1
    prefix = keyspaces.path_prefix(keyspace_id, epoch) if keyspace_id else ""
    return SimpleNamespace(path=prefix + method, metadata={"token": (token,)} if token else {})
