"""Named keyspaces in the apply process: isolation, storage, quotas, leases, imports, backups and deletion."""

import gc
import weakref
from contextlib import closing

import pytest

from kvorum import errors
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.errors import ApiError
from kvorum.node.apply.keyspaces import metrics
from kvorum.node.apply.machine import named
from kvorum.node.apply.machine.state_machine import BrokenInvariant
from kvorum.node.apply.mvcc.current import CachePool
from kvorum.node.apply.mvcc.database import Cursor, Database
from kvorum.node.apply.snapshots.etcd_export import cluster_buckets, write_store
from kvorum.node.apply.snapshots.etcd_import import EtcdImport
from kvorum.node.links.requests import ADDRESS, INTERNAL_USER, Op, pack_batch, pack_record
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.internal_pb2 import Login
from kvorum.pb.operator_pb2 import (
    Attempt,
    Catalog,
    CatalogEntry,
    ChangeRequest,
    CreateRequest,
    Description,
    ListRequest,
    Row,
)
from tests.node.apply.entries import FRONT, INCARNATION, MEMBER, MachineUnderTest, normal_entry
from tests.node.apply.keyspace_member import ALL, Member


@pytest.fixture
def member(tmp_path):
    member = Member(tmp_path)
    yield member
    member.shell.close()


@pytest.mark.slow
def test_named_keyspace_responds_like_default_and_is_isolated_from_others(member):
    member.machine.keyspaces.caches = CachePool(30_000)
    before, keyspace, after = (member.create(name) for name in "abc")
    member.fill(before, after, seed=2)
    member.fill(b"", keyspace)
    for _ in range(2):
        for revision in range(15, member.machine.default.store.revision + 2, 3):
            for order in ("ASCEND", "DESCEND"):
                request = rpc.RangeRequest(key=b"0", range_end=b"\0", revision=revision, sort_order=order, limit=4)
                assert member.read(keyspace, Op.RANGE, request) == member.read(b"", Op.RANGE, request)
        assert member.contents(keyspace) == member.contents(b"") != member.contents(before)
        member.restart()


def test_failed_commit_loses_no_keyspace_writes(member, monkeypatch):
    keyspace = member.create("a")
    member.write(keyspace, rpc.PutRequest(key=b"k", value=b"v" * 2000))
    before = member.read(keyspace, Op.RANGE, ALL)
    with monkeypatch.context() as patch:
        patch.setattr(Database, "_write", lambda *_: (_ for _ in ()).throw(Exception("No space left on device")))
        with pytest.raises(Exception, match="No space"):
            member.machine.commit()
    assert member.read(keyspace, Op.RANGE, ALL) == before
    member.restart()
    assert member.describe(keyspace).keys == 1


def test_request_with_wrong_epoch_or_to_frozen_keyspace_is_rejected(member):
    keyspace = member.create("a")
    for address in (keyspace[:8] + (2).to_bytes(8, "little"), ADDRESS.pack(5, 1), ADDRESS.pack(0, 0)):
        assert (
            member.outcome(address, rpc.PutRequest(key=b"k"))
            == member.read(address, Op.RANGE, ALL)
            == errors.NO_KEYSPACE
        )
    assert (
        member.outcome(keyspace, CreateRequest(name="b", lineage=1))
        == member.read(keyspace, Op.HASH)
        == errors.NOT_IN_KEYSPACE
    )
    member.change(keyspace, "FREEZE", attempt=Attempt(id=1))
    assert member.outcome(keyspace, rpc.PutRequest(key=b"k")) == member.read(keyspace, Op.HASH_KV) == errors.IS_FROZEN
    assert member.describe(keyspace).header.revision == member.machine.default.store.revision == 1


