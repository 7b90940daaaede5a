"""The calls of the blocking and the asyncio client, against both servers."""

import asyncio
import json

import pytest

from kvorum import (
    AsyncClient,
    Closed,
    Compacted,
    Conflict,
    Delete,
    Get,
    InvalidRequest,
    Key,
    LeaseNotFound,
    Put,
    Txn,
    Unavailable,
    exists,
    missing,
)
from kvorum.client import api
from kvorum.pb.rpc_pb2 import RangeRequest, SnapshotRequest, StatusRequest
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.live


@pytest.mark.slow
def test_get_returns_value_and_revisions_of_the_put(db):
    assert db.get("a") is None
    first = db.put("a", "x")
    second = db.put(b"a", b"y")
    found = db.get("a")
    assert (found.key, found.value, found.name, found.text) == (b"a", b"y", "a", "y")
    assert (found.create_revision, found.mod_revision, found.version) == (first.revision, second.revision, 2)
    assert db.get("a", revision=first.revision).text == "x"
    assert db.get("a", serializable=True) == found
    db.put("a", json.dumps({"n": 1}))
    assert db.get("a").json() == {"n": 1}


def test_put_and_delete_return_previous_value_on_request(db):
    db.put("a", "x")
    assert db.put("a", "y", previous=True).previous.text == "x"
    assert db.put("a", "z").previous is None
    deleted = db.delete("a", previous=True)
    assert (deleted.count, deleted.previous[0].text) == (1, "z")
    assert not db.delete("a")


def test_range_count_and_delete_support_prefix_bounds_sort_and_limit(db):
    for name in ("a", "b/1", "b/2", "b/3", "c"):
        db.put(name, name)
    assert [item.name for item in db.range(prefix="b/")] == ["b/1", "b/2", "b/3"]
    assert [item.name for item in db.range(start="b/2")] == ["b/2", "b/3", "c"]
    assert [item.name for item in db.range(end="b/2")] == ["a", "b/1"]
    assert [item.name for item in db.range(start="a", end="b/2", descending=True)] == ["b/1", "a"]
    page = db.range(prefix="", limit=2, sort="created", descending=True, keys_only=True)
    assert ([item.name for item in page], page.count, page.more, page[0].value) == (["c", "b/3"], 5, True, b"")
    assert db.count(prefix="b/") == 3
    assert db.delete(prefix="b/").count == 3
    assert db.delete(start="b").count == 1


def test_missing_or_conflicting_key_arguments_raise_type_error(db):
    for call in (db.delete, db.range, db.watch, db.count):
        with pytest.raises(TypeError, match="prefix="):
            call()
    with pytest.raises(TypeError, match="prefix="):
        db.delete("a", prefix="a")
    with pytest.raises(TypeError, match="not int"):
        db.put("a", 1)


def test_invalid_arguments_raise_descriptive_errors(db):
    for message, call in {
        "a lease must be an ID": lambda: db.put("a", "x", lease="x"),
        "an operation must be Put": lambda: db.txn(then=["a"]),
        "a condition must be built with Key": lambda: db.txn(when=[True]),
    }.items():
        with pytest.raises(TypeError, match=message):
            call()
    with pytest.raises(ValueError, match="sort must be one of key"):
        db.range(prefix="", sort="name")
    with pytest.raises(InvalidRequest, match=r"larger than max|too large"):  # and not that the server is busy
        db.put("a", "x" * 3_000_000)


def test_scan_reads_all_pages_at_one_revision(db, monkeypatch):
    monkeypatch.setattr("kvorum.client.calls.kv.SCAN_PAGE_KEYS", 3)
    for number in range(10):
        db.put(f"k{number}", "old")
    found = []
    for item in db.scan(prefix="k"):
        if not found:
            db.put("k7", "new")
            db.delete("k8")
        found.append((item.name, item.text))
    assert found == [(f"k{number}", "old") for number in range(10)]


def test_conditional_put_and_delete_raise_conflict_with_current_value(db):
    created = db.put("a", "x", if_revision=0)
    with pytest.raises(Conflict) as raised:
        db.put("a", "y", if_revision=0)
    assert raised.value.current.text == "x"
    changed = db.put("a", "y", if_revision=created.revision, previous=True)
    assert changed.previous.text == "x"
    assert db.get("a").mod_revision == changed.revision
    db.put("a", "z", if_value="y")
    with pytest.raises(Conflict):
        db.delete("a", if_value="y")
    assert db.delete("a", if_value="z").count == 1
    with pytest.raises(Conflict) as raised:
        db.put("a", "z", if_value="y")
    assert raised.value.current is None
    with pytest.raises(TypeError):
        db.delete(prefix="a", if_value="z")


