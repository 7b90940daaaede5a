"""Peers' messages that prove the loss of a member's log, and the saved membership of a witness."""

from contextlib import closing

import pytest

from kvorum import API_VERSION
from kvorum.node.links.frames import Kind
from kvorum.node.raft import witness
from kvorum.node.raft.core import Message, MessageType
from kvorum.pb.internal_pb2 import Publish
from tests.node.raft.driver_group import MEMBERS, A, B, C, D, Group, bootstrapped


@pytest.fixture
def group(request, tmp_path):
    with closing(Group(tmp_path, *getattr(request, "param", ()))) as group:
        group.elect(A)
        yield group


@pytest.mark.parametrize(
    ("term_offset", "commit", "is_lost"),
    [(0, "last", False), (0, "beyond", True), (1, "none", False), (1, "last", True), (-1, "beyond", False)],
)
def test_heartbeat_proves_a_loss_if_it_commits_more_than_was_acknowledged(group, term_offset, commit, is_lost):
    term, last = group[B].driver.term_and_commit
    index = {"none": 0, "last": last, "beyond": last + 1}[commit]
    group[B].driver.on_messages(A, [Message(MessageType.HEARTBEAT, B, A, term + term_offset, commit=index)])
    assert group[B].fences == ["behind"] * is_lost


@pytest.mark.parametrize("group", [["--pre-vote=true"], ["--pre-vote=false"]], indirect=True)
@pytest.mark.parametrize("has_published", [True, False])
def test_member_with_an_empty_log_votes_only_if_it_has_never_published(group, has_published):
    membership = bootstrapped(*MEMBERS)
    if has_published:
        membership.publish(Publish(member_id=B, version=API_VERSION).SerializeToString())
    group[C].send_control(Kind.MEMBERS, membership.state().SerializeToString())
    group.network.partitioned.add(A)
    group[B].stop()
    group.add(B, MEMBERS).start()
    group.tick(60)
    assert (group[B].fences, group[C].driver.is_leader) == (["behind"] * has_published, not has_published)


def test_witness_starts_only_from_an_intact_membership_that_fits_its_wal(group):
    log, state = group[B].wal, bootstrapped(*MEMBERS).state()
    saved = witness.encode_membership(1, state)
    assert witness.starting_point(saved, log, B) == (1, 1, state)
    beyond, single = (
        witness.encode_membership(log.last_index + 1, state),
        witness.encode_membership(1, bootstrapped(B).state()),
    )
    for unusable in (b"", saved[:-1], saved[:-1] + b"\xff", beyond, single):
        assert witness.starting_point(unusable, log, B) is None
    assert witness.starting_point(saved, log, D) is None
    group[B].driver._writer.write_snapshot(log.last_index, log.last_term, bootstrapped(*MEMBERS).conf_state())
    assert witness.starting_point(saved, log, B) == (log.last_index, log.last_term, state)
    assert witness.starting_point(witness.encode_membership(1, bootstrapped(A, B).state()), log, B) is None
