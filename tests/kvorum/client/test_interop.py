"""The client through proxies and gateways, with large responses, under uvloop, and contending with etcdctl."""

import asyncio
import shlex
import threading

import pytest
import uvloop

from kvorum import AsyncClient, Client, Put
from loadtest.harness.launcher import Kind
from tests.clients.etcdctl import run
from tests.servers import start_gateway, start_proxy
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.mark.parametrize("start", [start_proxy, start_gateway])
@pytest.mark.parametrize("kind", list(Kind), ids=lambda kind: kind.value)
def test_client_works_through_proxy_and_gateway(db, server, start, kind):
    with start([server.address], kind=kind) as intermediary, Client(intermediary.address, timeout=DEADLINE_S) as client:
        with client.watch(prefix="p/") as changes, client.lease(30) as lease:
            at = client.put("p/a", "x", lease=lease).revision
            assert next(changes).revision == at
            assert client.get("p/a").lease == lease.id
            assert client.txn(then=[Put("p/b", "y")])
            assert next(changes).events[0].text == "y"
        with client.lock("lock", ttl=30) as lock:
            assert db.get(lock.key).create_revision == lock.fence
        assert len(list(client.scan(prefix="p/"))) == 1


def test_responses_above_the_grpc_default_of_4_mb_are_received(db):
    value = "x" * 1_000_000
    first, *_ = [db.put(f"large/{number}", value).revision for number in range(6)]
    assert sum(len(item.value) for item in db.range(prefix="large/")) == 6_000_000
    with db.watch(prefix="large/", after=first - 1) as changes:  # older revisions may be compacted
        assert [len(next(changes).events[0].value) for _ in range(6)] == [1_000_000] * 6


def test_async_client_works_under_uvloop(server):
    async def scenario():
        async with (
            AsyncClient(server.address, timeout=DEADLINE_S) as db,
            db.lock("uv", ttl=30),
            db.watch("a") as changes,
        ):
            await db.put("a", "x")
            assert (await anext(changes)).events[0].text == "x"

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(scenario())


def test_client_lock_and_etcdctl_lock_exclude_each_other(db, server, tmp_path):
    """Each holder writes one line on entry and one on exit; no other holder may write in between."""
    log = tmp_path / "log"
    path = shlex.quote(str(log))

    def lock_with_client():
        for _ in range(8):
            with db.lock("together", ttl=30), log.open("a") as file:
                file.write("ours\n")
                file.flush()
                file.write("ours\n")

    def lock_with_etcdctl():
        for _ in range(4):
            run(server, "lock", "together", "--", "sh", "-c", f"echo theirs >> {path}; echo theirs >> {path}")

    workers = [
        threading.Thread(target=work)
        for work in (lock_with_client, lock_with_client, lock_with_etcdctl, lock_with_etcdctl)
    ]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join(90)
        assert not worker.is_alive()
    lines = log.read_text().split()
    assert len(lines) == 2 * (2 * 8 + 2 * 4)
    assert lines[::2] == lines[1::2]
