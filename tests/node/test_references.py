"""A whole member sends large values by reference: the same bytes as by value, whatever happens to their files."""

import base64
import json
import os
import socket
from contextlib import contextmanager
from http.client import HTTPConnection, IncompleteRead
from itertools import count
from random import Random

import grpc
import pytest

from kvorum.base.protocol.methods import RANGE
from kvorum.errors import Code
from kvorum.node.apply.maintenance import scheduler
from kvorum.node.apply.mvcc import blob_index, ranges
from kvorum.node.apply.mvcc.blob_index import BlobIndex
from kvorum.node.apply.reads import shared_lists, sliced
from kvorum.node.front import blob_files
from kvorum.node.front.dispatch.large_replies import LargeReplies
from kvorum.node.watch import catchup
from kvorum.node.watch import keyspaces as registries
from kvorum.node.watch.registry import Registry
from kvorum.pb import rpc_pb2 as rpc
from tests.calls import Api
from tests.damage.faults import flip_bit
from tests.keyspaces import create_keyspace
from tests.metrics import read_metrics
from tests.servers import start_in_process, start_in_process_proxy
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.slow

ALL = {"key": b"k", "range_end": b"l"}
SOURCES = ("cache", "disk", "apply")
LIMITS = count(1_000_000)
"""A limit that differs each time keeps a list from being shared."""


@pytest.fixture(autouse=True)
def quick_index_and_no_ring(monkeypatch):
    monkeypatch.setattr(scheduler, "TICK_S", 0.02)
    monkeypatch.setattr(shared_lists, "MIN_BYTES", 1 << 30)
    monkeypatch.setattr(registries, "Registry", lambda send, _ring_bytes: Registry(send, 0))


def write(api, random, changes, keys=120, sizes=(40, 1100, 6000, 6000, 30_000)):
    """Creates, updates and deletes of small and large values, mostly one in a revision."""

    def change(key):
        if random.random() < 0.1:
            return {"request_delete_range": {"key": key}}
        return {"request_put": {"key": key, "value": random.randbytes(random.choice(sizes))}}

    for _ in range(changes):
        numbers = random.sample(range(keys), random.choice((1, 1, 1, 1, 3)))
        revision = api(rpc.TxnRequest(success=[change(b"k%03d" % number) for number in numbers])).header.revision
    return revision


def referenced(member):
    """The values sent by reference: read by the front, and requested from apply."""
    metrics = read_metrics(member.address)
    cache, disk, apply = (metrics[f'kvorum_referenced_values_total{{source="{name}"}}'] for name in SOURCES)
    return cache + disk, apply


def flush(member):
    """The latest writes may be in an uncommitted batch, which no flush includes. A hash commits that batch."""
    with Api(member.address) as root:
        root(rpc.HashRequest())
        root(rpc.DefragmentRequest())


def flush_and_index(member, api):
    flush(member)
    before = referenced(member)[0]
    wait_for(lambda: api(rpc.RangeRequest(**ALL, limit=next(LIMITS))) and referenced(member)[0] > before)


def both_paths(member, monkeypatch, read, *, refers=True):
    """Returns the result of `read`, which must be the same by reference and by value."""
    before = sum(referenced(member))
    result = read()
    assert (sum(referenced(member)) > before) == refers
    with monkeypatch.context() as patch:
        patch.setattr(BlobIndex, "can_refer", lambda *_: False)
        before = sum(referenced(member))
        is_same = read() == result
    assert is_same and sum(referenced(member)) == before
    return result


def list_bytes(api, fields=ALL, **options):
    status, body = api.raw(RANGE, rpc.RangeRequest(**fields).SerializeToString(), **options)
    assert status.code == Code.OK
    return body


@contextmanager
def json_response(address, path, request):
    """Its small receive buffer makes the member wait for the reader."""
    connection = HTTPConnection(address, timeout=DEADLINE_S)
    connection.sock = socket.socket()
    connection.sock.settimeout(DEADLINE_S)
    connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
    connection.sock.connect((connection.host, connection.port))
    try:
        connection.request("POST", path, json.dumps(request))
        yield connection.getresponse()
    finally:
        connection.close()


