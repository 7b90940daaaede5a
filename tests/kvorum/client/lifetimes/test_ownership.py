"""Who holds a lock, a lease, a registration or a queue item when objects are shared and keys are deleted."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple

import pytest

from kvorum import (
    AsyncClient,
    InvalidRequest,
    LockError,
    LockLost,
    LockTimeout,
    Put,
    Refused,
    Timeout,
)
from kvorum.client import api
from kvorum.client.watch import AsyncWatchReplies
from kvorum.pb import rpc_pb2 as rpc
from tests.kvorum.client.lifetimes.scenarios import TTL, etcd3_on
from tests.waiting import DEADLINE_S, poll_until, wait_for

pytestmark = pytest.mark.live


@pytest.fixture
def other_thread():
    pool = ThreadPoolExecutor(1)
    yield lambda function: pool.submit(function).result(DEADLINE_S)
    pool.shutdown(wait=False)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "write_lock", "campaign"])
def test_threads_that_share_a_lock_take_turns_and_the_holder_cannot_reenter(db, kind):
    lock, fences = getattr(db, kind)("n", ttl=TTL, wait=DEADLINE_S), []

    def work(_):
        with lock:
            fences.append(lock.fence)
            with pytest.raises(LockError, match="already held"):
                lock.acquire()
            assert db.txn([lock.held])
            assert fences[-1] == lock.fence

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(12)))
    assert fences == sorted(set(fences))
    assert db.count(prefix="n/") == 0


@pytest.mark.slow
def test_tasks_that_share_a_lock_take_turns(db, server):
    async def work(client, lock):
        async with lock:
            await client.put("count", (await client.get("count")).value + b"x")

    async def main():
        async with AsyncClient(server.address, timeout=DEADLINE_S) as client:
            lock = client.lock("n", ttl=TTL, wait=DEADLINE_S)
            await asyncio.gather(*(work(client, lock) for _ in range(5)))

    db.put("count", "")
    asyncio.run(main())
    assert (db.get("count").text, db.count(prefix="n/")) == ("xxxxx", 0)


def test_thread_cannot_release_the_acquisition_of_a_rival_but_a_helper_can(db, other_thread):
    lock = db.lock("n", ttl=TTL)
    with pytest.raises(LockError, match="not held"), lock:
        with pytest.raises(LockError, match="another thread"):
            other_thread(lock.release)
        lock.release()
        other_thread(lock.acquire)
    other_thread(lock.release)
    lock.acquire()
    with pytest.raises(LockTimeout):
        other_thread(lambda: lock.acquire(wait=0))
    with pytest.raises(LockError):
        other_thread(lock.release)
    lock.release()
    other_thread(lock.acquire().release)
    wait_for(lambda: not db.count(prefix="n/"))


@pytest.mark.parametrize("kind", ["lock", "read_lock", "write_lock", "campaign"])
def test_holder_whose_key_is_deleted_has_lost_and_leaves_its_successor_alone(db, other_thread, kind):
    lock = getattr(db, kind)("n", ttl=TTL)
    lost = lock.lost
    with pytest.raises(LockLost), lock:
        lease = lock.lease_id
        db.delete(lock.key)
        assert lost.wait(DEADLINE_S)
        other_thread(lock.acquire)
        with pytest.raises(LockLost):
            lock.check()
    wait_for(lambda: lease not in db.leases())
    assert other_thread(lambda: db.txn([lock.held]) and not lock.lost.is_set())


def test_etcd3_block_that_released_early_leaves_its_successor_alone(db, other_thread):
    with etcd3_on(db).lock("n", ttl=TTL) as lock:
        assert lock.release() and other_thread(lock.acquire)
    assert other_thread(lock.release)


def test_etcd3_lock_of_a_thread_that_lost_it_leaves_its_successor_alone(db, other_thread):
    lock = etcd3_on(db).lock("n", ttl=TTL)
    with lock:
        lock.lease.revoke()
        assert other_thread(lock.acquire)
        assert not lock.is_acquired()
    assert other_thread(lock.release)


def test_threads_that_share_a_double_barrier_leave_no_key(db):
    barrier = db.double_barrier("b", 3, ttl=TTL)
    pool = ThreadPoolExecutor(3)
    list(pool.map(lambda _: (barrier.enter(), barrier.leave()), range(3), timeout=DEADLINE_S))
    pool.shutdown()
    assert db.count(prefix="b/waiters") == 0


def test_second_block_neither_revokes_a_shared_lease_nor_stops_a_shared_mapping(db):
    with db.lease(TTL) as lease, db.live("k") as live:
        with pytest.raises(Refused, match="already in use"), live, lease:
            raise AssertionError
        live.changed(db.put("k", "", lease=lease).revision - 1)


def test_all_objects_that_adopt_one_lease_learn_of_its_loss(db):
    first = db.lease(TTL).open()
    second = db.lease(id=first.id).open()
    db.close()
    assert first.lost.is_set()
    assert second.lost.is_set()


def test_unopened_lease_or_mapping_raises_an_error_that_shows_the_right_form(db):
    for write in (
        lambda lease: db.put("k", "", lease=lease),
        lambda lease: db.txn(then=[Put("k", "", lease)]),
        lambda lease: db.service("k").add("one", "a:80", lease=lease),
        lambda lease: etcd3_on(db).put("k", "", lease=lease),
        db.atomic(lambda attempt, lease: attempt.put("k", "", lease=lease)),
    ):
        with pytest.raises(InvalidRequest, match=r"with db.lease\(10\) as lease"):
            write(db.lease(10))
    assert db.count(prefix="k") == 0
    with pytest.raises(Refused, match=r"with db\.live"):
        db.live("k").get("k")


def test_lock_info_lists_holders_and_waiters_with_their_labels(db):
    assert db.lock_info("n").holder is None
    with db.lock("n", ttl=TTL, label="deploy") as lock:
        db.put("n/1a2b", "")  # a waiter of the Go client
        info = db.lock_info("n")
        assert astuple(info.holder) == ("deploy", b"n/%x" % lock.lease_id, lock.lease_id, lock.fence)
        assert [waiter.label for waiter in info.waiters] == [""]
    with db.read_lock("rw", ttl=TTL, label="a"), db.read_lock("rw", ttl=TTL, label="b"):
        db.put("rw/write/1", "c")
        db.put("rw/read/1", "d")
        info = db.lock_info("rw")
        assert [[one.label for one in group] for group in (info.holders, info.waiters)] == [["a", "b"], ["c", "d"]]


def test_registration_returns_after_a_lost_lease_a_deleted_key_or_a_successor(db):
    web = db.service("web")
    with web.register("one", "a:80", metadata=[1], ttl=TTL) as registration:
        for remove in (lambda: db.revoke_lease(db.get("web/one").lease), lambda: web.remove("one")):
            remove()
            wait_for(lambda: "one" in web.instances() and registration.registered)
        with web.register("one", "b:80", ttl=TTL):
            wait_for(lambda: not registration.registered)
            assert web.instances()["one"].address == "b:80"
        wait_for(lambda: registration.registered)
        assert db.get("web/one").json() == {"Op": 0, "Addr": "a:80", "Metadata": [1]}
    assert not web.instances()


def test_take_times_out_on_an_empty_queue(db):
    queue = db.queue("q")
    with pytest.raises(Timeout) as caught:
        queue.take(timeout=0.01)
    assert not caught.value.maybe_applied
    queue.put("a")
    assert queue.take(timeout=DEADLINE_S) == b"a"


def test_item_of_a_cancelled_take_returns_to_the_queue_beside_one_that_reuses_its_key(db, server, monkeypatch):
    monkeypatch.setattr("kvorum.client.recipes.claims.KEEP_S", 0)
    queue = db.priority_queue("q")
    queue.put("a", 7)

    async def main():
        async with AsyncClient(server.address, timeout=DEADLINE_S) as client:
            call = client._core.call

            async def cancelling(method, request, **options):
                reply = await call(method, request, **options)
                if method is api.TXN and taking.cancel():
                    queue.put("b", 7)
                return reply

            client._core.call = cancelling
            taking = asyncio.create_task(client.priority_queue("q").take())
            await poll_until(lambda: db.count(prefix="q/00007/") == 2)

    asyncio.run(main())
    assert [queue.take_now() for _ in range(3)] == [b"b", b"a", None]


def run_with_client(server, main):
    async def run():
        async with asyncio.timeout(DEADLINE_S), AsyncClient(server.address, timeout=DEADLINE_S) as client:
            await main(client)

    asyncio.run(run())


def test_holder_cannot_reenter_through_wait_for(db, server):
    async def main(client):
        lock = await asyncio.wait_for(client.lock("n", ttl=TTL, wait=0).acquire(), DEADLINE_S)
        with pytest.raises(LockError, match="already held"):
            await asyncio.wait_for(lock.acquire(), DEADLINE_S)
        with pytest.raises(LockError, match="already held"):
            await lock.acquire()
        await lock.release()

    run_with_client(server, main)


def test_calls_that_asyncio_wraps_in_a_task_act_on_their_callers_acquisition(db, server):
    async def give_up(term):
        with pytest.raises(LockTimeout):
            await asyncio.wait_for(term.acquire(wait=0), DEADLINE_S)
        with pytest.raises(LockError, match="not held"):
            await asyncio.shield(term.release())

    async def succeed(term):
        await asyncio.wait_for(term.acquire(), DEADLINE_S)
        term.check()
        await asyncio.wait_for(term.announce("next"), DEADLINE_S)
        await asyncio.shield(term.release())

    async def main(client):
        term = await client.campaign("n", ttl=TTL).acquire()
        await asyncio.create_task(give_up(term))
        db.delete(term.key)
        await term.lost.wait()
        await asyncio.create_task(succeed(term))
        with pytest.raises(LockLost):
            await term.release()

    run_with_client(server, main)


def test_listener_added_before_the_acquisition_learns_of_its_loss(db, server):
    async def main(client):
        lock, called = client.lock("n", ttl=TTL), asyncio.Event()
        lock.when_lost(called.set)
        await lock.acquire()
        assert not called.is_set()
        db.delete(lock.key)
        await called.wait()

    run_with_client(server, main)


@pytest.mark.usefixtures("patient_cleanup")
@pytest.mark.parametrize("kind", ["queue", "priority_queue"])
def test_items_of_concurrent_cancelled_takes_keep_their_order(db, server, kind):
    async def main(client):
        queue, call, responding, takers = getattr(client, kind)("q"), client._core.call, asyncio.Event(), []
        for item in "abcd":
            await queue.put(item)

        async def delaying(method, request, **options):
            reply = await call(method, request, **options)
            if method is api.TXN:
                await responding.wait()
            return reply

        client._core.call = delaying
        for _ in range(3):
            takers.append(asyncio.create_task(queue.take()))
            await poll_until(lambda: db.count(prefix="q/") == 4 - len(takers))
        for index in (1, 0, 2):
            takers[index].cancel()
        await asyncio.wait(takers)
        responding.set()
        assert [await queue.take_now() for _ in range(5)] == [b"a", b"b", b"c", b"d", None]

    run_with_client(server, main)


@pytest.mark.usefixtures("patient_cleanup")
@pytest.mark.parametrize("fault", ["compacted", "rejected"])
def test_holder_learns_of_a_deletion_although_its_watch_cannot_resume(db, server, monkeypatch, caplog, fault):
    monkeypatch.setattr("kvorum.client.watch.MAX_BUSY_RETRIES", 10**6)
    parse, messages = AsyncWatchReplies._parse, []

    def parsing(watch, call, message):
        """The watch is established, and then disconnected in place of its first event."""
        messages.append(message)
        if len(messages) == 2 or (len(messages) > 2 and fault == "rejected"):
            code = "Unavailable" if len(messages) == 2 else "ResourceExhausted"
            message = rpc.WatchResponse(canceled=True, cancel_reason=f"code = {code} desc = no").SerializeToString()
        return parse(watch, call, message)

    async def main(client):
        lock = await client.lock("n", ttl=TTL).acquire()
        await poll_until(lambda: messages)
        db.delete(lock.key)
        db.compact(db.put("other", "").revision)
        await lock.lost.wait()

    monkeypatch.setattr(AsyncWatchReplies, "_parse", parsing)
    run_with_client(server, main)
    assert "cannot be watched" not in caplog.text