def test_txn_evaluates_conditions_and_returns_branch_results(db):
    taken = db.txn([missing("job")], [Put("job", "me"), Get("job")], [Get("job")])
    assert taken
    assert taken[1].text == "me"
    again = db.txn([missing("job")], [Put("job", "you")], [Get("job"), Get("none"), Get(prefix="j")])
    assert not again
    assert (again[0].text, again[1], again[2].count, len(again)) == ("me", None, 1, 3)
    inner = Txn([Key("job").value == "me"], [Delete("job", previous=True)])
    nested = db.txn([exists("job"), Key("job").version < 2, Key(prefix="j").value > "a"], [inner])
    assert nested[0][0].previous[0].text == "me"
    assert not db.txn([Key("job").value != "x"])
    assert db.txn([Key("job").mod_revision == 0, Key("job").create_revision != 1, Key("job").lease > -1])


def test_read_at_compacted_revision_raises_compacted(db):
    old = db.put("a", "x").revision
    new = db.put("a", "y").revision
    db.compact(new, physical=True)
    with pytest.raises(Compacted) as raised:
        db.get("a", revision=old)
    assert raised.value.message == "etcdserver: mvcc: required revision has been compacted"


def test_errors_carry_server_message_code_and_endpoint(db, server):
    with pytest.raises(InvalidRequest) as raised:
        db.put("", "x")
    assert (raised.value.message, raised.value.code) == ("etcdserver: key is not provided", 3)
    assert raised.value.endpoint == server.address
    assert not raised.value.maybe_applied
    assert isinstance(raised.value, ValueError)


def test_lease_is_granted_inspected_renewed_and_revoked_by_id(db):
    lease = db.grant_lease(600)
    db.put("a", "x", lease=lease)
    info = db.lease_info(lease, keys=True)
    assert (info.id, info.granted_ttl, info.keys) == (lease, 600, (b"a",))
    assert 0 < info.ttl <= 600
    assert lease in db.leases()
    assert db.renew_lease(lease) == 600
    assert db.keep_alive_once(lease).ID == lease
    db.revoke_lease(lease)
    assert db.get("a") is None
    for call in (db.revoke_lease, db.renew_lease, db.lease_info):
        with pytest.raises(LeaseNotFound):
            call(lease)
    assert db.grant_lease(600, id=4711) == 4711
    db.revoke_lease(4711)


def test_members_status_and_alarms_describe_a_single_member_cluster(db, server):
    (member,) = db.members()
    assert member.client_urls == (f"http://{server.address}",)
    wait_for(lambda: db.status() == db.status(server.address))  # etcd's sizes change when it commits earlier writes
    status = db.status()
    assert status.is_leader
    assert status.member_id == member.id
    assert db.alarms() == ()


def test_raw_protobuf_unary_and_streaming_calls_work(db, server):
    db.put("a", "x")
    assert db.call(api.RANGE, RangeRequest(key=b"a")).kvs[0].value == b"x"
    assert db.call(api.STATUS, StatusRequest(), endpoint=server.address).version
    assert sum(len(part.blob) for part in db.replies(api.SNAPSHOT, SnapshotRequest())) % 512 == 32


@pytest.mark.slow
def test_close_is_idempotent_and_later_calls_raise_closed(db, server):
    with db.__class__("127.0.0.1:1", timeout=0.5) as unreachable:

        def reports_refusal():
            with pytest.raises(Unavailable) as raised:
                unreachable.get("a")
            return "connection refused" in str(raised.value)

        wait_for(reports_refusal)  # after a pause, the call may time out before it has tried to connect
    other = db.__class__(server.address)
    other.close()
    other.close()
    with pytest.raises(Closed):
        other.get("a")


def test_async_client_supports_put_scan_watch_lease_and_close(server):
    async def scenario():
        async with AsyncClient(f"http://{server.address}", timeout=DEADLINE_S) as db:
            await db.delete(prefix="")
            await asyncio.gather(*(db.put(f"k{number}", str(number)) for number in range(100)))
            assert [item.text async for item in db.scan(prefix="k")] == [str(n) for n in sorted(range(100), key=str)]
            async with db.watch(prefix="w") as changes:
                await db.put("w", "1")
                assert (await anext(changes)).events[0].text == "1"
            async with db.lease(600) as lease:
                await db.put("a", "x", lease=lease)
                assert (await db.get("a")).lease == lease.id
            assert await db.get("a") is None
            await db.close()
            with pytest.raises(Closed):
                await db.get("a")

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"endpoints": []}, "no endpoints"),
        ({"endpoints": "ftp://a"}, "unknown scheme"),
        ({"endpoints": ["http://a:1", "https://b:1"]}, "all must be the same"),
        ({"user": "a"}, "must be given together"),
    ],
)
def test_invalid_constructor_arguments_raise_value_error(arguments, message):
    with pytest.raises(ValueError, match=message):
        AsyncClient(**arguments)
