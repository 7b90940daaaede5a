"""Locks of several kinds of client take turns: etcdctl, the Rust client, and calls of the Lock service."""

import asyncio
import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import etcd_client

from kvorum.pb.lock_pb2 import LockRequest, UnlockRequest
from kvorum.pb.rpc_pb2 import LeaseGrantRequest
from loadtest.harness.launcher import Server
from tests.calls import Api
from tests.clients.etcdctl import run

NAME = "together"
TURNS = 4


def test_holders_of_every_kind_exclude_each_other(server: Server, tmp_path: Path) -> None:
    """Each writes a line when it enters and one when it leaves; between the two nobody else may write."""
    log = tmp_path / "log"

    def write(line: str) -> None:
        with log.open("a") as file:
            file.write(f"{line}\n")

    def by_etcdctl() -> None:
        path = shlex.quote(str(log))
        for _ in range(TURNS):
            said = run(server, "lock", NAME, "--", "sh", "-c", f"echo etcdctl >> {path}; echo etcdctl >> {path}")
            assert said.status == 0

    def by_service() -> None:
        with Api(server.address) as api:
            lease = api(LeaseGrantRequest(TTL=60)).ID
            for _ in range(TURNS):
                key = api(LockRequest(name=NAME.encode(), lease=lease)).key
                write("service")
                write("service")
                api(UnlockRequest(key=key))

    def by_rust_client() -> None:
        async def hold() -> None:
            client = etcd_client.Client([f"http://{server.address}"])
            for _ in range(TURNS):
                async with client.with_lock(etcd_client.EtcdLockOption(lock_name=NAME.encode())):
                    write("rust")
                    write("rust")

        asyncio.run(hold())

    with ThreadPoolExecutor() as pool:
        for holder in [pool.submit(work) for work in (by_etcdctl, by_service, by_rust_client)]:
            holder.result(60)
    lines = log.read_text().split()
    assert len(lines) == 3 * 2 * TURNS
    assert lines[::2] == lines[1::2]
