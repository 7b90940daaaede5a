"""Invalid traffic on the peer port reaches neither raft nor the connections between members."""

import asyncio
import random
import struct
from collections.abc import Awaitable, Callable

import pytest

from kvorum.base.wire.client import Channel
from kvorum.base.wire.grpc.calls import ClientStream
from kvorum.base.wire.http2 import frames
from kvorum.node.raft.core import Message, MessageType, Snapshot
from kvorum.node.raft.core.messages import ConfState
from kvorum.node.raft.peers.codec import encode
from kvorum.node.raft.peers.identity import PeerIdentity
from kvorum.node.raft.peers.incoming import COUNTS_MAX
from kvorum.node.raft.peers.peer import ENTRIES, FORWARD, MESSAGES
from tests.fakes import Replies
from tests.node.raft.peers.members import CLUSTER, Endpoint, TestMember, append, close, heartbeat, run, start_connected
from tests.waiting import poll_until

NO_MESSAGE = "received a malformed message from a peer"


class OpenedStream(Replies):
    """A stream to a member's port, opened by the test."""

    def __init__(self, channel: Channel, path: str, sender: int, to: int) -> None:
        super().__init__()
        self.stream: ClientStream = channel.open(path, self, PeerIdentity(CLUSTER, sender).metadata(to))


Attack = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


async def assert_peers_unaffected(attack: Attack) -> None:
    """Two members speak with each other before, during and after what a stranger does to one of them."""
    endpoint = Endpoint.tcp()
    port = endpoint.port
    m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [endpoint])
    await start_connected(m1, m2)
    m1.transport.send([heartbeat(1, 2, 1)])
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    await attack(reader, writer)
    assert await reader.read() == b""  # the stranger's connection was closed
    writer.close()
    m1.transport.send([heartbeat(1, 2, 2)])
    await poll_until(lambda: len(m2.recorder.messages) == 2)
    assert m2.recorder.messages == [heartbeat(1, 2, 1), heartbeat(1, 2, 2)]
    assert m1.recorder.unreachable == m2.recorder.unreachable == []
    await close(m1, m2)


def test_garbage_bytes_close_only_that_connection() -> None:
    async def attack(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"\x16\x03\x01" + random.Random(1).randbytes(4000))
        await reader.readuntil(b"\r\n\r\n")
        await reader.read()

    run(lambda: assert_peers_unaffected(attack))


def test_garbage_after_http2_preface_closes_only_that_connection() -> None:
    async def attack(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(frames.PREFACE + random.Random(2).randbytes(4000))
        await reader.read()

    run(lambda: assert_peers_unaffected(attack))


@pytest.mark.slow
@pytest.mark.parametrize(
    "flood", [frames.settings({}), frames.frame(0x77, 0, 0, b"")], ids=["SETTINGS", "frames of an unknown type"]
)
def test_http2_frame_flood_closes_only_that_connection(flood: bytes) -> None:
    async def send(writer: asyncio.StreamWriter) -> None:
        try:
            while not writer.is_closing():
                writer.write(flood * 1000)
                await writer.drain()
                await asyncio.sleep(0.001)  # the member discards input for a while before it closes the socket
        except OSError:
            return

    async def test() -> None:
        endpoint = Endpoint.tcp()
        port = endpoint.port
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [endpoint])
        await start_connected(m1, m2)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(frames.PREFACE + frames.settings({}))
        sending = asyncio.create_task(send(writer))
        try:
            while await reader.read(65536):
                pass
        except ConnectionResetError:
            pass  # what was sent after the end makes the kernel say so
        await sending
        writer.close()
        m1.transport.send([heartbeat(1, 2)])
        await poll_until(lambda: m2.recorder.messages == [heartbeat(1, 2)])
        assert m1.recorder.unreachable == m2.recorder.unreachable == []
        await close(m1, m2)

    run(test)


async def open_and_close(stream: OpenedStream) -> None:
    await poll_until(lambda: bool(stream.messages))
    stream.stream.half_close()
    await poll_until(lambda: stream.end_status is not None)


@pytest.mark.slow
def test_unknown_senders_cannot_grow_metric_labels_without_bound() -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        channel = Channel(m2.urls[0].removeprefix("http://"))
        for sender in range(100, 100 + COUNTS_MAX + 5):
            await open_and_close(OpenedStream(channel, FORWARD, sender=sender, to=2))
        counted = [name for (name,), _ in m2.transport.metrics()["etcd_network_peer_received_bytes_total"]]
        assert "1" in counted and f"{100 + COUNTS_MAX + 4:x}" in counted
        assert len(counted) <= COUNTS_MAX
        await channel.close()
        await close(m1, m2)

    run(test)


