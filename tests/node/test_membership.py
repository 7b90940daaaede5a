"""Membership as the log defines it: bootstrapped, published, changed, and restored after a restart."""

import copy
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.links.requests import Op
from kvorum.node.membership import TABLE, VERSION, Membership, Row
from kvorum.node.raft.changes import conf_change
from kvorum.node.raft.core.change import ChangeType
from kvorum.pb.internal_pb2 import ClusterVersion, Founding, MemberChange, Publish
from kvorum.pb.rpc_pb2 import Member
from tests.node.apply.entries import MEMBER, MachineUnderTest, batch, bootstrap_entry, normal_entry
from tests.seeds import rounds

pytestmark = pytest.mark.rounds


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[MachineUnderTest]:
    opened = MachineUnderTest(tmp_path / "db")
    yield opened
    opened.close()


def test_bootstrapped_member_has_no_client_urls_until_it_publishes(machine: MachineUnderTest) -> None:
    machine.execute(bootstrap_entry(), normal_entry())
    (member,) = machine.membership.members()
    assert (member.ID, list(member.clientURLs)) == (MEMBER, [])
    machine.execute(
        normal_entry(batch(Publish(member_id=MEMBER, name="other", client_urls=["http://a:1", "http://b:2"])))
    )
    (member,) = machine.membership.members()
    assert (member.name, list(member.clientURLs)) == ("other", ["http://a:1", "http://b:2"])
    assert list(member.peerURLs) == ["http://127.0.0.1:2380"]


def test_members_and_cluster_version_survive_restart(machine: MachineUnderTest) -> None:
    machine.execute(bootstrap_entry(), normal_entry(batch(ClusterVersion(version="3.7.0"))))
    before = machine.membership.members()
    machine.reopen()
    assert machine.membership.members() == before
    assert machine.membership.cluster_version == "3.7.0"


def test_publish_from_unknown_member_is_ignored(machine: MachineUnderTest) -> None:
    machine.execute(bootstrap_entry(), normal_entry(batch(Publish(member_id=MEMBER + 1, name="x"))))
    assert [member.name for member in machine.membership.members()] == ["m1"]


def test_M6_members_are_sorted_by_id() -> None:
    membership = Membership()
    membership.bootstrap(Founding(members=[Member(ID=1 << 63), Member(ID=2), Member(ID=9)]).SerializeToString())
    assert [member.ID for member in membership.members()] == [2, 9, 1 << 63]


A, B, C = 10, 20, 30
ADD, REMOVE, UPDATE, PROMOTE = Op.MEMBER_ADD, Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE


def bootstrapped(*members: Member) -> Membership:
    membership = Membership()
    membership.bootstrap(Founding(members=members).SerializeToString())
    return membership


def publish(member_id: int, version: str = "3.7.0") -> bytes:
    return Publish(member_id=member_id, name="m", version=version).SerializeToString()


def voter(member_id: int) -> Member:
    return Member(ID=member_id, name=f"m{member_id}", peerURLs=[f"http://h:{member_id}"], clientURLs=["http://c:1"])


def change(member_id: int, *urls: str, learner: bool = False, max_learners: int | None = None) -> MemberChange:
    return MemberChange(ID=member_id, peerURLs=urls, isLearner=learner, max_learners=max_learners)


def test_M4_member_add_checks_removed_id_then_existing_id_then_url_then_learner_limit() -> None:
    """Each case also has all the errors of the cases after it."""
    membership = bootstrapped(voter(A), voter(B), Member(ID=C, isLearner=True, peerURLs=["http://h:30"]))
    membership.apply_change(REMOVE, change(B))
    taken = "http://h:10"
    cases: list[tuple[MemberChange, Status | None]] = [
        (change(B, taken, learner=True, max_learners=1), errors.MEMBER_NOT_FOUND),
        (change(A, taken, learner=True, max_learners=1), errors.MEMBER_EXIST),
        (change(40, "http://x:1", taken, learner=True, max_learners=1), errors.PEER_URL_EXIST),
        (change(40, "http://x:1", learner=True, max_learners=1), errors.TOO_MANY_LEARNERS),
        (change(40, "http://x:1", learner=True, max_learners=2), None),
        (change(40, "http://x:1", learner=True), None),
        (change(40, "http://x:1", max_learners=0), None),
        (change(40, "http://h:20"), None),  # a removed member's URL is free
    ]
    for request, status in cases:
        assert membership.check_change(ADD, request) == status, request


