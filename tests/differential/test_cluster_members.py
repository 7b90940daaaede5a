"""Rules M and MA that need several members: adding and removing members, learners, and leadership transfer."""

import contextlib
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.pb.health_pb2 import HealthCheckRequest, HealthCheckResponse
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    CompactionRequest,
    DefragmentRequest,
    HashKVRequest,
    LeaseGrantRequest,
    Member,
    MemberAddRequest,
    MemberListRequest,
    MemberPromoteRequest,
    MemberRemoveRequest,
    MoveLeaderRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    StatusRequest,
    StatusResponse,
    TxnRequest,
)
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.calls import Api
from tests.differential.side import differs
from tests.member_changes import request_member_change
from tests.servers import STABLE_LEADER, SUBJECT, start_etcd_cluster, start_kvorum_cluster
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

UNUSED_URL = "http://127.0.0.1:1"


class Members:
    """A cluster, a connection to each of its members, and the members that joined after bootstrap."""

    def __init__(self, kind: Kind, cluster: Cluster) -> None:
        self.kind = kind
        self.cluster = cluster
        self.log_path = cluster.members[0].log_path
        self._apis: dict[str, Api] = {}
        self._stack = contextlib.ExitStack()

    def api(self, server: Server) -> Api:
        if server.name not in self._apis:
            self._apis[server.name] = self._stack.enter_context(Api(server.address))
        return self._apis[server.name]

    def status(self, server: Server) -> StatusResponse:
        reply: StatusResponse = self.api(server)(StatusRequest())
        return reply

    def id_of(self, server: Server) -> int:
        return int(self.status(server).header.member_id)

    def list_members(self, server: Server) -> list[Member]:
        return list(self.api(server)(MemberListRequest(linearizable=True)).members)

    def leader_and_followers(self) -> tuple[Server, list[Server]]:
        leader = self.cluster.wait_for_leader()
        return leader, [member for member in self.cluster.members if member is not leader]

    def request_change(self, server: Server, request: Message) -> Any:
        return request_member_change(self.api(server), self.kind, request)

    def change_when_healthy(self, server: Server, request: Message) -> Any:
        """Retries a change until the strict reconfiguration check passes, and asserts that it succeeds."""
        outcome = self.outcome_when_healthy(server, request)
        assert not isinstance(outcome, Status), outcome
        return outcome

    def outcome_when_healthy(self, server: Server, request: Message) -> Any:
        """The reply or the status; each member has its own view of how long the others have been connected."""
        outcomes: list[Any] = []

        def is_accepted() -> bool:
            outcomes.append(self.request_change(server, request))
            return outcomes[-1] not in (errors.UNHEALTHY, errors.MEMBER_NOT_ENOUGH_STARTED)

        wait_until(is_accepted, f"the cluster to be healthy for {request}", DEADLINE_S)
        return outcomes[-1]

    def promote_when_ready(self, server: Server, learner: int) -> Any:
        """The reply to a promotion, once the learner has caught up."""
        outcomes: list[Any] = []

        def is_accepted() -> bool:
            outcomes.append(self.request_change(server, MemberPromoteRequest(ID=learner)))
            return outcomes[-1] != errors.LEARNER_NOT_READY  # type: ignore[no-any-return]

        wait_until(is_accepted, "the learner to be ready", DEADLINE_S)
        return outcomes[-1]

    def join(self, via: Server, name: str, directory: Path, *, learner: bool = False) -> tuple[Server, Any]:
        """Adds a member without starting it. Returns the server and the MemberAdd response."""
        (directory / name).mkdir()
        server = Server(SUBJECT if self.kind is Kind.KVORUM else Kind.ETCD, directory / name, {}, name)
        self._stack.callback(server.close)
        url = f"http://{server.peer_address}"
        reply = self.change_when_healthy(via, MemberAddRequest(peerURLs=[url], isLearner=learner))

        def is_known_to_all() -> bool:
            """The new member compares its initial cluster with the local member list of any peer."""
            lists = (self.api(peer)(MemberListRequest()).members for peer in self.cluster.running)
            return all(reply.member.ID in [member.ID for member in listed] for listed in lists)

        wait_until(is_known_to_all, "all members to apply the addition")
        others = [(member.name, url) for member in reply.members if member.name for url in member.peerURLs]
        server.flags = {flag: via.flags[flag] for flag in STABLE_LEADER if flag in via.flags} | {
            "initial-cluster": ",".join(f"{name}={url}" for name, url in [*others, (name, url)]),
            "initial-cluster-state": "existing",
        }
        return server, reply

    def close(self) -> None:
        self._stack.close()


