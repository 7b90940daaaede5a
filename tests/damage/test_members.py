"""Members on a disk that corrupts data or rejects writes."""

import errno
from contextlib import closing
from http.client import HTTPConnection

import pytest

from kvorum.base.cli.main import run
from kvorum.ctl.commands import ROOT as CTL
from kvorum.errors import ApiError, Code
from kvorum.pb import rpc_pb2 as rpc
from loadtest.harness.launcher import Kind, Server, wait_until
from tests.calls import OK, Api
from tests.damage.faults import fingerprint, flip_bit
from tests.kvorum.utl.commands import fill, hash_kv, restore, save, token, tool, write_with_users
from tests.servers import start_kvorum_cluster
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


def get(server, path):
    with closing(HTTPConnection(server.address, timeout=DEADLINE_S)) as connection:
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except ConnectionError:  # a new generation
            return 0, ""


@pytest.fixture
def server(tmp_path):
    with closing(Server(Kind.KVORUM, tmp_path, {"bcrypt-cost": "4"})) as server:
        yield server


@pytest.mark.parametrize(("suffix", "repeats"), [("sst", 200), pytest.param("blob", 1000, marks=pytest.mark.full)])
def test_a_corrupt_follower_reports_itself_and_the_others_keep_serving(tmp_path, suffix, repeats):
    with start_kvorum_cluster() as cluster:
        leader = cluster.wait_for_leader()
        follower = next(member for member in cluster.members if member is not leader)
        with Api(follower.address) as api:
            for number in range(100):
                api(rpc.PutRequest(key=b"key", value=b"<%d>" % number * repeats))
        follower.stop()
        (file,) = follower.data_dir.rglob(f"*.{suffix}")
        flip_bit(file, file.read_bytes().index(b"<50>"))
        follower.start()
        wait_until(lambda: file.name in get(follower, "/readyz")[1], "the scrubber to find the damage")
        assert get(follower, "/health")[0] == 503
        wait_until(lambda: "\nkvorum_store_failing 1" in get(follower, "/metrics")[1], "a scrape that includes apply")
        with pytest.raises(ApiError, match=str(file)):
            save(follower.address, tmp_path / "backup")
        with Api(follower.address) as api, Api(leader.address) as healthy:
            status = api.status(rpc.RangeRequest(key=b"key", revision=52))
            assert status.code == Code.UNAVAILABLE
            for text in (status.message, api(rpc.StatusRequest()).errors[0]):
                assert file.name in text and "replace this member" in text
            with api.watch() as watch:
                watch.send(rpc.WatchRequest(create_request={"key": b"key", "start_revision": 2}))
                assert watch.wait_closed().code == Code.UNAVAILABLE and file.name in watch.status.message
            assert file.name in api.status(rpc.CompactionRequest(revision=90, physical=True)).message
            assert api(rpc.RangeRequest(key=b"key")).kvs[0].value.startswith(b"<99>")
            assert run(CTL, ["endpoint", "health", f"--endpoints={follower.address}"]) == 1
            assert file.name in api.status(rpc.DefragmentRequest()).message
            if suffix == "sst":
                assert follower.wait_exited() == 1, "RocksDB rejects writes from then on"
                assert file.name in follower.log_records("the member cannot continue")[0]["error"]
            else:
                api(rpc.PutRequest(key=b"key"))
            healthy(rpc.PutRequest(key=b"key"))
        assert get(leader, "/health")[0] == 200


@pytest.mark.full
@pytest.mark.parametrize("error_number", [errno.EDQUOT, errno.EIO], ids=errno.errorcode.get)
def test_persistent_write_error_fails_health_checks_until_cleared(server, io_errors, error_number):
    server.environment |= io_errors.environment
    server.start()
    fill(server.address)
    before = hash_kv(server.address)
    io_errors.inject("w", error_number, ".sst")
    with Api(server.address) as api:
        assert ".sst" in api.status(rpc.DefragmentRequest()).message
        wait_until(lambda: server.log_records("the disk still rejects writes"), "a probe of the disk")
        assert [get(server, path)[0] for path in ("/health", "/readyz", "/livez")] == [503, 503, 200]
        assert (hash_kv(server.address), server.ready_count()) == (before, 1)
        io_errors.clear()
        wait_until(lambda: get(server, "/health")[0] == 200, "the recovery")
    assert hash_kv(server.address) == before
    with Api(server.address) as api:
        assert api.status(rpc.PutRequest(key=b"after")) == OK


@pytest.mark.parametrize("terminate", [pytest.param(Server.stop, marks=pytest.mark.full), Server.kill])
def test_a_member_is_restored_from_its_store_and_its_damaged_wal(server, tmp_path, terminate):
    server.start()
    fill(server.address)
    assert "stop the member first" in tool(Kind.KVORUM, "verify", server.data_dir, "--timeout=1ms").stderr
    server.restart()
    write_with_users(server.address)
    expected = hash_kv(server.address, token(server.address, "root", "r"))
    terminate(server)
    damaged = server.data_dir.rename(tmp_path / "damaged")
    (segment,) = damaged.rglob("*.wal")
    with segment.open("r+b") as file:
        file.seek(20_000)
        file.write(b"\xee" * 16)
    before = fingerprint(damaged)
    verdict = tool(Kind.KVORUM, "verify", damaged)
    assert verdict.returncode == 1
    assert f"WAL: FAILED: write-ahead log damaged: {segment.name}" in verdict.stdout and "store: ok" in verdict.stdout
    server.flags["wal-dir"] = str(tmp_path / "wal")
    for mount_point in (server.data_dir, tmp_path / "wal"):
        (mount_point / "lost+found").mkdir(parents=True)
    result = restore(Kind.KVORUM, damaged, server, f"--wal-dir={tmp_path}/wal", "--bump-revision=0")
    assert result.returncode == 0, result.stderr
    result = tool(Kind.KVORUM, "snapshot", "restore", damaged / "member" / "db", "--data-dir", tmp_path / "store-only")
    assert result.returncode == 0 and "without its WAL" in result.stderr
    assert fingerprint(damaged) == before
    server.start()
    assert hash_kv(server.address, token(server.address, "root", "r")) == expected


def test_defrag_and_restore_reject_truncated_manifest(server, tmp_path):
    server.start()
    fill(server.address)
    server.stop()
    (manifest,) = server.data_dir.rglob("MANIFEST-*")
    manifest.write_bytes(manifest.read_bytes()[:-20])
    before = fingerprint(server.data_dir)
    for arguments in (["defrag"], ["snapshot", "restore", manifest.parent]):
        result = tool(Kind.KVORUM, *arguments, "--data-dir", tmp_path / "new" if arguments[1:] else server.data_dir)
        assert result.returncode == 1 and "MANIFEST" in result.stderr
    assert fingerprint(server.data_dir) == before


def test_compaction_and_auth_metrics_have_expected_values(server):
    server.start()
    with Api(server.address) as api:
        for _ in range(4):
            api(rpc.PutRequest(key=b"key"))
        api(rpc.CompactionRequest(revision=5, physical=True))
        api(rpc.AuthRoleAddRequest(name="role"))
    samples = dict(line.rsplit(" ", 1) for line in get(server, "/metrics")[1].splitlines())
    names = ("auth_revision", "mvcc_db_compaction_keys_total", "mvcc_pending_events_total")
    assert [float(samples[f"etcd_debugging_{name}"]) for name in names] == [2, 3, 0]