def test_M7_added_member_has_neither_name_nor_client_urls() -> None:
    membership = bootstrapped(voter(A))
    request = change(B, "http://x:1", "http://x:2", learner=True)
    request.name, request.clientURLs[:] = "b", ["http://c:1"]
    membership.apply_change(ADD, request)
    assert membership.get(B) == Member(ID=B, peerURLs=["http://x:1", "http://x:2"], isLearner=True)


@pytest.mark.parametrize("op", [REMOVE, UPDATE, PROMOTE])
def test_M16_M17_change_of_unknown_or_removed_member_fails_not_found(op: Op) -> None:
    membership = bootstrapped(voter(A), voter(B), voter(C))
    assert membership.check_change(op, change(40, "http://x:1")) == errors.MEMBER_NOT_FOUND
    membership.apply_change(REMOVE, change(B))
    assert membership.check_change(op, change(B, "http://x:1")) == errors.MEMBER_NOT_FOUND
    assert membership.is_removed(B)
    assert not membership.is_removed(A)


def test_last_voter_cannot_be_removed() -> None:
    membership = bootstrapped(voter(A), voter(B))
    assert membership.check_change(REMOVE, change(A)) is None
    membership.apply_change(REMOVE, change(A))
    membership.apply_change(ADD, change(C, "http://x:1", learner=True))
    assert membership.check_change(REMOVE, change(B)) == errors.MEMBER_NOT_ENOUGH_STARTED
    assert membership.check_change(REMOVE, change(C)) is None


def test_M20_M22_member_update_changes_only_peer_urls() -> None:
    learner = Member(ID=B, name="b", peerURLs=["http://h:20"], clientURLs=["http://c:2"], isLearner=True)
    membership = bootstrapped(voter(A), learner)
    assert membership.check_change(UPDATE, change(B, "http://h:20", "http://h:10")) == errors.PEER_URL_EXIST
    same_and_new = change(B, "http://h:20", "http://x:1")
    assert membership.check_change(UPDATE, same_and_new) is None
    membership.apply_change(UPDATE, same_and_new)
    learner.peerURLs[:] = ["http://h:20", "http://x:1"]
    assert membership.get(B) == learner


def test_M24_only_learner_can_be_promoted_and_keeps_its_attributes() -> None:
    learner = Member(ID=B, name="b", peerURLs=["http://h:20"], clientURLs=["http://c:2"], isLearner=True)
    membership = bootstrapped(voter(A), learner)
    assert membership.check_change(PROMOTE, change(A)) == errors.MEMBER_NOT_LEARNER
    assert membership.check_change(PROMOTE, change(B)) is None
    membership.apply_change(PROMOTE, change(B))
    learner.isLearner = False
    assert membership.get(B) == learner


def test_membership_mirror_learns_published_attributes_from_state() -> None:
    source, mirror = bootstrapped(voter(A)), bootstrapped(voter(A))
    publish = Publish(member_id=A, name="a", client_urls=["http://c:1"], version="3.7.0")
    source.publish(publish.SerializeToString())
    mirror.copy_published(source.state())
    assert mirror.state() == source.state()
    assert mirror.cluster_version == "3.7.0"


def test_learner_that_publishes_stays_a_learner() -> None:
    membership = bootstrapped(voter(A), Member(ID=B, peerURLs=["http://h:20"], isLearner=True))
    membership.publish(Publish(member_id=B, name="b", client_urls=["http://c:2"]).SerializeToString())
    assert membership.get(B) == Member(
        ID=B, name="b", peerURLs=["http://h:20"], clientURLs=["http://c:2"], isLearner=True
    )