@pytest.fixture
def make_cluster(kind: Kind, directory: Path) -> Iterator[Callable[[int], Members]]:
    """Starts a cluster of the given size. It depends on `directory`, which must outlive the members that joined."""
    with contextlib.ExitStack() as stack:

        def make(size: int) -> Members:
            start = start_kvorum_cluster if kind is Kind.KVORUM else start_etcd_cluster
            members = Members(kind, stack.enter_context(start(size)))
            stack.callback(members.close)
            return members

        yield make


@pytest.fixture
def directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="joining-") as path:
        yield Path(path)


@pytest.mark.timed  # a member counts as unhealthy only for 5 s after it has connected
def test_M8_M12_M13_M14_cluster_grows_from_one_to_three_members_one_at_a_time(
    make_cluster: Callable[[int], Members], directory: Path
) -> None:
    members = make_cluster(1)
    (first,) = members.cluster.members
    second, reply = members.join(first, "m2", directory)
    assert reply.member.name == ""
    third = MemberAddRequest(peerURLs=[UNUSED_URL])
    assert members.request_change(first, third) == errors.MEMBER_NOT_ENOUGH_STARTED
    second.start()
    # After this linearizable read, the first member knows that the second has started.
    (published,) = [member for member in members.list_members(first) if member.ID == reply.member.ID]
    assert members.request_change(first, third) == errors.UNHEALTHY
    assert (published.name, list(published.clientURLs)) == ("m2", [f"http://{second.address}"])
    assert members.list_members(second) == members.list_members(first)
    members.api(second)(PutRequest(key=b"a", value=b"1"))
    third_server, _ = members.join(second, "m3", directory)
    third_server.start()
    assert members.api(third_server)(RangeRequest(key=b"a")).kvs[0].value == b"1"
    assert members.status(third_server).header.cluster_id == members.status(first).header.cluster_id


@differs("X19")
def test_M13_member_add_succeeds_while_a_minority_is_down(
    make_cluster: Callable[[int], Members], directory: Path
) -> None:
    """Three of four voters are up, which is still a quorum of five if the fifth is down too."""
    members = make_cluster(3)
    leader, (other, down) = members.leader_and_followers()  # a request that is forwarded to a dead leader times out
    fourth, _ = members.join(leader, "m4", directory)
    fourth.start()
    members.change_when_healthy(leader, MemberAddRequest(peerURLs=[UNUSED_URL], isLearner=True))
    down.kill()
    assert other.running
    members.change_when_healthy(leader, MemberAddRequest(peerURLs=["http://127.0.0.1:2"]))


def test_M15_M16_M17_down_member_can_be_removed_but_not_member_needed_for_quorum(
    make_cluster: Callable[[int], Members],
) -> None:
    members = make_cluster(3)
    leader, (other, down) = members.leader_and_followers()
    down_id, other_id = members.id_of(down), members.id_of(other)
    before = members.list_members(leader)
    down.kill()

    def is_rejected_as_unhealthy() -> bool:
        """The lost connection may be noticed a moment later, and the other one may not have been up for five seconds
        yet."""
        return bool(members.request_change(leader, MemberRemoveRequest(ID=other_id)) == errors.UNHEALTHY)

    assert is_rejected_as_unhealthy()
    reply = members.change_when_healthy(leader, MemberRemoveRequest(ID=down_id))
    remaining = [member for member in before if member.ID != down_id]
    assert list(reply.members) == remaining
    assert members.request_change(leader, MemberRemoveRequest(ID=down_id)) == errors.MEMBER_NOT_FOUND
    members.api(other)(PutRequest(key=b"a"))
    assert members.list_members(other) == remaining


