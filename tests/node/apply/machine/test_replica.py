"""A state machine as the replica of another: rows, leases, users, chunks and the states of the catalog entry."""

import random
from contextlib import closing
from zlib import crc32

import pytest

from kvorum import errors
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.errors import ApiError
from kvorum.node.apply.machine.lessor import RETRY_S, WAIT, Lessor
from kvorum.node.apply.mvcc.database import Cursor, Database
from kvorum.node.apply.snapshots.etcd_export import write_store
from kvorum.node.apply.snapshots.etcd_import import EtcdImport
from kvorum.node.links.requests import INTERNAL_USER, REJECTIONS, AuthMethod, pack_user
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Role, User
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.operator_pb2 import Attempt, CatalogEntry, ChangeRequest, Changes, ReplicateRequest, Users
from tests.node.apply.entries import MachineUnderTest, batch, normal_entry, random_request

ATTEMPT = Attempt(id=5)


class ReplicaMachine(MachineUnderTest):
    @property
    def entry(self):
        return self.machine.default.replica.entry

    def call(self, request, user=INTERNAL_USER):
        _, code, body = self.execute(normal_entry(batch(request, user=user)))[-1]
        if code:
            raise ApiError(errors.Status(code, body.decode()))
        return body

    def change(self, action, **fields):
        self.call(ChangeRequest(action=action, id=self.entry.id, version=self.entry.version, **fields))

    def send(self, data, **fields):
        self.call(ReplicateRequest(id=self.entry.id, version=self.entry.version, data=data, **fields))

    def replicate(self, **changes):
        self.send(Changes(**changes).SerializeToString())

    def events(self, after):
        revisions, _ = self.store.history(after + 1, max_rows=10**6, max_bytes=10**9)
        return [
            Event(type=int(is_delete), kv=KeyValue.FromString(kv))
            for _, changes in revisions
            for is_delete, _, kv, _ in changes
        ]

    def promote(self, ttls):
        self.change("OPEN", attempt=ATTEMPT)
        self.replicate(leases=[rpc.LeaseGrantRequest(ID=lease, TTL=ttl) for lease, ttl in ttls.items()])
        self.change("SEAL", attempt=ATTEMPT, revision=self.store.revision, lease_count=len(ttls))
        self.change("PROMOTE", attempt=ATTEMPT, revision=self.store.revision)

    def data(self):
        while not self.store.compaction.step(1000):
            pass
        return {row: value for row, value in self.rows().items() if row[:1] in b"kcvla"}

    def restored(self, name, replica_cluster=0):
        path = self.path.with_name(name)
        with path.with_suffix(".db").open("w+b") as file, closing(Database(str(path))) as database:
            write_store(file, self.database)
            file.flush()
            EtcdImport(BackupDatabase(file.fileno()), database, replica_cluster).run(0, [], Cursor(1, 0, 1))
        return closing(ReplicaMachine(path))


@pytest.fixture
def source(tmp_path):
    with closing(ReplicaMachine(tmp_path / "source")) as source:
        source.change("LINK", new_id=1, lineage=2)
        source.call(rpc.LeaseGrantRequest(ID=1, TTL=30))
        source.call(rpc.PutRequest(key=b"leased", value=b"x" * 2000, lease=1))
        yield source


@pytest.fixture
def replica(source):
    with source.restored("replica", 9) as replica:
        yield replica


def put(key, revision, created=0, version=1):
    return Event(kv=KeyValue(key=key, create_revision=created or revision, mod_revision=revision, version=version))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_promoted_replica_has_same_rows_as_source(source, replica, seed):
    rng = random.Random(seed)
    for round_ in range(30):
        for _ in range(rng.randrange(20)):
            source.request(random_request(rng))
        events = source.events(replica.store.revision)
        source.request(rpc.CompactionRequest(revision=rng.randrange(source.store.revision + 1)))
        replica.replicate(events=events, compact_revision=source.store.compacted_revision)
        if round_ == 20:
            replica.reopen()
    replica.promote(source.lessor.ttls())
    assert replica.data() == source.data()
    assert (replica.entry.epoch, replica.entry.lineage, replica.lessor.attached_keys) == (
        1,
        2,
        source.lessor.attached_keys,
    )
    replica.call(rpc.PutRequest(key=b"new"))


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"events": [put(b"a", 2)]}, "do not continue"),
        ({"events": [put(b"a", 3), put(b"b", 5)]}, "do not continue"),
        ({"events": [put(b"a", 3), put(b"leased", 4)]}, "do not match"),
        ({"events": [put(b"", 3)]}, "do not match"),
        ({"events": [Event(type=Event.DELETE, kv=KeyValue(key=b"absent", mod_revision=3))]}, "do not match"),
        ({"events": [put(b"a", 3)], "compact_revision": 4}, "future revision"),
        ({"leases": [rpc.LeaseGrantRequest(ID=1, TTL=1)]}, "only during a cutover"),
        ({"events": [put(b"a", 3)], "users": Users(users=[User(name=b"\xff")])}, "unmarshalling"),
    ],
)
def test_invalid_replicated_changes_write_nothing(replica, changes, text):
    replica.commit()
    before = replica.rows()
    with pytest.raises(ApiError, match=text):
        replica.replicate(**changes)
    assert replica.rows() == before


def test_replicator_claim_fences_previous_replicator(replica):
    stale = ReplicateRequest(id=replica.entry.id, version=replica.entry.version)
    replica.change("CLAIM", lineage=2)
    with pytest.raises(ApiError, match="entry has changed"):
        replica.call(stale)
    with pytest.raises(ApiError, match="another lineage"):
        replica.change("CLAIM", lineage=3)


