"""A tenant's large writes during a rolling upgrade, a crash, a snapshot for a follower, and a move."""

import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from itertools import count

import pytest

from kvorum import Client, EtcdError, __version__
from kvorum.client.api import TXN
from kvorum.client.operator_api import CREATE
from kvorum.pb.operator_pb2 import CreateRequest, ListRequest
from kvorum.pb.rpc_pb2 import TxnRequest
from kvorum.tools.source.catalog import LIST
from loadtest.harness.launcher import wait_until
from loadtest.harness.replicas import tool_path
from tests.upgrade.harness import REPEATS, restart_together, secure_cluster, writing
from tests.upgrade.releases import OLDEST_ROLLING, WITH_PARKING, export_source_tree, release_of, use_source_tree

pytestmark = pytest.mark.live

TIMEOUT_S = 120
"""Long requests pause on a busy machine, and a restarted member applies all that it has missed before it is ready."""

KEYS = 100
EVERYTHING = {"key": b"k", "range_end": b"l"}


def rewrite_all(number):
    """Takes many steps, and writes in the first and in the last. Afterwards all keys have the same value."""
    puts = [{"request_put": {"key": b"k%03d" % key, "value": b"%d" % number}} for key in range(KEYS)]
    reads = [{"request_range": EVERYTHING | {"limit": 1, "sort_target": "MOD", "sort_order": "DESCEND"}}] * 8
    compares = [EVERYTHING | {"target": "VERSION", "result": "GREATER", "version": -1}] * 40
    return TxnRequest(compare=compares, success=[*puts[:50], *reads, *puts[50:]])


@contextmanager
def large_writes(connect, acknowledged):
    """Yields a function that waits for some more. Two writers keep the keyspace's queue from emptying."""
    stop = threading.Event()
    numbers = count()

    def write():
        with connect() as db:
            while not stop.is_set():
                number = next(numbers)
                try:
                    acknowledged[db.call(TXN, rewrite_all(number)).header.revision] = b"%d" % number
                except EtcdError as error:
                    if "keyspace" in str(error):  # it has moved
                        return
                    if not error.maybe_applied:
                        raise

    def progress(writes=4):
        target = len(acknowledged) + writes
        wait_until(lambda: len(acknowledged) >= target or any(item.done() for item in writers), "writes", TIMEOUT_S)

    with ThreadPoolExecutor(2) as pool:
        writers = [pool.submit(write) for _ in range(2)]
        try:
            yield progress
        finally:
            stop.set()
    for writer in writers:
        writer.result()


def compact_index(member):
    return max((record["compact-index"] for record in member.log_records("compacted Raft logs")), default=0)


