"""A real cluster goes through a renewal and a whole rotation of its secret, under writes."""

import hashlib
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvorum import Client
from kvorum.node.datadir import write_durably
from kvorum.node.flags import parse
from kvorum.node.secret_certificates import RENEW_AFTER_S, STAMP_FILE, SecretCertificates
from loadtest.harness.launcher import etcd_tool
from loadtest.harness.replicas import tool_path
from tests import commands
from tests.node.join.machines import Machine, machines
from tests.servers import STABLE_LEADER
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.full]


def issued_from(member: Machine) -> list[str]:
    return [record["secret-sha256"] for record in member.log_records("issued certificates from the cluster secret")]


def make_renewal_due(member: Machine) -> None:
    """Backdates the member's stamp file, since a test cannot advance a real process's clock."""
    flags = [word for word in member.command() if word.startswith("--")]
    certificates = SecretCertificates(parse(["kvorum", *flags], {}, Path.read_bytes).config, Mock())
    issued_s = b"%d" % (time.time() - RENEW_AFTER_S)
    digest = certificates._digest(Path(member.flags["cluster-secret"]).read_bytes(), issued_s)
    write_durably(member.data_dir / "fixtures/secret" / STAMP_FILE, issued_s + b" " + digest)


def put_with_env(program: str | Path, env: Path, member: Machine, status: int = 0) -> str:
    command = [str(program), f"--endpoints={member.endpoint}", *([] if status else commands.TIMEOUTS), "put", "k", "v"]
    return commands.output(["sh", "-c", '. "$0" && exec "$@"', str(env), *command], status)


def test_renewal_and_rotation_fail_no_write(tmp_path: Path) -> None:
    with machines(tmp_path, flags=STABLE_LEADER) as cluster, ThreadPoolExecutor() as threads:
        secret, env = Path(cluster.secret), tmp_path / "root/env"
        for member in cluster.members:
            member.flags["cluster-secret"] = shutil.copy(secret, tmp_path / f"{member.name}.pem")
        cluster.create()
        leader = cluster.leader()
        follower, other = (member for member in cluster.members if member is not leader)
        assert put_with_env(etcd_tool("etcdctl"), env, leader) == "OK\n"
        old = tmp_path / "old"
        cluster.issue(old.name)
        stopped, files_lock = threading.Event(), threading.Lock()

        def write() -> int:
            """Each write has a new connection, because only a handshake checks certificates."""
            count = 0
            while not stopped.wait(0.05):
                with files_lock, Client(leader.endpoint, tls=cluster.tls, timeout=DEADLINE_S) as client:
                    client.put(f"written/{count}", "x")
                count += 1
            return count

        writer = threads.submit(write)
        try:
            for member in cluster.members:
                make_renewal_due(member)
            wait_for(lambda: all(len(issued_from(member)) == 2 for member in cluster.members))
            for _ in range(3):
                rotate = [
                    tool_path("kvorumctl"),
                    f"--endpoints={leader.endpoint}",
                    *commands.TIMEOUTS,
                    "secret",
                    "rotate",
                ]
                with files_lock:  # the writer's connection may be older than the last renewal
                    commands.run(["sh", "-c", '. "$0" && exec "$@"', env, *rotate, secret])
                digest = hashlib.sha256(secret.read_bytes()).hexdigest()
                for group in ((leader, other), (follower,)):
                    for member in group:
                        shutil.copy(secret, member.flags["cluster-secret"])
                    wait_for(lambda group=group, digest=digest: all(digest in issued_from(each) for each in group))
                    if follower not in group:
                        follower.restart(DEADLINE_S)  # its peer connections are new, and it is one stage behind
                with files_lock:  # a new client fails if it finds the new key with the old certificate
                    cluster.issue("root")
        finally:
            stopped.set()
        count = writer.result()

        assert put_with_env(etcd_tool("etcdctl"), env, follower) == "OK\n"
        assert put_with_env(tool_path("kvorumctl"), env, other) == "OK\n"
        shutil.copy(cluster.tls.ca, old / "ca.pem")
        put_with_env(tool_path("kvorumctl"), old / "env", other, status=1)
        wait_for(lambda: other.log_records("rejected connection on client endpoint"))
        assert len(list(cluster.client.scan(prefix="written/"))) == count > 0
        cluster.assert_hashes_equal()
        assert not any(member.log_records("not the next stage") for member in cluster.members)
