"""Reads that cannot be divided, such as a large lease's keys, do not hold up another keyspace's reads."""

import pytest

from kvorum.node.apply.reads.dispatch import TIME_BUDGET_S
from kvorum.node.apply.reads.leases import KEYS_PER_PIECE
from kvorum.node.links.frames import Kind, pack_frame, unpack_frame
from kvorum.node.links.requests import FIRST_READ_SEQUENCE, INTERNAL_USER, Op, pack_read
from kvorum.pb import rpc_pb2 as rpc
from tests.node.apply.entries import FRONT
from tests.node.apply.parking.member import keyspace_at

LONG_READS = 32
LIST_KEYS = rpc.LeaseTimeToLiveRequest(ID=1, keys=True)
GET = rpc.RangeRequest(key=b"000")


def make_lease_slow_to_list(member, address):
    """Returns a list that gets an item for each such read."""
    member.call(address, rpc.LeaseGrantRequest(ID=1, TTL=600))
    lessor, served = keyspace_at(member, address).lessor, []
    time_to_live = lessor.time_to_live

    def slow_time_to_live(*arguments, **options):
        member.time += 2 * TIME_BUDGET_S
        served.append(1)
        return time_to_live(*arguments, **options)

    lessor.time_to_live = slow_time_to_live
    return served


def frame_of(reads):
    records = (
        pack_read(op, FIRST_READ_SEQUENCE + sequence, request.SerializeToString(), 0, INTERNAL_USER, address)
        for sequence, (address, op, request) in enumerate(reads, 1)
    )
    return unpack_frame(pack_frame(FRONT, Kind.READS, 0, b"".join(records)))


def test_neighbours_get_passes_a_queue_of_long_reads(member, noisy):
    quiet = member.create("quiet")
    served = make_lease_slow_to_list(member, noisy)
    reads = [(noisy, Op.LEASE_TIME_TO_LIVE, LIST_KEYS)] * LONG_READS + [(quiet, Op.RANGE, GET)]
    member.run_once(frame_of(reads))
    for _ in range(10 * LONG_READS):
        if len(reads) in member.responses:
            break
        member.run_once()
    assert len(reads) in member.responses
    assert len(served) <= 3
    member.settle()
    assert len(served) == LONG_READS


def test_reads_stop_waiting_after_a_short_one(member, noisy):
    member.create("quiet")
    make_lease_slow_to_list(member, noisy)
    member.query(noisy, Op.LEASE_TIME_TO_LIVE, LIST_KEYS)
    member.settle()
    assert keyspace_at(member, noisy).has_long_reads
    get = member.query(noisy, Op.RANGE, GET)
    member.settle()
    assert rpc.RangeResponse.FromString(member.responses[get]).count == 1
    assert not keyspace_at(member, noisy).has_long_reads


@pytest.mark.parametrize("count", [0, KEYS_PER_PIECE, 2 * KEYS_PER_PIECE + 1])
def test_keys_of_a_large_lease_form_one_response(member, count):
    keys = [b"%05d" % number for number in range(count)]
    member.call(b"", rpc.LeaseGrantRequest(ID=1, TTL=600), *(rpc.PutRequest(key=key, lease=1) for key in keys))
    query = member.query(b"", Op.LEASE_TIME_TO_LIVE, LIST_KEYS)
    member.settle()
    response = rpc.LeaseTimeToLiveResponse.FromString(member.responses[query])
    assert (response.ID, response.grantedTTL, response.header.revision) == (1, 600, count + 1)
    assert sorted(response.keys) == keys
