"""etcdctl, the Rust client and the Lock service exclude each other on one lock."""

import asyncio
import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import etcd_client
import pytest

from kvorum.pb.lock_pb2 import LockRequest, UnlockRequest
from kvorum.pb.rpc_pb2 import LeaseGrantRequest
from loadtest.harness.launcher import Server
from tests.calls import Api
from tests.clients.etcdctl import run
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

NAME = "together"
ROUNDS = 4


def test_etcdctl_rust_client_and_lock_service_exclude_each_other(server: Server, tmp_path: Path) -> None:
    """Each holder writes a line on entry and one on exit; no other holder may write between the two."""
    log = tmp_path / "log"

    def write(line: str) -> None:
        with log.open("a") as file:
            file.write(f"{line}\n")

    def lock_with_etcdctl() -> None:
        path = shlex.quote(str(log))
        for _ in range(ROUNDS):
            result = run(server, "lock", NAME, "--", "sh", "-c", f"echo etcdctl >> {path}; echo etcdctl >> {path}")
            assert result.status == 0

    def lock_with_service() -> None:
        with Api(server.address) as api:
            lease = api(LeaseGrantRequest(TTL=60)).ID
            for _ in range(ROUNDS):
                key = api(LockRequest(name=NAME.encode(), lease=lease)).key
                write("service")
                write("service")
                api(UnlockRequest(key=key))

    def lock_with_rust_client() -> None:
        async def hold() -> None:
            client = etcd_client.Client([f"http://{server.address}"])
            for _ in range(ROUNDS):
                async with client.with_lock(etcd_client.EtcdLockOption(lock_name=NAME.encode())):
                    write("rust")
                    write("rust")

        asyncio.run(hold())

    with ThreadPoolExecutor() as pool:
        for holder in [pool.submit(work) for work in (lock_with_etcdctl, lock_with_service, lock_with_rust_client)]:
            holder.result(DEADLINE_S)
    lines = log.read_text().split()
    assert len(lines) == 3 * 2 * ROUNDS
    assert lines[::2] == lines[1::2]
