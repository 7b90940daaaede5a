"""`kvorumctl replica` between real single-member clusters."""

import json
import os
import shlex
import subprocess
from contextlib import closing, contextmanager
from pathlib import Path
from queue import SimpleQueue

import grpc
import pytest

from kvorum import Client, EtcdError, Put
from kvorum.base.protocol.methods import KEEP_ALIVE
from kvorum.client import api
from kvorum.embed.ports import Port
from kvorum.embed.process_group import wait_until
from kvorum.pb import rpc_pb2 as rpc
from kvorum.tools.scrape import read_metrics, sum_series
from loadtest.harness.launcher import Kind
from loadtest.harness.replicas import replica_command, root_client, running_replica, tool_path
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster
from tests import commands
from tests.servers import start_kvorum_cluster
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live


def ctl(replica, *arguments, source=None, code=0, stdin="", **options):
    command = replica_command(replica, source=source) + list(arguments[1:])
    command.insert(2, arguments[0])
    result = commands.run(command, code, stdin, **options)
    return result.stdout + result.stderr


def status(cluster):
    return json.loads(ctl(cluster, "status", "-w", "json"))


@contextmanager
def following(replica, source, *flags):
    with subprocess.Popen(replica_command(replica, "follow", *flags, source=source)) as process:
        try:
            yield process
        finally:
            process.kill()


def write_history(db):
    """Leases with and without keys, a compaction, and a revision that needs chunks."""
    for lease in (7, 8):
        db.call(api.LEASE_GRANT, rpc.LeaseGrantRequest(ID=lease, TTL=lease * 100))
    revision = db.call(api.PUT, rpc.PutRequest(key=b"leased", lease=7)).header.revision
    db.txn(then=[Put(f"large/{n}", "x" * 12_000) for n in range(100)])
    db.delete(prefix="large/1")
    return revision


def granted_ttls(db):
    return [db.call(api.TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=lease)).grantedTTL for lease in (7, 8)]


@pytest.mark.full
def test_cutover_from_etcd_with_mtls_keeps_keys_leases_and_users(tmp_path):
    with closing(SecureCluster(tmp_path, {"bcrypt-cost": "4"}, kind=Kind.ETCD, size=1)) as etcd:
        etcd.start()
        etcd.enable_auth({"app": "app/"})
        with root_client(etcd) as old:
            old.put("seeded", "1")
            old.put("seeded", "2")
            with running_replica(etcd) as replica:
                write_history(old)
                old.compact(3)
                old.change_password("app", "changed")
                assert "root role" in ctl(replica, "follow", "--source-user=app:changed", source=etcd, code=1)
                assert "root role" in ctl(replica, "status", f"--user=app:{PASSWORD}", code=1)
                assert "not a replica" in ctl(etcd, "status", code=1)

                typo = ctl(replica, "cutover", "--stop-source=./stpo", "--dry-run", source=etcd, code=1)
                assert '"./stpo" does not exist' in typo
                failed = ctl(replica, "cutover", "--stop-source=exit 3", source=etcd, code=1)
                assert "exit status 3" in failed and "frozen" in failed and f":{PASSWORD}" not in failed
                with pytest.raises(EtcdError, match="corrupt"):
                    old.put("rejected", "1")
                (abort,) = (shlex.split(line) for line in failed.splitlines() if line.startswith("  kvorumctl "))
                passwords = [f"--password={PASSWORD}", f"--source-password={PASSWORD}"]
                subprocess.run([tool_path(abort[0]), *abort[1:], *passwords], check=True, timeout=DEADLINE_S)
                old.put("app/last", "1")
                expected = old.hash_keys().hash

                assert "not confirmed" in ctl(replica, "cutover", source=etcd, stdin="no\n", code=1)
                etcd.members[0].kill()
                assert "is active" in ctl(replica, "cutover", source=etcd, stdin="yes\n")
                with root_client(replica) as new:
                    assert (new.hash_keys().hash, granted_ttls(new)) == (expected, [700, 800])
                with Client(replica.addresses, tls=replica.tls, user="app", password="changed") as app:
                    assert app.get("app/last").value == b"1"


@pytest.mark.full
def test_gracefully_stopped_etcd_renews_no_lease_after_replica_promotion(tmp_path):
    """etcd 3.7 (KVORUM_REFERENCE) drains for 7 s. 3.5.1 does not, and has its quota only in its metrics."""
    with closing(SecureCluster(tmp_path, {"quota-backend-bytes": str(20 << 20)}, kind=Kind.ETCD, size=1)) as etcd:
        etcd.start()
        etcd.enable_auth({})
        files = (Path(file).read_bytes() for file in (etcd.tls.ca, etcd.tls.key, etcd.tls.certificate))
        channel = grpc.secure_channel(etcd.addresses[0], grpc.ssl_channel_credentials(*files))
        with channel, root_client(etcd) as old, running_replica(etcd) as replica:
            old.call(api.LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=600))
            for number in range(5):
                revision = old.put("large", str(number) * (1 << 20)).revision
            wait_until(lambda: old.status().db_size > 5 << 20, "etcd to commit")
            assert "of its quota free" in ctl(replica, "cutover", "--dry-run", source=etcd, code=1)
            etcd.members[0].kill()
            etcd.members[0].flags["quota-backend-bytes"] = "0"
            etcd.start()

            requests, renewal = SimpleQueue(), rpc.LeaseKeepAliveRequest(ID=7).SerializeToString()
            responses = channel.stream_stream(KEEP_ALIVE)(iter(requests.get, None))
            try:
                requests.put(renewal)
                next(responses)
                stop = f"--stop-source=kill -TERM {etcd.members[0].pid}"
                assert f"active at revision {revision}" in ctl(replica, "cutover", stop, source=etcd)
                requests.put(renewal)
                with pytest.raises(grpc.RpcError):
                    next(responses)
            finally:
                requests.put(None)
            etcd.members[0].wait_exited()


@pytest.mark.smoke
def test_standby_replica_follows_cuts_over_and_old_source_can_be_force_promoted():
    with start_kvorum_cluster(1) as source, running_replica(source) as replica, root_client(source) as old:
        with Port() as port, following(replica, source, f"--listen-metrics=127.0.0.1:{port.number}") as follower:
            revision = write_history(old)
            wait_until(lambda: status(replica)["revision"] == revision + 2, "the replica to catch up")
            old.compact(revision + 2)
            wait_until(lambda: status(replica)["verified_compact_revision"] == revision + 2, "a verification")
            samples = read_metrics(f"127.0.0.1:{port.number}", None, 30)
            assert sum_series(samples, "kvorum_replicator_revision") == revision + 2
            environment = os.environ | {"KVORUMCTL_SOURCE": source.addresses[0]}
            assert "HashKV matches" in ctl(replica, "cutover", "--dry-run", env=environment)
            expected = old.hash_keys().hash
            assert "epoch 1" in ctl(replica, "cutover", "--freeze-timeout=30s", source=source)
            assert follower.wait(DEADLINE_S) == 0
        with root_client(replica) as new:
            assert (new.hash_keys().hash, granted_ttls(new)) == (expected, [700, 800])

        assert "is retired" in ctl(replica, "retire", "--yes")
        assert "their 1 keys are deleted" in ctl(source, "promote", "--force", code=1)
        assert "retired" in ctl(source, "status")
        promoted = ctl(source, "promote", "--force", "--bump-revision=1000", stdin="yes\n")
        assert f"revision {revision + 1002}, epoch 2" in promoted
        assert old.get("leased") is None
