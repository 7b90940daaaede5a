"""Reads that come alone are answered at once, and what else they bring about does not wait for the clock."""

import pytest

from kvorum.node.apply.loop import TASK_TIMEOUT_S
from kvorum.node.links.requests import Op
from kvorum.pb.rpc_pb2 import (
    HashKVRequest,
    LeaseCheckpoint,
    LeaseCheckpointRequest,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    PutRequest,
    RangeResponse,
)
from tests.node.apply.entries import batch, normal
from tests.node.apply.shell import MonotonicClock, get, reads
from tests.node.apply.turns import ApplyUnderTest

KEYS = 1500
"""More than a range reads in one slice."""


@pytest.fixture
def apply(apply: ApplyUnderTest, clock: MonotonicClock) -> ApplyUnderTest:
    """With keys, and a lease whose renewal must be logged."""
    lease = LeaseGrantRequest(ID=5, TTL=1000)
    logged = LeaseCheckpointRequest(checkpoints=[LeaseCheckpoint(ID=5, remaining_TTL=400)])
    apply.turn(apply.entries(normal(batch(lease, logged, *[PutRequest(key=b"%05d" % key) for key in range(KEYS)]))))
    while (patience_s := apply.apply.poll_timeout_s()) < 10 * TASK_TIMEOUT_S:
        clock.now_s += patience_s
        apply.turn()
    apply.answered()
    apply.proposals()
    return apply


def test_one_key(apply: ApplyUnderTest) -> None:
    patience_s = apply.apply.poll_timeout_s()
    apply.turn(reads(get(b"00001")))
    ((_, _, body),) = apply.answered()
    assert RangeResponse.FromString(body).count == 1
    assert apply.apply.poll_timeout_s() == patience_s, "nothing else was looked at"


@pytest.mark.parametrize("read", [get(b"0", b"1"), (Op.HASH_KV, HashKVRequest().SerializeToString())])
def test_a_long_one_begins_at_once(apply: ApplyUnderTest, read: tuple[int, bytes]) -> None:
    apply.turn(reads(read))
    while not apply.answered():
        assert apply.apply.poll_timeout_s() == 0
        apply.turn()


def test_a_renewal_that_must_be_logged_is_proposed_at_once(apply: ApplyUnderTest) -> None:
    apply.turn(reads((Op.LEASE_KEEP_ALIVE, LeaseKeepAliveRequest(ID=5).SerializeToString())))
    ((op, _),) = apply.proposals()
    assert (op, apply.answered()) == (Op.LEASE_CHECKPOINT, [])
