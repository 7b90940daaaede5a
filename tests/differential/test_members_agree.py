"""All members of a cluster must reach the same state, as shown by their hashes."""

import pytest

from kvorum import errors
from kvorum.pb.rpc_pb2 import CompactionRequest, HashKVRequest, PutRequest, RangeRequest, TxnRequest
from loadtest.harness.launcher import Kind
from tests.calls import Api
from tests.differential.side import put_op, range_op
from tests.servers import SUBJECT, start_kvorum_cluster

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.mark.skipif(SUBJECT is Kind.ETCD, reason="Z5")
def test_failed_transaction_leaves_all_members_unchanged() -> None:
    with start_kvorum_cluster(3) as cluster, Api(cluster.addresses[0]) as first:
        for _ in range(3):
            revision = first(PutRequest(key=b"a")).header.revision
        first(CompactionRequest(revision=revision))
        for bad_revision, error in ((1, errors.COMPACTED), (revision + 9, errors.FUTURE_REV)):
            txn = TxnRequest(success=[put_op(b"b"), range_op(b"a", revision=bad_revision)])
            for address in cluster.addresses:
                with Api(address) as api:
                    assert api.outcome(txn) == error
        hashes = set()
        for address in cluster.addresses:
            with Api(address) as api:
                assert api(RangeRequest(key=b"b")).header.revision == revision
                hashes.add(api(HashKVRequest()).hash)
        assert len(hashes) == 1
