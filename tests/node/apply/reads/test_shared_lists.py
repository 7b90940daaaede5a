"""Identical lists are encoded once, and every caller still gets the response that its own read would have had."""

import random

import pytest

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc import store as store_module
from kvorum.node.apply.reads import shared_lists, sliced
from kvorum.node.links.requests import AuthMethod, pack_user
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission
from tests.node.apply.entries import batch, normal_entry
from tests.node.apply.fakes import FRONT, get, reads_frame
from tests.node.apply.reads.harness import ReadsUnderTest

LIST = get(b"k", b"l")
SIZES = pytest.mark.parametrize("keys", [200, 3000], ids=["one step", "sliced"])


@pytest.fixture
def under_test(tmp_path):
    opened = ReadsUnderTest(tmp_path / "db")
    yield opened
    opened.reads.close()
    opened.machine.close()


@pytest.fixture
def encoded(monkeypatch):
    """The requests of the range reads that were completed."""
    requests = []

    class CountedRead(store_module.RangeRead):
        def _response(self):
            requests.append(self._request)
            return super()._response()

    monkeypatch.setattr(store_module, "RangeRead", CountedRead)
    return requests


def put(under_test, key, value=b"new"):
    under_test.machine.store.put(rpc.PutRequest(key=key, value=value).SerializeToString())


def expected(under_test, request):
    try:
        return 0, under_test.machine.store.range(request[1])
    except ApiError as error:
        return error.status.code, error.status.message.encode()


def responses(under_test, *requests):
    return [reply[1:] for reply in sorted(under_test.request(*requests))]


@SIZES
def test_identical_lists_are_encoded_once_despite_writes_outside_their_range(under_test, encoded, keys):
    under_test.fill(keys, 200)
    for number in range(5):
        put(under_test, b"other%d" % number)
        assert responses(under_test, *[LIST] * 20) == [expected(under_test, LIST)] * 20
    assert len(encoded) == 1
    assert len(under_test.shared_bodies[FRONT]) == 1


@SIZES
def test_write_in_the_range_causes_one_more_encoding(under_test, encoded, keys):
    under_test.fill(keys, 200)
    under_test.request(LIST, LIST)
    put(under_test, b"k000001")
    assert responses(under_test, LIST, LIST, LIST) == [expected(under_test, LIST)] * 3
    assert len(encoded) == 2


@pytest.mark.slow
def test_waiting_read_shares_only_a_list_that_is_not_older_than_its_arrival(under_test, encoded):
    under_test.fill(3000, 200)
    before = expected(under_test, LIST)
    under_test.reads.on_frame(reads_frame(LIST, LIST))
    under_test.reads.serve()
    under_test.run_once(slices_s=0)
    assert under_test.reads.backlog.running_reads == 1
    put(under_test, b"k000001")
    under_test.reads.on_frame(reads_frame(LIST, first=2))
    while under_test.run_once():
        pass
    assert [reply[1:] for reply in sorted(under_test.take_replies())] == [before, before, expected(under_test, LIST)]
    assert len(encoded) == 2


@pytest.mark.slow
def test_list_above_the_front_copy_limit_is_encoded_once_and_sent_in_pieces(under_test, encoded, monkeypatch):
    monkeypatch.setattr(sliced, "MAX_FRONT_COPY_BYTES", 0)
    under_test.fill(3000, 1000)
    assert under_test.request(LIST, LIST) == []
    received = under_test.links.take_paced(under_test.reads.sender, under_test.run_once)
    assert list(received.values()) == [expected(under_test, LIST)[1]] * 2
    assert len(encoded) == 1


@SIZES
def test_shared_list_requires_each_callers_permission(under_test, keys):
    under_test.fill(keys, 200)
    permission = Permission(permType=Permission.READ, key=b"k", range_end=b"l")
    changes = (
        *(rpc.AuthUserAddRequest(name=name) for name in ("root", "alice", "bob")),
        rpc.AuthRoleAddRequest(name="reader"),
        rpc.AuthRoleGrantPermissionRequest(name="reader", perm=permission),
        rpc.AuthUserGrantRoleRequest(user="alice", role="reader"),
        rpc.AuthUserGrantRoleRequest(user="root", role="root"),
        rpc.AuthEnableRequest(),
    )
    under_test.machine.execute(*map(normal_entry, map(batch, changes)))
    for number, name in enumerate(("alice", "alice", "bob")):
        under_test.reads.on_frame(reads_frame(LIST, first=number, user=pack_user(name, 0, AuthMethod.CERTIFICATE)))
    assert [code for _, code, _ in sorted(under_test.request())] == [0, 0, errors.PERMISSION_DENIED.code]


@pytest.mark.slow
def test_retained_lists_are_limited_and_expire_in_the_front_too(under_test):
    under_test.fill(200, 200)
    for limit in range(1000, 1000 + 3 * shared_lists.MAX_LISTS):
        under_test.request(*[get(b"k", b"l", limit=limit)] * 2)
    assert len(under_test.shared_bodies[FRONT]) == shared_lists.MAX_LISTS
    under_test.reads.lists.evict_idle(under_test.clock.now_s + 2 * shared_lists.IDLE_S)
    under_test.request()
    assert (under_test.reads.lists.by_key, under_test.shared_bodies[FRONT]) == ({}, {})


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_responses_equal_unshared_reads_under_writes_and_compactions(under_test, encoded, monkeypatch, seed):
    rng, store = random.Random(seed), under_test.machine.store
    monkeypatch.setattr(store_module, "SMALL_ROWS", rng.choice((10, 1000)))
    monkeypatch.setattr(shared_lists, "MAX_HISTORY_ROWS", 3)
    under_test.fill(40, 1500)
    requests = [LIST, get(b"k", b"\0"), get(b"k", b"l", limit=20), get(b"k", b"l", revision=store.revision)]
    for _ in range(200):
        key = rng.choice((b"a", b"a", b"z", b"k%06d" % rng.randrange(45)))
        match rng.randrange(8):
            case 0 | 1 | 2:
                put(under_test, key, rng.randbytes(1500))
            case 3:
                store.delete_range(rpc.DeleteRangeRequest(key=key).SerializeToString())
            case 4 if store.revision > store.compacted_revision and rng.random() < 0.3:
                store.compact_to(store.revision)
                under_test.machine.commit()
                assert any(store.compaction.step(1000) for _ in range(100))
            case 5:
                under_test.machine.commit()
                store.set_term(rng.randrange(1, 300))
            case 6 if rng.random() < 0.3:
                requests[-1] = get(b"k", b"l", revision=store.revision)
        chosen = rng.choices(requests, k=2)
        assert responses(under_test, *chosen) == [expected(under_test, request) for request in chosen]
    assert 20 < len(encoded) < 300
