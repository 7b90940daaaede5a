"""Every read of a live prefix or a service's registry shows one revision."""

import asyncio
import sys
import threading

import pytest

from kvorum import AsyncClient, Put
from kvorum.client.recipes.contents import Contents
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

KEYS = 20_000


class Interrupted(dict):
    """Calls `on_step` before each change and during a copy, as if another thread ran there."""

    def on_step(self):
        """Nothing happens until a test replaces this."""

    def __setitem__(self, key, value):
        self.on_step()
        super().__setitem__(key, value)

    def pop(self, *arguments):
        self.on_step()
        return super().pop(*arguments)

    def copy(self):
        self.on_step()
        return dict(self)


def test_reads_during_an_update_show_all_of_it():
    items, seen = Interrupted({b"a": 1, b"b": 1}), []
    contents = Contents(items, 1)

    def read():
        del items.on_step
        snapshot = contents.snapshot()
        seen.append((dict(snapshot), snapshot.revision, len(contents), contents.get(b"b"), contents.get(b"c")))
        items.on_step = read

    items.on_step = read
    contents.update({b"a": None, b"b": None, b"c": 2, b"missing": None}, 2)
    assert seen == [({b"c": 2}, 2, 1, None, 2)] * 4


def test_snapshot_that_updates_overtake_has_the_last_revision():
    items = Interrupted({b"a": 1})
    contents = Contents(items, 1)

    def write():
        del items.on_step
        contents.update({b"a": None, b"b": 2}, 2)
        contents.update({b"a": 3}, 3)

    items.on_step = write
    snapshot = contents.snapshot()
    contents.update({b"a": None}, 4)
    assert (dict(snapshot), snapshot.revision) == ({b"a": 3, b"b": 2}, 3)


@pytest.mark.slow
def test_thread_sees_all_keys_of_an_atomic_delete_or_none(db):
    for start in range(0, KEYS, 100):
        db.txn(then=[Put(f"many/{number}", "v") for number in range(start, start + 100)])
    counts, interval_s = set(), sys.getswitchinterval()
    with db.live("many/") as live:
        deleting = threading.Thread(target=db.delete, kwargs={"prefix": "many/"})
        sys.setswitchinterval(1e-4)
        try:
            deleting.start()
            while 0 not in counts:
                counts |= {len(live), len(live.values()), len(live.items()), len(live.keys()), len(list(live))}
        finally:
            sys.setswitchinterval(interval_s)
            deleting.join()
    assert counts <= {KEYS, 0}


def test_snapshot_keeps_its_contents_and_revision(db):
    first = db.put("cfg/a", "1").revision
    with db.live("cfg/") as live:
        before = live.snapshot()
        second = db.put("cfg/a", "2").revision
        live.changed(before.revision, timeout=DEADLINE_S)
        after = live.snapshot()
    assert [(one["cfg/a"].text, one.revision) for one in (before, after)] == [("1", first), ("2", second)]
    assert ("cfg/a" in before, b"cfg/b" in before, list(before)) == (True, False, [b"cfg/a"])


def test_asyncio_snapshot_and_instances_have_their_revision(server):
    async def scenario():
        async with AsyncClient(server.address) as db, db.live("registry/") as live:
            service = db.service("registry")
            updates = service.watch()
            empty = await anext(updates)
            await service.add("one", "10.0.0.1:80")
            revision = await live.changed(empty.revision, timeout=DEADLINE_S)
            found = live.snapshot(), await anext(updates), await service.instances()
            await updates.aclose()
            assert [(len(one), one.revision) for one in found] == [(1, revision)] * 3

    asyncio.run(scenario())
