"""A watch without events requests progress, so that it can resume after a compaction."""

import asyncio

import pytest

from kvorum import AsyncClient, Client, Timeout
from kvorum.pb import rpc_pb2 as rpc
from loadtest.harness.launcher import wait_until
from tests.servers import start_gateway
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.mark.parametrize("max_dedicated_connections", [16, 0])
@pytest.mark.usefixtures("always_busy")
def test_idle_watch_resumes_after_compaction_thanks_to_progress_requests(
    db, server, monkeypatch, max_dedicated_connections
):
    monkeypatch.setattr("kvorum.client.watch.IDLE_PROBE_S", 0.05)
    monkeypatch.setattr("kvorum.client.blocking.watch_connection.MAX_CONNECTIONS", max_dedicated_connections)
    with (
        start_gateway([server.address]) as balancer,
        Client(balancer.address, timeout=DEADLINE_S) as client,
        client.watch_replies(rpc.WatchCreateRequest(key=b"quiet"), progress=True) as watch,
    ):
        revision = max(db.put("other", "").revision for _ in range(3))

        def caught_up():
            with pytest.raises(Timeout):  # the caller does not see the responses to the watch's own requests
                watch.next(0.01)
            return watch.revision >= revision

        wait_until(caught_up, "progress")
        db.compact(revision)
        balancer.kill()
        balancer.start()
        db.put("quiet", "v")
        assert watch.next(30).events[0].kv.value == b"v"


def test_progress_response_overtaking_an_event_does_not_drop_it(db):
    """etcd before 3.5.8 may respond in this order."""
    with db.watch_replies(rpc.WatchCreateRequest(key=b"k")) as watch:
        revision = db.put("k", "v").revision
        early = rpc.WatchResponse(header=rpc.ResponseHeader(revision=revision), watch_id=-1).SerializeToString()
        watch._inner._call.pending.extendleft([early, early])
        assert watch.next(10).events[0].kv.mod_revision == revision


def test_idle_async_watch_requests_progress_during_one_long_wait(server, monkeypatch):
    monkeypatch.setattr("kvorum.client.watch.IDLE_PROBE_S", 0.05)

    async def main():
        async with (
            AsyncClient(server.address, timeout=DEADLINE_S) as db,
            db.watch("quiet") as watch,
            asyncio.timeout(DEADLINE_S),
        ):
            waiting = asyncio.ensure_future(anext(watch))
            revision = (await db.put("other", "")).revision
            while watch.revision < revision:
                await asyncio.sleep(0.01)
            assert (await db.put("quiet", "v")).revision == (await waiting).revision

    asyncio.run(main())
