"""Which checkpoint is sent, how long it is held, and what the log must keep meanwhile."""

from kvorum.node.links.frames import CHECKPOINT
from kvorum.node.raft.core import ConfState
from kvorum.node.raft.snapshots.outgoing import IDLE_RETENTION_S, RETRY_S, OutgoingCheckpoints
from kvorum.pb.internal_pb2 import MembershipState
from kvorum.pb.rpc_pb2 import Member

STATE = MembershipState(
    members=[Member(ID=1), Member(ID=2), Member(ID=3, isLearner=True)], cluster_version="3.7.0"
).SerializeToString()


def checkpoint_response(number: int, index: int, path: str = "", term: int = 7) -> bytes:
    name = (path or f"snap/outgoing-{number}").encode()
    return CHECKPOINT.pack(number, index, term, len(name)) + name + STATE


def with_checkpoint(index: int, now: float = 0.0) -> OutgoingCheckpoints:
    outgoing = OutgoingCheckpoints()
    assert outgoing.snapshot(now, 0) is None
    assert outgoing.take_request() == 1
    outgoing.on_checkpoint(checkpoint_response(1, index), now)
    return outgoing


def test_no_checkpoint_is_requested_until_snapshot_is_needed() -> None:
    assert OutgoingCheckpoints().take_request() is None
    assert OutgoingCheckpoints().floor is None


def test_first_snapshot_call_requests_checkpoint_and_later_call_returns_it() -> None:
    outgoing = OutgoingCheckpoints()
    assert outgoing.snapshot(0.0, 10) is None
    assert outgoing.take_request() == 1
    assert outgoing.snapshot(0.0, 10) is None
    assert outgoing.take_request() is None
    snapshot = outgoing.on_checkpoint(checkpoint_response(1, 25), 1.0)
    assert snapshot is not None
    assert (snapshot.index, snapshot.term, snapshot.data) == (25, 7, STATE)
    assert snapshot.conf_state == ConfState(voters=(1, 2), learners=(3,))
    assert outgoing.snapshot(2.0, 10) is snapshot
    assert outgoing.take_request() is None


def test_followers_share_one_checkpoint_until_last_transfer_ends() -> None:
    outgoing = with_checkpoint(25)
    for member in (2, 3):
        snapshot = outgoing.snapshot(1.0, 0)
        assert snapshot is not None
        assert outgoing.begin_transfer(snapshot, member) == "snap/outgoing-1"
    outgoing.end_transfer(2, 100.0)
    assert outgoing.expire(1000.0) == []
    outgoing.end_transfer(3, 1000.0)
    assert outgoing.expire(1000.0 + IDLE_RETENTION_S - 1) == []
    assert outgoing.expire(1000.0 + IDLE_RETENTION_S) == ["snap/outgoing-1"]
    assert outgoing.expire(2000.0) == []


def test_checkpoint_older_than_last_membership_change_is_recreated() -> None:
    outgoing = with_checkpoint(25)
    old = outgoing.snapshot(1.0, 25)
    assert old is not None
    outgoing.begin_transfer(old, 2)
    assert outgoing.snapshot(1.0, 26) is None
    assert outgoing.take_request() is None, "checkpoint requests are rate-limited"
    assert outgoing.snapshot(6.0, 26) is None
    assert outgoing.take_request() == 2
    outgoing.on_checkpoint(checkpoint_response(2, 30), 2.0)
    new = outgoing.snapshot(2.0, 26)
    assert new is not None
    assert new.index == 30
    assert outgoing.begin_transfer(new, 3) == "snap/outgoing-2"
    assert outgoing.floor == 25
    outgoing.end_transfer(2, 3.0)
    assert outgoing.expire(3.0 + IDLE_RETENTION_S) == ["snap/outgoing-1"]
    assert outgoing.floor == 30


def test_checkpoint_pins_log_until_it_expires() -> None:
    outgoing = with_checkpoint(25)
    assert outgoing.floor == 25
    outgoing.expire(IDLE_RETENTION_S - 1)
    assert outgoing.floor == 25
    outgoing.expire(IDLE_RETENTION_S)
    assert outgoing.floor is None


def test_expired_checkpoint_is_not_returned_for_new_transfer() -> None:
    outgoing = with_checkpoint(25)
    assert outgoing.snapshot(IDLE_RETENTION_S, 0) is None
    assert outgoing.expire(IDLE_RETENTION_S) == ["snap/outgoing-1"]
    assert outgoing.take_request() == 2


def test_snapshot_call_extends_checkpoint_lifetime() -> None:
    """Nothing may remove it between the core's request and `begin`."""
    outgoing = with_checkpoint(25)
    assert outgoing.snapshot(IDLE_RETENTION_S - 1, 0) is not None
    assert outgoing.expire(IDLE_RETENTION_S) == []


def test_starting_newer_transfer_releases_members_old_checkpoint() -> None:
    outgoing = with_checkpoint(25)
    old = outgoing.snapshot(0.0, 0)
    assert old is not None
    outgoing.begin_transfer(old, 2)
    outgoing.snapshot(6.0, 30)
    assert outgoing.take_request() == 2
    outgoing.on_checkpoint(checkpoint_response(2, 30), 0.0)
    new = outgoing.snapshot(0.0, 30)
    assert new is not None
    outgoing.begin_transfer(new, 2)
    assert outgoing.expire(IDLE_RETENTION_S) == ["snap/outgoing-1"]


def test_failed_checkpoint_is_retried_after_delay() -> None:
    outgoing = OutgoingCheckpoints()
    assert outgoing.snapshot(0.0, 0) is None
    assert outgoing.take_request() == 1
    assert outgoing.on_checkpoint(checkpoint_response(1, 0, "the disk has 3 bytes left"), 1.0) is None
    assert outgoing.failure == "the disk has 3 bytes left"
    assert outgoing.snapshot(1.0 + RETRY_S - 0.1, 0) is None
    assert outgoing.take_request() is None
    assert outgoing.snapshot(1.0 + RETRY_S, 0) is None
    assert outgoing.take_request() == 2
    assert outgoing.on_checkpoint(checkpoint_response(2, 9), 7.0) is not None
    assert outgoing.failure == ""


def test_ending_unknown_transfer_is_no_op() -> None:
    outgoing = with_checkpoint(25)
    outgoing.end_transfer(9, 5.0)
    assert outgoing.expire(IDLE_RETENTION_S) == ["snap/outgoing-1"]
