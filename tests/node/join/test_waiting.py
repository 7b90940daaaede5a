"""`cluster init` among waiting members, with calls that are lost, repeated or delayed."""

from itertools import count

import pytest

from kvorum.errors import ApiError, Code
from kvorum.node.join.steps import StepLog
from kvorum.node.join.waiting import (
    CALLER_POLLS,
    CERTIFICATE_HINT,
    JOIN_AGREE,
    JOIN_COMMIT,
    KnownPeers,
    Settings,
    WaitingMember,
)
from kvorum.pb.join_pb2 import AgreeRequest, CommitRequest
from kvorum.pb.rpc_pb2 import Member
from tests.node.apply.fakes import LogCapture

URLS = ("http://a:1", "http://b:1", "http://c:1")
A, B, C = URLS


class Disk:
    candidate = identity = None

    def save_candidate(self, candidate):
        self.candidate = candidate

    def save_identity(self, identity):
        self.identity = identity


class Members:
    """`lost` has the numbers of the calls that do not arrive; they are collected in `delayed`."""

    def __init__(self):
        self._ids, self.disks, self.members = count(1), {}, {}
        self.lost, self.delayed, self.calls = (), [], 0
        for url in URLS:
            self.wipe(url)

    def wipe(self, url, **settings):
        self.disks[url] = Disk()
        self.restart(url, **settings)

    def restart(self, url, **settings):
        disk, own = self.disks[url], Settings(url[7], (url,), URLS)._replace(**settings)
        self.members[url] = WaitingMember(own, disk.candidate, disk, self._ids.__next__, StepLog(LogCapture().logger))

    def deliver(self, call):
        member = self.members[call.url]
        try:
            handler = {JOIN_AGREE: member.agree, JOIN_COMMIT: member.commit}.get(call.method)
            return handler(call.request) if handler else member.status()
        except ApiError as error:
            return error.status.message

    def _send(self, call):
        self.calls += 1
        if self.calls in self.lost:
            self.delayed.append(call)
            return "timed out"
        return self.deliver(call)

    def run(self, steps):
        responses = None
        try:
            while True:
                responses = [self._send(call) for call in steps.send(responses)]
        except StopIteration as stop:
            return stop.value
        except ApiError as error:
            return error.status

    def init(self, url=A, lost=()):
        self.lost, self.calls = lost, 0
        result = self.run(self.members[url].init())
        self.lost = ()
        return result

    def poll_all(self):
        for member in self.members.values():
            if member.identity is None:
                self.run(member.poll())

    @property
    def cluster_ids(self):
        return [disk.identity and disk.identity.cluster_id for disk in self.disks.values()]


def test_members_create_no_cluster_by_themselves_even_after_all_have_agreed():
    members = Members()
    assert members.init(lost=(7, 8, 9)).code == Code.UNAVAILABLE
    members.poll_all()
    assert members.cluster_ids == [None] * 3 and "kvorumctl cluster init" in members.members[A].reason


@pytest.mark.parametrize("lost", [*((number,) for number in range(1, 10)), (7, 8), (8, 9), (7, 8, 9)])
def test_interrupted_init_completes_or_can_be_repeated_at_any_member(lost):
    members = Members()
    members.init(lost=lost)
    for url in URLS:
        if members.disks[url].identity is None:
            members.restart(url)
    members.poll_all()
    if members.cluster_ids == [None] * 3:
        assert members.init(B).cluster_id
    (cluster_id,) = set(members.cluster_ids)
    assert cluster_id and len({disk.identity.members for disk in members.disks.values()}) == 1


@pytest.mark.parametrize("has_agreed", [False, True])
def test_machines_from_the_image_of_a_waiting_member_get_their_own_ids(has_agreed):
    members = Members()
    if has_agreed:
        members.init(lost=(7, 8, 9))
    for url in (B, C):
        members.disks[url].candidate = members.disks[A].candidate
        members.restart(url)
    assert len({member.status().id for member in members.members.values()}) == 3
    assert not any(members.members[url].status().agreed_cluster_id for url in (B, C))
    assert members.cluster_ids == [None] * 3
    cluster_id = members.init().cluster_id
    assert members.cluster_ids == [cluster_id] * 3


def test_delayed_calls_of_an_earlier_attempt_cannot_create_a_second_cluster():
    members = Members()
    members.init(lost=(6,))
    first_id = members.disks[B].candidate.agreed_cluster_id
    members.wipe(A)
    created = members.init(lost=(7, 8))  # A now has the highest ID, so only it commits
    assert "another proposal" in members.deliver(members.delayed[0])
    with pytest.raises(ApiError, match="has not agreed"):
        members.members[B].commit(CommitRequest(cluster_id=first_id))
    members.poll_all()
    assert members.cluster_ids == [created.cluster_id] * 3 and created.cluster_id != first_id


@pytest.mark.parametrize(
    ("url", "settings", "text"),
    [
        (B, {"listed_urls": (A, B)}, "the --join lists differ"),
        (B, {"name": "a"}, "members with the name a"),
        (B, {"peer_urls": (C,)}, "members with the peer URL http://c:1"),
    ],
)
def test_init_with_conflicting_settings_changes_nothing(url, settings, text):
    members = Members()
    members.restart(url, **settings)
    status = members.init()
    assert status.code == Code.FAILED_PRECONDITION and text in status.message
    assert not any(disk.candidate.agreed for disk in members.disks.values())


def test_init_is_rejected_while_a_listed_member_has_data():
    members = Members()
    cluster_id = members.init().cluster_id
    members.wipe(A)
    members.wipe(B)
    assert f"the member at {C} has data of cluster {cluster_id:x}" in members.init().message


@pytest.mark.parametrize(
    "others",
    [[], [Member(ID=0, peerURLs=[B]), Member(ID=3, peerURLs=[C])], [Member(ID=2, peerURLs=["b"]), Member(ID=3)]],
)
def test_malformed_proposal_is_rejected(others):
    member = Members().members[A]
    with pytest.raises(ApiError, match="the proposal"):
        member.agree(AgreeRequest(members=[Member(ID=1, name="a", peerURLs=[A]), *others]))


def test_init_is_rejected_while_a_remembered_member_has_data():
    members = Members()
    cluster_id = members.init().cluster_id
    members.wipe(A, listed_urls=(A,), known=KnownPeers(cluster_id, URLS))
    assert f"the member at {B} has data of cluster {cluster_id:x}" in members.init().message


def test_init_is_rejected_until_an_unlisted_member_stops_connecting():
    members = Members()
    members.members[A].on_peer_connected(0xC1)
    members.poll_all()
    assert "cluster c1 connects" in members.members[A].reason and "cluster c1 connects" in members.init().message
    assert "cluster c1 connects" in members.init(B).message
    for _ in range(CALLER_POLLS):
        members.poll_all()
    assert members.init().cluster_id


def test_member_with_defaults_for_a_new_cluster_creates_one_but_joins_none():
    cluster = Members()
    cluster.wipe(C, has_new_cluster_defaults=True)
    assert cluster.init().cluster_id == cluster.members[C].identity.cluster_id
    cluster.wipe(C, has_new_cluster_defaults=True)
    cluster.poll_all()
    assert cluster.members[C].identity is None and "run `kvorum install member` again" in cluster.members[C].reason


def test_member_that_cannot_verify_its_peers_does_not_advise_a_new_cluster():
    members = Members()
    members.deliver = lambda _call: f"certificate verify failed {CERTIFICATE_HINT}"
    members.poll_all()
    reason = members.members[A].reason
    assert "certificate verify failed" in reason and "cluster init" not in reason