def test_M18_M19_removed_leader_responds_and_exits(make_cluster: Callable[[int], Members]) -> None:
    members = make_cluster(3)
    leader, others = members.leader_and_followers()
    leader_id = members.id_of(leader)
    remaining = [member for member in members.list_members(leader) if member.ID != leader_id]
    outcome = members.outcome_when_healthy(leader, MemberRemoveRequest(ID=leader_id))
    if members.kind is Kind.KVORUM or outcome != errors.STOPPED:  # now and then 3.5.1 exits before it responds
        assert list(outcome.members) == remaining
    assert leader.wait_exited() == 0
    log = leader.log_path.read_text()
    assert "the member has been permanently removed from the cluster" in log
    assert "data-dir used by this member must be removed" in log
    members.cluster.wait_for_leader()
    for other in others:
        members.api(other)(PutRequest(key=b"a"))
        assert members.list_members(other) == remaining


def test_M17_M18_removed_follower_exits_and_cannot_rejoin(make_cluster: Callable[[int], Members]) -> None:
    members = make_cluster(3)
    leader, (follower, _) = members.leader_and_followers()
    members.change_when_healthy(leader, MemberRemoveRequest(ID=members.id_of(follower)))
    assert follower.wait_exited() == 0
    members.api(leader)(PutRequest(key=b"a"))
    remaining = members.list_members(leader)
    follower.launch()
    assert follower.wait_exited(DEADLINE_S) == 0
    assert members.list_members(leader) == remaining


NOT_FOR_LEARNERS: list[Message] = [
    PutRequest(key=b"a"),
    RangeRequest(key=b"a"),
    TxnRequest(success=[RequestOp(request_range=RangeRequest(key=b"a", serializable=True))]),
    CompactionRequest(revision=1),
    LeaseGrantRequest(TTL=60),
    MemberListRequest(),
    MemberAddRequest(peerURLs=[UNUSED_URL]),
    AlarmRequest(),
    HashKVRequest(),
    DefragmentRequest(),
]


def test_M11_M23_M24_M25_M26_M27_learner_serves_only_local_reads_until_promoted(
    make_cluster: Callable[[int], Members], directory: Path
) -> None:
    members = make_cluster(3)
    leader, (follower, _) = members.leader_and_followers()
    members.api(leader)(PutRequest(key=b"a", value=b"1"))
    learner, reply = members.join(follower, "m4", directory, learner=True)
    added = reply.member
    another = MemberAddRequest(peerURLs=[UNUSED_URL], isLearner=True)
    assert members.outcome_when_healthy(leader, another) == errors.TOO_MANY_LEARNERS
    assert members.request_change(leader, MemberPromoteRequest(ID=added.ID)) == errors.LEARNER_NOT_READY
    assert members.request_change(follower, MemberPromoteRequest(ID=added.ID)) == errors.LEARNER_NOT_READY
    learner.start()
    api = members.api(learner)
    status = members.status(learner)
    assert (status.isLearner, status.leader, status.header.member_id) == (True, members.id_of(leader), added.ID)
    local = RangeRequest(key=b"a", serializable=True)
    wait_until(lambda: bool(api(local).kvs), "the learner to have what was put before it joined")
    rejection = errors.NOT_SUPPORTED_FOR_LEARNER
    if members.kind is SUBJECT is Kind.KVORUM:
        assert api(HealthCheckRequest()).status == HealthCheckResponse.SERVING
    else:  # etcd uses another code (X18)
        rejection = rejection._replace(code=Code.UNAVAILABLE)
        assert api.status(HealthCheckRequest()) == rejection
    for request in NOT_FOR_LEARNERS:
        assert api.status(request) == rejection, request
    assert members.api(leader).status(MoveLeaderRequest(targetID=added.ID)) == errors.BAD_LEADER_TRANSFEREE
    promoted = members.promote_when_ready(follower, added.ID)
    assert [member.ID for member in promoted.members if member.isLearner] == []
    if members.kind is Kind.ETCD:  # it checks the lag first, even that of a voter
        assert members.promote_when_ready(leader, added.ID) == errors.MEMBER_NOT_LEARNER
    else:
        assert members.request_change(leader, MemberPromoteRequest(ID=added.ID)) == errors.MEMBER_NOT_LEARNER
    wait_until(lambda: not members.status(learner).isLearner, "the learner to know that it votes")
    members.api(learner)(PutRequest(key=b"a", value=b"2"))


