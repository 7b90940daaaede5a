"""When a leader compares its data with the other members', whom it asks, and what becomes of the answers."""

import queue
from collections.abc import Callable, Sequence
from typing import Any

import orjson
import pytest

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.corruption import PeerHash, PeerResponses, StoreHash
from kvorum.node.front.corruption_checks import CorruptionChecker, MemberHashes, corrupt_alarm_raiser
from kvorum.node.front.member import Limits, Member
from kvorum.node.links.frames import Kind, Process, pack_frame
from kvorum.node.links.requests import FIRST_READ_SEQUENCE, INTERNAL_USER, LINEARIZABLE, READ, REPLY, Op
from kvorum.node.links.state import StateQueries
from kvorum.pb.internal_pb2 import MembershipState
from kvorum.pb.rpc_pb2 import AlarmRequest, AlarmType, HashKVResponse, ResponseHeader
from kvorum.pb.rpc_pb2 import Member as Peer
from kvorum.telemetry.log import Level, LogFormat, Logger
from tests.fakes import Clock
from tests.node.front.calls import make_calls

ME, OTHER, THIRD = 1, 2, 3
DATA = StoreHash(hash=7, compact_revision=3, revision=10)
CHANGED = DATA._replace(hash=8)


class Surroundings:
    """A leader of three members whose hashes a test sets; answers come at once, unless `held` gathers them."""

    def __init__(self) -> None:
        calls = make_calls(member=ME)
        self.member = Member(ME, 1, Limits(1, 1, 1, 7.0), calls, leader=ME)
        self.clock = Clock()
        self.now: PeerHash | Status = PeerHash(DATA, 10)
        self.compactions: Sequence[StoreHash] = ()
        self.told: dict[int, PeerResponses] = {10: {OTHER: PeerHash(DATA, 10), THIRD: PeerHash(DATA, 10)}}
        self.asked: list[object] = []
        self.accused: list[int] = []
        self.held: list[Callable[[], None]] | None = None
        self.lines: list[dict[str, object]] = []
        self.log = Logger((lambda _level, line: self.lines.append(orjson.loads(line)),), Level.INFO, LogFormat.JSON)
        self.checks = CorruptionChecker(self.member, self, self.accused.append, self.log)

    def local_hash(self, done: Callable[[PeerHash | Status], None], *, is_current: bool) -> None:
        self.asked.append("current" if is_current else "own")
        done(self.now)

    def compaction_hashes(self, done: Callable[[Sequence[StoreHash]], None]) -> None:
        self.asked.append("compactions")
        done(self.compactions)

    def peer_hashes(self, revision: int, done: Callable[[PeerResponses], None]) -> None:
        self.asked.append(revision)
        if self.held is None:
            done(self.told[revision])
        else:
            self.held.append(lambda: done(self.told[revision]))

    def take(self) -> list[object]:
        asked, self.asked = self.asked, []
        return asked

    @property
    def messages(self) -> list[object]:
        return [line["msg"] for line in self.lines]


def test_MA35_the_leader_asks_the_others_between_two_looks_at_its_own_data() -> None:
    around = Surroundings()
    around.checks.start(around.clock.call_later, 10.0, None)
    around.clock.advance(9.9)
    assert around.take() == []
    around.clock.advance(0.1)
    assert around.take() == ["own", 10, "current"] and around.accused == []
    around.told[10] = {OTHER: PeerHash(CHANGED, 10), THIRD: "connection refused"}
    around.clock.advance(10.0)
    assert around.accused == [OTHER]


def test_only_a_leader_compares() -> None:
    around = Surroundings()
    around.member.leader = OTHER
    around.checks.start(around.clock.call_later, 10.0, 10.0)
    around.clock.advance(30.0)
    assert around.take() == []
    around.member.leader = ME
    around.clock.advance(10.0)
    assert around.take() == ["own", 10, "current", "compactions"]


def test_nothing_is_asked_while_an_answer_is_awaited() -> None:
    around = Surroundings()
    around.held = []
    around.compactions = [DATA]
    around.checks.start(around.clock.call_later, 10.0, 10.0)
    around.clock.advance(50.0)
    assert around.take() == ["own", 10, "compactions", 10]
    for answer in around.held:
        answer()
    around.held.clear()
    assert around.take() == ["current"]
    around.clock.advance(10.0)
    assert around.take() == ["own", 10, "compactions"], "of that compaction all were asked"