@pytest.mark.full
@pytest.mark.always
@pytest.mark.rotating
def test_large_writes_stay_atomic_through_upgrade_crash_snapshot_and_move(tmp_path, tls):
    flags = {"snapshot-count": "10", "snapshot-catchup-entries": "2"}
    tree = export_source_tree(OLDEST_ROLLING, tmp_path)
    connect = partial(Client, tls=tls, timeout=TIMEOUT_S)
    acknowledged = {}

    def parked_requests(member):
        with connect(member.address) as db:
            return db.call(LIST, ListRequest(usage=True)).keyspaces[0].parked_requests

    def hash_at(member, revision):
        with connect(member.address, keyspace="alpha") as db:
            db.get("k000")
            return db.hash_keys(revision=revision).hash

    (tmp_path / "target").mkdir()
    source = secure_cluster(tmp_path, tls, tree)
    with closing(source), closing(secure_cluster(tmp_path / "target", tls, None, size=1)) as target:
        source.start()
        first, second, last = source.members
        with connect(source.addresses) as db:
            db.call(CREATE, CreateRequest(name="alpha", nonce=1, lineage=1))
        with large_writes(partial(connect, source.addresses, keyspace="alpha"), acknowledged) as progress:
            for member in source.members:
                progress()
                member.stop()
                use_source_tree(member, None)
                member.flags |= flags
                member.start(TIMEOUT_S)
            wait_until(lambda: all(map(parked_requests, source.members)), "parked requests", TIMEOUT_S)

            last.kill()
            progress()  # then the commit index is past the end of the killed member's log
            with connect(source.addresses[:2]) as db:
                missed = db.status().raft_index
            # After sending a snapshot, as in the upgrade, a leader retains its log for a while.
            wait_until(lambda: min(map(compact_index, (first, second))) > missed, "compaction", TIMEOUT_S)
            installed = len(last.log_records("installed a snapshot from the leader"))
            last.start(TIMEOUT_S)
            wait_until(
                lambda: len(last.log_records("installed a snapshot from the leader")) > installed,
                "a snapshot",
                TIMEOUT_S,
            )
            progress()
            revision = max(acknowledged)
            wait_until(lambda: last.ready_count() > 0, "the follower", TIMEOUT_S)
            (expected_hash,) = {hash_at(member, revision) for member in source.members}

            target.start()
            files = {"cacert": tls.ca, "cert": tls.certificate, "key": tls.key}
            command = [tool_path("kvorumctl"), f"--endpoints={first.address}", "keyspace", "move", "alpha"]
            command.append(f"--freeze-timeout={TIMEOUT_S}s")
            command += [
                f"--to={target.addresses[0]}",
                f"--command-timeout={TIMEOUT_S}s",
                f"--dial-timeout={TIMEOUT_S}s",
            ]
            command += [f"--{side}{name}={path}" for name, path in files.items() for side in ("", "to-")]
            result = subprocess.run(command, capture_output=True, text=True, timeout=2 * TIMEOUT_S)
            assert result.returncode == 0, result.stderr

        assert hash_at(target.members[0], revision) == expected_hash
        with connect(target.addresses, keyspace="alpha") as db:
            for revision, value in acknowledged.items():
                assert [kv.value for kv in db.range(prefix="k", revision=revision)] == [value] * KEYS


@pytest.mark.full
@pytest.mark.always
@pytest.mark.rotating
def test_upgrade_from_a_release_that_parks_loses_no_write_or_lease(tmp_path, tls):
    """That release executes ranges within the write, and parks logins. Both must give the same data."""
    with closing(secure_cluster(tmp_path, tls, export_source_tree(WITH_PARKING, tmp_path))) as cluster:
        cluster.start()
        assert {release_of(member) for member in cluster.members} == {"0.12.0"}
        with Client(cluster.addresses, tls=tls, timeout=TIMEOUT_S) as db:
            db.call(CREATE, CreateRequest(name="alpha", nonce=1, lineage=1))
            db.add_user("root", "secret")
            db.grant_role("root", "root")
            db.enable_auth()
        connect = partial(Client, tls=tls, user="root", password="secret", timeout=TIMEOUT_S)
        large = {}
        small = {}
        with connect(cluster.addresses) as db, db.lease(ttl=60) as lease:
            db.put("leased", "alive", lease=lease)
            with (
                large_writes(partial(connect, cluster.addresses, keyspace="alpha"), large) as progress,
                writing(partial(connect, cluster.addresses), small) as wait_for_writes,
            ):
                progress()
                wait_for_writes()
                restart_together(cluster.members, TIMEOUT_S)
                progress()
                wait_for_writes()
            last = db.put("end", "").revision
            hashes = set()
            for member in cluster.members:
                assert release_of(member) == __version__ and not member.log_records("process failed")
                with connect(member.address) as direct, connect(member.address, keyspace="alpha") as tenant:
                    stored = {(item.key, item.value) for item in direct.scan(prefix="k/")}
                    assert stored >= {(key, key * REPEATS) for key in small}
                    assert direct.get("leased").value == b"alive"
                    for revision, value in large.items():
                        assert [kv.value for kv in tenant.range(prefix="k", revision=revision)] == [value] * KEYS
                    hashes.add((direct.hash_keys(revision=last).hash, tenant.hash_keys(revision=max(large)).hash))
            assert len(hashes) == 1
        print(f"{len(large)} large and {len(small)} small acknowledged writes")