def test_M15_stopped_learner_can_be_removed_while_a_voter_is_down(
    make_cluster: Callable[[int], Members], directory: Path
) -> None:
    members = make_cluster(3)
    leader, (follower, _) = members.leader_and_followers()
    _, reply = members.join(leader, "m4", directory, learner=True)
    follower.kill()
    removed = members.request_change(leader, MemberRemoveRequest(ID=reply.member.ID))
    assert reply.member not in removed.members


def test_MA24_move_leader_works_only_at_leader_with_known_target(make_cluster: Callable[[int], Members]) -> None:
    members = make_cluster(3)
    leader, (follower, other) = members.leader_and_followers()
    leader_id, follower_id, other_id = (members.id_of(server) for server in (leader, follower, other))
    for target in (leader_id, follower_id, other_id, 7):
        assert members.api(follower).status(MoveLeaderRequest(targetID=target)) == errors.NOT_LEADER
    assert members.api(leader).status(MoveLeaderRequest(targetID=7)) == errors.BAD_LEADER_TRANSFEREE
    term = members.status(leader).raftTerm
    reply = members.api(leader)(MoveLeaderRequest(targetID=leader_id))
    assert not reply.HasField("header")
    assert members.status(leader).raftTerm == term
    assert not members.api(leader)(MoveLeaderRequest(targetID=follower_id)).HasField("header")
    assert members.status(leader).leader == follower_id
    assert members.cluster.wait_for_leader() is follower
    members.api(other)(PutRequest(key=b"a"))


@differs("MA25")
def test_MA25_move_leader_to_stopped_member_times_out(make_cluster: Callable[[int], Members]) -> None:
    members = make_cluster(3)
    leader, (follower, _) = members.leader_and_followers()
    target = members.id_of(follower)
    follower.kill()
    assert members.api(leader).status(MoveLeaderRequest(targetID=target)) == errors.TIMEOUT_LEADER_TRANSFER
    members.api(leader)(PutRequest(key=b"a"))


def test_M9_MA2_member_without_leader_serves_only_status_and_local_member_list(
    make_cluster: Callable[[int], Members],
) -> None:
    members = make_cluster(3)
    first, *others = members.cluster.members
    before = members.list_members(first)
    for other in others:
        other.kill()

    def has_lost_leader() -> bool:
        outcome = members.api(first).outcome(StatusRequest())  # a pause of the member makes one call time out
        return not isinstance(outcome, Status) and outcome.leader == 0

    wait_until(has_lost_leader, "the member to have lost its leader")
    status = members.status(first)
    assert list(status.errors) == [errors.NO_LEADER.message]
    assert list(members.api(first)(MemberListRequest()).members) == before
    linearizable = members.api(first).status(MemberListRequest(linearizable=True), timeout_s=DEADLINE_S)
    assert linearizable.code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)
    assert members.api(first).status(MemberAddRequest(peerURLs=[UNUSED_URL])) == errors.UNHEALTHY
    assert members.api(first).status(MoveLeaderRequest(targetID=before[0].ID)) == errors.NOT_LEADER
