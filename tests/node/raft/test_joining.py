"""The leader's admission of a newcomer while its apply process has not reported the latest entries yet."""

from contextlib import closing

import pytest

from kvorum import API_VERSION
from kvorum.base.protocol.admission import Admission
from kvorum.node.capabilities import THIS_RELEASE, published_version
from kvorum.node.join.rules import MAX_MEMBERS
from kvorum.node.join.steps import StepLog
from kvorum.node.links.frames import Kind
from kvorum.node.raft.host import JoinHost
from kvorum.node.raft.joining import REPEAT_S
from kvorum.pb.internal_pb2 import Publish
from kvorum.pb.join_pb2 import JoinRequest, StoreCondition
from tests.node.apply.fakes import LogCapture
from tests.node.raft.driver_group import CLUSTER, MEMBERS, A, B, D, Group, bootstrapped, proposal, url

UNTRUSTED = "a join needs root's permission"
BEHIND = "the leader has not caught up yet"


class Leader:
    def __init__(self, group):
        self.group, self._raft = group, group.elect(A)
        membership, version = bootstrapped(*MEMBERS), published_version(API_VERSION, THIS_RELEASE)
        for member in MEMBERS:
            membership.publish(Publish(member_id=member, name=f"m{member}", version=version).SerializeToString())
        self._raft.send_control(Kind.MEMBERS, membership.state().SerializeToString())
        self.report()

    def write(self):
        self._raft.propose(proposal())
        self.group.tick()

    def report(self, *, auth_enabled=False):
        """Apply has executed all committed entries."""
        condition = StoreCondition(auth_enabled=auth_enabled, applied_index=self._raft.driver.term_and_commit[1])
        self._raft.send_control(Kind.STORE_CONDITION, condition.SerializeToString())

    def request(self, member=D):
        """The reason why the newcomer must wait, or `added`."""
        request = JoinRequest(cluster_id=CLUSTER, id=member, name=f"m{member}", peer_urls=[url(member)])
        request.capabilities.extend(THIS_RELEASE.capabilities)
        reason = self._raft.driver.on_join_request(request, request.peer_urls).reason
        self.group.tick()
        return "added" if self._raft.driver.membership.get(member) else reason


@pytest.fixture
def leader(request, tmp_path):
    admission = getattr(request, "param", Admission.SHARED_CA)
    host = JoinHost(CLUSTER, float, lambda: admission, str, lambda _urls: None, StepLog(LogCapture().logger))
    with closing(Group(tmp_path, "--join=127.0.0.1:2379", "--address=127.0.0.1:2379", join_host=host)) as group:
        yield Leader(group)


def test_newcomer_is_not_added_between_auth_enable_and_its_report(leader):
    leader.write()
    assert [leader.request(), leader.request()] == [BEHIND, BEHIND]
    leader.report(auth_enabled=True)
    assert UNTRUSTED in leader.request()


def test_newcomer_is_added_at_its_first_request_to_an_idle_cluster(leader):
    assert leader.request() == "added"


def test_newcomer_is_added_although_every_report_is_behind_the_writes(leader):
    leader.write()
    assert leader.request() == BEHIND
    leader.report()
    leader.write()
    assert leader.request() == "added"


def test_later_newcomer_does_not_use_the_report_for_an_earlier_one(leader):
    leader.write()
    assert leader.request(D) == BEHIND
    leader.report()
    leader.write()
    assert leader.request(D + 1) == BEHIND


def test_request_of_an_earlier_term_does_not_count(leader):
    leader.write()
    assert leader.request() == BEHIND
    leader.report()
    leader.group.elect(B)
    leader.group.elect(A)
    assert leader.request() == BEHIND


@pytest.mark.parametrize(("pause_s", "result"), [(REPEAT_S - 1, "added"), (REPEAT_S, BEHIND)])
def test_request_counts_only_while_the_newcomer_repeats_it(leader, pause_s, result):
    leader.write()
    for _ in range(3):
        leader.group.clock.now_s += REPEAT_S - 1
        assert leader.request() == BEHIND
    leader.report()
    leader.write()
    leader.group.clock.now_s += pause_s
    assert leader.request() == result


def test_request_does_not_count_after_a_rejection(leader):
    leader.write()
    assert leader.request() == BEHIND
    leader.report(auth_enabled=True)
    assert UNTRUSTED in leader.request()
    leader.report(auth_enabled=False)
    leader.write()
    assert leader.request() == BEHIND


@pytest.mark.slow
def test_leader_forgets_the_oldest_of_too_many_newcomers(leader):
    leader.write()
    assert {leader.request(D + number) for number in range(MAX_MEMBERS + 1)} == {BEHIND}
    leader.report()
    leader.write()
    assert [leader.request(D), leader.request(D + MAX_MEMBERS)] == [BEHIND, "added"]


@pytest.mark.parametrize("leader", [Admission.AUTOMATIC], indirect=True)
def test_newcomer_on_a_trusted_peer_port_does_not_wait_for_a_report(leader):
    leader.write()
    assert leader.request() == "added"
