"""Raft asks apply for the hash that another member wants."""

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
        self.asks = HashRequests(self.raft)
        self.told: list[PeerHash | Status] = []

    def ask(self, revision: int) -> None:
        self.asks.request_hash(revision, self.told.append)

    def asked(self) -> list[tuple[int, int]]:
        """(sequence, revision) of what has arrived at apply."""
        wait_for(self.apply.data_fds)
        frames = self.apply.receive()
        questions = []
        for frame in frames:
            assert frame.kind == Kind.READS
            length, op, flags, _, sequence = READ.unpack_from(frame.data, HEADER_BYTES)
            assert (op, flags) == (Op.HASH_KV, 0)
            body = frame.data[HEADER_BYTES + READ.size :]
            assert len(body) == length
            questions.append((sequence, HashKVRequest.FromString(body).revision))
        return questions

    def answer(self, sequence: int, code: int, body: bytes) -> None:
        if not self.apply.outlet(Process.RAFT, Kind.REPLIES).has_credit():
            wait_for(self.apply.control_fds)
            assert self.apply.receive_control() == []  # credit is taken in, not returned
        self.apply.send(Process.RAFT, Kind.REPLIES, REPLY.pack(sequence, len(body), code) + body)
        wait_for(self.raft.data_fds)
        assert self.asks.consume_replies(self.raft.receive()) == []


@pytest.fixture
def pair() -> Iterator[Pair]:
    with tempfile.TemporaryDirectory() as run_dir:
        pair = Pair(run_dir)
        yield pair
        pair.raft.close()
        pair.apply.close()


def test_the_answer_is_apply_s(pair: Pair) -> None:
    pair.ask(5)
    ((sequence, revision),) = pair.asked()
    assert revision == 5
    reply = HashKVResponse(hash=7, compact_revision=-1, hash_revision=5)
    reply.header.revision = 12
    pair.answer(sequence, 0, reply.SerializeToString())
    pair.ask(1)
    pair.answer(pair.asked()[0][0], errors.COMPACTED.code, errors.COMPACTED.message.encode())
    assert pair.told == [PeerHash(StoreHash(7, -1, 5), 12), errors.COMPACTED]


def test_too_many_at_once_are_refused(pair: Pair) -> None:
    for _ in range(REQUESTS_MAX):
        pair.ask(0)
    assert not pair.told
    pair.ask(0)
    assert pair.told == [errors.REQUEST_TOO_MANY_REQUESTS]


def test_other_frames_are_left(pair: Pair) -> None:
    frame = Frame(Process.FRONT, Kind.PROPOSALS, 0, 0, b"")
    assert pair.asks.consume_replies([frame]) == [frame]
    pair.ask(0)
    assert pair.asks.consume_replies([frame]) == [frame]
