"""The ZeroMQ and datagram sockets between a member's processes: a data and a control inbox each (`inbox.py`).

ZeroMQ uses PUSH/PULL over `ipc://` in the generation's run directory. With no high-water mark a send never blocks;
credit bounds the data in flight (`link.py`). Linger is 0, because no message needs to outlive its generation.
"""

from __future__ import annotations

import select
import struct
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

import zmq

from kvorum.base.runtime.lifeline import Lifeline
from kvorum.base.runtime.memory import shares
from kvorum.node.links.frames import HEADER_BYTES, Frame, Kind, Process
from kvorum.node.links.inbox import DatagramReceiver, DatagramSender, Inbox, Sender
from kvorum.node.links.link import FORWARDED_WINDOW_BYTES, PIECES_WINDOW_BYTES, UNBOUNDED, Inlet, Outlet
from kvorum.node.links.shared_frames import FrameBuffers

CREDIT: Final = struct.Struct("<BxxxxxxxQ")  # kind of the stream, bytes granted in total

RECONNECT_MS: Final = 5
"""A process may connect before its peer binds; ZeroMQ's default of 100 ms would delay every start."""

FLOW_CONTROLLED: Final = frozenset(
    {Kind.ENTRIES, Kind.SPECULATIVE_ENTRIES, Kind.REPLIES, Kind.PIECES, Kind.EVENTS, Kind.DELIVERIES}
)
"""The flow-controlled streams. On all others the sender limits its data in flight."""

MIN_ENTRIES_WINDOW_BYTES: Final = 12 << 20
"""A single voter blocks while it syncs, so apply gets at most one window per sync. Less would throttle a slow disk."""

MAX_EVENTS: Final = 5
"""The descriptors of a `BlockingReader`. By default each poll would allocate room for 1,023."""

DATAGRAM_SUFFIX: Final = "g"


def inbox_path(run_dir: str, process: int, control: bool) -> str:
    """Where a process's inbox is bound; short, since a socket's path may have 107 bytes at most."""
    return f"{run_dir}/{process}{'c' if control else 'd'}"


class Descriptors(NamedTuple):
    datagrams: int
    queue: int


class Links:
    """All links of one process, with a data inbox and a control inbox, which is read first.

    Each inbox has two descriptors. The datagram descriptor is level-triggered. The queue descriptor signals possible
    input since `receive` or `receive_control` last drained the queue.
    """

    def __init__(
        self,
        run_dir: str,
        process: int,
        peers: Iterable[int],
        buffers: FrameBuffers | None = None,
        *,
        zeromq_only: bool = False,
    ) -> None:
        self._zeromq_only = zeromq_only
        self.process = process
        self._buffers = buffers or {}
        self._context = zmq.Context()
        self._data, self.data_fds = self._bind(run_dir, process, control=False)
        self._control, self.control_fds = self._bind(run_dir, process, control=True)
        self._out: dict[int, Sender] = {}
        self._out_control: dict[int, Sender] = {}
        for peer in peers:
            self._out[peer] = self._connect(run_dir, peer, control=False)
            self._out_control[peer] = self._connect(run_dir, peer, control=True)
        self._init_streams()

    def _init_streams(self) -> None:
        self._outlets: dict[tuple[int, int], Outlet] = {}
        self._inlets: dict[tuple[int, int], Inlet] = {}

    def _socket(self, kind: int) -> zmq.Socket[bytes]:
        socket = self._context.socket(kind)
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.SNDHWM, 0)
        socket.setsockopt(zmq.RCVHWM, 0)
        socket.setsockopt(zmq.RECONNECT_IVL, RECONNECT_MS)
        return socket

    def _bind(self, run_dir: str, process: int, *, control: bool) -> tuple[Inbox, Descriptors]:
        path = inbox_path(run_dir, process, control)
        queue = self._socket(zmq.PULL)
        queue.bind(f"ipc://{path}")
        datagrams = DatagramReceiver(path + DATAGRAM_SUFFIX)
        buffers = {sender: buffer for (sender, to), buffer in self._buffers.items() if to == process}
        return Inbox(queue, datagrams, buffers), Descriptors(datagrams.fileno(), int(queue.getsockopt(zmq.FD)))

    def _connect(self, run_dir: str, peer: int, *, control: bool) -> Sender:
        path = inbox_path(run_dir, peer, control)
        queue = self._socket(zmq.PUSH)
        queue.connect(f"ipc://{path}")
        buffer = None if control else self._buffers.get((self.process, peer))
        return Sender(
            self.process, queue, None if self._zeromq_only else DatagramSender(path + DATAGRAM_SUFFIX), buffer
        )

    def outlet(self, to: int, kind: int) -> Outlet:
        outlet = self._outlets.get((to, kind))
        if outlet is None:
            outlet = self._outlets[to, kind] = Outlet(0 if kind in FLOW_CONTROLLED else UNBOUNDED)
        return outlet

    def inlet(self, sender: int, kind: int) -> Inlet:
        inlet = self._inlets.get((sender, kind))
        if inlet is None:
            window_bytes = FORWARDED_WINDOW_BYTES if (sender, kind) == (Process.RAFT, Kind.REPLIES) else shares.link
            if kind == Kind.ENTRIES:
                window_bytes = max(window_bytes, MIN_ENTRIES_WINDOW_BYTES)
            inlet = self._inlets[sender, kind] = Inlet(PIECES_WINDOW_BYTES if kind == Kind.PIECES else window_bytes)
        return inlet

    def send(self, to: int, kind: int, payload: bytes) -> None:
        outlet = self._outlets.get((to, kind)) or self.outlet(to, kind)
        self._out[to].send(kind, outlet.advance(len(payload)), payload)

    def send_control(self, to: int, kind: int, payload: bytes) -> None:
        """Sends one control frame. These have no credit: each is small, and sent once per event of its kind."""
        self._out_control[to].send(kind, 0, payload)

    def open_inlet(self, sender: int, kind: int) -> None:
        self._send_credit(sender, kind, self.inlet(sender, kind))

    def consume(self, sender: int, kind: int, size_bytes: int) -> None:
        inlet = self._inlets[sender, kind]
        inlet.consume(size_bytes)
        if inlet.consumed >= inlet.next_credit_at:
            self._send_credit(sender, kind, inlet)

    def _send_credit(self, sender: int, kind: int, inlet: Inlet) -> None:
        total = inlet.next_credit()
        if total is not None:
            self.send_control(sender, Kind.CREDIT, CREDIT.pack(kind, total))

    @property
    def has_more_data(self) -> bool:
        return self._data.has_more_queued

    def receive(self, *, queued: bool = True) -> list[Frame]:
        """Returns the available data frames (only datagrams unless `queued`) and asserts continuity."""
        frames = self._data.read(read_queue=queued)
        for sender, kind, start, end, _, _ in frames:
            inlet = self._inlets.get((sender, kind)) or self.inlet(sender, kind)
            inlet.accept(start, end)
        return frames

    def receive_control(self, *, queued: bool = True) -> list[Frame]:
        """As `receive`, for control frames. Credit frames are consumed here."""
        frames: list[Frame] = []
        while True:
            for frame in self._control.read(read_queue=queued):
                if frame.kind == Kind.CREDIT:
                    kind, total = CREDIT.unpack_from(frame.data, HEADER_BYTES)
                    self.outlet(frame.sender, kind).on_credit(total)
                else:
                    frames.append(frame)
            if not self._control.has_more_queued:
                return frames

    def close(self) -> None:
        for inbox in (self._data, self._control):
            inbox.close()
        for sender in (*self._out.values(), *self._out_control.values()):
            sender.close()
        self._context.term()


