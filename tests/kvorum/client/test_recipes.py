"""Client recipes: atomic functions (STM), barriers, queues, live prefixes, namespaces, services and mirrors."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import AsyncClient, Client, Closed, Compacted, Conflict, Put, Refused, Timeout
from kvorum.client.recipes.naming import Address
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.live


@pytest.mark.slow
@pytest.mark.parametrize("level", ["snapshot", "serializable", "repeatable"])
def test_atomic_function_retries_on_conflict_at_every_isolation_level(db, level):
    db.put("a", "100")
    db.put("b", "0")

    def move(t, amount):
        t["a"], t["b"] = str(int(t["a"]) - amount), str(int(t["b"]) + amount)

    atomic_move = db.atomic(move, level=level)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(atomic_move, [1] * 20))
    assert (db.get("a").text, db.get("b").text) == ("80", "20")


@pytest.mark.slow
def test_atomic_function_reads_its_own_writes_and_deletes(db):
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


def test_atomic_blind_write_retries_after_a_concurrent_write(db):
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


def test_barrier_blocks_waiters_until_released(db):
    barrier = db.barrier("gate")
    barrier.wait()
    barrier.hold()
    with pytest.raises(Conflict):
        barrier.hold()
    waiter = threading.Thread(target=barrier.wait)
    waiter.start()
    waiter.join(0.2)
    assert waiter.is_alive()
    barrier.release()
    waiter.join(DEADLINE_S)
    assert not waiter.is_alive()


def test_double_barrier_participants_enter_and_leave_together(db):
    entered = []

    def work(number):
        barrier = db.double_barrier("all", 3, ttl=600)
        barrier.enter()
        entered.append(number)
        wait_for(lambda: len(entered) == 3)
        barrier.leave()
        assert len(entered) == 3

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(work, range(3)))
    assert db.count(prefix="all") == 0
    with pytest.raises(Refused):
        db.double_barrier("all", 3).leave()


@pytest.mark.slow
def test_queue_delivers_each_item_once_and_take_blocks_when_empty(db):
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
    taker.join(DEADLINE_S)
    assert taken == [b"late"]


def test_priority_queue_orders_by_priority_then_insertion(db):
    queue = db.priority_queue("jobs")
    for priority, item in ((7, "c"), (0, "a"), (7, "d"), (3, "b")):
        queue.put(item, priority)
    assert db.get("jobs/00007/0000000000000001").text == "d"
    assert [queue.take_now() for _ in range(5)] == [b"a", b"b", b"c", b"d", None]
    with pytest.raises(ValueError, match="65535"):
        queue.put("x", 65536)


def test_live_prefix_is_a_mapping_that_follows_puts_and_deletes(db):
    db.put("cfg/a", "1")
    with db.live("cfg/") as cfg:
        assert cfg["cfg/a"].text == "1"
        assert ("cfg/a" in cfg, b"cfg/b" in cfg, len(cfg), list(cfg)) == (True, False, 1, [b"cfg/a"])
        seen = cfg.revision
        db.put("cfg/b", "2")
        assert cfg.changed(seen) > seen
        assert cfg["cfg/b"].text == "2"
        deleted_at = db.delete("cfg/a").revision
        wait_for(lambda: cfg.revision >= deleted_at)
        assert dict(cfg) == {b"cfg/b": db.get("cfg/b")}


def test_closing_a_live_prefix_fails_the_wait_for_a_change(server):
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


def test_namespace_client_prefixes_keys_and_hides_those_outside(db):
    db.put("zz", "outside")
    namespaced = db.namespace("app/")
    with namespaced.watch(prefix="") as changes:
        namespaced.put("a", "1")
        namespaced.txn(then=[Put("b", "2")])
        assert [next(changes).events[0].name for _ in range(2)] == ["a", "b"]
    assert [item.name for item in namespaced.range(prefix="")] == ["a", "b"]
    assert [item.name for item in namespaced.range(start="b")] == ["b"]
    assert [item.name for item in namespaced.scan(end="b")] == ["a"]
    assert db.get("app/a").text == "1"
    with namespaced.lock("n", ttl=600) as lock:
        assert db.get(b"app/" + lock.key) is not None
    assert namespaced.delete(prefix="", previous=True).previous[0].name == "a"
    assert db.get("zz") is not None
    namespaced.close()
    assert db.get("zz") is not None


def test_service_registry_uses_etcd_endpoint_format_and_streams_changes(db):
    service = db.service("web")
    updates = service.watch()
    assert next(updates) == {}
    service.add("one", "10.0.0.1:80", metadata={"zone": "a"})
    assert next(updates) == {b"one": Address("10.0.0.1:80", {"zone": "a"})}
    assert db.get("web/one").json() == {"Op": 0, "Addr": "10.0.0.1:80", "Metadata": {"zone": "a"}}
    db.put("web/odd", "no json")
    assert list(service.instances()) == [b"one"]
    assert list(next(updates)) == [b"one"]
    service.remove("one")
    assert next(updates) == {}
    updates.close()


def test_mirror_yields_snapshot_then_changes_and_raises_when_compacted(db, monkeypatch):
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


def test_ordered_client_serializable_read_sees_its_own_write(db):
    ordered = db.ordered()
    at = ordered.put("a", "x").revision
    assert ordered.get("a", serializable=True).mod_revision == at


def test_leasing_client_reads_from_cache_until_another_leasing_client_writes(db, server):
    db.put("a", "1")
    with (
        Client(server.address, timeout=DEADLINE_S) as other_db,
        db.leasing("l/") as one,
        other_db.leasing("l/") as other,
    ):
        wait_for(lambda: one.get("a").text == "1" and db.get("l/a") is not None)
        db.put("a", "past it")  # a write that bypasses the leasing protocol is not seen
        assert one.get("a").text == "1"
        other.put("a", "2")
        assert one.get("a").text == "2"
        one.put("a", "3")
        assert other.get("a").text == "3"
        with pytest.raises(TypeError):
            one.leasing("m/")
    wait_for(lambda: db.count(prefix="l/") == 0)


def test_lease_none_attaches_no_lease_and_instances_accept_str_keys(db):
    service = db.service("web")
    service.add("a", "host:80", lease=None)
    db.put("b", "", lease=None)
    assert db.get("web/a").lease == db.get("b").lease == 0
    for instances in (service.instances(), next(service.watch())):
        assert "a" in instances and b"a" in instances and "b" not in instances and 1 not in instances
        assert instances == {b"a": instances["a"]} == {b"a": instances.get("a")}


def test_live_prefix_can_be_iterated_while_keys_are_deleted(db):
    db.put("a", "1")
    revision = db.put("b", "2").revision
    with db.live() as live:
        items, values = iter(live.items()), iter(live.values())
        assert next(items)[1] == next(values)
        db.delete("b")
        live.changed(after=revision)
        assert next(items)[1].text == next(values).text == "2"


def test_live_changed_times_out_without_a_change_and_misses_no_later_one(db):
    with db.live("cfg/") as config:
        seen = config.revision
        for timeout in (0, 0.01):
            with pytest.raises(Timeout, match="did not change"):
                config.changed(timeout=timeout)
        revision = db.put("cfg/mode", "fast").revision
        assert config.changed(seen, timeout=DEADLINE_S) == config.changed(seen, timeout=0) == revision
