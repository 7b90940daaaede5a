"""Transactions by function, barriers, queues, live prefixes, namespaces, services and mirrors."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import AsyncClient, Client, Closed, Compacted, Conflict, Put, Refused
from kvorum.client.recipes.naming import Address
from tests.kvorum.client.recipes.test_locks import until


@pytest.mark.parametrize("level", ["snapshot", "serializable", "repeatable"])
def test_functions_run_again_until_nothing_was_in_the_way(db, level):
    db.put("a", "100")
    db.put("b", "0")

    def move(t, amount):
        t["a"], t["b"] = str(int(t["a"]) - amount), str(int(t["b"]) + amount)

    moving = db.atomic(move, level=level)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(moving, [1] * 20))
    assert (db.get("a").text, db.get("b").text) == ("80", "20")


def test_what_a_transaction_sees(db):
    db.put("a", "x")

    @db.atomic
    def change(t, key):
        assert t.get("none") is None
        with pytest.raises(KeyError):
            t["none"]
        t[key] = "y"
        t["new"] = "z"
        assert (t[key], t.item(key).text) == ("y", "x")
        del t["new"]
        assert t.text("new") is None
        return t.get(key)

    assert change("a") == b"y"
    assert db.get("a").text == "y"


def test_a_blind_write_does_not_go_over_a_newer_one(db):
    runs = []

    @db.atomic
    def blind(t):
        t.get("other")
        if not runs:
            db.put("a", "theirs")
        runs.append(1)
        t["a"] = "mine"

    blind()
    assert len(runs) == 2


def test_barriers(db):
    barrier = db.barrier("gate")
    barrier.wait()
    barrier.hold()
    with pytest.raises(Conflict):
        barrier.hold()
    passing = threading.Thread(target=barrier.wait)
    passing.start()
    passing.join(0.2)
    assert passing.is_alive()
    barrier.release()
    passing.join(15)
    assert not passing.is_alive()


def test_all_enter_and_leave_together(db):
    there = []

    def work(number):
        barrier = db.double_barrier("all", 3, ttl=30)
        barrier.enter()
        there.append(number)
        until(lambda: len(there) == 3)
        barrier.leave()
        assert len(there) == 3

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(work, range(3)))
    assert db.count(prefix="all") == 0
    with pytest.raises(Refused):
        db.double_barrier("all", 3).leave()


def test_queues(db):
    queue = db.queue("jobs")
    assert queue.take_now() is None
    for number in range(20):
        queue.put(str(number))
    assert queue.take() == b"0"
    with ThreadPoolExecutor(4) as pool:
        rest = list(pool.map(lambda _: int(queue.take()), range(19)))
    assert sorted(rest) == list(range(1, 20))
    taken = []
    taker = threading.Thread(target=lambda: taken.append(queue.take()))
    taker.start()
    queue.put("late")
    taker.join(15)
    assert taken == [b"late"]


def test_priorities(db):
    queue = db.priority_queue("jobs")
    for priority, item in ((7, "c"), (0, "a"), (7, "d"), (3, "b")):
        queue.put(item, priority)
    assert db.get("jobs/00007/0000000000000001").text == "d"
    assert [queue.take_now() for _ in range(5)] == [b"a", b"b", b"c", b"d", None]
    with pytest.raises(ValueError, match="65535"):
        queue.put("x", 65536)


def test_a_prefix_as_a_dictionary(db):
    db.put("cfg/a", "1")
    with db.live("cfg/") as cfg:
        assert cfg["cfg/a"].text == "1"
        assert ("cfg/a" in cfg, b"cfg/b" in cfg, len(cfg), list(cfg)) == (True, False, 1, [b"cfg/a"])
        seen = cfg.revision
        db.put("cfg/b", "2")
        assert cfg.changed(seen) > seen
        assert cfg["cfg/b"].text == "2"
        gone = db.delete("cfg/a").revision
        until(lambda: cfg.revision >= gone)
        assert dict(cfg) == {b"cfg/b": db.get("cfg/b")}


def test_closing_a_live_prefix_ends_the_wait_for_a_change(server):
    async def scenario():
        async with AsyncClient(server.address) as db:
            cfg = await db.live("cfg/").open()
            waiting = asyncio.create_task(cfg.changed())
            await asyncio.sleep(0)
            await cfg.close()
            with pytest.raises(Closed):
                await asyncio.wait_for(waiting, 15)
            await cfg.open()
            seen = cfg.revision
            await db.put("cfg/a", "1")
            assert await cfg.changed(seen) > seen
            await cfg.close()

    asyncio.run(scenario())


def test_namespaces(db):
    db.put("zz", "outside")
    part = db.namespace("app/")
    with part.watch(prefix="") as changes:
        part.put("a", "1")
        part.txn(then=[Put("b", "2")])
        assert [next(changes).events[0].name for _ in range(2)] == ["a", "b"]
    assert [item.name for item in part.range(prefix="")] == ["a", "b"]
    assert [item.name for item in part.range(start="b")] == ["b"]
    assert [item.name for item in part.scan(end="b")] == ["a"]
    assert db.get("app/a").text == "1"
    with part.lock("n", ttl=30) as lock:
        assert db.get(b"app/" + lock.key) is not None
    assert part.delete(prefix="", previous=True).previous[0].name == "a"
    assert db.get("zz") is not None
    part.close()
    assert db.get("zz") is not None


def test_services(db):
    service = db.service("web")
    told = service.watch()
    assert next(told) == {}
    service.add("one", "10.0.0.1:80", metadata={"zone": "a"})
    assert next(told) == {b"one": Address("10.0.0.1:80", {"zone": "a"})}
    assert db.get("web/one").json() == {"Op": 0, "Addr": "10.0.0.1:80", "Metadata": {"zone": "a"}}
    db.put("web/odd", "no json")
    assert list(service.instances()) == [b"one"]
    assert list(next(told)) == [b"one"]
    service.remove("one")
    assert next(told) == {}
    told.close()


def test_mirrors(db, monkeypatch):
    monkeypatch.setattr("kvorum.client.calls.kv.SCAN_PAGE_KEYS", 2)
    for number in range(5):
        db.put(f"m{number}", "x")
    mirror = db.mirror("m")
    copy = {item.key: item.value for page in mirror.base() for item in page}
    assert len(copy) == 5
    db.delete("m0")
    last = db.put("m1", "y").revision
    changes = mirror.changes()
    assert next(changes).events[0].kind == "delete"
    assert next(changes).revision == last
    changes.close()
    db.compact(last)
    with pytest.raises(Compacted):
        next(db.mirror("m", revision=1).changes())


def test_reads_never_go_back(db):
    ordered = db.ordered()
    at = ordered.put("a", "x").revision
    assert ordered.get("a", serializable=True).mod_revision == at


def test_leased_keys_are_read_from_memory_until_others_write(db, server):
    db.put("a", "1")
    with Client(server.address, timeout=15) as other_db, db.leasing("l/") as one, other_db.leasing("l/") as other:
        until(lambda: one.get("a").text == "1" and db.get("l/a") is not None)
        db.put("a", "past it")  # who does not keep to the protocol is not seen
        assert one.get("a").text == "1"
        other.put("a", "2")
        assert one.get("a").text == "2"
        one.put("a", "3")
        assert other.get("a").text == "3"
        with pytest.raises(TypeError):
            one.leasing("m/")
    until(lambda: db.count(prefix="l/") == 0)


def test_lease_none_and_instances_by_text(db):
    service = db.service("web")
    service.add("a", "host:80", lease=None)
    db.put("b", "", lease=None)
    assert db.get("web/a").lease == db.get("b").lease == 0
    for instances in (service.instances(), next(service.watch())):
        assert "a" in instances and b"a" in instances and "b" not in instances and 1 not in instances
        assert instances == {b"a": instances["a"]} == {b"a": instances.get("a")}


def test_a_live_prefix_can_be_iterated_while_keys_are_deleted(db):
    db.put("a", "1")
    revision = db.put("b", "2").revision
    with db.live() as live:
        items, values = iter(live.items()), iter(live.values())
        assert next(items)[1] == next(values)
        db.delete("b")
        live.changed(after=revision)
        assert next(items)[1].text == next(values).text == "2"