class LoopReader:
    """An inbox reader for asyncio. ZeroMQ's descriptor is edge-triggered, so each wake-up must drain the queue.

    `on_ready(queued)` handles the datagrams and, if `queued`, the queue. If it returns True, frames may remain, and it
    is called again in the next loop iteration, after other ready callbacks.
    """

    def __init__(
        self,
        descriptors: Descriptors,
        on_ready: Callable[[bool], bool],
        add_reader: Callable[[int, Callable[[], object]], object],
        call_soon: Callable[[Callable[[], None]], object],
    ) -> None:
        self._on_ready = on_ready
        self._call_soon = call_soon
        self._is_rewake_scheduled = False
        add_reader(descriptors.datagrams, partial(on_ready, False))
        add_reader(descriptors.queue, self._wake)
        call_soon(self._wake)  # frames may have arrived before the descriptor was registered

    def _wake(self) -> None:
        if self._on_ready(True) and not self._is_rewake_scheduled:
            self._is_rewake_scheduled = True
            self._call_soon(self._rewake)

    def _rewake(self) -> None:
        self._is_rewake_scheduled = False
        self._wake()


class Arrivals(NamedTuple):
    control: list[Frame]
    data: list[Frame]


class BlockingReader:
    """An inbox reader for processes without asyncio, which also detects the supervisor's stop request.

    Polling the descriptors costs 0.4 us. ZeroMQ's own poller takes 3 us, as does each read of an empty queue.
    """

    def __init__(self, links: Links, lifeline: Lifeline) -> None:
        self._links = links
        self._lifeline = lifeline
        self._lifeline_fd = lifeline.fileno()
        self._poll = select.epoll()
        for descriptor in (*links.control_fds, *links.data_fds, self._lifeline_fd):
            self._poll.register(descriptor, select.EPOLLIN)
        self._is_first = True

    def wait(self, timeout_s: float) -> Arrivals | None:
        """Waits for frames until the timeout. Returns None if the supervisor requested a stop."""
        links = self._links
        is_first, self._is_first = self._is_first, False  # frames that predate the poller may not signal
        has_more_data = is_first or links.has_more_data
        ready = dict(self._poll.poll(0 if has_more_data else timeout_s, MAX_EVENTS))
        if self._lifeline_fd in ready and self._lifeline.stop_requested():
            return None
        datagrams, queue = links.control_fds
        queued = is_first or queue in ready
        control = links.receive_control(queued=queued) if queued or datagrams in ready else []
        datagrams, queue = links.data_fds
        queued = has_more_data or queue in ready
        return Arrivals(control, links.receive(queued=queued) if queued or datagrams in ready else [])
