"""A request enters the log only if every member can apply it."""

from contextlib import closing

import pytest

from kvorum.errors import Code
from kvorum.node import capabilities
from kvorum.node.apply.mvcc.database import FORMAT, USERS_FORMAT
from kvorum.node.capabilities import AUTH, CAPABILITIES, THIS_RELEASE, Capability, Release, published_version
from kvorum.node.links.frames import Kind, Process, pack_frame, unpack_frame
from kvorum.node.links.requests import INTERNAL_USER, Op, iter_batches, pack_batch, pack_record
from kvorum.node.start.remote_cluster import incompatibility
from kvorum.pb.internal_pb2 import Publish
from tests.node.apply.entries import INCARNATION
from tests.node.apply.shell import FRONT
from tests.node.raft.driver_group import MEMBERS, A, B, C, Group, data, founded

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
    membership = founded(*MEMBERS)
    membership.set_store_format(store_format)
    for member, version in ((A, CURRENT), (B, CURRENT), (C, version_of_c)):
        membership.publish(Publish(member_id=member, name=f"m{member:x}", version=version).SerializeToString())
    for member in known_to:
        group[member].tell(Kind.MEMBERS, membership.state().SerializeToString())


def request(group, *ops, at=A, origin=FRONT, user=b""):
    """The sequences that were logged; they begin at 1."""
    batch = pack_batch(origin, at, INCARNATION, 1, [pack_record(op, b"", user) for op in ops])
    group[at].propose(unpack_frame(pack_frame(origin, Kind.PROPOSALS, 0, batch)))
    group.tick(25)
    logged = [one for entry in data(group[A].entries()) for one in iter_batches(entry)]
    return [one.first_sequence + place for one in logged for place in range(one.size)]


def test_every_later_operation_and_store_format_belongs_to_a_capability():
    later = [op for op in Op if Op.MEMBER_PROMOTE < op < Op.RANGE]
    assert sorted(op for one in CAPABILITIES for op in one.ops) == sorted(later)
    assert {one.store_format for one in CAPABILITIES} - {None} == set(range(2, FORMAT + 1))
    assert AUTH.store_format == USERS_FORMAT
    assert capabilities.release_of(CURRENT) == THIS_RELEASE


@pytest.mark.parametrize(("at", "known_to"), [(A, A), (B, B), (B, A)], ids=["leader", "follower", "forwarded"])
def test_only_the_unsupported_requests_of_a_batch_are_rejected(group, at, known_to):
    publish(group, BARE, known_to=[known_to])
    assert request(group, Op.PUT, Op.USER_ADD, Op.PUT, Op.TXN, Op.DOWNGRADE, at=at) == [1, 3, 4]
    text = b'kvorum: capability "%b" requires an upgrade of member c (mc, release 0.1.5)'
    code = Code.FAILED_PRECONDITION
    assert group[at].refusals() == [(2, code, text % b"auth"), (5, code, text % b"downgrade")]
    publish(group, CURRENT)
    assert request(group, Op.USER_ADD, at=at) == [1]


def test_record_flags_and_the_proposals_of_apply_are_checked(group):
    publish(group, BARE)
    assert request(group, Op.PUT, user=INTERNAL_USER) == []
    assert request(group, Op.LEASE_CHECKPOINT, origin=Process.APPLY) == []
    assert len(group[A].refusals(Process.APPLY)) == 1


def test_a_member_that_publishes_nothing_is_probed_on_each_connection(group):
    publish(group, LEGACY)
    assert request(group, Op.USER_ADD) == [1], "the request waits for the probe"
    group.network.cut = {C}
    assert request(group, Op.USER_ADD) == [1]
    group.network.cut = set()
    group[C].driver.on_forward = lambda _sender, _payload: None  # it returns with a build that ignores the probe
    group[A].driver._capability_gate._connected_since = lambda _member: 1.0
    group.tick()
    assert request(group, Op.USER_ADD) == []
    assert b"member c (mc, release 0.1.0)" in group[A].refusals()[0][2]


@pytest.mark.parametrize(
    ("version", "store_format", "logged"),
    [(CURRENT, 1, [1]), ("", 1, [1]), (LEGACY, 1, []), (LEGACY, USERS_FORMAT, [1])],
    ids=["published", "never started", "never probed", "already in use"],
)
def test_a_member_that_is_down(group, version, store_format, logged):
    group.network.cut = {C}
    publish(group, version, store_format=store_format)
    assert request(group, Op.AUTHENTICATE) == logged


@pytest.mark.parametrize("version", [LEGACY, CURRENT])
def test_a_new_row_in_the_table_is_gated(group, monkeypatch, version):
    monkeypatch.setattr(capabilities, "CAPABILITIES", (*CAPABILITIES, Capability("later", frozenset({63}), 0, 99)))
    publish(group, version, store_format=USERS_FORMAT)
    assert request(group, 63, Op.USER_ADD) == [2]
    assert b"member c " in group[A].refusals()[0][2]


def test_a_member_does_not_join_a_cluster_whose_store_it_could_not_open():
    versions = b'{"etcdcluster": "3.7.0"}'
    assert incompatibility("9.0.0", versions, "auth") == ""
    assert incompatibility("9.0.0", versions, "auth later").endswith("lacks: later")
