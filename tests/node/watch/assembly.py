"""Feed, watch process and fronts wired together in one process, over links that can be stopped."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from typing import Any

from kvorum.base.protocol.access_losses import LossLog
from kvorum.base.wire.admission.accounts import UNCHARGED
from kvorum.base.wire.peer import NO_PEER
from kvorum.node.apply.event_feed import EventFeed
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import Limits, Member
from kvorum.node.front.watch.deliveries import Deliveries
from kvorum.node.front.watch.service import WatchService
from kvorum.node.front.watch.stream import WatchStream
from kvorum.node.links.events import RevisionChanges
from kvorum.node.links.frames import Process
from kvorum.node.links.link import Inlet, Outlet
from kvorum.node.watch.registry import Registry
from kvorum.pb.rpc_pb2 import (
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from tests.fakes import Clock, Head, pool_on
from tests.node.front.calls import make_calls
from tests.node.watch.store import Store

CLUSTER_ID = 0xCDF818194E3A8C32
MEMBER_ID = 0x8E9E05C52164694D
TERM = 7


class Link:
    """A stream of frames with credit; `receive` hands them over one by one."""

    def __init__(self, window_bytes: int) -> None:
        self.outlet = Outlet()
        self.inlet = Inlet(window_bytes)
        self.frames: deque[bytes] = deque()
        self.granting = True
        self.max_in_flight = 0
        self.grant()

    def grant(self) -> None:
        if self.granting and (total := self.inlet.next_credit()) is not None:
            self.outlet.on_credit(total)

    def send(self, items: list[bytes], _size_bytes: int = 0) -> None:
        payload = b"".join(items)
        self.outlet.advance(len(payload))
        self.frames.append(payload)
        self.max_in_flight = max(self.max_in_flight, self.outlet.position - self.inlet.consumed)

    def receive(self) -> bytes:
        payload = self.frames.popleft()
        self.inlet.accept(self.inlet.position, self.inlet.position + len(payload))
        self.inlet.consume(len(payload))
        self.grant()
        return payload


class Client:
    """One Watch stream from both sides: what the service writes to, and what its client does."""

    peer = NO_PEER
    account = UNCHARGED

    def __init__(self, mark_bytes: int) -> None:
        self.handler: WatchStream | None = None
        self.mark_bytes = mark_bytes
        self.buffer: deque[bytes] = deque()
        self.buffered_bytes = 0
        self.max_buffered_bytes = 0
        self.largest_send_bytes = 0
        self.replies: list[WatchResponse] = []
        self.held: deque[bytes] = deque()
        self.reading = True
        self.status: tuple[int, str] | None = None
        self.is_notified = True

    # the stream, as the wire or the JSON gateway gives it

    @property
    def writable(self) -> bool:
        if self.buffered_bytes >= self.mark_bytes:
            self.is_notified = False
            return False
        return True

    def send(self, message: bytes) -> None:
        self.send_framed(struct.pack(">BI", 0, len(message)) + message, 1)

    def send_framed(self, framed: bytes, messages: int) -> None:
        assert self.status is None, "something is sent after the end"
        self.buffered_bytes += len(framed)
        self.max_buffered_bytes = max(self.max_buffered_bytes, self.buffered_bytes)
        self.largest_send_bytes = max(self.largest_send_bytes, len(framed))
        at = count = 0
        while at < len(framed):
            flag, size = struct.unpack_from(">BI", framed, at)
            assert flag == 0
            self.buffer.append(framed[at : at + 5 + size])
            at += 5 + size
            count += 1
        assert (at, count) == (len(framed), messages)

    def end(self, code: int, text: str) -> None:
        self.status = (code, text)

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True
        assert self.handler is not None
        while self.reading and self.held:
            self.handler.on_message(self.held.popleft())

    # the client

    def read(self, max_bytes: int = 1 << 62) -> None:
        """Takes what is buffered, up to so many bytes, at least one message."""
        taken = 0
        while self.buffer and (taken == 0 or taken + len(self.buffer[0]) <= max_bytes):
            message = self.buffer.popleft()
            taken += len(message)
            self.replies.append(WatchResponse.FromString(message[5:]))
        self.buffered_bytes -= taken
        if not self.is_notified and self.buffered_bytes < self.mark_bytes and self.handler is not None:
            self.is_notified = True
            self.handler.on_writable()

    def request(self, request: WatchRequest) -> None:
        message = request.SerializeToString()
        assert self.handler is not None
        if self.reading:
            self.handler.on_message(message)
        else:
            self.held.append(message)

    def create(self, key: bytes = b"k", range_end: bytes = b"", **fields: Any) -> None:
        create = WatchCreateRequest(key=key, range_end=range_end, **fields)
        self.request(WatchRequest(create_request=create))

    def cancel(self, watch_id: int) -> None:
        self.request(WatchRequest(cancel_request=WatchCancelRequest(watch_id=watch_id)))

    def progress(self) -> None:
        self.request(WatchRequest(progress_request=WatchProgressRequest()))

    def take(self) -> list[WatchResponse]:
        """Reads everything; returns the replies since the last `take`."""
        self.read()
        replies, self.replies = self.replies, []
        return replies


class FrontSide:
    """One front: its service, and its links to watch."""

    def __init__(self, world: World, number: int, window_bytes: int, max_request_bytes: int) -> None:
        self.number = number
        self.world = world
        self.deliveries_link = Link(window_bytes)
        self.watches_sent: deque[bytes] = deque()
        self.soon: list[Callable[[], None]] = []
        limits = Limits(max_request_bytes, 128, 2, 7.0)
        calls = make_calls(origin=number, member=MEMBER_ID, call_soon=lambda _: None, now=world.clock.time)
        self.member = Member(MEMBER_ID, CLUSTER_ID, limits, KeyspaceCalls(calls), term=TERM, leader=MEMBER_ID)
        self.deliveries = Deliveries(
            self.member,
            pool_on(world.clock),
            send=self.watches_sent.append,
            call_soon=self.soon.append,
            call_later=world.clock.call_later,
            now=world.clock.time,
            random=lambda: 0.5,
            progress_interval_s=100.0,
        )
        self.service = WatchService(self.deliveries)

    def open(self, mark_bytes: int = 1 << 20, metadata: dict[str, tuple[str | bytes, ...]] | None = None) -> Client:
        """A new Watch stream."""
        client = Client(mark_bytes)
        client.handler = self.service.open(client, Head(metadata))
        return client

    def flush(self) -> None:
        soon, self.soon[:] = list(self.soon), []
        for callback in soon:
            callback()


class World:
    """A member's watch machinery. Nothing moves between its processes but by `step` and `run`."""

    def __init__(
        self,
        *,
        fronts: int = 1,
        window_bytes: int = 1 << 25,
        ring_bytes: int = 1 << 20,
        max_request_bytes: int = 1_572_864,
    ) -> None:
        self.clock = Clock(1000.0)
        self.clock.after_each = self.run
        self.store = Store()
        self.with_users = False
        self.losses = LossLog()
        self.feed = EventFeed(self.store.history, lambda: self.with_users, losses=self.losses)
        self.events_link = Link(window_bytes)
        self.feed_requests: deque[bytes] = deque()
        self.registry = Registry(self.feed_requests.append, ring_bytes)
        self.fronts = [FrontSide(self, Process.FRONT + i, window_bytes, max_request_bytes) for i in range(fronts)]
        for front in self.fronts:
            link = front.deliveries_link
            self.registry.add_front(front.number, link.outlet.has_credit, link.send)
        self.pending: list[RevisionChanges] = []
        self.busy = False

    # what happens in the store

    def put(self, key: bytes = b"k", value: bytes = b"v") -> int:
        return self.txn((key, value))

    def delete(self, key: bytes = b"k") -> int:
        return self.txn((key, None))

    def txn(self, *operations: tuple[bytes, bytes | None]) -> int:
        """Creates one revision, which apply sends to the watch process in its next iteration."""
        self.pending.append(self.store.txn(operations))
        return self.store.revision

    def compact(self, revision: int) -> None:
        self.store.compacted = revision

    # turns

    def step_apply(self, with_prev: bool = True) -> None:
        while self.feed_requests and len(self.feed._requests) < 2:
            self.feed.on_request(self.feed_requests.popleft(), 0)
        revisions, self.pending = self.pending, []
        self.feed.on_revisions(revisions, with_prev)
        items = self.feed.take_items(self.events_link.outlet.has_credit(), self.store.revision, self.store.compacted)
        if items is not None:
            self.events_link.send(items)

    def step_watch(self, frames: int = 1000) -> None:
        while self.events_link.frames and frames:
            self.registry.on_events(self.events_link.receive(), 0)
            frames -= 1
        for front in self.fronts:
            while front.watches_sent:
                self.registry.on_watches(front.number, front.watches_sent.popleft(), 0)
        self.busy = self.registry.run_once(self.clock.now)

    def step_front(self, number: int = 0, frames: int = 1000) -> None:
        front = self.fronts[number]
        link = front.deliveries_link
        while link.frames and frames:
            front.deliveries.on_deliveries(link.receive(), 0, is_only_frame=True)
            frames -= 1
        front.flush()

    def run(self) -> None:
        """Runs until no process has work left."""
        for _ in range(10_000):
            self.step_apply()
            for number in range(len(self.fronts)):
                self.step_front(number)
            self.step_watch()
            if not self._has_work():
                return
        raise AssertionError("the processes never become idle")

    def _has_work(self) -> bool:
        return bool(
            self.pending
            or (
                (self.feed_requests or self.feed._requests or self.feed._backlog)
                and self.events_link.outlet.has_credit()
            )
            or self.busy
            or self.events_link.frames
            or any(front.deliveries_link.frames or front.soon or front.watches_sent for front in self.fronts)
        )

    # time

    def pass_time(self, seconds: float) -> None:
        """Fires the timers that fall due, in order, and lets everything come to rest after each."""
        self.clock.advance(seconds)
        self.run()


def revisions(replies: list[WatchResponse]) -> list[int]:
    return [event.kv.mod_revision for reply in replies for event in reply.events]


def create_watch(world: World, client: Client, **fields: Any) -> WatchResponse:
    client.create(**fields)
    world.run()
    (reply,) = client.take()
    assert reply.created
    return reply
