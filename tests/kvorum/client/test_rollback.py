"""Everything that remembers a revision notices a server that returns at a lower one."""

import asyncio

import pytest

from kvorum import AsyncClient, Client, Compacted, LockLost, Timeout
from loadtest.harness.launcher import Kind
from tests.servers import start, start_proxy
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


def roll_back(server):
    server.kill()
    server.wipe()
    server.start()


def advance(db):
    for _ in range(20):
        db.put("other", "")


@pytest.mark.parametrize("kind", list(Kind))
def test_recipes_reload_and_watches_raise_after_server_revision_rollback(kind):
    async def main(server):
        async with AsyncClient(server.address, timeout=DEADLINE_S) as db, asyncio.timeout(DEADLINE_S):
            await db.put("cfg/old", "1")
            await db.put("election/1", "old")
            await db.service("web").add("old", "a:1")
            await db.barrier("gate").hold()
            ordered, mirror = db.ordered(), db.mirror("cfg/")
            leaders, instances = db.leaders("election"), db.service("web").watch()
            taking = asyncio.create_task(db.queue("jobs").take())
            passing = asyncio.create_task(db.barrier("gate").wait())
            entering = asyncio.create_task(db.double_barrier("pair", 2).enter())
            while not await db.count(prefix="pair/"):
                pass
            assert (await anext(leaders)).text == "old"
            assert list(await anext(instances)) == [b"old"]
            assert await ordered.get("cfg/old")
            assert [page.count async for page in mirror.base()] == [1]
            async with db.live("cfg/") as live, db.watch("k") as watch:
                before = live.revision
                waiting = asyncio.create_task(live.changed())
                await asyncio.to_thread(roll_back, server)
                assert await waiting < before
                assert not live
                await db.put("cfg/new", "1")
                await live.changed(after=1)
                assert list(live) == [b"cfg/new"]
                for stale in (anext(watch), anext(mirror.changes()), ordered.get("cfg/new")):
                    with pytest.raises(Compacted, match="rolled back"):
                        await stale
            assert await ordered.get("cfg/new")
            await db.put("election/2", "new")
            await db.queue("jobs").put("job")
            assert (await anext(leaders)).text == "new"
            assert await anext(instances) == {}
            assert await taking == b"job"
            await passing
            with pytest.raises(LockLost):
                await entering

    with start(kind, {"election-timeout": "100", "heartbeat-interval": "10"}) as server:
        with Client(server.address, timeout=DEADLINE_S) as db:
            advance(db)
        asyncio.run(main(server))


@pytest.mark.usefixtures("always_busy")
def test_watch_detects_revision_rollback_behind_proxy_that_keeps_stream_open(monkeypatch):
    monkeypatch.setattr("kvorum.client.watch.IDLE_PROBE_S", 0.2)
    monkeypatch.setattr("kvorum.client.blocking.watch_connection.TICK_S", 0.05)
    with (
        start(Kind.KVORUM) as server,
        start_proxy([server.address]) as proxy,
        Client(proxy.address, timeout=DEADLINE_S) as db,
    ):
        advance(db)
        with db.watch("k") as watch, db.watch("k"):  # the second keeps the proxy's upstream watch alive
            roll_back(server)
            with pytest.raises(Compacted, match="rolled back"):
                watch.next(30)
            with db.watch("k") as again:
                assert db.put("k", "new").revision == again.next(30).revision


@pytest.mark.usefixtures("always_busy")
def test_watch_from_future_revision_is_not_mistaken_for_a_rollback(db, monkeypatch):
    monkeypatch.setattr("kvorum.client.watch.IDLE_PROBE_S", 0.05)
    monkeypatch.setattr("kvorum.client.blocking.watch_connection.TICK_S", 0.01)
    with db.watch("k", after=db.put("other", "").revision + 20) as watch:
        with pytest.raises(Timeout):
            watch.next(0.3)
        advance(db)
        assert db.put("k", "v").revision == watch.next(30).revision