def bad_batches() -> dict[str, bytes]:
    good = b"".join(encode([append(1, 2, 0, b"x" * 100)]))
    snapshot = Message(MessageType.SNAP, 2, 1, 1, snapshot=Snapshot(1, 1, ConfState((1, 2))))
    return {
        "cut off": good[:-1],
        "too long": good + b"x",
        "no messages": b"",
        "random": random.Random(3).randbytes(500),
        "of the storage": bytes([MessageType.STORAGE_APPEND]) + good[1:],
        "from another sender": b"".join(encode([heartbeat(3, 2)])),
        "to another member": b"".join(encode([heartbeat(1, 3)])),
        "a snapshot": b"".join(encode([snapshot])),
        "behind a good one": b"".join(encode([heartbeat(1, 2), heartbeat(3, 2)])),
    }


@pytest.mark.parametrize("path", [MESSAGES, ENTRIES])
@pytest.mark.parametrize("name", bad_batches())
def test_malformed_message_batch_closes_only_its_connection(name: str, path: str) -> None:
    async def test() -> None:
        m1, m2 = TestMember(1, [Endpoint.tcp()]), TestMember(2, [Endpoint.tcp()])
        await start_connected(m1, m2)
        channel = Channel(m2.urls[0].removeprefix("http://"))
        stream = OpenedStream(channel, path, sender=9, to=2)
        other = OpenedStream(channel, FORWARD, sender=9, to=2)
        await poll_until(lambda: bool(stream.messages and other.messages))
        batch = bad_batches()[name]
        stream.stream.send(batch.replace(struct.pack("<Q", 1), struct.pack("<Q", 9)))
        await poll_until(lambda: stream.end_status is not None and other.end_status is not None)
        (line,) = m2.recorder.logged(NO_MESSAGE)
        assert (line["level"], line["remote-peer-id"]) == ("warn", "9")
        assert m2.recorder.messages == []
        assert m2.transport.metrics()["etcd_network_peer_received_failures_total"] == [[["1"], 0], [["9"], 1]]
        assert m1.connected(m2)
        assert m2.connected(m1)
        assert m1.recorder.unreachable == m2.recorder.unreachable == []
        await channel.close()
        await close(m1, m2)

    run(test)


def test_repeated_streams_from_one_sender_leave_only_one_registered() -> None:
    async def test() -> None:
        m2 = TestMember(2, [Endpoint.tcp()])
        await m2.start()
        channel = Channel(m2.urls[0].removeprefix("http://"))
        streams = [OpenedStream(channel, FORWARD, sender=9, to=2) for _ in range(200)]
        # Each takes the place of the one before; those above the limit wait for their turn.
        await poll_until(
            lambda: all(stream.end_status is not None for stream in streams[:-1]) and bool(streams[-1].messages)
        )
        assert len(m2.transport._incoming._streams) == 1
        await channel.close()
        await close(m2)

    run(test)


def test_closed_cancelled_and_lost_streams_are_unregistered() -> None:
    async def test() -> None:
        m2 = TestMember(2, [Endpoint.tcp()])
        await m2.start()
        channel = Channel(m2.urls[0].removeprefix("http://"))
        half_closed = OpenedStream(channel, FORWARD, sender=7, to=2)
        cancelled = OpenedStream(channel, MESSAGES, sender=8, to=2)
        lost = OpenedStream(channel, ENTRIES, sender=9, to=2)
        await poll_until(lambda: bool(half_closed.messages and cancelled.messages and lost.messages))
        half_closed.stream.half_close()
        cancelled.stream.cancel()
        await poll_until(lambda: half_closed.end_status == (0, "") and len(m2.transport._incoming._streams) == 1)
        await channel.close()
        await poll_until(lambda: not m2.transport._incoming._streams)
        await close(m2)

    run(test)


def test_client_api_method_on_peer_port_is_unimplemented() -> None:
    async def test() -> None:
        m2 = TestMember(2, [Endpoint.tcp()])
        await m2.start()
        channel = Channel(m2.urls[0].removeprefix("http://"))
        stream = OpenedStream(channel, "/etcdserverpb.KV/Put", sender=1, to=2)
        await poll_until(lambda: stream.end_status is not None)
        assert stream.end_status == (12, "unknown service etcdserverpb.KV")
        await channel.close()
        await close(m2)

    run(test)