def test_each_change_is_counted_and_does_not_mutate_returned_members() -> None:
    membership = bootstrapped(voter(A), Member(ID=B, isLearner=True))
    seen = [membership.changes]
    before = membership.members()
    copies = [member.SerializeToString() for member in before]
    published = Publish(member_id=B, name="b", client_urls=["http://c:2"]).SerializeToString()
    steps: list[Callable[[], list[Row]]] = [
        lambda: membership.publish(published),
        lambda: membership.apply_change(UPDATE, change(B, "http://x:1")),
        lambda: membership.apply_change(PROMOTE, change(B)),
        lambda: membership.apply_change(ADD, change(C, "http://x:2")),
        lambda: membership.apply_change(REMOVE, change(B)),
        lambda: membership.set_cluster_version(ClusterVersion(version="3.7.0").SerializeToString()),
    ]
    for step in steps:
        assert len(step()) == 1
        seen.append(membership.changes)
    assert seen == sorted(set(seen))
    assert [member.SerializeToString() for member in before] == copies
    membership.publish(published)  # no member any more
    assert membership.changes == seen[-1]


def test_M29_cluster_version_is_lowest_published_version_and_never_drops() -> None:
    membership = bootstrapped(voter(A), voter(B), voter(C))
    assert membership.cluster_version == ""
    levels = []
    for published in [
        publish(A, "3.7.2"),
        publish(B, "3.8.0"),
        publish(A, "3.8.1"),
        publish(C, "3.7.0"),
        publish(C, "3.10.0"),
    ]:
        membership.publish(published)
        levels.append(membership.cluster_version)
    assert levels == ["3.7.0", "3.7.0", "3.8.0", "3.8.0", "3.8.0"]  # the cluster version never drops
    membership.publish(publish(B, "3.9.4"))
    membership.publish(publish(A, "4.0.0"))
    assert membership.cluster_version == "3.9.0"


def test_M29_cluster_version_rises_when_last_old_member_is_removed() -> None:
    membership = bootstrapped(voter(A), voter(B))
    membership.publish(publish(A, "3.7.0"))
    membership.publish(publish(B, "3.8.0"))
    rows = membership.apply_change(REMOVE, change(A))
    assert membership.cluster_version == "3.8.0"
    key = TABLE + A.to_bytes(8, "big")
    assert rows == [
        (key, b""),
        (key + VERSION, None),
        (TABLE, ClusterVersion(version="3.8.0").SerializeToString()),
    ]


def test_MA27_MA29_downgrade_allows_only_previous_minor_version_and_one_at_a_time() -> None:
    membership = bootstrapped(voter(A))
    assert membership.check_downgrade("3.6.0") == errors.CLUSTER_VERSION_UNAVAILABLE
    membership.publish(publish(A, "3.7.2"))
    for target in ("3.8.0", "3.7.0", "3.5.0", "2.6.0", "4.6.0"):
        assert membership.check_downgrade(target) == errors.INVALID_DOWNGRADE_TARGET_VERSION
    assert membership.check_downgrade("3.6.0") is None
    membership.downgrade("3.6.0")
    assert membership.check_downgrade("3.6.0") == errors.DOWNGRADE_IN_PROCESS
    assert membership.check_downgrade("3.5.0") == errors.INVALID_DOWNGRADE_TARGET_VERSION


def test_MA32_downgrade_completes_when_all_members_run_target_version() -> None:
    membership = bootstrapped(voter(A), voter(B), voter(C))
    for member_id in (A, B, C):
        membership.publish(publish(member_id))
    rows = dict(membership.downgrade("3.6.0"))
    seen = []
    for published in (publish(A, "3.7.0"), publish(A, "3.6.2"), publish(B, "3.6.2")):
        rows.update(membership.publish(published))
        seen.append((membership.cluster_version, membership.downgrade_target))
    assert seen == [("3.6.0", "3.6.0")] * 3, "a member that starts again before it is replaced changes nothing"
    found = Membership((key, value) for key, value in rows.items() if value is not None)
    assert (found.cluster_version, found.downgrade_target) == ("3.6.0", "3.6.0")
    membership.apply_change(REMOVE, change(C))
    assert (membership.cluster_version, membership.downgrade_target) == ("3.6.0", "")
    membership.publish(publish(A, "3.7.0"))
    assert membership.cluster_version == "3.6.0"
    membership.publish(publish(B, "3.7.0"))
    assert membership.cluster_version == "3.7.0"


