"""What one proxy owns, and for how long, without the cluster around it."""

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


def owning() -> Ownership:
    ownership = Ownership()
    ownership.lease, ownership.valid_until = 7, 10.0
    assert ownership.begin_acquire(b"k", 0.0)
    assert ownership.on_acquired(b"k", 7, ResponseHeader(revision=5), state(b"0")) is None
    return ownership


def test_nothing_is_owned_longer_than_the_lease_surely_lives() -> None:
    ownership = owning()
    assert ownership.read(b"k", 9.9) is not None
    assert ownership.read(b"k", 10.0) is None
    assert not ownership.begin_acquire(b"l", 10.0)
    ownership.release_all()
    assert not ownership.begin_acquire(b"l", 0.0)


def test_answers_to_writes_may_come_in_any_order() -> None:
    ownership = owning()
    ownership.begin_write([b"k"])
    ownership.begin_write([b"k"])
    ownership.cache_write(b"k", 5, ResponseHeader(revision=7), state(b"2"))
    ownership.end_write([(b"k", 5)])
    assert ownership.read(b"k", 0.0) is None  # the other is still under way
    ownership.cache_write(b"k", 5, ResponseHeader(revision=6), state(b"1"))
    ownership.end_write([(b"k", 5)])
    kept = ownership.read(b"k", 0.0)
    assert kept is not None and RangeResponse.FromString(kept).kvs[0].value == b"2"


def test_the_end_of_an_earlier_ownership_leaves_a_later_one() -> None:
    ownership = owning()
    assert not ownership.release(b"k", 5)
    assert ownership.read(b"k", 0.0) is not None
    assert ownership.release(b"k", 6)
    assert ownership.released_after(b"k", 5) and not ownership.released_after(b"k", 6)


def test_ends_of_ownership_that_are_forgotten_count_for_all_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ownership_module, "MAX_RELEASE_RECORDS", 1)
    ownership = owning()
    ownership.release(b"k", 6)
    ownership.release(b"l", 7)  # of k nothing is known any more
    assert ownership.begin_acquire(b"k", 0.0)
    ownership.on_acquired(b"k", 7, ResponseHeader(revision=6), state(b"late"))
    assert ownership.read(b"k", 0.0) is None
    assert ownership.begin_acquire(b"k", 0.0)
    ownership.on_acquired(b"k", 7, ResponseHeader(revision=8), state(b"new"))
    assert ownership.read(b"k", 0.0) is not None


def test_while_a_range_is_written_nothing_is_acquired() -> None:
    ownership = owning()
    assert ownership.begin_range_write(b"a", b"z") == [(b"k", 5)]
    assert not ownership.begin_acquire(b"k", 0.0)
    ownership.end_range_write()
    assert ownership.begin_acquire(b"k", 0.0)
