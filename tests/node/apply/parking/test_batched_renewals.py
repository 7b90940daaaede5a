"""Batches of renewals in each kind of keyspace, also beside parked requests."""

import pytest

from kvorum.base.protocol.relayed_renewals import MAX_BATCH_RENEWALS
from kvorum.errors import Code
from kvorum.node.links.requests import BATCHED, Op
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.relay_pb2 import BatchedRenewals, RelayedRenewalResponse
from tests.node.apply.parking.member import keyspace_at, long_txn


def query_batch(member, address, **fields):
    return member.responses[member.query(address, Op.LEASE_KEEP_ALIVE, BatchedRenewals(**fields), BATCHED)]


def test_batch_skips_a_lease_with_a_parked_revocation_and_does_not_wait(member, noisy):
    for lease in (1, 2):
        member.call(noisy, rpc.LeaseGrantRequest(ID=lease, TTL=10 * lease))
    member.submit(noisy, long_txn(5), rpc.LeaseRevokeRequest(ID=1), rpc.LeaseRevokeRequest(ID=0))
    reply = RelayedRenewalResponse.FromString(query_batch(member, noisy, ids=[1, 2, 3]))
    assert reply.batch_ttls == [0, 20, 0] and keyspace_at(member, noisy).queue


def test_batched_renewals_keep_a_lease_alive_and_are_counted_like_single_ones(member, noisy):
    keyspace = keyspace_at(member, noisy)
    for lease in (1, 2, 3):
        member.call(noisy, rpc.LeaseGrantRequest(ID=lease, TTL=1))
    before = keyspace.reads
    member.query(noisy, Op.LEASE_KEEP_ALIVE, rpc.LeaseKeepAliveRequest(ID=1))
    reads_per_renewal = keyspace.reads - before
    for _ in range(6):
        member.advance(0.4)
        query_batch(member, noisy, ids=[1, 3])
    assert [keyspace.lessor.exists(lease) for lease in (1, 2, 3)] == [True, False, True]
    assert keyspace.reads == before + 13 * reads_per_renewal


@pytest.mark.parametrize("fields", [{"ids": range(MAX_BATCH_RENEWALS + 1)}, {"ids": [1, 2], "users": [b""]}])
def test_malformed_batch_is_rejected(member, noisy, fields):
    assert query_batch(member, noisy, **fields).code == Code.INTERNAL
