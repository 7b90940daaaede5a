"""Raft requests from apply the hash that another member queries."""

import tempfile
from collections.abc import Iterator

import pytest

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.corruption import PeerHash, StoreHash
from kvorum.node.links.frames import HEADER_BYTES, Frame, Kind, Process
from kvorum.node.links.link_zmq import Links
from kvorum.node.links.requests import READ, REPLY, Op
from kvorum.node.raft.hash_requests import REQUESTS_MAX, HashRequests
from kvorum.pb.rpc_pb2 import HashKVRequest, HashKVResponse
from tests.node.links.waiting import wait_for


class Pair:
    """Raft's end, and an apply that the test plays."""

    def __init__(self, run_dir: str) -> None:
        self.raft = Links(run_dir, Process.RAFT, [Process.APPLY])
        self.apply = Links(run_dir, Process.APPLY, [Process.RAFT])
        self.requests = HashRequests(self.raft)
        self.results: list[PeerHash | Status] = []

    def request(self, revision: int) -> None:
        self.requests.request_hash(revision, self.results.append)

    def take_requests(self) -> list[tuple[int, int]]:
        """(sequence, revision) of what has arrived at apply."""
        wait_for(self.apply.data_fds)
        frames = self.apply.receive()
        received = []
        for frame in frames:
            assert frame.kind == Kind.READS
            length, op, flags, _, sequence = READ.unpack_from(frame.data, HEADER_BYTES)
            assert (op, flags) == (Op.HASH_KV, 0)
            body = frame.data[HEADER_BYTES + READ.size :]
            assert len(body) == length
            received.append((sequence, HashKVRequest.FromString(body).revision))
        return received

    def reply(self, sequence: int, code: int, body: bytes) -> None:
        if not self.apply.outlet(Process.RAFT, Kind.REPLIES).has_credit():
            wait_for(self.apply.control_fds)
            assert self.apply.receive_control() == []  # credit is taken in, not returned
        self.apply.send(Process.RAFT, Kind.REPLIES, REPLY.pack(sequence, len(body), code) + body)
        wait_for(self.raft.data_fds)
        assert self.requests.consume_replies(self.raft.receive()) == []


@pytest.fixture
def pair() -> Iterator[Pair]:
    with tempfile.TemporaryDirectory() as run_dir:
        pair = Pair(run_dir)
        yield pair
        pair.raft.close()
        pair.apply.close()


def test_hash_request_returns_hash_or_error_from_apply(pair: Pair) -> None:
    pair.request(5)
    ((sequence, revision),) = pair.take_requests()
    assert revision == 5
    reply = HashKVResponse(hash=7, compact_revision=-1, hash_revision=5)
    reply.header.revision = 12
    pair.reply(sequence, 0, reply.SerializeToString())
    pair.request(1)
    pair.reply(pair.take_requests()[0][0], errors.COMPACTED.code, errors.COMPACTED.message.encode())
    assert pair.results == [PeerHash(StoreHash(7, -1, 5), 12), errors.COMPACTED]


def test_hash_requests_over_pending_limit_are_rejected(pair: Pair) -> None:
    for _ in range(REQUESTS_MAX):
        pair.request(0)
    assert not pair.results
    pair.request(0)
    assert pair.results == [errors.REQUEST_TOO_MANY_REQUESTS]


def test_unrelated_frames_are_passed_through(pair: Pair) -> None:
    frame = Frame(Process.FRONT, Kind.PROPOSALS, 0, 0, b"")
    assert pair.requests.consume_replies([frame]) == [frame]
    pair.request(0)
    assert pair.requests.consume_replies([frame]) == [frame]
