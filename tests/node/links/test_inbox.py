"""Frames arrive over two transports, and are delivered in the order in which they were sent."""

from __future__ import annotations

import tempfile
from collections import deque
from pathlib import Path

import pytest
import zmq
from hypothesis import given
from hypothesis import strategies as st

from kvorum.node.links.frames import HEADER_BYTES, Kind, Process, pack_frame
from kvorum.node.links.inbox import DATAGRAM_BYTES, MAX_FRAMES, DatagramReceiver, DatagramSender, Inbox, Sender
from kvorum.node.links.shared_frames import FrameBuffer


class FakeTransport:
    """Both ends of a fake transport: sent data stays here until it is delivered and received."""

    def __init__(self, empty: Exception, capacity: int = 1 << 30) -> None:
        self.sent: deque[bytes] = deque()
        self.arrived: deque[bytes] = deque()
        self._empty = empty
        self._capacity = capacity

    def send(self, data: bytes, _flags: int = 0) -> None:
        if len(self.sent) + len(self.arrived) >= self._capacity:
            raise BlockingIOError
        self.sent.append(data)

    def deliver(self) -> None:
        if self.sent:
            self.arrived.append(self.sent.popleft())

    def recv(self, _flags: int) -> bytes:
        if not self.arrived:
            raise self._empty
        return self.arrived.popleft()

    def has_more(self) -> bool:
        return bool(self.arrived)

    def close(self, _linger: int = 0) -> None:
        pass


class InboxUnderTest:
    """Two processes that send to one inbox."""

    def __init__(self, max_datagrams: int = 1 << 30) -> None:
        self.queue = FakeTransport(zmq.Again())
        self.datagrams = FakeTransport(BlockingIOError(), max_datagrams)
        self.inbox = Inbox(self.queue, self.datagrams)
        self.senders = [Sender(process, self.queue, self.datagrams) for process in (Process.RAFT, Process.FRONT)]

    def read(self) -> list[tuple[int, bytes]]:
        return [(frame.sender, frame.data[HEADER_BYTES:]) for frame in self.inbox.read(read_queue=True)]


@pytest.mark.slow
@given(
    steps=st.lists(st.sampled_from(["small", "large", "queue", "datagrams", "read"]), max_size=80),
    senders=st.lists(st.integers(0, 1), min_size=80, max_size=80),
    max_datagrams=st.integers(0, 4),
)
def test_frames_of_each_sender_arrive_in_order_across_both_transports(
    steps: list[str], senders: list[int], max_datagrams: int
) -> None:
    under_test = InboxUnderTest(max_datagrams)
    sent: dict[int, list[bytes]] = {Process.RAFT: [], Process.FRONT: []}
    got: dict[int, list[bytes]] = {Process.RAFT: [], Process.FRONT: []}
    for number, step in enumerate([*steps, *["queue", "datagrams"] * len(steps), "read"]):
        match step:
            case "small" | "large":
                body = b"%d" % number + (b"" if step == "small" else bytes(DATAGRAM_BYTES))
                sender = senders[number]
                under_test.senders[sender].send(Kind.ENTRIES, 0, body)
                sent[(Process.RAFT, Process.FRONT)[sender]].append(body)
            case "queue":
                under_test.queue.deliver()
            case "datagrams":
                under_test.datagrams.deliver()
            case "read":
                for process, body in under_test.read():
                    got[process].append(body)
        assert all(got[process] == sent[process][: len(got[process])] for process in sent)
    assert got == sent


def test_small_frames_use_datagrams_until_full_and_others_use_queue() -> None:
    under_test = InboxUnderTest(max_datagrams=1)
    (sender, _) = under_test.senders
    sender.send(Kind.REPLIES, 0, bytes(DATAGRAM_BYTES - HEADER_BYTES))
    assert (len(under_test.datagrams.sent), len(under_test.queue.sent)) == (1, 0)
    sender.send(Kind.REPLIES, 0, b"no room")
    assert (len(under_test.datagrams.sent), len(under_test.queue.sent)) == (1, 1)
    under_test.datagrams.sent.clear()
    sender.send(Kind.REPLIES, 0, bytes(DATAGRAM_BYTES - HEADER_BYTES + 1))
    assert (len(under_test.datagrams.sent), len(under_test.queue.sent)) == (0, 2)


def test_queue_is_read_only_on_request_and_reports_remaining_frames() -> None:
    under_test = InboxUnderTest(max_datagrams=0)
    for _ in range(MAX_FRAMES + 1):
        under_test.senders[0].send(Kind.REPLIES, 0, b"")
        under_test.queue.deliver()
    assert under_test.inbox.read(read_queue=False) == []
    assert len(under_test.inbox.read(read_queue=True)) == MAX_FRAMES
    assert under_test.inbox.has_more_queued
    assert len(under_test.inbox.read(read_queue=True)) == 1
    assert not under_test.inbox.has_more_queued


def test_duplicate_frame_raises() -> None:
    under_test = InboxUnderTest()
    frame = pack_frame(Process.RAFT, Kind.REPLIES, 0, b"", 0)
    under_test.datagrams.arrived += [frame, frame]
    with pytest.raises(AssertionError, match="frame 0 came again"):
        under_test.read()


def test_datagram_send_fails_without_receiver_or_when_socket_is_full() -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = str(Path(directory) / "inbox")
        datagrams = DatagramSender(path)
        with pytest.raises(FileNotFoundError):
            datagrams.send(b"early")
        inbox = DatagramReceiver(path)
        sent = 0
        with pytest.raises(BlockingIOError):
            while True:
                datagrams.send(b"%d" % sent)
                sent += 1
        assert sent > 0
        assert [int(inbox.recv(100)) for _ in range(sent)] == list(range(sent))
        assert not inbox.has_more()
        inbox.close()
        datagrams.close()


@pytest.mark.slow
@given(st.lists(st.sampled_from(["small", "large", "queue", "datagrams", "read"])), st.integers(0, 4))
def test_large_frames_arrive_intact_through_a_shared_buffer_that_may_be_full(steps, max_datagrams):
    buffer = FrameBuffer(3 * DATAGRAM_BYTES)
    queue, datagrams = FakeTransport(zmq.Again()), FakeTransport(BlockingIOError(), max_datagrams)
    inbox, sender = Inbox(queue, datagrams, {Process.RAFT: buffer}), Sender(Process.RAFT, queue, datagrams, buffer)
    sent, received = [], []
    for step in (*steps, *["queue", "datagrams", "read"] * len(steps)):
        if step in ("small", "large"):
            sent.append(bytes([len(sent) % 256]) * (DATAGRAM_BYTES if step == "large" else 1))
            sender.send(Kind.ENTRIES, 0, sent[-1])
        elif step == "read":
            received += [(frame.kind, frame.data[HEADER_BYTES:]) for frame in inbox.read(read_queue=True)]
        else:
            (queue if step == "queue" else datagrams).deliver()
    assert received == [(Kind.ENTRIES, payload) for payload in sent]
    sender.send(Kind.ENTRIES, 0, bytes(2 * DATAGRAM_BYTES))
    assert len(datagrams.sent) == min(max_datagrams, 1), "the buffer was not freed"
