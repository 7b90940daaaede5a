"""Programs written for python-etcd3, after a change of their import."""

import io
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from kvorum import InvalidRequest, LoginFailed, etcd3
from kvorum.etcd3 import exceptions
from kvorum.etcd3.events import DeleteEvent, PutEvent
from loadtest.harness.launcher import Kind
from tests.kvorum.client.secure import secure_server
from tests.node.raft.peers.certificates import Authority
from tests.servers import start_in_process
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.live


@pytest.fixture
def etcd(db, server):
    host, _, port = server.address.partition(":")
    with etcd3.client(host=host, port=int(port), timeout=DEADLINE_S) as client:
        yield client


@pytest.mark.slow
def test_etcd3_get_put_replace_and_delete_match_python_etcd3(etcd):
    assert etcd.get("a") == (None, None)
    etcd.put("a", "x")
    value, meta = etcd.get("a")
    assert (value, meta.key, meta.version, meta.lease_id) == (b"x", b"a", 1, 0)
    assert meta.create_revision == meta.mod_revision == meta.response_header.revision
    assert etcd.put("a", "y", prev_kv=True).prev_kv.value == b"x"
    assert etcd.put_if_not_exists("a", "z") is False
    assert etcd.put_if_not_exists("b", "z") is True
    assert etcd.replace("a", "x", "n") is False
    assert etcd.replace("a", "y", "n") is True
    assert etcd.delete("a") is True
    assert etcd.delete("a") is False
    assert etcd.delete("b", return_response=True).deleted == 1


def test_etcd3_prefix_and_range_calls_match_python_etcd3(etcd):
    for name in ("k1", "k2", "k3", "l"):
        etcd.put(name, name)
    assert [value for value, _ in etcd.get_prefix("k", sort_order="descend")] == [b"k3", b"k2", b"k1"]
    assert [meta.key for _, meta in etcd.get_range("k2", "l")] == [b"k2", b"k3"]
    assert len(list(etcd.get_all(keys_only=True))) == 4
    assert etcd.get_prefix_response("k", limit=1).count == 3
    with pytest.raises(ValueError, match="sort order"):
        list(etcd.get_prefix("k", sort_order="down"))
    assert etcd.delete_prefix("k").deleted == 3


def test_etcd3_transaction_returns_success_flag_and_results(etcd):
    etcd.put("a", "x")
    t = etcd.transactions
    succeeded, results = etcd.transaction(
        compare=[t.value("a") == "x", t.version("a") > 0, t.mod("a") != "0", t.create("none") == "0"],
        success=[t.get("a"), t.put("a", "y"), t.txn([], [t.delete("b")], [])],
        failure=[],
    )
    assert succeeded is True
    ((value, meta),) = results[0]
    assert (value, meta.key) == (b"x", b"a")
    assert results[2].response_txn.responses[0].response_delete_range.deleted == 0
    with pytest.raises(ValueError, match="op must be"):
        etcd.transaction(compare=[t.value("a")])


def test_etcd3_watch_iterators_callbacks_and_watch_once_get_events(etcd):
    events, cancel = etcd.watch_prefix("w")
    etcd.put("w1", "x")
    etcd.delete("w1")
    first, second = next(events), next(events)
    assert isinstance(first, PutEvent)
    assert (first.key, first.value, first.version) == (b"w1", b"x", 1)
    assert isinstance(second, DeleteEvent)
    cancel()
    assert list(events) == []
    seen = []
    watch_id = etcd.add_watch_callback("w", seen.append, prev_kv=True)
    etcd.put("w", "1")
    etcd.put("w", "2")
    wait_for(lambda: len(seen) == 2)
    assert seen[1].events[0].prev_value == b"1"
    etcd.cancel_watch(watch_id)
    with pytest.raises(exceptions.WatchTimedOut):
        etcd.watch_once("w", timeout=0.1)
    with ThreadPoolExecutor(1) as pool:
        event = pool.submit(etcd.watch_once, "w", timeout=DEADLINE_S)
        wait_for(lambda: etcd.put("w", "3") and event.done())  # the watch's start is invisible
    assert event.result().value == b"3"


def test_etcd3_watch_from_compacted_revision_raises_revision_compacted(etcd):
    etcd.put("a", "x")
    at = etcd.put("a", "y").header.revision
    etcd.compact(at)
    events, _ = etcd.watch("a", start_revision=1)
    with pytest.raises(exceptions.RevisionCompactedError) as raised:
        next(events)
    assert raised.value.compacted_revision == at


def test_etcd3_lease_reports_ttl_and_keys_and_can_be_refreshed_and_revoked(etcd):
    lease = etcd.lease(600)
    etcd.put("a", "x", lease=lease)
    assert (lease.ttl, lease.granted_ttl, lease.keys) == (600, 600, [b"a"])
    assert lease.refresh()[0].TTL == 600
    assert 0 < lease.remaining_ttl <= 600
    lease.revoke()
    assert lease.remaining_ttl == -1
    assert etcd.get("a") == (None, None)


@pytest.mark.slow
def test_etcd3_lock_keeps_python_etcd3_key_format_and_is_exclusive(etcd, monkeypatch):
    monkeypatch.setattr("kvorum.etcd3.locks.ENTER_TIMEOUT_S", 0.2)
    with etcd.lock("x", ttl=60) as lock:
        assert lock.is_acquired()
        assert etcd.get("/locks/x")[0] == lock.uuid
        leases = set(etcd.db.leases())  # those of earlier tests may expire meanwhile
        other = etcd.lock("x")
        assert other.acquire(timeout=0.1) is False
        with pytest.raises(exceptions.LockNotAcquired), other:
            raise AssertionError
        assert set(etcd.db.leases()) <= leases
        acquirer = threading.Thread(target=other.acquire, args=(20,))
        acquirer.start()
        wait_for(lambda: set(etcd.db.leases()) - leases)  # it has started to acquire the lock
    acquirer.join(DEADLINE_S)
    assert other.is_acquired()
    assert other.release() is True
    assert other.release() is False


