"""The fast path for a read that arrives by itself: it is served at once, and follow-up work waits for no timer."""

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
from tests.node.apply.entries import batch, normal_entry
from tests.node.apply.fakes import MonotonicClock, get, reads_frame
from tests.node.apply.harness import ApplyUnderTest

KEYS = 1500
"""More than a range reads in one slice."""


@pytest.fixture
def apply(apply: ApplyUnderTest, clock: MonotonicClock) -> ApplyUnderTest:
    """With keys, and a lease whose renewal must be logged."""
    lease = LeaseGrantRequest(ID=5, TTL=1000)
    logged = LeaseCheckpointRequest(checkpoints=[LeaseCheckpoint(ID=5, remaining_TTL=400)])
    apply.run_once(
        apply.entries(normal_entry(batch(lease, logged, *[PutRequest(key=b"%05d" % key) for key in range(KEYS)])))
    )
    while (timeout_s := apply.apply.poll_timeout_s()) < 10 * TASK_TIMEOUT_S:
        clock.now_s += timeout_s
        apply.run_once()
    apply.take_replies()
    apply.proposals()
    return apply


@pytest.mark.slow
def test_single_key_read_is_served_without_other_loop_work(apply: ApplyUnderTest) -> None:
    timeout_s = apply.apply.poll_timeout_s()
    apply.run_once(reads_frame(get(b"00001")))
    ((_, _, body),) = apply.take_replies()
    assert RangeResponse.FromString(body).count == 1
    assert apply.apply.poll_timeout_s() == timeout_s, "no other work was polled"


@pytest.mark.parametrize("read", [get(b"0", b"1"), (Op.HASH_KV, HashKVRequest().SerializeToString())])
def test_long_read_runs_without_waiting_for_timer(apply: ApplyUnderTest, read: tuple[int, bytes]) -> None:
    apply.run_once(reads_frame(read))
    while not apply.take_replies():
        assert apply.apply.poll_timeout_s() == 0
        apply.run_once()


@pytest.mark.slow
def test_keep_alive_of_checkpointed_lease_proposes_immediately(apply: ApplyUnderTest) -> None:
    apply.run_once(reads_frame((Op.LEASE_KEEP_ALIVE, LeaseKeepAliveRequest(ID=5).SerializeToString())))
    ((op, _),) = apply.proposals()
    assert (op, apply.take_replies()) == (Op.LEASE_CHECKPOINT, [])
