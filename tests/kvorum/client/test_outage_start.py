"""A program can start during an outage: `live` from its cache, and `live` and `register` by waiting."""

import asyncio
import base64
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import AsyncClient, Client, LiveSnapshot, LockLost, PermissionDenied, Timeout, Unavailable
from kvorum.client import leases
from kvorum.client.recipes import live_cache
from kvorum.client.recipes.live import AsyncLive
from kvorum.client.recipes.live_cache import LiveCache, Origin
from tests.servers import start_in_process, start_kvorum
from tests.waiting import DEADLINE_S, wait_for

ORIGIN = Origin(["prefix"], ["a:1", "b:1"])


@pytest.fixture
def cache(tmp_path):
    return tmp_path / "cache"


def save(path):
    cache = LiveCache(path, ORIGIN)
    cache.is_outdated = True
    cache.close(LiveSnapshot({}, 7), 100.0)


@pytest.mark.parametrize(
    ("origin", "is_used"),
    [
        (ORIGIN, True),
        (Origin(["prefix"], ["b:1", "c:1"]), True),
        (Origin(["prefix"], ["c:1"]), False),
        (Origin(["other"], ["a:1"]), False),
    ],
)
def test_cache_is_private_and_used_only_at_its_origin(cache, origin, is_used):
    save(cache)
    loaded = LiveCache(cache, origin).load()
    assert cache.stat().st_mode & 0o777 == 0o600
    assert bool(loaded) == is_used
    assert not loaded or (loaded.snapshot.revision == 7 and loaded.age_s >= 99)


def jwt(user, expiry):
    claims = base64.urlsafe_b64encode(json.dumps({"username": user, "exp": expiry}).encode())
    return f"header.{claims.decode().rstrip('=')}.signature"


def test_origin_differs_by_prefix_namespace_keyspace_and_user():
    def origin(prefix=b"a", namespace=b"", **settings):
        with Client("127.0.0.1:1", **settings) as client:
            core = (client.namespace(namespace) if namespace else client)._inner._core
            return tuple(live_cache.origin_of(core, (prefix, b"z")).selectors)

    origins = [origin(), origin(b"b"), origin(namespace=b"n/"), origin(keyspace="shop"), origin(user="u", password="p")]
    origins += [origin(token=token) for token in (jwt("a", 1), jwt("b", 1), "simple.1", "simple.2")]
    assert len(set(origins)) == len(origins) and origin() == origins[0]
    assert origin(token=jwt("a", 1)) == origin(token=jwt("a", 2))


@pytest.mark.parametrize("damage", ["cut", "changed", "empty", "writable"])
def test_damaged_or_writable_cache_is_not_used(cache, damage):
    save(cache)
    data = cache.read_bytes()
    cache.write_bytes({"cut": data[:-1], "changed": data[:-1] + b"\x08", "empty": b"", "writable": data}[damage])
    cache.chmod(0o666 if damage == "writable" else 0o600)
    assert LiveCache(cache, ORIGIN).load() is None


def test_other_file_or_missing_directory_is_an_error(cache):
    cache.write_text("listen 80;")
    with pytest.raises(FileExistsError):
        LiveCache(cache, ORIGIN)
    with pytest.raises(FileNotFoundError):
        LiveCache(cache.parent / "missing" / "cache", ORIGIN)


def fail_lists(patch, error):
    async def fail(_live, _core):
        raise error

    patch.setattr(AsyncLive, "_list", fail)


@pytest.mark.live
def test_cache_serves_an_outage_but_not_a_denial_and_a_restore_replaces_it(cache):
    with start_in_process() as member, member.client() as db:
        db.put("c/a", "1")
        with db.live("c/", cache=cache) as live:
            for value in "234":
                live.changed(after=db.put("c/b", value).revision - 1)
        os.utime(cache, (time.time() - 3600,) * 2)
        with pytest.MonkeyPatch.context() as patch:
            fail_lists(patch, PermissionDenied("denied"))
            with pytest.raises(PermissionDenied):
                db.live("c/", cache=cache).open()
            fail_lists(patch, Unavailable("down"))
            with db.live("c/", cache=cache) as live:
                assert (live.from_cache, live["c/b"].text) == (True, "4") and live.age >= 3600
            with pytest.raises(Unavailable):
                db.live("other/", cache=cache).open()
            db.delete("c/a")
            restored = live_cache.encode(live_cache.origin_of(db._inner._core, (b"c/", b"c0")), LiveSnapshot({}, 10**6))
            cache.write_bytes(restored)
            live = db.live("c/", cache=cache).open()
        wait_for(lambda: not live.from_cache)
        assert list(live) == [b"c/b"] and live.revision < 10**6 and live.age < 3600
        live.close()
        assert cache.read_bytes() != restored