JSON_ALL = {name: base64.b64encode(key).decode() for name, key in ALL.items()}


def list_json(address, **fields):
    with json_response(address, "/v3/kv/range", JSON_ALL | fields) as response:
        assert response.status == 200
        return response.read()


def catch_up(api, start, last, **fields):
    """The encoded events. Slices are cut by size, so the responses are the same on both paths too."""
    with api.watch() as stream:
        stream.send(rpc.WatchRequest(create_request={**ALL, "start_revision": start, **fields}))
        stream.wait(lambda replies: any(r.events and r.events[-1].kv.mod_revision == last for r in replies))
        return [reply.SerializeToString() for reply in stream.replies]


def blob_paths(member):
    return sorted(member.data_dir.rglob("*.blob"))


@pytest.fixture
def member():
    with start_in_process() as member:
        yield member


@pytest.fixture
def api(member):
    with Api(member.address) as api:
        yield api


def test_lists_have_the_same_bytes_on_both_paths(member, api, monkeypatch):
    random = Random(1)
    past = write(api, random, 250, keys=400)
    write(api, random, 150, keys=400)
    flush_and_index(member, api)
    write(api, random, 30, keys=400)  # these stay unflushed
    shapes = [{}, {"limit": 70}, {"revision": past}, {"sort_order": "DESCEND", "limit": 90}, {"serializable": True}]
    for fields in shapes:
        both_paths(member, monkeypatch, lambda fields=fields: list_bytes(api, ALL | fields))
    for fields in [{"keys_only": True}, {"min_mod_revision": 9}, {"sort_target": "MOD"}, {"limit": 3}]:
        both_paths(member, monkeypatch, lambda fields=fields: list_bytes(api, ALL | fields), refers=False)
    whole = both_paths(member, monkeypatch, lambda: list_bytes(api, compression=grpc.Compression.Gzip))
    for fields in ({}, {"limit": 70}):  # in pieces, and whole
        both_paths(member, monkeypatch, lambda fields=fields: list_json(member.address, **fields))

    # With much inline data, apply sends the pieces as the client reads them. Beyond its share, it sends a span.
    monkeypatch.setattr(sliced, "LARGE_REPLY_BYTES", 10_000)
    monkeypatch.setattr(ranges, "LARGE_REPLY_BYTES", 10_000)
    for free_bytes, refers in ((1 << 30, True), (1 << 20, True), (20_000, False)):
        monkeypatch.setattr(sliced.PieceSender, "free_bytes", free_bytes)
        assert both_paths(member, monkeypatch, lambda: list_bytes(api), refers=refers) == whole


@pytest.mark.rotating
def test_catch_up_of_mixed_traffic_has_the_same_bytes_on_both_paths(member, api, monkeypatch):
    random = Random(2)
    write(api, random, 300)
    flush_and_index(member, api)
    write(api, random, 30)
    last = api(rpc.PutRequest(key=b"k", value=b"last")).header.revision
    for start, fields in ((1, {"prev_kv": True}), (100, {}), (100, {"prev_kv": True, "fragment": True})):
        replies = both_paths(member, monkeypatch, lambda s=start, fields=fields: catch_up(api, s, last, **fields))
        revisions = [e.kv.mod_revision for reply in replies for e in rpc.WatchResponse.FromString(reply).events]
        assert sorted(set(revisions)) == list(range(max(2, start), last + 1))

    def watch_json():
        request, lines = {"create_request": JSON_ALL | {"start_revision": 1, "prev_kv": True}}, [b""]
        with json_response(member.address, "/v3/watch", request) as response:
            while b'"mod_revision":"%d"' % last not in lines[-1]:
                lines.append(response.readline())
        return lines

    both_paths(member, monkeypatch, watch_json)


