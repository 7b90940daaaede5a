"""The apply loop in a multi-member cluster: its messages to raft, and the requests that wait for raft."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.node.apply.loop import PROGRESS_INTERVAL_S
from kvorum.node.apply.maintenance.auto_compaction import REVISION_INTERVAL_S
from kvorum.node.apply.maintenance.scheduler import TICK_S
from kvorum.node.apply.read_index import RETRY_S
from kvorum.node.apply.reads import dispatch as reads_module
from kvorum.node.apply.writes.pipeline import DEFER_S
from kvorum.node.links.frames import (
    APPLIED,
    HEADER_BYTES,
    PROGRESS,
    READ_GRANT_RETURNED,
    Frame,
    Kind,
    Process,
    pack_frame,
    unpack_frame,
)
from kvorum.node.links.requests import (
    FIRST_READ_SEQUENCE,
    NOT_LEADER,
    READ,
    AuthMethod,
    Op,
    pack_read,
    pack_rejected_user,
    pack_user,
)
from kvorum.node.raft.core.messages import EntryType
from kvorum.pb.internal_pb2 import Founding, MembershipState, Publish
from kvorum.pb.rpc_pb2 import (
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    LeaseTimeToLiveResponse,
    Member,
    PutRequest,
    RangeRequest,
    RangeResponse,
)
from tests.node.apply.entries import MEMBER, batch, bootstrap_entry, normal_entry
from tests.node.apply.fakes import FRONT, get, reads_frame
from tests.node.apply.voter import OTHER, READER, MemberUnderTest, grant, keep_alive, local_reads, time_to_live

TIMEOUT_S = 7.0


@pytest.fixture
def member(tmp_path: Path) -> Iterator[MemberUnderTest]:
    opened = MemberUnderTest(tmp_path)
    yield opened
    opened.close()


def forwards(*records: bytes, header: bytes = READER) -> Frame:
    return unpack_frame(pack_frame(Process.RAFT, Kind.FORWARDS, 0, header + b"".join(records)))


def error_reply(number: int, status: Status) -> tuple[int, int, bytes]:
    return number, status.code, status.message.encode()


# unsolicited messages


def test_startup_sends_applied_index_and_membership(member: MemberUnderTest) -> None:
    member.set_leader(OTHER)
    member.apply.start()
    (applied,) = member.links.take(Process.RAFT, Kind.APPLIED)
    assert APPLIED.unpack_from(applied, HEADER_BYTES) == (2, 2)
    state = MembershipState.FromString(applied[HEADER_BYTES + APPLIED.size :])
    assert [entry.ID for entry in state.members] == [MEMBER]
    for process in (Process.RAFT, FRONT):
        (message,) = member.links.take(process, Kind.MEMBERS)
        assert MembershipState.FromString(message[HEADER_BYTES:]) == state


def test_each_membership_change_is_sent_once_to_raft_and_fronts(member: MemberUnderTest) -> None:
    bootstrap = Founding(members=[Member(ID=MEMBER), Member(ID=OTHER)]).SerializeToString()
    member.run_once(member.entries((1, EntryType.BOOTSTRAP, bootstrap)))
    publish = Publish(member_id=OTHER, name="m2", client_urls=["http://127.0.0.1:1"], version="3.7.0")
    member.run_once(member.entries(normal_entry(batch(publish, member=OTHER))))
    member.put(b"a", first=2)
    for process in (Process.RAFT, FRONT):
        first, second = (
            MembershipState.FromString(frame[HEADER_BYTES:]) for frame in member.links.take(process, Kind.MEMBERS)
        )
        assert ([entry.name for entry in first.members], first.cluster_version) == (["", ""], "")
        assert ("m2" in [entry.name for entry in second.members], second.cluster_version) == (True, "3.7.0")


def test_applied_index_reports_are_sent_only_on_progress_and_rate_limited(member: MemberUnderTest) -> None:
    def reported() -> list[int]:
        frames = member.links.take(Process.RAFT, Kind.PROGRESS)
        return [PROGRESS.unpack_from(frame, HEADER_BYTES)[0] for frame in frames]

    member.run_once()
    assert reported() == []
    member.run_once(member.entries(bootstrap_entry()))
    assert reported() == [1]
    member.put(b"a")
    member.put(b"b", first=2)
    assert reported() == []
    member.clock.now_s += DEFER_S
    member.run_once()
    assert reported() == []
    assert member.apply.poll_timeout_s() == pytest.approx(PROGRESS_INTERVAL_S - DEFER_S)
    member.clock.now_s += PROGRESS_INTERVAL_S
    member.run_once()
    assert reported() == [3]
    member.clock.now_s += PROGRESS_INTERVAL_S
    member.run_once()
    assert reported() == []


# linearizable reads


def test_linearizable_read_waits_for_read_index_but_serializable_does_not(member: MemberUnderTest) -> None:
    member.set_leader(OTHER)
    member.run_once(reads_frame(get(b"a"), get(b"a", serializable=True)))
    assert [number for number, _, _ in member.take_replies()] == [1]
    (request,) = member.read_index_requests()
    member.send_read_index(request, 3)
    assert member.take_replies() == [], "entry 3 is not applied"
    member.run_once(member.entries(normal_entry(batch(PutRequest(key=b"a", value=b"new"), member=OTHER))))
    ((number, code, body),) = member.take_replies()
    assert (number, code) == (0, 0)
    assert RangeResponse.FromString(body).kvs[0].value == b"new"


def test_reads_of_one_iteration_share_one_read_index_request(member: MemberUnderTest) -> None:
    member.set_leader(OTHER)
    member.run_once(reads_frame(get(b"a")), reads_frame(get(b"b"), first=1, front=FRONT + 1))
    (request,) = member.read_index_requests()
    member.run_once(reads_frame(get(b"c"), first=2))
    assert member.read_index_requests() == []
    member.send_read_index(request, 2)
    assert [number for number, _, _ in member.take_replies()] == [0]
    assert member.links.take(FRONT + 1, Kind.REPLIES)
    assert len(member.read_index_requests()) == 1, "for the third"


def test_P13_unanswered_read_index_is_retried_until_timeout(member: MemberUnderTest) -> None:
    member.set_leader(OTHER)
    member.run_once(reads_frame(get(b"a"), get(b"", limit=1)))
    requests = member.read_index_requests()
    while not (found := member.take_replies()):
        assert 0 < member.apply.poll_timeout_s() <= RETRY_S
        member.clock.now_s += RETRY_S
        member.run_once()
        requests += member.read_index_requests()
    assert sorted(found) == [error_reply(0, errors.TIMEOUT), error_reply(1, errors.EMPTY_KEY)], (
        "P1: the validation error takes precedence"
    )
    assert requests == list(range(1, int(TIMEOUT_S / RETRY_S) + 1))
    metrics = member.state()["metrics"]
    assert metrics["etcd_server_slow_read_indexes_total"] == 1, "counted once per request, not per retry"
    assert metrics["etcd_server_read_indexes_failed_total"] == 0, "no leader changed"


def test_P1_invalid_read_fails_immediately_without_leader(member: MemberUnderTest) -> None:
    member.set_leader(OTHER)
    member.notify_leadership(0, 2)
    unsorted = RangeRequest(key=b"a").SerializeToString() + b"\x30\x09"
    member.run_once(reads_frame(get(b""), get(b"a"), (Op.RANGE, unsorted)))
    assert member.take_replies() == [error_reply(0, errors.EMPTY_KEY), error_reply(2, errors.INVALID_SORT_OPTION)]
    assert member.read_index_requests() == [1]


def test_P14_waiting_read_fails_with_leader_changed(member: MemberUnderTest) -> None:
    member.set_leader(OTHER)
    member.run_once(reads_frame(get(b"a")))
    member.notify_leadership(0, 3)
    assert member.take_replies() == []
    member.clock.now_s += 2 * RETRY_S
    member.notify_leadership(MEMBER, 3)
    assert member.take_replies() == [error_reply(0, errors.LEADER_CHANGED)]


def test_P14_recent_read_requests_another_index_as_soon_as_the_leader_changes(member: MemberUnderTest) -> None:
    member.set_leader(OTHER)
    member.run_once(reads_frame(get(b"a")))
    assert member.read_index_requests() == [1]
    member.notify_leadership(MEMBER, 3)
    assert (member.read_index_requests(), member.take_replies()) == ([2], [])


def test_reads_over_waiting_limit_fail_with_too_many_requests(
    member: MemberUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum.node.apply.read_index.MAX_WAITING", 1)
    member.set_leader(OTHER)
    member.run_once(reads_frame(get(b"a")), reads_frame(get(b"b"), first=1))
    assert member.take_replies() == [error_reply(1, errors.REQUEST_TOO_MANY_REQUESTS)]


# the grant of a sole voter


def test_single_voter_reads_skip_read_index_only_while_grant_is_held(member: MemberUnderTest) -> None:
    member.set_leader(MEMBER, single_voter=True)
    member.run_once(reads_frame(get(b"a")))
    assert [number for number, _, _ in member.take_replies()] == [0]
    assert member.read_index_requests() == []
    member.notify_leadership(MEMBER, 2, reads_frame(get(b"b"), first=1))
    (returned,) = member.links.take(Process.RAFT, Kind.READ_GRANT_RETURNED)
    assert READ_GRANT_RETURNED.unpack_from(returned, HEADER_BYTES) == (2,)
    assert member.take_replies() == []
    assert member.read_index_requests() == [1]
    member.notify_leadership(MEMBER, 2, single_voter=True)
    assert [number for number, _, _ in member.take_replies()] == [1], "granted again"
    assert member.links.take(Process.RAFT, Kind.READ_GRANT_RETURNED) == []


# leases


def test_L12_follower_redirects_keep_alives(member: MemberUnderTest) -> None:
    member.set_leader(OTHER)
    grant(member, 5)
    member.run_once(local_reads(keep_alive(0, 5)), forwards(keep_alive(1, 5)))
    assert member.take_replies() == [(0, NOT_LEADER, b"")]
    assert member.forwarded() == [(1, NOT_LEADER, b"")]


def test_L12_leader_serves_local_and_forwarded_keep_alives(member: MemberUnderTest) -> None:
    member.set_leader(MEMBER)
    member.confirm()
    grant(member, 5)
    member.run_once(local_reads(keep_alive(0, 5)), forwards(keep_alive(1, 5)))
    ((number, code, body),) = member.take_replies()
    assert (number, code, LeaseKeepAliveResponse.FromString(body).TTL) == (0, 0, 60)
    ((number, code, body),) = member.forwarded()
    assert (number, code, LeaseKeepAliveResponse.FromString(body).TTL) == (1, 0, 60)


def test_L13_L32_keep_alive_of_unknown_lease_waits_for_read_index(member: MemberUnderTest) -> None:
    member.set_leader(MEMBER)
    member.confirm()
    member.run_once(forwards(keep_alive(0, 5), keep_alive(1, 6)))
    assert member.forwarded() == []
    member.run_once()
    (request,) = member.read_index_requests()
    member.send_read_index(request, 3)
    assert member.forwarded() == []
    grant(member, 5)
    found = {number: LeaseKeepAliveResponse.FromString(body).TTL for number, _, body in member.forwarded()}
    assert found == {0: 60, 1: 0}


def test_L17_time_to_live_waits_for_read_index(member: MemberUnderTest) -> None:
    member.set_leader(MEMBER)
    member.confirm()
    member.run_once(forwards(time_to_live(0, 5)))
    (request,) = member.read_index_requests()
    member.send_read_index(request, 3)
    grant(member, 5)
    ((number, code, body),) = member.forwarded()
    assert (number, code, LeaseTimeToLiveResponse.FromString(body).grantedTTL) == (0, 0, 60)


def test_L33_unconfirmed_leader_does_not_renew_leases(member: MemberUnderTest) -> None:
    member.set_leader(MEMBER)
    grant(member, 5)
    member.run_once(local_reads(keep_alive(0, 5)))
    assert member.take_replies() == []
    member.confirm()
    assert [code for _, code, _ in member.take_replies()] == [0]
    member.clock.now_s += 1.0
    member.run_once(local_reads(keep_alive(1, 5)), forwards(keep_alive(2, 5)))
    found: list[tuple[int, int, bytes]] = []
    for _ in range(int(TIMEOUT_S / TICK_S)):
        assert found == []
        member.clock.now_s += TICK_S
        member.run_once()
        found += member.take_replies()
    assert found == [(1, Code.UNKNOWN, b"not a primary lessor")]
    assert member.forwarded() == [(2, NOT_LEADER, b"")], "the forwarding front may find another leader"


def test_keep_alive_waits_for_first_entry_of_term_and_redirects_on_leader_change(
    member: MemberUnderTest,
) -> None:
    member.set_leader(OTHER)
    grant(member, 5)
    member.notify_leadership(MEMBER, 3)
    member.confirm(term=3)
    member.run_once(local_reads(keep_alive(0, 5)))
    assert member.take_replies() == []
    member.run_once(member.entries(normal_entry(term=3)))
    assert [code for _, code, _ in member.take_replies()] == [0]
    member.notify_leadership(0, 4)
    member.notify_leadership(MEMBER, 5)
    member.run_once(local_reads(keep_alive(1, 5)))
    assert member.take_replies() == []
    member.notify_leadership(OTHER, 6)
    assert member.take_replies() == [(1, NOT_LEADER, b"")]


def test_L22_L23_only_confirmed_leader_revokes_expired_leases(member: MemberUnderTest) -> None:
    member.set_leader(MEMBER)
    member.confirm(for_s=1.0)
    grant(member, 5, ttl_s=2)

    def advance(seconds: float, *, confirmed: bool) -> None:
        for _ in range(int(seconds / 0.5)):
            member.clock.now_s += 0.5
            if confirmed:
                member.confirm()
            else:
                member.run_once()

    advance(1.0, confirmed=True)
    advance(10.0, confirmed=False)
    assert member.proposals() == []
    advance(1.5, confirmed=True)
    revoke = (Op.LEASE_REVOKE, LeaseRevokeRequest(ID=5).SerializeToString())
    assert member.proposals() == [revoke]
    member.notify_leadership(OTHER, 3)
    advance(10.0, confirmed=False)
    assert member.proposals() == []


@pytest.mark.parametrize(
    "frame",
    [
        forwards(pack_read(Op.RANGE, 1, RangeRequest(key=b"a").SerializeToString())),
        forwards(keep_alive(0, 5)[:-1]),
        forwards(keep_alive(0, 5) + b"\0"),
        forwards(b"\xff" * 16),
        forwards(b"", header=READER[:-1]),
        forwards(keep_alive(0, 5, b"\1")),
        forwards(keep_alive(0, 5, pack_user("", 3, AuthMethod.LOGIN) + b"\xff")),
        forwards(keep_alive(0, 5, pack_rejected_user(300, "no code of gRPC"))),
        forwards(READ.pack(2, Op.LEASE_KEEP_ALIVE, 0, 11, FIRST_READ_SEQUENCE) + b"\x08\5"),
    ],
)
def test_invalid_forwarded_message_is_dropped_and_logged(member: MemberUnderTest, frame: Frame) -> None:
    member.set_leader(MEMBER, single_voter=True)
    member.run_once(frame)
    assert member.forwarded() == []
    assert member.log.has("dropped an invalid message forwarded by a peer")


@pytest.mark.parametrize(
    "user", [pack_user("änn", 3, AuthMethod.LOGIN), pack_rejected_user(*errors.INVALID_AUTH_TOKEN)]
)
def test_forwarded_keep_alive_with_user_identity_is_served(member: MemberUnderTest, user: bytes) -> None:
    member.set_leader(MEMBER, single_voter=True)
    member.run_once(forwards(keep_alive(0, 5, user)))
    assert [(number, code) for number, code, _ in member.forwarded()] == [(0, 0)]


def test_forwarded_requests_over_limit_are_dropped(member: MemberUnderTest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads_module, "MAX_FORWARDS", 1)
    member.set_leader(MEMBER, single_voter=True)
    member.run_once(forwards(keep_alive(0, 5)), forwards(keep_alive(1, 5)))
    assert [number for number, _, _ in member.forwarded()] == [0]


# what only the leader proposes


def test_C12_only_leader_proposes_auto_compaction_and_followers_keep_schedule(tmp_path: Path) -> None:
    member = MemberUnderTest(tmp_path, "--auto-compaction-mode=revision", "--auto-compaction-retention=1")
    member.set_leader(OTHER)
    for first in range(1, 6):
        member.put(b"a", first)
    member.clock.now_s += REVISION_INTERVAL_S
    member.run_once()
    assert member.proposals() == []
    member.notify_leadership(MEMBER, 3, member.entries(normal_entry(term=3)))
    member.run_once()
    assert member.proposals() == [], "it waits for the next time"
    member.clock.now_s += REVISION_INTERVAL_S
    member.run_once()
    assert [op for op, _ in member.proposals()] == [Op.COMPACT]
    member.close()


def test_lost_nospace_alarm_proposal_is_retried_after_timeout(
    member: MemberUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    member.set_leader(OTHER)
    monkeypatch.setattr("kvorum.node.apply.host.quota.RESERVE_BYTES", 1 << 62)
    member.clock.now_s += TICK_S
    member.run_once()
    assert [op for op, _ in member.proposals()] == [Op.ALARM], "any member, for itself"
    member.clock.now_s += TIMEOUT_S - TICK_S
    member.run_once()
    assert member.proposals() == []
    member.clock.now_s += 2 * TICK_S
    member.run_once()
    assert [op for op, _ in member.proposals()] == [Op.ALARM]
