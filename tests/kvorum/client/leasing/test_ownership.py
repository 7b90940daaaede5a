"""A single proxy's key ownership table, without a cluster."""

from __future__ import annotations

import pytest

from kvorum.client.leasing import ownership as ownership_module
from kvorum.client.leasing.ownership import Ownership
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import (
    RangeResponse,
    ResponseHeader,
)


def state(value: bytes) -> KeyValue:
    return KeyValue(key=b"k", value=value)


def make_ownership() -> Ownership:
    ownership = Ownership()
    ownership.lease, ownership.valid_until = 7, 10.0
    assert ownership.begin_acquire(b"k", 0.0)
    assert ownership.on_acquired(b"k", 7, ResponseHeader(revision=5), state(b"0")) is None
    return ownership


def test_ownership_ends_when_the_lease_may_have_expired() -> None:
    ownership = make_ownership()
    assert ownership.read(b"k", 9.9) is not None
    assert ownership.read(b"k", 10.0) is None
    assert not ownership.begin_acquire(b"l", 10.0)
    ownership.release_all()
    assert not ownership.begin_acquire(b"l", 0.0)


def test_cache_keeps_newest_value_when_write_responses_are_reordered() -> None:
    ownership = make_ownership()
    ownership.begin_write([b"k"])
    ownership.begin_write([b"k"])
    ownership.cache_write(b"k", 5, ResponseHeader(revision=7), state(b"2"))
    ownership.end_write([(b"k", 5)])
    assert ownership.read(b"k", 0.0) is None  # the other is still in flight
    ownership.cache_write(b"k", 5, ResponseHeader(revision=6), state(b"1"))
    ownership.end_write([(b"k", 5)])
    cached = ownership.read(b"k", 0.0)
    assert cached is not None and RangeResponse.FromString(cached).kvs[0].value == b"2"


def test_stale_revoke_does_not_end_a_later_ownership() -> None:
    ownership = make_ownership()
    assert not ownership.release(b"k", 5)
    assert ownership.read(b"k", 0.0) is not None
    assert ownership.release(b"k", 6)
    assert ownership.released_after(b"k", 5) and not ownership.released_after(b"k", 6)


def test_evicted_revoke_record_blocks_older_acquisitions_of_all_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ownership_module, "MAX_RELEASE_RECORDS", 1)
    ownership = make_ownership()
    ownership.release(b"k", 6)
    ownership.release(b"l", 7)  # evicts the record of k
    assert ownership.begin_acquire(b"k", 0.0)
    ownership.on_acquired(b"k", 7, ResponseHeader(revision=6), state(b"late"))
    assert ownership.read(b"k", 0.0) is None
    assert ownership.begin_acquire(b"k", 0.0)
    ownership.on_acquired(b"k", 7, ResponseHeader(revision=8), state(b"new"))
    assert ownership.read(b"k", 0.0) is not None


def test_no_key_is_acquired_during_a_range_write() -> None:
    ownership = make_ownership()
    assert ownership.begin_range_write(b"a", b"z") == [(b"k", 5)]
    assert not ownership.begin_acquire(b"k", 0.0)
    ownership.end_range_write()
    assert ownership.begin_acquire(b"k", 0.0)