@pytest.mark.rotating
def test_keyspace_gets_its_own_values_through_a_proxy(member, api, monkeypatch):
    monkeypatch.setattr(catchup, "MAX_REVISIONS", 100)  # the proxy also watches from the last revision
    create_keyspace(member, "shop", settings={"authorities": ["127.0.0.1"]})
    with start_in_process_proxy([member.address], {"serve-keyspaces": "true"}) as proxy, Api(proxy.address) as tenant:
        write(api, Random(3), 100)
        last = write(tenant, Random(4), 150)
        flush_and_index(member, tenant)
        listed = both_paths(member, monkeypatch, lambda: list_bytes(tenant))
        assert listed != list_bytes(api)
        both_paths(member, monkeypatch, lambda: catch_up(tenant, 1, last, prev_kv=True))
        monkeypatch.setattr(blob_files, "extend", lambda *_: -1)
        assert list_bytes(tenant) == listed and referenced(member)[1]


def test_user_without_root_gets_the_values_that_the_front_cannot_read_from_apply(member, api, monkeypatch):
    last = write(api, Random(5), 150)
    flush_and_index(member, api)
    expected = list_bytes(api), catch_up(api, 1, last, prev_kv=True)
    for user in ("root", "reader"):
        api(rpc.AuthUserAddRequest(name=user, password="secret"))
        api(rpc.AuthRoleAddRequest(name=user))
        api(rpc.AuthUserGrantRoleRequest(user=user, role=user))
    api(rpc.AuthRoleGrantPermissionRequest(name="reader", perm={"permType": "READ", **ALL}))
    api(rpc.AuthEnableRequest())
    token = api(rpc.AuthenticateRequest(name="reader", password="secret")).token
    monkeypatch.setattr(blob_files, "extend", lambda *_: -1)
    with Api(member.address, metadata=(("token", token),)) as reader:
        watch, reader.watch = reader.watch, lambda: watch(reader.metadata)
        is_same = (list_bytes(reader), catch_up(reader, 1, last, prev_kv=True)) == expected
    assert is_same and referenced(member)[1] and not member.log_records("orrupt")


def test_unknown_blob_format_takes_the_plain_path(member, api, monkeypatch):
    monkeypatch.setattr(blob_index, "HEADER", blob_index.HEADER.replace(b"\x01", b"\x02"))
    indexed, index_file = [], blob_index._index_file
    monkeypatch.setattr(blob_index, "_index_file", lambda *args: indexed.append(args) or index_file(*args))
    write(api, Random(6), 150)
    expected = list_bytes(api)
    flush(member)
    wait_for(lambda: list_bytes(api) and indexed)
    assert list_bytes(api) == expected and referenced(member) == (0, 0)


def test_burst_of_large_lists_is_admitted_in_turn_and_a_single_one_at_once(member, api, monkeypatch):
    write(api, Random(9), 150)
    flush_and_index(member, api)
    monkeypatch.setattr(sliced, "LARGE_REPLY_BYTES", 200_000)
    deferred, defer = [], LargeReplies.defer
    monkeypatch.setattr(LargeReplies, "defer", lambda *args, **options: deferred.append(1) or defer(*args, **options))
    expected = api(rpc.RangeRequest(**ALL))
    assert not deferred
    monkeypatch.setattr(sliced, "MAX_UNSCHEDULED", -1)
    calls = [api.start_call(rpc.RangeRequest(**ALL, limit=next(LIMITS))) for _ in range(10)]
    assert all(call.outcome() == expected for call in calls) and len(deferred) == 10


def test_repeated_list_is_shared_instead_of_read_for_each_caller(member, api, monkeypatch):
    write(api, Random(7), 150)
    flush_and_index(member, api)
    monkeypatch.setattr(shared_lists, "MIN_BYTES", 16 << 10)
    monkeypatch.setattr(scheduler, "TICK_S", 1000)
    before = referenced(member)[0]
    expected = list_bytes(api)
    values = referenced(member)[0] - before
    assert all(list_bytes(api) == expected for _ in range(30))
    assert referenced(member)[0] - before <= 2 * shared_lists.MAX_REFERRED * values  # one more tick may be due