def test_tokens_are_bound_to_keyspace_and_epoch(member):
    keyspace, other = member.create("a"), member.create("b")
    for address in (b"", keyspace, other):
        member.write(address, rpc.AuthUserAddRequest(name="root", hashedPassword="aA=="))
        member.write(address, rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        member.write(address, rpc.AuthEnableRequest())
    token = rpc.AuthenticateResponse.FromString(
        member.write(keyspace, Login(name="root", hash=b"h", prefix="p"))
    ).token.encode()
    assert member.read(keyspace, Op.TOKEN, token).endswith(b"root")
    assert (
        member.read(keyspace, Op.RANGE, ALL, b"")
        == member.outcome(keyspace, rpc.PutRequest(key=b"k"), b"")
        == errors.USER_EMPTY
    )
    member.change(keyspace, "RETIRE")
    member.change(keyspace, "FORCE", epoch=2, bump_revision=1)
    for address in (b"", other, keyspace[:8] + (2).to_bytes(8, "little")):
        assert member.read(address, Op.TOKEN, token) == errors.INVALID_AUTH_TOKEN


def test_quota_blocks_one_keyspace_but_full_disk_blocks_all(member):
    small, other = member.create("a", settings={"quota_bytes": 50_000}), member.create("b")
    put = rpc.PutRequest(key=b"k", value=bytes(50_000))
    member.write(small, put)
    member.advance(0.1)
    assert member.outcome(small, put) == errors.NO_SPACE
    member.write(b"", put)
    member.write(b"", rpc.AlarmRequest(action="ACTIVATE", alarm="NOSPACE", memberID=MEMBER))
    member.write(other, put)
    for _ in range(2):
        member.write(small, rpc.DeleteRangeRequest(key=b"k"))
    member.write(small, rpc.CompactionRequest(revision=3, physical=True))
    member.write(small, rpc.AlarmRequest(action="DEACTIVATE", alarm="NOSPACE", memberID=MEMBER))
    member.advance(0.1)
    member.write(small, rpc.PutRequest(key=b"k"))
    member.shell.apply._host.free_bytes = lambda: 0
    member.advance(1)
    assert member.outcome(other, put) == member.outcome(b"", CreateRequest(name="c", lineage=1)) == errors.NO_SPACE


def test_leases_expire_per_keyspace_and_restart_with_a_new_leader(member):
    spaces = renewed, _, frozen = [member.create(name) for name in "abc"]
    for address in spaces:
        member.write(address, rpc.LeaseGrantRequest(ID=1, TTL=5))

    def alive_after(seconds):
        member.advance(seconds)
        return [member.describe(address).lease_count for address in spaces]

    member.change(frozen, "FREEZE", attempt=Attempt(id=1))
    assert alive_after(4.9) == [1, 1, 1]
    member.read(renewed, Op.LEASE_KEEP_ALIVE, rpc.LeaseKeepAliveRequest(ID=1))
    assert alive_after(1) == [1, 0, 1]
    member.elect(leader=MEMBER + 1)
    assert alive_after(10) == [1, 0, 1]
    member.restart()
    member.change(frozen, "THAW", attempt=Attempt(id=1))
    assert alive_after(5) == [1, 0, 1]
    assert alive_after(2) == [0, 0, 0]


def test_auto_compaction_follows_per_keyspace_retention(member):
    spaces = [member.create("a", settings={"retention_seconds": 5}), member.create("b")]
    for address in spaces * 3:
        member.write(address, rpc.PutRequest(key=b"k"))
    member.advance(15)
    assert [member.describe(address).compact_revision for address in spaces] == [4, -1]


@pytest.mark.slow
def test_keyspace_deletion_frees_rows_memory_and_name(member):
    keyspace, other = member.create("a"), member.create("b")
    member.fill(keyspace, other, b"")
    assert member.outcome(b"", CreateRequest(name="a", lineage=1)) == errors.KEYSPACE_EXISTS
    store = weakref.ref(member.machine.keyspaces.find(keyspace, 0).store)
    gc.disable()
    try:
        member.change(keyspace, "DELETE")
        assert store() is None
    finally:
        gc.enable()
    member.restart()
    member.advance(1)
    assert not [row for row in member.machine.default.store.database.keys(b"", b"\xff") if row[1:9] == keyspace[7::-1]]
    assert member.contents(other) == member.contents(b"")
    assert member.create("a") != keyspace and member.read(keyspace, Op.RANGE, ALL) == errors.NO_KEYSPACE


@pytest.mark.slow
def test_imported_keyspace_has_same_contents_and_hash_as_source(member):
    member.fill(b"")
    expected = member.contents(b"")
    rows = [
        Row(key=key, value=value) for key, value in dict(cluster_buckets(member.machine.default.store.database))[b"key"]
    ]
    keyspace = member.create("a", importing=True)
    member.send(keyspace, rows=rows[:30])
    leases = [rpc.LeaseGrantRequest(ID=lease, TTL=ttl) for lease, ttl in member.machine.default.lessor.ttls().items()]
    finish = {"revision": member.machine.default.store.revision, "compact_revision": 20, "lease_count": len(leases)}
    for bad, text in (([rows[0]], "not in order"), ([Row(key=rows[30].key, value=b"\n\1k\x10\0")], "damaged")):
        with pytest.raises(ApiError, match=text):
            member.send(keyspace, rows=bad, after_row=rows[29].key)
    with pytest.raises(ApiError, match="do not continue"):
        member.send(keyspace, rows=rows[40:], after_row=rows[39].key)
    with pytest.raises(ApiError, match="incomplete"):
        member.change(keyspace, "FINISH_IMPORT", **finish)
    member.send(keyspace, rows=rows[30:], after_row=rows[29].key, leases=leases)
    member.change(keyspace, "FINISH_IMPORT", **finish)
    assert member.contents(keyspace) == expected
    member.fill(keyspace, b"", seed=3)


@pytest.mark.slow
def test_cluster_snapshot_restores_named_keyspaces_as_retired(member, tmp_path):
    keyspace = member.create("a", settings={"quota_bytes": 10**9})
    member.create("unfinished", importing=True)
    member.fill(keyspace)
    member.contents(keyspace)
    original = member.machine.keyspaces.find(keyspace, 0)

    def data(database):
        return [row for table in b"kcvla" for row in database.scan_table(bytes((table,)))]

    for keyspace_id in (0, original.id):
        path = tmp_path / str(keyspace_id)
        with path.with_suffix(".db").open("w+b") as file, closing(Database(str(path))) as database:
            write_store(file, member.machine.default.store.database, keyspace_id)
            file.flush()
            EtcdImport(BackupDatabase(file.fileno()), database).run(0, [], Cursor(1, 0, 1))
        with closing(MachineUnderTest(path)) as restored:
            (copy,) = [restored.machine.default] if keyspace_id else restored.machine.keyspaces.named.values()
            assert data(copy.store.database) == data(original.store.database)
            assert copy.replica.entry.state == (CatalogEntry.ACTIVE if keyspace_id else CatalogEntry.RETIRED)
            assert restored.database.format == (3 if keyspace_id else 5)


def test_keyspace_list_is_paginated_and_empty_if_digest_is_unchanged(member, monkeypatch):
    monkeypatch.setattr(named, "PAGE_ENTRIES", 2)
    first, _, _ = (member.create(name) for name in "abc")

    def listed(**fields):
        page = Catalog.FromString(member.read(b"", Op.KEYSPACE_LIST, ListRequest(**fields)))
        return page, "".join(keyspace.entry.name for keyspace in page.keyspaces)

    page, names = listed()
    assert (names, page.more, listed(after_id=page.keyspaces[1].entry.id)[1]) == ("ab", True, "c")
    assert listed(known_digest=page.digest)[1] == ""
    member.change(first, "RETIRE")
    assert listed(known_digest=page.digest, names=["c", "x"], usage=True)[1] == "c"


def test_keyspace_list_since_an_index_omits_unchanged_keyspaces(member):
    _, written, deleted = (member.create(name) for name in "abc")

    def listed(since):
        page = Catalog.FromString(member.read(b"", Op.KEYSPACE_LIST, ListRequest(changed_since=since)))
        return page.index, (page.partial, page.total, "".join(keyspace.entry.name for keyspace in page.keyspaces))

    index, found = listed(0)
    assert found == listed(index + 1)[1] == (False, 3, "abc")
    member.write(written, rpc.PutRequest(key=b"k"))
    member.change(deleted, "DELETE")
    member.create("d")
    assert listed(index)[1] == (True, 3, "bd")


def test_keyspace_metrics_cover_only_fullest_and_busiest(member, monkeypatch):
    monkeypatch.setattr(metrics, "MAX_SELECTED", 1)
    _, full, busy = (member.create(name) for name in ("idle", "full", "busy"))
    member.write(full, rpc.PutRequest(key=b"k"))
    member.machine.shares.charge(member.machine.keyspaces.with_id_of(busy), 1.0)
    found = metrics.KeyspaceMetrics(member.machine.keyspaces.named).snapshot(0)
    assert found["kvorum_keyspace_keys"] == [[["full", "active"], 1], [["busy", "active"], 0]]
    assert [["active"], 3] in found["kvorum_keyspaces"]


def test_empty_keyspace_uses_none_of_its_quota(member):
    keyspace = member.create("a", settings={"quota_bytes": 16 << 10})
    member.advance(0.1)
    assert (member.describe(keyspace).used_bytes, list(member.describe(keyspace).alarms)) == (0, [])
    member.write(keyspace, rpc.PutRequest(key=b"k"))


def apply_raw(member, op, address, request):
    """The address is part of the body."""
    batch = pack_batch(
        FRONT, MEMBER, INCARNATION, 1, [pack_record(op, address + request.SerializeToString(), INTERNAL_USER)]
    )
    return member._response(member.shell.entries(normal_entry(batch, term=member.term)))


def test_unknown_operation_in_a_keyspace_stops_the_member(member):
    batch = pack_batch(FRONT, MEMBER, INCARNATION, 1, [pack_record(39, b"", INTERNAL_USER, member.create("a"))])
    member.machine.load_frame(member.shell.entries(normal_entry(batch, term=member.term)).data)
    with pytest.raises(BrokenInvariant, match="does not know the operation"):
        member.machine.step()


@pytest.mark.slow
def test_keyspace_replacement_is_atomic_and_requires_complete_import_and_active_target(member):
    old, other = member.create("a"), member.create("b")
    member.fill(old)
    before = member.describe(old)
    create = CreateRequest(name="a", nonce=9, importing=True, replaces=before.entry.id)
    assert member.outcome(b"", create) == errors.KEYSPACE_EXISTS, "as in earlier releases"
    staged = Description.FromString(apply_raw(member, Op.KEYSPACE_STAGE, b"", create)).entry
    assert apply_raw(member, Op.KEYSPACE_STAGE, b"", create) == errors.KEYSPACE_EXISTS
    new = ADDRESS.pack(staged.id, 0)
    member.send(new, rows=[Row(key=(2).to_bytes(8) + b"_" + bytes(8), value=b"\n\1k\x10\2\x18\2\x20\1")])

    def replace(address=new, **changed):
        fields = {"id": staged.id, "version": 1, "revision": 2, "compact_revision": -1, "replaces": before.entry.id}
        return apply_raw(member, Op.KEYSPACE_REPLACE, address, ChangeRequest(action="REPLACE", **fields | changed))

    with pytest.raises(ApiError, match="unknown action"):
        member.change(new, "REPLACE", replaces=before.entry.id)
    with pytest.raises(ApiError, match="unknown action"):
        member.write(b"", ChangeRequest(action="REPLACE"))
    assert "incomplete" in replace(revision=3).message
    assert "during the restore" in replace(replaces=member.describe(other).entry.id).message
    assert "active" in replace(old[:8] + bytes(8), id=before.entry.id).message
    member.change(old, "FREEZE", attempt=Attempt(id=1))
    assert "during the restore" in replace().message
    member.change(old, "THAW", attempt=Attempt(id=1))
    member.change(old, "UPDATE", settings={"quota_bytes": 10**6})
    last = rpc.PutResponse.FromString(member.write(old, rpc.PutRequest(key=b"late"))).header.revision

    assert Description.FromString(replace()).compact_revision > last + 1
    assert replace() == errors.ENTRY_CHANGED
    for _ in range(2):
        member.advance(1)
        assert member.read(old, Op.RANGE, ALL) == errors.NO_KEYSPACE
        found = rpc.RangeResponse.FromString(member.read(ADDRESS.pack(staged.id, 2), Op.RANGE, ALL))
        assert ([kv.key for kv in found.kvs], found.header.revision) == ([b"k"], last + 2)
        assert (member.describe(new).quota_bytes, member.describe(new).entry.lineage) == (10**6, 1)
        member.restart()


def test_promoted_keyspace_builds_only_the_handlers_that_it_has_used(member):
    keyspace = member.create("a")
    member.change(keyspace, "RETIRE")
    member.change(keyspace, "FORCE", epoch=2, bump_revision=1)
    (named,) = member.machine.keyspaces.named.values()
    assert named.handlers.keys() == {Op.PUT, Op.CATALOG_CHANGE}
