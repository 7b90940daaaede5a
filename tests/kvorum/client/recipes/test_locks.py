"""Locks and elections: mutual exclusion, ordering, timeouts and the loss of a lock."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from kvorum import AsyncClient, Client, Closed, LockError, LockLost, LockTimeout, NotLeader, Put
from tests.clients.etcdctl import RunningCommand
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


def test_lock_is_mutually_exclusive_with_increasing_fencing_tokens(db):
    inside = []
    fences = []

    def work(number):
        for _ in range(5):
            with db.lock("n", ttl=600) as lock:
                inside.append(number)
                assert lock.locked
                assert len(inside) == 1
                fences.append(lock.fence)
                inside.clear()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert len(fences) == 20
    assert fences == sorted(set(fences))
    assert db.count(prefix="n/") == 0


def test_lock_and_election_interoperate_with_etcdctl(db, server):
    with db.lock("n", ttl=600) as lock:
        assert lock.key == b"n/%x" % lock.lease_id
        found = db.get(lock.key)
        assert (found.value, found.lease, found.create_revision) == (b"", lock.lease_id, lock.fence)
        with RunningCommand(server, "lock", "n") as etcdctl:
            wait_for(lambda: db.count(prefix="n/") == 2)
            assert not etcdctl.out
            lock.release()
            assert etcdctl.wait_lines(1).startswith("n/")
            with pytest.raises(LockTimeout):
                lock.acquire(wait=0)
            etcdctl.interrupt()
        lock.acquire()
    with db.campaign("e", "host-1", ttl=600), RunningCommand(server, "elect", "-l", "e") as observer:
        assert observer.wait_lines(2).endswith("\nhost-1\n")


def test_lock_timeout_skips_the_body_and_removes_the_waiter_key(db):
    with db.lock("n", ttl=600):
        for wait in (0, 0.2):
            with pytest.raises(LockTimeout), db.lock("n", ttl=600, wait=wait):
                raise AssertionError
        wait_for(lambda: db.count(prefix="n/") == 1)
    with db.lock("n", wait=0):
        pass


def test_revoking_the_lease_raises_lock_lost(db):
    lock = db.lock("n", ttl=6)
    with pytest.raises(LockLost), lock:
        db.revoke_lease(lock.lease_id)
        assert lock.lost.wait(DEADLINE_S)
        assert not lock.locked
        with pytest.raises(LockLost):
            lock.check()
    with pytest.raises(LockError):
        lock.release()


def test_txn_guarded_by_lock_fails_after_release(db):
    with db.lock("n", ttl=600) as lock:
        held = lock.held
        assert db.txn([held], [Put("a", "x")])
    assert not db.txn([held], [Put("a", "y")])


def test_async_lock_loss_cancels_the_body_and_cancelled_waiter_is_removed(server):
    async def scenario():
        async with AsyncClient(server.address, timeout=DEADLINE_S) as db:
            lock = db.lock("async", ttl=3)
            reached = []
            with pytest.raises(LockLost):
                async with lock:
                    await db.revoke_lease(lock.lease_id)
                    await asyncio.sleep(25)
                    reached.append(1)
            assert not reached
            async with lock:
                waiting = asyncio.create_task(db.lock("async", ttl=600).acquire())
                while await db.count(prefix="async/") < 2:
                    await asyncio.sleep(0.01)
                waiting.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await waiting
                while await db.count(prefix="async/") > 1:
                    await asyncio.sleep(0.01)

    asyncio.run(scenario())


def test_read_locks_are_shared_and_write_locks_are_exclusive(db):
    with db.read_lock("n", ttl=600), db.read_lock("n", ttl=600):
        with pytest.raises(LockTimeout):
            db.write_lock("n", ttl=600).acquire(wait=0.1)
        wait_for(lambda: db.count(prefix="n/") == 2)
    with db.write_lock("n", ttl=600):
        with pytest.raises(LockTimeout):
            db.read_lock("n", ttl=600).acquire(wait=0.1)
        with pytest.raises(LockTimeout):
            db.write_lock("n", ttl=600).acquire(wait=0.1)
    with db.read_lock("n", ttl=600, wait=DEADLINE_S):
        pass


def test_election_observer_sees_each_leader_and_announced_value(db, server):
    seen = []
    assert db.leader("e") is None
    with Client(server.address, timeout=DEADLINE_S) as other:

        def observe():
            with suppress(Closed):
                seen.extend(one.text for one in other.leaders("e"))

        observer = threading.Thread(target=observe)
        observer.start()
        with db.campaign("e", "one", ttl=600) as term:
            wait_for(lambda: seen == ["one"])
            term.announce("one, busy")
            wait_for(lambda: seen == ["one", "one, busy"])
            assert db.leader("e").text == "one, busy"
            successor = db.campaign("e", "two", ttl=600)
            waiting = threading.Thread(target=successor.acquire)
            waiting.start()
            wait_for(lambda: db.count(prefix="e/") == 2)
        waiting.join(DEADLINE_S)
        wait_for(lambda: seen[-1] == "two")
        db.revoke_lease(successor.lease_id)
        with pytest.raises(NotLeader):
            successor.announce("late")
    observer.join(DEADLINE_S)
    assert not observer.is_alive()