def test_etcd3_status_members_alarms_hash_and_snapshot_work(etcd):
    status = etcd.status()
    assert status.leader.id == next(etcd.members).id
    assert list(etcd.list_alarms()) == []
    assert etcd.hash()
    file = io.BytesIO()
    etcd.snapshot(file)
    assert len(file.getvalue()) % 512 == 32


def test_etcd3_unreachable_server_and_cert_without_key_raise():
    with etcd3.client(port=1, timeout=0.2) as unreachable, pytest.raises(exceptions.ConnectionFailedError):
        unreachable.get("a")
    with pytest.raises(ValueError, match="cert_key"):
        etcd3.client(cert_cert="a")


@pytest.mark.parametrize("empty", ["", b""])
def test_etcd3_delete_prefix_rejects_an_empty_prefix(etcd, empty):
    etcd.put("a", "x")
    with pytest.raises(InvalidRequest, match="key is not provided"):
        etcd.delete_prefix(empty)
    assert etcd.get("a")[0] == b"x"


def test_etcd3_empty_prefix_can_be_watched_but_empty_key_cannot(etcd):
    events, _ = etcd.watch_prefix("")
    etcd.put("a", "x")
    assert next(events).key == b"a"
    with pytest.raises(InvalidRequest):
        etcd.watch("")


@pytest.mark.slow
def test_etcd3_clients_connect_with_tls_credentials_and_name_override(tmp_path):
    ca = Authority(tmp_path, "ca")
    files = ca.certificate("both", ["member.test"])
    options = [("grpc.ssl_target_name_override", "member.test")]
    with secure_server(Kind.KVORUM, tmp_path, files, ca.file) as server:
        host, port = server.address.split(":")
        with pytest.raises(ValueError, match="get_secure_creds"):
            etcd3.MultiEndpointEtcd3Client([etcd3.Endpoint(host, port, creds=grpc.ssl_channel_credentials())])
        server.start()
        creds = etcd3.MultiEndpointEtcd3Client.get_secure_creds(ca.file, files.key, files.certificate)
        with etcd3.MultiEndpointEtcd3Client([etcd3.Endpoint(host, port, creds=creds, opts=options)], 15) as client:
            client.put("a", "x")
        with etcd3.client(host, port, ca.file, files.key, files.certificate, 15, grpc_options=options) as client:
            assert client.get("a")[0] == b"x"


def test_etcd3_wrong_password_fails_the_constructor():
    with start_in_process() as server, etcd3.client(*server.address.split(":"), timeout=DEADLINE_S) as client:
        client.db.add_user("root", "right")
        client.db.grant_role("root", "root")
        client.db.enable_auth()
        with pytest.raises(LoginFailed):
            etcd3.client(*server.address.split(":"), timeout=DEADLINE_S, user="root", password="wrong")


@pytest.mark.parametrize("expires", [False, True])
def test_etcd3_lock_gets_its_full_ttl_after_waiting(etcd, monkeypatch, expires):
    holder, waiter = etcd.lock("x"), etcd.lock("x")
    assert holder.acquire()
    others = set(etcd.db.leases())
    steps = []
    refresh = etcd.refresh_lease

    def wait(*_, **__):
        steps.append("wait")
        holder.release()
        if expires:
            etcd.revoke_lease(*set(etcd.db.leases()) - others)

    monkeypatch.setattr(etcd, "watch_once_response", wait)
    monkeypatch.setattr(etcd, "refresh_lease", lambda lease: steps.append("refresh") or refresh(lease))
    assert waiter.acquire()
    assert steps == ["wait", "refresh"]
    assert waiter.lease.keys == [b"/locks/x"]


def test_etcd3_lock_subclass_can_override_prefix_and_exposes_revision(etcd):
    class Mine(etcd3.Lock):
        lock_prefix = "/mine/"

    with Mine("x", 60, etcd) as lock:
        assert etcd.get("/mine/x")[1].mod_revision == lock.revision
    assert lock.lease.keys == []


def test_etcd3_accepts_positional_and_uncommon_arguments_and_rejects_unknown(etcd):
    lease = etcd.lease(600)
    first = etcd.put("a", "1", lease=str(lease.id)).header.revision
    etcd.put("b", "2", lease=etcd3.Lease(lease.id, 600))
    assert sorted(lease.keys) == [b"a", b"b"]
    assert etcd.get("a", range_end="c")[0] == b"2"
    assert [kv.key for kv in etcd.get_range_response("a", "c", "descend", "mod").kvs] == [b"b", b"a"]
    assert [(kv.key, kv.value) for kv in etcd.get_all_response("descend", "key", True).kvs] == [
        (b"b", b""),
        (b"a", b""),
    ]
    for method in (etcd.get, etcd.watch):
        with pytest.raises(TypeError, match="unknown"):
            method("a", unknown=None)
    seen = []
    etcd.add_watch_callback("a", seen.append, "c", first)
    wait_for(lambda: [event.key for event in etcd3.utils.response_to_event_iterator(seen)] == [b"a", b"b"])
    assert isinstance(seen[0], etcd3.watch.WatchResponse)
