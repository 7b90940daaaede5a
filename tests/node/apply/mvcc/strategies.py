"""Hypothesis strategies for KV requests, over few keys so that they overlap."""

from hypothesis import strategies as st

from kvorum.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from tests.node.apply.mvcc.model import LEASES

KEYS = st.sampled_from([b"a", b"a\0", b"a\0\xff", b"b", b"ba", b"c", b"\xff"])
ENDS = st.sampled_from([b"", b"\0", b"b", b"bb", b"z", b"a", b"\xff\xff"])
VALUES = st.sampled_from([b"", b"1", b"22", b"x" * 200])
REVISIONS = st.integers(-2, 30)
FILTERS = st.sampled_from([0, 0, 0, -1, 2, 4, 7])
PUTS = st.builds(
    PutRequest,
    key=KEYS,
    value=VALUES,
    lease=st.sampled_from([0, 0, *LEASES, 99]),
    prev_kv=st.booleans(),
) | st.builds(PutRequest, key=KEYS, ignore_value=st.just(True), ignore_lease=st.booleans(), prev_kv=st.booleans())
DELETES = st.builds(DeleteRangeRequest, key=KEYS, range_end=ENDS, prev_kv=st.booleans())
RANGES = st.builds(
    RangeRequest,
    key=KEYS,
    range_end=ENDS,
    limit=st.integers(-1, 4),
    revision=st.just(0) | REVISIONS,
    sort_order=st.sampled_from([0, 1, 2]),
    sort_target=st.sampled_from([0, 0, 1, 2, 3, 4]),
    keys_only=st.booleans(),
    count_only=st.sampled_from([False, False, True]),
    min_mod_revision=FILTERS,
    max_mod_revision=FILTERS,
    min_create_revision=FILTERS,
    max_create_revision=FILTERS,
)
COMPARES = st.builds(
    Compare,
    key=KEYS,
    range_end=ENDS,
    result=st.sampled_from([0, 1, 2, 3]),
    target=st.sampled_from([0, 1, 2, 3, 4]),
    version=st.integers(0, 3),
) | st.builds(Compare, key=KEYS, result=st.sampled_from([0, 1, 2, 3]), target=st.just("VALUE"), value=VALUES)


def txns(depth: int) -> st.SearchStrategy[TxnRequest]:
    operations = (
        st.builds(RequestOp, request_put=PUTS)
        | st.builds(RequestOp, request_range=RANGES)
        | st.builds(RequestOp, request_delete_range=DELETES)
    )
    if depth:
        operations |= st.builds(RequestOp, request_txn=txns(depth - 1))
    # Duplicate keys in one list are rejected by the front; the store runs them in order, as with the from-key quirk.
    branch = st.lists(operations, max_size=4)
    return st.builds(TxnRequest, compare=st.lists(COMPARES, max_size=2), success=branch, failure=branch)