def test_replicated_chunks_survive_restart_and_apply_atomically(replica):
    data = Changes(events=[put(b"%d" % n, 3) for n in range(50)]).SerializeToString()
    whole = {"total_bytes": len(data), "checksum": crc32(data)}
    replica.send(data[:100], **whole)
    replica.send(data[100:200], offset=100, **whole)
    replica.reopen()
    with pytest.raises(ApiError, match="do not continue"):
        replica.send(data[100:200], offset=100, **whole)
    with pytest.raises(ApiError, match="checksum"):
        replica.send(data[200:][::-1], offset=200, **whole)
    assert replica.store.revision == 2
    replica.send(data[200:], offset=200, **whole)
    assert (replica.store.revision, len(replica.events(2))) == (3, 50)
    assert not list(replica.database.scan_table(b"s"))


def test_replica_with_nospace_alarm_still_applies_compactions(replica):
    replica.call(rpc.AlarmRequest(action="ACTIVATE", alarm="NOSPACE"))
    with pytest.raises(ApiError, match="space exceeded"):
        replica.replicate(events=[put(b"a", 3)])
    replica.replicate(compact_revision=2)
    assert replica.store.compacted_revision == 2


def test_freeze_rejects_later_writes_in_same_batch(source):
    freeze = ChangeRequest(action="FREEZE", id=1, version=1, attempt=ATTEMPT)
    requests = rpc.PutRequest(key=b"a"), freeze, rpc.PutRequest(key=b"b"), rpc.LeaseRevokeRequest(ID=1)
    replies = source.execute(normal_entry(batch(*requests)))
    assert [(code, body.decode()) for _, code, body in replies[-2:]] == [errors.IS_FROZEN] * 2
    source.change("THAW", attempt=ATTEMPT)
    with pytest.raises(ApiError, match="entry has changed"):
        source.call(freeze)
    assert list(source.store.mvcc.current.index) == [b"a", b"leased"]


def test_each_inactive_catalog_state_has_own_error():
    for name, state in CatalogEntry.State.items()[1:]:
        assert name.lower() in REJECTIONS[state].message
    assert set(REJECTIONS.values()) <= errors.NOT_ACTIVE


def test_aborted_cutover_discards_copied_leases(replica):
    replica.change("OPEN", attempt=Attempt(id=4))
    replica.replicate(leases=[rpc.LeaseGrantRequest(ID=lease, TTL=9) for lease in (1, 2)])
    replica.change("ABORT", attempt=Attempt(id=4))
    replica.promote({1: 30})
    assert replica.lessor.ttls() == {1: 30}


def test_promotion_detaches_key_whose_lease_is_missing_on_source(replica):
    replica.promote({})
    replica.reopen()
    (kv,) = rpc.RangeResponse.FromString(replica.store.get(b"leased")).kvs
    assert (kv.lease, kv.mod_revision, len(kv.value), len(replica.lessor)) == (0, 2, 2000, 0)


def test_failover_drops_leases_and_bumps_the_revision(replica):
    replica.replicate(events=[put(b"kept", 3)])
    replica.change("FORCE", epoch=7, bump_revision=1000)
    replica.reopen()
    assert (replica.store.revision, replica.store.compacted_revision, replica.entry.epoch) == (1003, 1003, 7)
    assert (list(replica.store.mvcc.current.index), len(replica.lessor)) == ([b"kept"], 0)
    with replica.restored("next", 9) as follower:
        assert follower.data() == replica.data()


@pytest.mark.slow
def test_restored_keyspace_is_retired_and_forced_promotion_can_keep_leases(source, replica):
    for copy, ttl in ((source, 30), (replica, 60)):
        with copy.restored(f"restored-{ttl}") as restored:
            with pytest.raises(ApiError, match="is retired"):
                restored.call(rpc.PutRequest(key=b"a"))
            restored.change("FORCE", epoch=1, bump_revision=1, keep_leases=True)
            assert (restored.lessor.ttls(), restored.lessor.keys_of(1)) == ({1: ttl}, {b"leased"})


def test_replicated_users_never_revert_to_older_auth_revision(replica):
    root = User(name=b"root", password=b"1", roles=["root"])
    old = Users(revision=5, enabled=True, users=[User(name=b"app", password=b"2"), root], roles=[Role(name=b"r")])
    new = Users(revision=7, enabled=True, users=[User(name=b"app", password=b"3"), root])
    for users in (old, new, old):
        replica.replicate(users=users)
    replica.reopen()
    assert replica.users.export() == new
    replica.users.check_root(pack_user("root", 5, AuthMethod.LOGIN))
    with pytest.raises(ApiError, match="invalid auth token"):
        replica.users.check_user(pack_user("app", 5, AuthMethod.LOGIN))
    with pytest.raises(ApiError, match="permission denied"):
        replica.call(ChangeRequest(), pack_user("app", 7, AuthMethod.LOGIN))


def test_resume_restarts_lease_ttls_and_keeps_proposed_revoke_pending():
    lessor = Lessor()
    lessor.promote(0, 0)
    lessor.grant(1, 1)
    lessor.grant(2, 10)
    lessor.checkpoint(2, 2)

    def expired(start, end):
        return {lease for tick in range(start * 2, end * 2) for lease in lessor.take_expired(tick / 2)}

    assert expired(0, 3) == {1}
    lessor.paused = True
    assert not expired(3, 30)
    lessor.resume()
    assert lessor.keep_alive(1, 30) == WAIT
    assert expired(30, 40) == {1}
    assert expired(40, 41 + int(RETRY_S)) == {1, 2}
