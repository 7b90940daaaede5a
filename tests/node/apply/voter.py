"""The apply process of one voter among several, and lease requests for it."""

from pathlib import Path

from kvorum.node.links.frames import (
    FORWARD,
    HEADER_BYTES,
    LEADER_CONFIRMED,
    LEADERSHIP,
    READ_INDEX,
    READ_INDEX_REQUEST,
    Frame,
    Kind,
    Process,
    pack_frame,
    unpack_frame,
)
from kvorum.node.links.requests import FIRST_READ_SEQUENCE, LINEARIZABLE, REPLY, Op, pack_read
from kvorum.pb.rpc_pb2 import LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, PutRequest
from tests.node.apply.entries import batch, bootstrap_entry, normal_entry
from tests.node.apply.fakes import FRONT, MonotonicClock
from tests.node.apply.harness import ApplyUnderTest

OTHER = 0xB0B
READER = FORWARD.pack(OTHER, 99, FRONT)


class MemberUnderTest(ApplyUnderTest):
    """One of several voters, with no leader yet."""

    def __init__(self, directory: Path, *flags: str) -> None:
        self.clock = MonotonicClock()
        super().__init__(directory, *flags, now=self.clock)

    def set_leader(self, leader: int, term: int = 2, *, single_voter: bool = False) -> None:
        """Makes `leader` the leader of `term`, and applies the bootstrap entry and the term's first entry."""
        self.notify_leadership(
            leader, term, self.entries(bootstrap_entry(), normal_entry(term=term)), single_voter=single_voter
        )
        self.clear_sent()

    def notify_leadership(self, leader: int, term: int, *data: Frame, single_voter: bool = False) -> None:
        self.send_control(Kind.LEADERSHIP, LEADERSHIP.pack(term, leader, 0, single_voter), *data)

    def confirm(self, for_s: float = 1.0, term: int = 2) -> None:
        self.send_control(Kind.LEADER_CONFIRMED, LEADER_CONFIRMED.pack(term, self.clock.now_s + for_s))

    def clear_sent(self) -> None:
        self.links.sent.clear()

    def read_index_requests(self) -> list[int]:
        """The numbers of the read-index requests since the last call."""
        frames = self.links.take(Process.RAFT, Kind.READ_INDEX_REQUEST)
        return [READ_INDEX_REQUEST.unpack_from(frame, HEADER_BYTES)[0] for frame in frames]

    def send_read_index(self, number: int, index: int) -> None:
        self.send_control(Kind.READ_INDEX, READ_INDEX.pack(number, index))

    def forwarded(self) -> list[tuple[int, int, bytes]]:
        """(number, code, body) of the replies to another member's front since the last call."""
        found = []
        for data in self.links.take(Process.RAFT, Kind.FORWARD_REPLIES):
            at = HEADER_BYTES + FORWARD.size
            assert data[HEADER_BYTES:at] == READER
            while at < len(data):
                sequence, length, code = REPLY.unpack_from(data, at)
                at += REPLY.size
                found.append((sequence - FIRST_READ_SEQUENCE, code, data[at : at + length]))
                at += length
        return found

    def put(self, key: bytes, first: int = 1) -> None:
        self.run_once(self.entries(normal_entry(batch(PutRequest(key=key, value=b"1"), first=first))))
        self.take_replies()


def keep_alive(number: int, lease_id: int, user: bytes = b"") -> bytes:
    body = LeaseKeepAliveRequest(ID=lease_id).SerializeToString()
    return pack_read(Op.LEASE_KEEP_ALIVE, FIRST_READ_SEQUENCE + number, body, 0, user)


def time_to_live(number: int, lease_id: int) -> bytes:
    body = LeaseTimeToLiveRequest(ID=lease_id).SerializeToString()
    return pack_read(Op.LEASE_TIME_TO_LIVE, FIRST_READ_SEQUENCE + number, body, LINEARIZABLE)


def local_reads(*records: bytes) -> Frame:
    """A READS frame of a front of this member."""
    return unpack_frame(pack_frame(FRONT, Kind.READS, 0, b"".join(records)))


def grant(member: MemberUnderTest, lease_id: int, ttl_s: int = 60) -> None:
    member.run_once(member.entries(normal_entry(batch(LeaseGrantRequest(ID=lease_id, TTL=ttl_s), member=OTHER))))
