"""Random load on a real server, while the backup is killed and its store fails. Exports must match the source."""

import random
import shutil
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

from kvorum import Client, EtcdError
from kvorum.client import api
from kvorum.embed.process_group import wait_until
from kvorum.pb import rpc_pb2 as rpc
from loadtest.harness.launcher import Kind, Server, etcd_tool, server_environment
from tests.kvorum.tools.backup.live import (
    TIMEOUT_S,
    TIMEOUTS,
    following,
    offline,
    periods,
    timelines,
    wait_for_revision,
)
from tests.kvorum.tools.backup.snapshots import SourceRecord
from tests.seeds import rounds, seed
from tests.servers import start

pytestmark = [pytest.mark.live, pytest.mark.slow]

ALL = rpc.RangeRequest(key=b"\0", range_end=b"\0")
LEASES = 5


def random_transaction(rng):
    keys = [b"%02d" % number for number in sorted(rng.sample(range(30), rng.choice((1, 1, 2, 5))))]
    ops = [
        rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=rng.randbytes(rng.choice((0, 9, 3000)))))
        if rng.random() < 0.8
        else rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key))
        for key in keys
    ]
    rng.shuffle(ops)
    return rpc.TxnRequest(compare=[rpc.Compare(key=keys[0], target="VERSION", version=0)], success=ops, failure=ops[1:])


def write_randomly(db, rng):
    lease, key = rng.randint(1, LEASES), b"%02d" % rng.randrange(30)
    calls = [
        (api.TXN, random_transaction(rng)),
        (api.PUT, rpc.PutRequest(key=key, value=b"leased", lease=lease)),
        (api.DELETE_RANGE, rpc.DeleteRangeRequest(key=key, range_end=b"%02d" % (int(key) + 6))),
        (api.LEASE_GRANT, rpc.LeaseGrantRequest(ID=lease, TTL=1000 * lease)),
        (api.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=lease)),
    ]
    try:
        db.call(*rng.choices(calls, [12, 5, 1, 3, 1])[0])
    except EtcdError as error:
        if "lease" not in error.message:
            raise


def record(db, source):
    source.add(db.call(api.RANGE, ALL), db.call(api.HASH_KV, rpc.HashKVRequest()))


def restored_keys(snapshot, directory, *, is_started):
    """Restores with etcdutl. If `is_started`, returns the keys that etcd then serves."""
    server = Server(Kind.ETCD, directory)
    try:
        peer_url = server.peer_url
        command = [etcd_tool("etcdutl"), "snapshot", "restore", snapshot, f"--data-dir={server.data_dir}"]
        command += [f"--name={server.name}", f"--initial-cluster={server.name}={peer_url}"]
        subprocess.run([*command, f"--initial-advertise-peer-urls={peer_url}"], check=True, capture_output=True)
        if is_started:
            server.start()
            with Client([server.address], timeout=TIMEOUT_S) as db:
                return db.call(api.RANGE, ALL)
    finally:
        server.close()
        shutil.rmtree(directory)  # etcd preallocates 64 MB for each


@pytest.mark.rounds
@pytest.mark.parametrize("kind", list(Kind))
def test_exports_match_the_source_although_the_backup_is_killed_and_its_store_fails(kind, tmp_path):
    rng, source, backup = random.Random(seed()), SourceRecord(), tmp_path / "backup"
    with start(kind) as server, Client([server.address], timeout=TIMEOUT_S) as db:
        flags = [f"--endpoints={server.address}", f"--to={backup}", *TIMEOUTS]
        record(db, source)
        with following(backup, flags[0]):
            wait_for_revision(backup, 1)
        compacted = 0
        for _ in range(rounds(10, in_make_test=1)):
            numbers = [str(rng.randrange(1000)), str(rng.randint(15, 45))]
            command = [
                sys.executable,
                "-m",
                "tests.kvorum.tools.backup.faulty_follow",
                *numbers,
                "backup",
                "follow",
                *flags,
            ]
            with subprocess.Popen(command, env=server_environment()) as process:
                try:
                    for _ in range(TIMEOUT_S * 20):
                        write_randomly(db, rng)
                        record(db, source)
                        # A compaction past the backup would leave a gap.
                        if rng.random() < 0.1 and compacted < (committed := periods(backup)[-1][1]):
                            compacted = rng.choice((committed, rng.randint(compacted + 1, committed)))
                            db.call(api.COMPACT, rpc.CompactionRequest(revision=compacted, physical=True))
                            record(db, source)
                        with suppress(subprocess.TimeoutExpired):
                            assert process.wait(0.03) == -signal.SIGKILL
                            break
                finally:
                    process.kill()
        revision = db.put("last", "1").revision
        record(db, source)
        with following(backup, flags[0]):
            wait_until(
                lambda: (
                    periods(backup)[-1][1] == revision
                    and offline(f"verify --from={backup} -w json")["periods"][0]["verified_revision"] == revision
                ),
                "a hash of the last revision",
                TIMEOUT_S,
            )
    assert periods(backup) == [(1, revision)]
    for number, target in enumerate(rng.choices(range(2, revision + 1), k=rounds(100, in_make_test=4))):
        offline(f"export --from={backup} --to-revision={target} {tmp_path}/export.db")
        source.assert_matches(tmp_path / "export.db", target)
        served = restored_keys(tmp_path / "export.db", tmp_path / "restored", is_started=number % 50 == 0)
        assert served is None or (served.header.revision, list(served.kvs)) == (target, source.keys[target])


@pytest.mark.full
@pytest.mark.parametrize("kind", list(Kind))
@pytest.mark.parametrize("deletes", ["only", "beside a put"])
def test_compaction_at_the_next_revision_loses_no_deletion_silently(kind, deletes, tmp_path):
    """Older etcd omits them from a watch, which must become a gap. Later releases and kvorum send them."""
    source, backup = SourceRecord(), tmp_path / "backup"
    with start(kind) as server, Client([server.address], timeout=TIMEOUT_S) as db:
        db.put("deleted", "1")
        with following(backup, f"--endpoints={server.address}"):
            wait_for_revision(backup, db.put("kept", "1").revision)
        ops = [rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"deleted"))]
        ops += [rpc.RequestOp(request_put=rpc.PutRequest(key=b"new"))] * (deletes != "only")
        db.call(api.TXN, rpc.TxnRequest(success=ops))
        db.call(api.COMPACT, rpc.CompactionRequest(revision=4, physical=True))
        record(db, source)
        with following(backup, f"--endpoints={server.address}"):
            wait_for_revision(backup, 4)
        has_gap = db.status().version in ("3.4.23", "3.5.1")
    assert [timeline.head.revision for timeline in timelines(backup)] == ([3, 4] if has_gap else [4])
    offline(f"export --from={backup} {tmp_path}/export.db")
    source.assert_matches(tmp_path / "export.db", 4)