def test_MA30_cancelled_downgrade_restores_lowest_member_version() -> None:
    membership = bootstrapped(voter(A), voter(B))
    membership.publish(publish(A))
    membership.publish(publish(B))
    assert membership.downgrade("") == []
    membership.downgrade("3.6.0")
    rows = dict(membership.downgrade(""))
    assert (membership.cluster_version, membership.downgrade_target) == ("3.7.0", "")
    assert rows == {TABLE: ClusterVersion(version="3.7.0").SerializeToString()}
    membership.downgrade("3.6.0")
    membership.publish(publish(B, "3.6.0"))
    membership.downgrade("")
    assert (membership.cluster_version, membership.downgrade_target) == ("3.6.0", "")


class Restored(RuleBasedStateMachine):
    """Under any valid changes, apply's rows and raft's view of the same log agree."""

    urls = st.lists(st.integers(1, 6).map("http://h:{}".format), min_size=1, max_size=2, unique=True)
    ids = st.integers(1, 9)

    def __init__(self) -> None:
        super().__init__()
        self.apply = Membership()
        self.raft = Membership()
        self.rows: dict[bytes, bytes] = {}
        self.all_ids: set[int] = set()
        self.core: set[tuple[int, bool]] = set()  # (id, learns)

    def store(self, rows: list[Row]) -> None:
        for key, value in rows:
            if value is None:
                del self.rows[key]
            else:
                self.rows[key] = value

    @initialize(members=st.sets(ids, min_size=1, max_size=3))
    def bootstrap(self, members: set[int]) -> None:
        data = Founding(
            members=[Member(ID=i, name=f"m{i}", peerURLs=[f"http://f:{i}"]) for i in sorted(members)]
        ).SerializeToString()
        self.store(self.apply.bootstrap(data))
        self.raft.bootstrap(data)
        self.all_ids = set(members)
        self.core = {(member, False) for member in members}

    @rule(member=ids, version=st.sampled_from(["", "3.7.0", "3.7.5", "3.8.1"]))
    def publish(self, member: int, version: str) -> None:
        before = self.apply.cluster_version
        self.store(self.apply.publish(publish(member, version)))
        assert self.apply.cluster_version >= before

    @rule(
        op=st.sampled_from([ADD, ADD, REMOVE, UPDATE, PROMOTE]),
        member=ids,
        peer_urls=urls,
        learner=st.booleans(),
        limit=st.none() | st.integers(0, 2),
    )
    def change(self, op: Op, member: int, peer_urls: list[str], learner: bool, limit: int | None) -> None:
        request = change(member, *peer_urls, learner=learner, max_learners=limit)
        before = self.apply.state()
        status = self.apply.check_change(op, request)
        assert status == self.raft.check_change(op, request)
        assert self.apply.state() == before
        if status is not None:
            return
        if op == ADD:
            assert member not in self.all_ids
            self.all_ids.add(member)
        self.store(self.apply.apply_change(op, request))
        self.raft.apply_change(op, request)
        ((type_, named),) = conf_change(op, request, b"").changes
        if type_ is not ChangeType.UPDATE:
            self.core -= {(named, False), (named, True)}
            if type_ is not ChangeType.REMOVE:
                self.core.add((named, type_ is ChangeType.ADD_LEARNER))

    @invariant()
    def all_agree(self) -> None:
        state = self.apply.state()
        assert Membership(self.rows.items()).state() == state
        assert Membership.restore(state).state() == state
        conf_state = self.apply.conf_state()
        assert conf_state == self.raft.conf_state() == Membership.restore(state).conf_state()
        learners = {(member, True) for member in conf_state.learners}
        assert learners | {(member, False) for member in conf_state.voters} == self.core
        ids = [member.ID for member in state.members]
        assert ids == sorted(ids)
        assert {*ids, *state.removed} == self.all_ids
        assert not {*ids} & {*state.removed}
        urls = [url for member in state.members for url in member.peerURLs]
        assert len(set(urls)) == len(urls)
        assert conf_state.voters or not self.all_ids

    @invariant()
    def restart_preserves_behaviour(self) -> None:
        restarted = Membership(self.rows.items())
        assert restarted.publish(publish(1, "3.9.0")) == copy.deepcopy(self.apply).publish(publish(1, "3.9.0"))


TestRestored = pytest.mark.slow(Restored.TestCase)
TestRestored.settings = settings(max_examples=rounds(60), stateful_step_count=25, deadline=None)
