"""A request enters the log only if every member can apply it."""

from contextlib import closing

import pytest

from kvorum.errors import Code
from kvorum.node import capabilities
from kvorum.node.apply.mvcc.database import FORMAT, USERS_FORMAT
from kvorum.node.capabilities import AUTH, CAPABILITIES, THIS_RELEASE, Capability, Release, published_version
from kvorum.node.links.frames import Kind, Process, pack_frame, unpack_frame
from kvorum.node.links.requests import INTERNAL_USER, Op, iter_batches, pack_batch, pack_record
from kvorum.node.remote.remote_cluster import incompatibility
from kvorum.pb.internal_pb2 import Publish
from tests.node.apply.entries import INCARNATION
from tests.node.apply.fakes import FRONT
from tests.node.raft.driver_group import MEMBERS, A, B, C, Group, bootstrapped, data

LEGACY = "3.7.0"
CURRENT = published_version("3.7.0")
BARE = published_version("3.7.0", Release("0.1.5", frozenset()))


@pytest.fixture
def group(tmp_path):
    with closing(Group(tmp_path)) as group:
        group.elect(A)
        publish(group, CURRENT)
        yield group


def publish(group, version_of_c, *, store_format=1, known_to=MEMBERS):
    membership = bootstrapped(*MEMBERS)
    membership.set_store_format(store_format)
    for member, version in ((A, CURRENT), (B, CURRENT), (C, version_of_c)):
        membership.publish(Publish(member_id=member, name=f"m{member:x}", version=version).SerializeToString())
    for member in known_to:
        group[member].send_control(Kind.MEMBERS, membership.state().SerializeToString())


def request(group, *ops, at=A, origin=FRONT, user=b"", ticks=25):
    """The sequences that were logged; they begin at 1."""
    batch = pack_batch(origin, at, INCARNATION, 1, [pack_record(op, b"", user) for op in ops])
    group[at].propose(unpack_frame(pack_frame(origin, Kind.PROPOSALS, 0, batch)))
    group.tick(ticks)
    logged = [proposal for entry in data(group[A].entries()) for proposal in iter_batches(entry)]
    return [proposal.first_sequence + offset for proposal in logged for offset in range(proposal.size)]


def test_every_newer_op_and_store_format_belongs_to_a_capability():
    later = [op for op in Op if Op.MEMBER_PROMOTE < op < Op.RANGE]
    assert sorted(op for proposal in CAPABILITIES for op in proposal.ops) == sorted(later)
    assert {proposal.store_format for proposal in CAPABILITIES} - {None} == set(range(2, FORMAT + 1))
    assert AUTH.store_format == USERS_FORMAT
    assert capabilities.release_of(CURRENT) == THIS_RELEASE


@pytest.mark.parametrize(("at", "known_to"), [(A, A), (B, B), (B, A)], ids=["leader", "follower", "forwarded"])
def test_only_the_unsupported_requests_of_a_batch_are_rejected(group, at, known_to):
    publish(group, BARE, known_to=[known_to])
    assert request(group, Op.PUT, Op.USER_ADD, Op.PUT, Op.TXN, Op.DOWNGRADE, at=at) == [1, 3, 4]
    text = b'kvorum: capability "%b" requires an upgrade of member c (mc, release 0.1.5)'
    code = Code.FAILED_PRECONDITION
    assert group[at].take_replies() == [(2, code, text % b"auth"), (5, code, text % b"downgrade")]
    publish(group, CURRENT)
    assert request(group, Op.USER_ADD, at=at) == [1]


@pytest.mark.slow
def test_capability_gate_checks_record_flags_and_internal_proposals(group):
    publish(group, BARE)
    assert request(group, Op.PUT, user=INTERNAL_USER) == []
    assert request(group, Op.LEASE_CHECKPOINT, origin=Process.APPLY) == []
    assert len(group[A].take_replies(Process.APPLY)) == 1


@pytest.mark.parametrize("version", ["", LEGACY])
def test_running_member_without_published_capabilities_has_those_of_the_oldest_supported_release(group, version):
    publish(group, version)
    assert request(group, Op.USER_ADD, Op.KEYSPACE_CREATE, Op.UPDATE_CLUSTER) == [1, 2]
    assert b"member c (mc, release unknown)" in group[A].take_replies()[0][2]


def test_request_waits_for_a_member_that_has_just_connected_to_publish(group):
    connected_at = group.clock.now_s
    group[A].driver._capability_gate._connected_since = lambda _member: connected_at
    publish(group, "")
    assert request(group, Op.UPDATE_CLUSTER, ticks=5) == []
    publish(group, CURRENT)
    group.tick()
    assert len(data(group[A].entries())) == 1
    assert group[A].take_replies() == []


@pytest.mark.parametrize(
    ("version", "store_format", "logged"),
    [(CURRENT, 1, [1]), ("", 1, [1]), (LEGACY, 1, []), (LEGACY, USERS_FORMAT, [1])],
    ids=["published", "never started", "first release", "already in use"],
)
def test_down_member_blocks_new_op_only_if_its_capabilities_are_unknown(group, version, store_format, logged):
    group.network.partitioned = {C}
    publish(group, version, store_format=store_format)
    assert request(group, Op.AUTHENTICATE) == logged


@pytest.mark.parametrize("version", [LEGACY, CURRENT])
def test_op_of_newly_added_capability_is_rejected_until_members_support_it(group, monkeypatch, version):
    monkeypatch.setattr(capabilities, "CAPABILITIES", (*CAPABILITIES, Capability("later", frozenset({63}), 0, 99)))
    publish(group, version, store_format=USERS_FORMAT)
    assert request(group, 63, Op.USER_ADD) == [2]
    assert b"member c " in group[A].take_replies()[0][2]


def test_join_is_rejected_if_cluster_uses_capability_that_member_lacks():
    versions = b'{"etcdcluster": "3.7.0"}'
    assert incompatibility("9.0.0", versions, "auth") == ""
    assert incompatibility("9.0.0", versions, "auth later").endswith("lacks: later")