@pytest.mark.live
def test_registered_key_keeps_its_latest_value_across_a_lost_lease(db):
    with db.register("agents/a", "starting") as key:
        key.update("up")
        assert db.get("agents/a").text == "up"
        lost = db.get("agents/a").lease
        db.revoke_lease(lost)
        key.update("busy")
        wait_for(lambda: (item := db.get("agents/a")) and item.text == "busy" and item.lease != lost)
    assert db.get("agents/a") is None


@pytest.mark.slow
@pytest.mark.live
def test_live_and_register_wait_for_the_cluster_only_if_asked():
    with start_kvorum() as member, ThreadPoolExecutor() as pool, Client(member.address, timeout=0.3) as db:
        member.stop()
        recipes = (
            lambda **wait: db.live("c/", **wait),
            lambda **wait: db.register("c/a", "up", **wait),
            lambda **wait: db.service("web").register("one", "10.0.0.1:80", **wait),
        )
        waiting = [pool.submit(recipe(wait=DEADLINE_S).open) for recipe in recipes]
        for failing in [pool.submit(recipe(**wait).open) for recipe in recipes for wait in ({}, {"wait": 0.7})]:
            assert isinstance(failing.exception(DEADLINE_S), Unavailable | Timeout)
        assert not any(future.done() for future in waiting)
        member.start()
        live, _, instance = (future.result(DEADLINE_S) for future in waiting)
        wait_for(lambda: "c/a" in live and instance.registered)


@pytest.mark.slow
@pytest.mark.live
def test_locks_and_campaigns_wait_for_the_cluster_only_if_asked():
    with start_kvorum() as member, ThreadPoolExecutor(16) as pool, Client(member.address, timeout=0.3) as db:
        member.stop()
        kinds = (db.lock, db.read_lock, db.write_lock, db.campaign)
        locks = [kind(f"{kind.__name__}{wait}", ttl=600, wait=wait) for kind in kinds for wait in (DEADLINE_S, None)]
        waiting = [pool.submit(lock.acquire) for lock in locks]
        for failing in [pool.submit(kind("a", **wait).acquire) for kind in kinds for wait in ({}, {"wait": 0.7})]:
            assert isinstance(failing.exception(DEADLINE_S), Unavailable | Timeout)
        assert not any(future.done() for future in waiting)
        member.start()
        assert all(future.result(DEADLINE_S).locked for future in waiting)


@pytest.mark.live
@pytest.mark.parametrize(("wait", "has_lapsed"), [(None, True), (DEADLINE_S, True), (..., True), (None, False)])
def test_waiter_queues_again_only_with_wait_and_after_its_lease_has_lapsed(db, wait, has_lapsed):
    async def main():
        async with asyncio.timeout(DEADLINE_S), AsyncClient(db.endpoints, timeout=DEADLINE_S) as client:
            holder = await client.lock("l", ttl=600).acquire()
            waiter = asyncio.create_task(client.lock("l", ttl=600, wait=wait).acquire())
            while not (waiters := (await client.lock_info("l")).waiters):
                await asyncio.sleep(0.001)
            renewer = client._renewer
            lose = renewer._on_lapsed if has_lapsed else renewer._mark_lost
            lose(renewer._renewals_by_id[waiters[0].lease_id])
            await holder.release()
            if has_lapsed and wait is not ...:
                assert (await waiter).lease_id != waiters[0].lease_id
            else:
                with pytest.raises(LockLost):
                    await waiter

    asyncio.run(main())


@pytest.mark.live
def test_waiter_does_not_queue_behind_its_own_lease_after_a_long_outage(db, monkeypatch):
    async def give_up(_core, _lease, _ttl):
        """The outage outlasts the attempts to revoke, and the restarted cluster renews the lease."""

    async def main():
        async with asyncio.timeout(DEADLINE_S), AsyncClient(db.endpoints, timeout=DEADLINE_S) as client:
            holder = await client.lock("l", ttl=600).acquire()
            waiter = asyncio.create_task(client.lock("l", ttl=600, wait=DEADLINE_S).acquire())
            while not (waiters := (await client.lock_info("l")).waiters):
                await asyncio.sleep(0.001)
            with monkeypatch.context() as patch:
                patch.setattr(leases, "revoke_before_expiry", give_up)
                client._renewer._on_lapsed(client._renewer._renewals_by_id[waiters[0].lease_id])
            await holder.release()
            assert (await waiter).lease_id != waiters[0].lease_id

    asyncio.run(main())