@pytest.mark.rotating
@pytest.mark.parametrize("damage", ["flip", "truncate"])
def test_damage_after_indexing_fails_lists_and_watches_and_only_apply_reports_it(member, api, damage):
    write(api, Random(8), 100, sizes=(6000,))
    api(rpc.CompactionRequest(revision=(start := api(rpc.StatusRequest()).header.revision), physical=True))
    for number in range(120):
        api(rpc.PutRequest(key=b"k%03d" % number, value=Random(number).randbytes(6000)))
    flush_and_index(member, api)
    (path,) = blob_paths(member)
    if damage == "flip":
        flip_bit(path, path.stat().st_size - 100_000)
    else:
        os.truncate(path, path.stat().st_size - 100_000)
    status = api.status(rpc.RangeRequest(**ALL))
    assert status.code == Code.UNAVAILABLE and referenced(member)[1]
    wait_for(lambda: read_metrics(member.address)["kvorum_store_failing"])
    with api.watch() as stream:
        stream.send(rpc.WatchRequest(create_request={**ALL, "start_revision": start + 1, "prev_kv": True}))
        assert stream.wait_closed().code == Code.UNAVAILABLE
        revisions = [event.kv.mod_revision for reply in stream.replies for event in reply.events]
    assert revisions == list(range(start + 1, start + 1 + len(revisions)))


@pytest.mark.rotating
@pytest.mark.parametrize("is_overwritten", [False, True], ids=["rewritten", "compacted"])
@pytest.mark.parametrize("has_open_files", [True, False], ids=["open files", "closed files"])
def test_stalled_list_is_complete_or_fails_after_its_files_are_deleted(
    member, api, monkeypatch, has_open_files, is_overwritten
):
    for number in range(100):
        api(rpc.PutRequest(key=b"k%03d" % number, value=Random(number).randbytes(60_000)))
    flush_and_index(member, api)
    expected, files = list_json(member.address), blob_paths(member)
    requested = referenced(member)[1]  # The index may have named the files that the flush has rewritten.
    with json_response(member.address, "/v3/kv/range", JSON_ALL) as response:
        first = response.read(1000)
        if is_overwritten:
            revision = api(rpc.DeleteRangeRequest(**ALL)).header.revision
            api(rpc.CompactionRequest(revision=revision, physical=True))
        api(rpc.DefragmentRequest())
        assert not set(files) & set(blob_paths(member))
        if not has_open_files:
            monkeypatch.setattr(blob_files, "extend", lambda *_: -1)
        if is_overwritten and not has_open_files:
            with pytest.raises((IncompleteRead, ConnectionError)):
                response.read()
            failures = [name for name, value in read_metrics(member.address).items() if value and "Unavailable" in name]
            assert len(failures) == 1 and 'grpc_method="Range"' in failures[0] and not member.log_records("orrupt")
        else:
            is_same = first + response.read() == expected
            assert is_same and (referenced(member)[1] > requested) != has_open_files


def test_begun_list_of_small_and_large_values_completes_after_compaction_and_defragmentation(member, api):
    """The small values come first, and apply sends them at the client's pace. So the front knows no file yet."""
    for first in range(0, 9000, 100):
        puts = [{"request_put": {"key": b"k0%04d" % n, "value": bytes(800)}} for n in range(first, first + 100)]
        api(rpc.TxnRequest(success=puts))
    for number in range(60):
        api(rpc.PutRequest(key=b"k1%03d" % number, value=Random(number).randbytes(60_000)))
    flush_and_index(member, api)
    expected = list_json(member.address)
    with json_response(member.address, "/v3/kv/range", JSON_ALL) as response:
        first = response.read(1000)
        revision = api(rpc.DeleteRangeRequest(**ALL)).header.revision
        compaction = rpc.CompactionRequest(revision=revision, physical=True)
        api.start_call(compaction, timeout_s=2).outcome()  # it waits for the list
        flush(member)
        is_same = first + response.read() == expected
    assert is_same
