"""An item wakes one consumer of a queue, and none is stuck when a consumer leaves."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from kvorum import AsyncClient, Timeout
from kvorum.client.recipes.queues import AsyncQueue
from tests.servers import start_in_process
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

LINE = "__jobs/waiters/"


@pytest.fixture
def member(monkeypatch):
    monkeypatch.setattr("kvorum.client.recipes.waiting_line.PLACE_TTL_S", 600)
    with start_in_process() as member:
        yield member


def run(member, scenario, **options):
    async def main():
        async with asyncio.timeout(DEADLINE_S), AsyncClient(member.address, timeout=DEADLINE_S, **options) as db:
            await scenario(db)

    asyncio.run(main())


async def line_up(db, take):
    count = await db.count(prefix=LINE)
    task = asyncio.create_task(take)
    while await db.count(prefix=LINE) == count:
        await asyncio.sleep(0.001)
    return task


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["queue", "priority_queue"])
def test_attempts_per_item_do_not_grow_with_the_consumers(member, monkeypatch, kind):
    attempts = []
    take_head = AsyncQueue._take_head

    def count_attempt(*arguments):
        attempts.append(None)
        return take_head(*arguments)

    async def scenario(db):
        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(AsyncClient(member.address, timeout=DEADLINE_S)) for _ in range(30)
            ]
            takes = [await line_up(db, getattr(client, kind)("jobs").take()) for client in clients]
            assert not await db.count(prefix="jobs")  # The Go client takes every key with this prefix for an item.
            monkeypatch.setattr(AsyncQueue, "_take_head", count_attempt)
            for number in range(10):
                await getattr(db, kind)("jobs").put(str(number))
                assert await takes[number] == b"%d" % number
            assert len(attempts) <= 2 * 10 + 1
            for take in takes:
                take.cancel()
            await asyncio.wait(takes)

    run(member, scenario)


@pytest.mark.parametrize("end", ["cancelled", "expired", "beaten"])
def test_next_item_arrives_whatever_happens_to_the_first_in_line(member, end):
    async def scenario(db):
        queue = db.queue("jobs")
        if end == "expired":
            crashed = await db.lease(3600).open()
            await db.put(f"{LINE}crashed", "", lease=crashed.id)
        else:
            first = await line_up(db, queue.take())
        second = await line_up(db, queue.take())
        if end == "cancelled":
            first.cancel()
            await asyncio.wait([first])
        elif end == "beaten":  # by a consumer outside the line, such as the Go client's
            await queue.put("contested")
            if await queue.take_now():
                await queue.put("contested")
            assert await first == b"contested"
        await queue.put("item")
        if end == "expired":
            await crashed.close()
        assert await second == b"item"

    run(member, scenario)


def test_consumer_that_loses_its_place_still_gets_an_item(member):
    async def scenario(db):
        await db.put(f"{LINE}stuck", "")
        take = await line_up(db, db.queue("jobs").take())
        await db.delete(prefix=LINE)
        await db.queue("jobs").put("item")
        assert await take == b"item"

    run(member, scenario)


def test_polling_an_empty_queue_writes_nothing(member):
    async def scenario(db):
        before = (await db.put("other", "")).revision
        with pytest.raises(Timeout):
            await db.queue("jobs").take(timeout=0.05)
        assert (await db.put("other", "")).revision == before + 1

    run(member, scenario)


def test_consumer_without_permission_for_the_line_takes_items(member):
    async def scenario(db):
        queue = db.queue("jobs")
        take = asyncio.create_task(queue.take())
        while not queue._line.is_denied:
            await asyncio.sleep(0.001)
        await queue.put("item")
        assert await take == b"item"

    with member.client() as root:
        for name in ("root", "app"):
            root.add_user(name, "secret")
            root.add_role(name)
            root.grant_role(name, name)
        root.allow("app", "readwrite", prefix="jobs/")
        root.enable_auth()
    run(member, scenario, user="app", password="secret")
