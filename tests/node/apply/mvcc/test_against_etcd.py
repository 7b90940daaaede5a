"""The store against etcd: a long random request sequence must give the same responses and the same HashKV."""

import random
from pathlib import Path
from typing import Any

import pytest

from kvorum.errors import ApiError
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    HashKVRequest,
    LeaseGrantRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    TxnRequest,
    TxnResponse,
)
from tests.calls import Api
from tests.node.apply.mvcc.store import StoreUnderTest
from tests.servers import start_etcd

pytestmark = [pytest.mark.live, pytest.mark.slow]

STEPS = 500
KEYS = [b"a", b"a\0", b"ab", b"b", b"c", b"d", b"\xff"]
ENDS = [b"", b"", b"\0", b"b", b"d", b"\xff\xff"]


class Requests:
    """Seeded random requests, without duplicate keys in a transaction, which etcd rejects."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)

    def put(self) -> PutRequest:
        rng = self.random
        value = bytes(rng.randrange(300)) + b"%d" % rng.randrange(100)
        request = PutRequest(key=rng.choice(KEYS), value=value, prev_kv=rng.random() < 0.5)
        if rng.random() < 0.2:
            request.value = b""
            request.ignore_value = True
        if rng.random() < 0.1:
            request.ignore_lease = True
        else:
            request.lease = rng.choice([0, 0, 1, 2, -7, 99])
        return request

    def delete(self) -> DeleteRangeRequest:
        rng = self.random
        return DeleteRangeRequest(key=rng.choice(KEYS), range_end=rng.choice(ENDS), prev_kv=rng.random() < 0.5)

    def range(self, revision: int) -> RangeRequest:
        rng = self.random
        order = rng.choice([0, 0, 1, 2])
        # Ties come in any order from etcd (Q2), so only unique fields are sorted by.
        return RangeRequest(
            key=rng.choice(KEYS),
            range_end=rng.choice(ENDS),
            limit=rng.randrange(-1, 4),
            revision=rng.choice([0, 0, max(0, revision - rng.randrange(12)), revision + 1, -1]),
            sort_order=RangeRequest.SortOrder.Name(order),
            count_only=rng.random() < 0.1,
            min_mod_revision=rng.choice([0, 0, 0, revision // 2]),
            max_create_revision=rng.choice([0, 0, 0, revision // 2]),
        )

    def txn(self, revision: int) -> TxnRequest:
        rng = self.random
        compare = Compare(
            key=rng.choice(KEYS),
            range_end=rng.choice(ENDS),
            target=rng.choice(["VERSION", "CREATE", "MOD", "VALUE", "LEASE"]),
            result=rng.choice(["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]),
        )
        branches = []
        for _ in range(2):
            put = self.put()
            ignores = put.ignore_value or put.ignore_lease
            if ignores and put.lease == 99:
                put.lease = 0  # within a transaction 3.5.1 looks for the key before the lease, 3.7 after it (PU1)
            ranges = [self.range(revision) for _ in range(3)]
            if ignores or put.lease == 99:
                for range_request in ranges:
                    range_request.revision = 0  # of two errors 3.5.1 returns the put's, 3.7 the first (T19)
            branch = [RequestOp(request_range=range_request) for range_request in ranges[:2]]
            branch.append(RequestOp(request_put=put))
            if not ignores:
                # A put that ignores what a delete before it took away crashes etcd (Z4).
                delete = DeleteRangeRequest(key=rng.choice(KEYS), range_end=b"\0")
                branch.append(RequestOp(request_delete_range=delete))
            nested = TxnRequest(compare=[compare], success=[RequestOp(request_range=ranges[2])])
            branch.append(RequestOp(request_txn=nested))
            rng.shuffle(branch)
            branches.append(branch[: rng.randrange(1, 6)])
        return TxnRequest(compare=[compare], success=branches[0], failure=branches[1])

    def any(self, revision: int) -> PutRequest | DeleteRangeRequest | RangeRequest | TxnRequest:
        match self.random.randrange(5):
            case 0:
                return self.delete()
            case 1:
                return self.range(revision)
            case 2:
                return self.txn(revision)
            case _:
                return self.put()


def run_on_store(store: StoreUnderTest, request: Any) -> Any:
    """Our reply, or the status of the API's error."""
    data = request.SerializeToString()
    try:
        match request:
            case PutRequest():
                return PutResponse.FromString(store.store.put(data))
            case DeleteRangeRequest():
                return DeleteRangeResponse.FromString(store.store.delete_range(data))
            case RangeRequest():
                return RangeResponse.FromString(store.store.range(data))
            case TxnRequest():
                return TxnResponse.FromString(store.store.txn(data))
    except ApiError as error:
        return error.status
    raise AssertionError(request)


def without_ids(reply: Any) -> Any:
    if hasattr(reply, "header"):
        reply.header.CopyFrom(ResponseHeader(revision=reply.header.revision))
    return reply


def test_random_requests_give_same_responses_and_hashes_as_etcd(tmp_path: Path) -> None:
    """H1 to H5, and all of V, R, PU, D, T and C that the sequence meets; compactions are physical."""
    store = StoreUnderTest(tmp_path / "db", cache_bytes=2000)
    requests = Requests(seed=3)
    hashes = 0
    with start_etcd() as server, Api(server.address) as etcd:
        for lease in (1, 2, -7):
            etcd(LeaseGrantRequest(ID=lease, TTL=100_000))
        for step in range(STEPS):
            revision = store.revision
            request = requests.any(revision)
            assert without_ids(run_on_store(store, request)) == without_ids(etcd.outcome(request)), request
            if step % 7 == 0:
                store.commit()
            if step % 90 == 89:
                target = store.revision - requests.random.randrange(10)
                store.compact(target)
                etcd(CompactionRequest(revision=target, physical=True))
                # etcd's deletion is done; ours comes later, and must not matter.
            if step % 90 == 40:
                store.delete_compacted(3)
            if step % 10 == 0:
                store.commit()
                hash_revision = requests.random.choice(
                    [0, store.revision, max(1, store.revision - requests.random.randrange(8))]
                )
                if hash_revision and hash_revision <= store.store.compacted_revision:
                    continue  # X4, H8: etcd has no hash there
                hashes += 1
                theirs = etcd(HashKVRequest(revision=hash_revision))
                response = store.hash_kv(hash_revision)
                assert (response.hash, response.compact_revision) == (theirs.hash, theirs.compact_revision), (
                    hash_revision
                )
    assert hashes > STEPS // 20
    store.store.close()
