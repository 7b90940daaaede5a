"""The memory of ranges that are not in ascending key order."""

from operator import attrgetter
from random import Random

import pytest

from kvorum.base.runtime.memory import shares
from kvorum.errors import ApiError, Code
from kvorum.node.apply.mvcc import spans
from kvorum.node.apply.mvcc.database import POINTERS_FORMAT
from kvorum.node.apply.mvcc.ranges import RangeRead
from kvorum.node.apply.reads.txn import TxnRead
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse
from tests.node.apply.mvcc.store import StoreUnderTest

ALL = {"key": b"k", "range_end": b"l"}
KEYS = 4000
FIELDS = {"KEY": "key", "VERSION": "version", "CREATE": "create_revision", "MOD": "mod_revision", "VALUE": "value"}


def fill(path):
    """About 4 MB, in values on both sides of the size from which rows are pointers."""
    db, random = StoreUnderTest(path), Random(0)
    db.database.require_format(POINTERS_FORMAT)
    for _ in range(2):
        numbers = random.sample(range(KEYS), KEYS)
        for first in range(0, KEYS - 100, 100):
            puts = {b"k%04d" % n: random.randbytes(random.choice((900, 1100))) for n in numbers[first : first + 100]}
            db.txn([RequestOp(request_put={"key": key, "value": value}) for key, value in puts.items()])
    db.commit()
    return db


@pytest.fixture(scope="module")
def db(tmp_path_factory):
    db = fill(tmp_path_factory.mktemp("sorted"))
    yield db
    db.store.close()


def finish(read):
    read.hold_at_most(1000)
    while (pieces := read.step_in_pieces(150)) is None:
        assert read.whole_bytes < 1.5 * shares.whole_response
    return pieces


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("target", FIELDS)
@pytest.mark.parametrize("order", ["ASCEND", "DESCEND"])
@pytest.mark.parametrize("limit", [20, 600])
@pytest.mark.parametrize("fields", [{}, {"keys_only": True}, {"min_mod_revision": 50}, {"revision": 60}], ids=str)
def test_sorted_range_with_a_limit_needs_memory_only_for_its_response(db, monkeypatch, target, order, limit, fields):
    monkeypatch.setattr(shares, "whole_response", 1300_000)
    everything = db.send_range(RangeRequest(**ALL, **fields | {"keys_only": False}))
    expected = sorted(everything.kvs, key=attrgetter(FIELDS[target]), reverse=order == "DESCEND")[:limit]
    for kv in expected if "keys_only" in fields else ():
        kv.value = b""
    request = RangeRequest(**ALL, **fields, sort_target=target, sort_order=order, limit=limit)
    body = TxnRequest(success=[{"request_range": request}]).SerializeToString()
    txn = TxnResponse.FromString(spans.join(finish(TxnRead(db.store.mvcc, body, b""))))
    response = txn.responses[0].response_range
    assert (list(response.kvs), response.more, response.count) == (expected, True, everything.count)


@pytest.mark.parametrize("target", ["MOD", "VALUE"])
@pytest.mark.parametrize("limit", [0, 500])
def test_sorted_response_above_its_share_is_rejected(db, monkeypatch, target, limit):
    monkeypatch.setattr(shares, "whole_response", 400_000)
    request = RangeRequest(**ALL, sort_target=target, sort_order="ASCEND", limit=limit)
    with pytest.raises(ApiError) as raised:
        read = RangeRead(db.store.mvcc, request, b"")
        read.hold_at_most(0)
        while read.step_in_pieces(150) is None:
            pass
    assert raised.value.status.code == Code.OUT_OF_RANGE


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{}, {"limit": 3000, "min_mod_revision": 5}, {"revision": 60}], ids=str)
def test_descending_range_of_any_size_is_read_in_pieces_from_one_revision(tmp_path, monkeypatch, fields):
    monkeypatch.setattr(shares, "whole_response", 1000)
    db, random = fill(tmp_path), Random(1)
    db.delete(b"k1000", b"k2000")
    request = RangeRequest(**ALL, **fields, sort_order="DESCEND")
    expected, received = db.send_range(request), b""
    for number, piece in enumerate(spans.expand(finish(RangeRead(db.store.mvcc, request, db.store.header())))):
        received += piece
        if number > 3:
            db.put(b"k%04d" % random.randrange(KEYS), b"changed")
            db.delete(b"k%04d" % random.randrange(KEYS))
    assert RangeResponse.FromString(received) == expected
    db.store.close()