def test_a_hash_that_cannot_be_had_ends_one_comparison() -> None:
    around = Surroundings()
    around.now = errors.TIMEOUT
    around.checks.compare_current()
    assert around.take() == ["own"] and around.messages == ["failed to check hash KV"]
    around.checks.compare_current()
    assert around.take() == ["own"]


def test_MA36_compactions_are_compared_from_the_newest_until_all_could_be_asked() -> None:
    around = Surroundings()
    hashes = [StoreHash(number, number - 10, number) for number in (10, 20, 30, 40)]
    around.compactions = hashes
    for own in hashes:
        around.told[own.revision] = {OTHER: PeerHash(own, 50), THIRD: PeerHash(own, 50)}
    around.told[40] = {OTHER: PeerHash(hashes[3], 50), THIRD: "mvcc: required revision is a future revision"}
    around.checks.compare_compactions()
    assert around.take() == ["compactions", 40, 30] and around.accused == []
    around.checks.compare_compactions()
    assert around.take() == ["compactions", 40], "what is older than the last agreement is not asked for"
    wrong = PeerHash(hashes[3]._replace(hash=1), 50)
    around.told[40] = {OTHER: PeerHash(hashes[3], 50), THIRD: wrong}
    around.checks.compare_compactions()
    assert around.take() == ["compactions", 40] and around.accused == [THIRD]
    assert around.messages.count("finished compaction hash check") == 3


def test_the_others_are_asked_where_they_listen_and_apply_for_this_member_s_hash() -> None:
    around = Surroundings()
    sent: list[bytes] = []
    calls = make_calls(member=ME, send=lambda _process, _kind, payload: sent.append(payload))
    member = Member(ME, 1, Limits(1, 1, 1, 7.0), calls, leader=ME)
    turns: queue.SimpleQueue[tuple[Any, ...]] = queue.SimpleQueue()

    def ask(url: str, revision: int, _keyspace_id: int) -> PeerHash | str:
        if url == "http://b:1":
            raise ConnectionRefusedError("refused")
        return PeerHash(DATA._replace(revision=revision), 12)

    hashes = MemberHashes(
        member, StateQueries(lambda *_: None, around.clock.call_later), ask, lambda *call: turns.put(call), around.log
    )
    heard: list[object] = []
    hashes.peer_hashes(5, heard.append)
    assert heard == [{}], "it is alone"
    members = [
        Peer(ID=ME, peerURLs=["http://a:1"]),
        Peer(ID=OTHER, peerURLs=["http://b:1", "http://b:2"]),
        Peer(ID=THIRD),
    ]
    hashes.on_members(MembershipState(members=members))
    hashes.peer_hashes(5, heard.append)
    for _ in range(2):
        callback, *arguments = turns.get(timeout=15.0)
        callback(*arguments)
    assert heard[1:] == [{OTHER: PeerHash(DATA._replace(revision=5), 12), THIRD: ""}]
    for is_current, flags in ((False, 0), (True, LINEARIZABLE)):
        hashes.local_hash(heard.append, linearizable=is_current)
        assert READ.unpack_from(sent[-1])[1:3] == (Op.HASH_KV, flags)
    reply = HashKVResponse(header=ResponseHeader(revision=12), hash=7, compact_revision=3, hash_revision=10)
    packed = [REPLY.pack(FIRST_READ_SEQUENCE, reply.ByteSize(), 0) + reply.SerializeToString()]
    packed.append(REPLY.pack(FIRST_READ_SEQUENCE + 1, 0, errors.TIMEOUT.code))
    calls.on_replies(pack_frame(Process.APPLY, Kind.REPLIES, 0, b"".join(packed)))
    assert heard[2:] == [PeerHash(DATA, 12), Status(errors.TIMEOUT.code, "")]


@pytest.mark.parametrize(("with_users", "expected"), [(True, INTERNAL_USER), (False, b"")])
def test_an_alarm_is_logged_for_the_member(with_users: bool, expected: bytes) -> None:
    """It needs no right while users are on, and names none to a release without users."""
    proposed: list[tuple[int, bytes, bytes]] = []
    around = Surroundings()
    around.member.calls.propose = lambda _sink, _token, op, body, user: proposed.append((op, body, user))  # type: ignore[method-assign]
    around.member.calls.auth_enabled = with_users
    corrupt_alarm_raiser(around.member, around.log)(OTHER)
    ((op, body, user),) = proposed
    asked = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=OTHER, alarm=AlarmType.CORRUPT)
    assert (op, AlarmRequest.FromString(body)) == (Op.ALARM, asked)
    assert user == expected
