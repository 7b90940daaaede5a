"""Frames come by two ways, and are given out in the order in which they were sent."""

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


class Way:
    """Both ends of one way, without delay: what was sent lies here until it is received."""

    def __init__(self, empty: Exception, most: int = 1 << 30) -> None:
        self.sent: deque[bytes] = deque()
        self.arrived: deque[bytes] = deque()
        self._empty = empty
        self._most = most

    def send(self, data: bytes, _flags: int = 0) -> None:
        if len(self.sent) + len(self.arrived) >= self._most:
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


class Ways:
    """Two processes that send to one inbox."""

    def __init__(self, most_datagrams: int = 1 << 30) -> None:
        self.queue = Way(zmq.Again())
        self.datagrams = Way(BlockingIOError(), most_datagrams)
        self.inbox = Inbox(self.queue, self.datagrams)
        self.senders = [Sender(process, self.queue, self.datagrams) for process in (Process.RAFT, Process.FRONT)]

    def read(self) -> list[tuple[int, bytes]]:
        return [(frame.sender, frame.data[HEADER_BYTES:]) for frame in self.inbox.read(read_queue=True)]


@given(
    steps=st.lists(st.sampled_from(["small", "large", "queue", "datagrams", "read"]), max_size=80),
    senders=st.lists(st.integers(0, 1), min_size=80, max_size=80),
    most_datagrams=st.integers(0, 4),
)
def test_whatever_overtakes_what_each_senders_frames_come_in_order(
    steps: list[str], senders: list[int], most_datagrams: int
) -> None:
    ways = Ways(most_datagrams)
    sent: dict[int, list[bytes]] = {Process.RAFT: [], Process.FRONT: []}
    got: dict[int, list[bytes]] = {Process.RAFT: [], Process.FRONT: []}
    for number, step in enumerate([*steps, *["queue", "datagrams"] * len(steps), "read"]):
        match step:
            case "small" | "large":
                body = b"%d" % number + (b"" if step == "small" else bytes(DATAGRAM_BYTES))
                sender = senders[number]
                ways.senders[sender].send(Kind.ENTRIES, 0, body)
                sent[(Process.RAFT, Process.FRONT)[sender]].append(body)
            case "queue":
                ways.queue.deliver()
            case "datagrams":
                ways.datagrams.deliver()
            case "read":
                for process, body in ways.read():
                    got[process].append(body)
        assert all(got[process] == sent[process][: len(got[process])] for process in sent)
    assert got == sent


def test_small_frames_are_datagrams_while_there_is_room_and_all_others_queue() -> None:
    ways = Ways(most_datagrams=1)
    (sender, _) = ways.senders
    sender.send(Kind.REPLIES, 0, bytes(DATAGRAM_BYTES - HEADER_BYTES))
    assert (len(ways.datagrams.sent), len(ways.queue.sent)) == (1, 0)
    sender.send(Kind.REPLIES, 0, b"no room")
    assert (len(ways.datagrams.sent), len(ways.queue.sent)) == (1, 1)
    ways.datagrams.sent.clear()
    sender.send(Kind.REPLIES, 0, bytes(DATAGRAM_BYTES - HEADER_BYTES + 1))
    assert (len(ways.datagrams.sent), len(ways.queue.sent)) == (0, 2)


def test_the_queue_is_left_alone_unless_it_is_asked_for_and_says_whether_more_may_be_left() -> None:
    ways = Ways(most_datagrams=0)
    for _ in range(MAX_FRAMES + 1):
        ways.senders[0].send(Kind.REPLIES, 0, b"")
        ways.queue.deliver()
    assert ways.inbox.read(read_queue=False) == []
    assert len(ways.inbox.read(read_queue=True)) == MAX_FRAMES
    assert ways.inbox.has_more_queued
    assert len(ways.inbox.read(read_queue=True)) == 1
    assert not ways.inbox.has_more_queued


def test_a_frame_that_comes_twice_is_a_broken_invariant() -> None:
    ways = Ways()
    frame = pack_frame(Process.RAFT, Kind.REPLIES, 0, b"", 0)
    ways.datagrams.arrived += [frame, frame]
    with pytest.raises(AssertionError, match="frame 0 came again"):
        ways.read()


def test_datagrams_are_refused_until_somebody_is_there_and_while_the_socket_is_full() -> None:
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
