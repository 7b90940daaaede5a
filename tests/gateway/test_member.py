"""etcdctl against a member behind the gateway."""

import subprocess
from pathlib import Path

import pytest

from loadtest.harness.launcher import Kind, Server, etcd_tool
from tests.gateway.backends import GatewayProcess
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live


@pytest.mark.smoke
def test_etcdctl_works_through_the_gateway(tmp_path: Path) -> None:
    member = Server(Kind.KVORUM, tmp_path)
    try:
        member.start()
        with GatewayProcess(tmp_path, f"--endpoints=http://{member.address}") as gateway:
            host, port = gateway.address

            def etcdctl(*arguments: str) -> str:
                return subprocess.run(
                    [etcd_tool("etcdctl"), f"--endpoints={host}:{port}", *arguments],
                    stdin=subprocess.DEVNULL,
                    capture_output=True,
                    text=True,
                    timeout=DEADLINE_S,
                    check=True,
                ).stdout

            assert etcdctl("put", "greeting", "hello") == "OK\n"
            assert etcdctl("get", "greeting") == "greeting\nhello\n"
            assert etcdctl("lease", "grant", "60").startswith("lease ")
            watch = subprocess.Popen(
                [etcd_tool("etcdctl"), f"--endpoints={host}:{port}", "watch", "greeting", "--rev=2"],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                text=True,
            )
            assert watch.stdout is not None
            with watch.stdout:
                assert [watch.stdout.readline() for _ in range(3)] == ["PUT\n", "greeting\n", "hello\n"]
                etcdctl("put", "greeting", "goodbye")
                assert [watch.stdout.readline() for _ in range(3)] == ["PUT\n", "greeting\n", "goodbye\n"]
                watch.kill()
                watch.wait(DEADLINE_S)
    finally:
        member.close()
