"""When a leader compares its hashes with the other members', which it queries, and how it handles the responses."""

import queue
from typing import Any

import pytest

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.corruption import PeerHash, StoreHash
from kvorum.node.front.corruption_checks import MemberHashes, corrupt_alarm_raiser
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import Limits, Member
from kvorum.node.links.frames import Kind, Process, pack_frame
from kvorum.node.links.requests import FIRST_READ_SEQUENCE, INTERNAL_USER, LINEARIZABLE, READ, REPLY, Op
from kvorum.node.links.state import StateQueries
from kvorum.pb.internal_pb2 import MembershipState
from kvorum.pb.rpc_pb2 import AlarmRequest, AlarmType, HashKVResponse, ResponseHeader
from kvorum.pb.rpc_pb2 import Member as Peer
from tests.node.front.calls import make_calls
from tests.node.front.corruption_checker import DATA, ME, OTHER, THIRD, CheckerUnderTest
from tests.waiting import DEADLINE_S

CHANGED = DATA._replace(hash=8)


def test_MA35_periodic_check_compares_peer_hashes_and_raises_alarm_on_mismatch() -> None:
    under_test = CheckerUnderTest()
    under_test.checks.start(under_test.clock.call_later, 10.0, None)
    under_test.clock.advance(9.9)
    assert under_test.take() == []
    under_test.clock.advance(0.1)
    assert under_test.take() == ["own", 10, "current"] and under_test.accused == []
    under_test.peer_responses[10] = {OTHER: PeerHash(CHANGED, 10), THIRD: "connection refused"}
    under_test.clock.advance(10.0)
    assert under_test.accused == [OTHER]


def test_only_leader_runs_corruption_checks() -> None:
    under_test = CheckerUnderTest()
    under_test.member.leader = OTHER
    under_test.checks.start(under_test.clock.call_later, 10.0, 10.0)
    under_test.clock.advance(30.0)
    assert under_test.take() == []
    under_test.member.leader = ME
    under_test.clock.advance(10.0)
    assert under_test.take() == ["own", 10, "current", "compactions"]


def test_no_new_check_starts_while_peer_responses_are_pending() -> None:
    under_test = CheckerUnderTest()
    under_test.held = []
    under_test.compactions = [DATA]
    under_test.checks.start(under_test.clock.call_later, 10.0, 10.0)
    under_test.clock.advance(50.0)
    assert under_test.take() == ["own", 10, "compactions", 10]
    for callback in under_test.held:
        callback()
    under_test.held.clear()
    assert under_test.take() == ["current"]
    under_test.clock.advance(10.0)
    assert under_test.take() == ["own", 10, "compactions"], "all peers have responded for that compaction"


def test_local_hash_failure_aborts_only_current_check() -> None:
    under_test = CheckerUnderTest()
    under_test.hash_result = errors.TIMEOUT
    under_test.checks.compare_current()
    assert under_test.take() == ["own"] and under_test.messages == ["failed to check hash KV"]
    under_test.checks.compare_current()
    assert under_test.take() == ["own"]


def test_MA36_compaction_hashes_are_checked_newest_first_until_all_peers_respond() -> None:
    under_test = CheckerUnderTest()
    hashes = [StoreHash(number, number - 10, number) for number in (10, 20, 30, 40)]
    under_test.compactions = hashes
    for own in hashes:
        under_test.peer_responses[own.revision] = {OTHER: PeerHash(own, 50), THIRD: PeerHash(own, 50)}
    under_test.peer_responses[40] = {
        OTHER: PeerHash(hashes[3], 50),
        THIRD: "mvcc: required revision is a future revision",
    }
    under_test.checks.compare_compactions()
    assert under_test.take() == ["compactions", 40, 30] and under_test.accused == []
    under_test.checks.compare_compactions()
    assert under_test.take() == ["compactions", 40], "compactions before the last match are skipped"
    wrong = PeerHash(hashes[3]._replace(hash=1), 50)
    under_test.peer_responses[40] = {OTHER: PeerHash(hashes[3], 50), THIRD: wrong}
    under_test.checks.compare_compactions()
    assert under_test.take() == ["compactions", 40] and under_test.accused == [THIRD]
    assert under_test.messages.count("finished compaction hash check") == 3


def test_hashes_are_fetched_from_peer_urls_and_from_local_apply() -> None:
    under_test = CheckerUnderTest()
    sent: list[bytes] = []
    calls = make_calls(member=ME, send=lambda _process, _kind, payload: sent.append(payload))
    member = Member(ME, 1, Limits(1, 1, 1, 7.0), KeyspaceCalls(calls), leader=ME)
    callbacks: queue.SimpleQueue[tuple[Any, ...]] = queue.SimpleQueue()

    def query_hash(url: str, revision: int, _keyspace_id: int) -> PeerHash | str:
        if url == "http://b:1":
            raise ConnectionRefusedError("refused")
        return PeerHash(DATA._replace(revision=revision), 12)

    hashes = MemberHashes(
        member,
        StateQueries(lambda *_: None, under_test.clock.call_later),
        query_hash,
        lambda *call: callbacks.put(call),
        under_test.log,
    )
    results: list[object] = []
    hashes.peer_hashes(5, results.append)
    assert results == [{}], "there are no peers"
    members = [
        Peer(ID=ME, peerURLs=["http://a:1"]),
        Peer(ID=OTHER, peerURLs=["http://b:1", "http://b:2"]),
        Peer(ID=THIRD),
    ]
    hashes.on_members(MembershipState(members=members))
    hashes.peer_hashes(5, results.append)
    for _ in range(2):
        callback, *arguments = callbacks.get(timeout=DEADLINE_S)
        callback(*arguments)
    assert results[1:] == [{OTHER: PeerHash(DATA._replace(revision=5), 12), THIRD: ""}]
    for is_current, flags in ((False, 0), (True, LINEARIZABLE)):
        hashes.local_hash(results.append, linearizable=is_current)
        assert READ.unpack_from(sent[-1])[1:3] == (Op.HASH_KV, flags)
    reply = HashKVResponse(header=ResponseHeader(revision=12), hash=7, compact_revision=3, hash_revision=10)
    packed = [REPLY.pack(FIRST_READ_SEQUENCE, reply.ByteSize(), 0) + reply.SerializeToString()]
    packed.append(REPLY.pack(FIRST_READ_SEQUENCE + 1, 0, errors.TIMEOUT.code))
    calls.on_replies(pack_frame(Process.APPLY, Kind.REPLIES, 0, b"".join(packed)))
    assert results[2:] == [PeerHash(DATA, 12), Status(errors.TIMEOUT.code, "")]


@pytest.mark.parametrize(("with_users", "expected"), [(True, INTERNAL_USER), (False, b"")])
def test_corrupt_alarm_is_proposed_with_internal_user_only_if_auth_is_enabled(
    with_users: bool, expected: bytes
) -> None:
    """With auth enabled it needs no permission; with auth disabled it names no user, for releases without auth."""
    proposed: list[tuple[int, bytes, bytes]] = []
    under_test = CheckerUnderTest()
    under_test.member.calls.propose = lambda call, op, body, user: proposed.append((op, body, user))  # type: ignore[method-assign]
    under_test.member.calls.auth_enabled = with_users
    corrupt_alarm_raiser(under_test.member, under_test.log)(OTHER)
    ((op, body, user),) = proposed
    request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=OTHER, alarm=AlarmType.CORRUPT)
    assert (op, AlarmRequest.FromString(body)) == (Op.ALARM, request)
    assert user == expected
