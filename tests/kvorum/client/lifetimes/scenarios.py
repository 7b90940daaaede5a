"""One use of each object with a lifetime, and what must hold after that use was disturbed anywhere.

A scenario is a coroutine for both clients. With the blocking one it never suspends, and `complete` runs it.
"""

import asyncio
import inspect
import sys
import threading
import time
import uuid
from contextlib import contextmanager, suppress
from unittest.mock import patch

import pytest

from kvorum import AsyncClient, Busy, Conflict, EtcdError, Refused, etcd3
from kvorum.client.core import Core
from kvorum.pb import rpc_pb2 as rpc
from tests.waiting import DEADLINE_S

TTL = 3600
"""No lease expires during a test, so only the client can have removed a key."""


def complete(coroutine):
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("a scenario of the blocking client has suspended")


async def done(result):
    return await result if inspect.isawaitable(result) else result


async def within(manager, body):
    if hasattr(manager, "__aenter__"):
        async with manager:
            await body()
    else:
        with manager:
            await body()


async def next_of(items):
    return await anext(items) if hasattr(items, "__anext__") else next(items)


class Scenario:
    """`db` is disturbed during `use`. `admin` is a blocking client that is never disturbed."""

    def __init__(self, db, admin):
        self.db, self.admin = db, admin
        self.name = f"s{uuid.uuid4().hex}"
        self.key = f"{self.name}/k"
        self.error = None
        """The exception that ended `use`."""

    async def prepare(self):
        """Runs before the disturbance."""

    def on_watch(self):
        """The client has started to wait."""

    async def in_use(self):
        """The fork test replaces this."""

    async def verify(self):
        """The client is still open: nothing is left behind, and the same object works again."""
        await self.eventually(self.is_clean)
        await self.use()
        await self.eventually(self.is_clean)

    async def verify_in_child(self):
        """Runs in a child that was forked at `in_use`."""

    async def verify_in_parent(self):
        """Runs at `in_use`, after the child has left its blocks and exited."""

    def is_clean(self):
        """Also holds as soon as the client is closed."""
        return True

    async def eventually(self, condition):
        deadline_at = time.monotonic() + DEADLINE_S
        while not condition():
            assert time.monotonic() < deadline_at, self.admin.range(prefix=self.name).items
            await done((asyncio.sleep if isinstance(self.db, AsyncClient) else time.sleep)(0.002))


class Leased(Scenario):
    """An object that owns a key within its block."""

    async def prepare(self):
        self.object = self.create()

    async def use(self):
        await within(self.object, self.body)

    async def body(self):
        assert self.is_held()
        await self.in_use()

    def is_clean(self):
        return not any(item.lease for item in self.admin.range(prefix=self.name).items)

    async def verify_in_child(self):
        assert not self.is_held()
        assert not hasattr(self.object, "lost") or self.object.lost.is_set()

    async def verify_in_parent(self):
        assert self.is_held()
        assert not self.is_clean()


class Lease(Leased):
    def create(self):
        return self.db.lease(TTL)

    def is_held(self):
        return self.object.alive

    async def body(self):
        await done(self.db.put(self.key, "", lease=self.object))
        await super().body()


class Lock(Leased):
    def create(self):
        return self.db.lock(self.name, ttl=TTL)

    def is_held(self):
        return self.object.locked


class ContendedLock(Lock):
    async def prepare(self):
        self.admin.put(f"{self.name}/write/0", "")
        await super().prepare()

    def on_watch(self):
        self.admin.delete(f"{self.name}/write/0")


class ReadLock(ContendedLock):
    def create(self):
        return self.db.read_lock(self.name, ttl=TTL)


class NamespacedWriteLock(ContendedLock):
    def create(self):
        return self.db.namespace("s").write_lock(self.name[1:], ttl=TTL)


class Election(ContendedLock):
    def create(self):
        return self.db.campaign(self.name, "a", ttl=TTL)

    async def body(self):
        await done(self.object.announce("b"))
        await super().body()


class AcquiredLock(Lock):
    async def use(self):
        await done(self.object.acquire())
        try:
            await self.body()
            await done(self.object.release())
        except BaseException:
            if self.object.locked:  # an interrupt on entry to `release` is like one before the call
                await done(self.object.release())
            raise


class Registration(Leased):
    def create(self):
        return self.db.service(self.name).register("one", "a:80", ttl=TTL)

    def is_held(self):
        return self.object.registered


def etcd3_on(db):
    client = etcd3.client(*db.endpoints[0].split(":"))
    client.db = db
    return client


class Etcd3Lock(Leased):
    def create(self):
        lock = etcd3_on(self.db).lock("", ttl=TTL)
        lock.key = self.key
        return lock

    def is_held(self):
        return self.object.is_acquired()

    async def verify_in_child(self):
        assert not self.object.release()


class DoubleBarrier(Leased):
    def create(self):
        return self.db.double_barrier(self.name, 2, ttl=TTL)

    def on_watch(self):
        self.admin.put(f"{self.name}/ready", "")

    def is_held(self):
        return True

    async def use(self):
        await done(self.object.enter())
        try:
            await self.in_use()
            await done(self.object.leave())
        except BaseException:
            if not isinstance(self.db, AsyncClient):  # an interrupt may precede the start of `leave`
                with suppress(Refused):
                    self.object.leave()
            raise

    async def verify_in_child(self):
        with pytest.raises(Refused):
            await done(self.object.leave())


class Barrier(Scenario):
    def on_watch(self):
        self.admin.delete(self.name)

    async def use(self):
        barrier = self.db.barrier(self.name)
        with suppress(Conflict):  # `hold` is a plain write, which an interrupt does not revert
            await done(barrier.hold())
        await self.in_use()
        await done(barrier.wait())

    async def verify_in_parent(self):
        assert self.admin.get(self.name)


class Queue(Scenario):
    kind = "queue"

    async def prepare(self):
        self.taken, self.unsent = [], [b"b"]
        self.admin.put(f"{self.name}/00000/0", "a")

    def on_watch(self):
        if self.unsent:
            self.admin.put(f"{self.name}/00000/1", self.unsent.pop())

    async def use(self):
        queue = getattr(self.db, self.kind)(self.name)
        self.taken.append(await done(queue.take_now()))
        await self.in_use()
        self.taken.append(await done(queue.take()))

    async def verify(self):
        while (item := await done(getattr(self.db, self.kind)(self.name).take_now())) is not None:
            self.taken.append(item)
        assert self.taken == sorted(self.taken)
        assert self.is_clean()

    async def verify_in_child(self):
        assert await done(getattr(self.db, self.kind)(self.name).take_now()) is None

    def is_clean(self):
        items = self.taken + self.unsent + [item.value for item in self.admin.range(prefix=self.name).items]
        return sorted(items) == [b"a", b"b"] or (len(items) == 1 and getattr(self.error, "maybe_applied", False))


class PriorityQueue(Queue):
    kind = "priority_queue"


class Live(Scenario):
    async def prepare(self):
        self.live = self.db.live(self.name)

    async def use(self):
        await within(self.live, self.body)

    async def body(self):
        await self.in_use()
        revision = self.admin.put(self.key, "").revision
        try:
            await done(self.live.changed(revision - 1))
        except EtcdError as error:
            raise AssertionError("an open mapping must retry") from error
        assert self.live[self.key].mod_revision == revision

    async def verify_in_child(self):
        for _ in range(2):
            revision = self.admin.put(self.key, "").revision
            await done(self.live.changed(revision - 1))
            assert self.live[self.key].mod_revision == revision


class CompactedLive(Live):
    is_compacted = False

    def on_watch(self):
        if not self.is_compacted:
            self.is_compacted = True
            self.admin.put("other", "")
            self.admin.compact(self.admin.put("other", "").revision)

    async def body(self):
        await self.eventually(lambda: self.is_compacted)
        await super().body()


class Watch(Scenario):
    """An iterator, which delivers each write exactly once."""

    def create(self, after):
        return self.db.watch(self.key, after=after)

    def values_of(self, change):
        return [event.item.value for event in change]

    async def prepare(self):
        self.written, self.seen = [], []
        self.items = self.create(self.write() - 1)

    def write(self):
        self.written.append(b'{"Addr":"%d"}' % len(self.written))
        return self.admin.put(self.key, self.written[-1]).revision

    async def catch_up(self):
        while len(self.seen) < len(self.written):
            item = await next_of(self.items)
            with undisturbed():
                self.seen += self.values_of(item)
        assert self.seen == self.written

    async def use(self):
        await self.catch_up()
        await self.in_use()
        self.write()
        await self.catch_up()

    async def verify(self):
        try:
            await self.use()
        except Busy:  # a watch that was never established keeps raising its error
            assert isinstance(self.error, Busy)
            assert not self.seen

    async def verify_in_child(self):
        self.write()
        await self.catch_up()

    async def verify_in_parent(self):
        self.written.append(self.admin.get(self.key).value)
        await self.catch_up()


class NamespacedWatch(Watch):
    def create(self, after):
        return self.db.namespace("").watch(self.key, after=after)


class RawWatch(Watch):
    def create(self, after):
        request = rpc.WatchCreateRequest(key=self.key.encode(), start_revision=after + 1)
        return iter(self.db.namespace("").watch_replies(request))

    def values_of(self, reply):
        return [event.kv.value for event in reply.events]


class Etcd3Watch(Watch):
    def create(self, after):
        return etcd3_on(self.db).watch(self.key, start_revision=after + 1)[0]

    def values_of(self, event):
        return [event.value]


class Mirror(Watch):
    def create(self, after):
        return self.db.mirror(self.name, revision=after).changes()


class Leaders(Watch):
    def create(self, after):
        return self.db.leaders(self.name)

    def values_of(self, leader):
        return [leader.value]


class ServiceWatch(Watch):
    def create(self, after):
        return self.db.service(self.name).watch()

    def values_of(self, instances):
        return [b'{"Addr":"%s"}' % instances["k"].address.encode()]


class Transaction(Scenario):
    async def use(self):
        async def append(attempt):
            for key in (self.key, self.key + "2"):
                attempt.put(key, (await done(attempt.get(key)) or b"") + b"x")
            await self.in_use()

        is_async = isinstance(self.db, AsyncClient)
        await done(self.db.atomic(append if is_async else lambda attempt: complete(append(attempt)))())

    def is_clean(self):
        values = [item.value for item in self.admin.range(prefix=self.name).items]
        return values[:1] == values[1:]


class Leasing(Scenario):
    async def prepare(self):
        self.cache = self.db.leasing(f"{self.name}/owners/")
        while self.is_clean():
            await done(self.cache.get(self.key))

    async def use(self):
        await done(self.cache.get(self.key))
        await self.in_use()
        revision = (await done(self.cache.put(self.key, ""))).revision
        assert (await done(self.cache.get(self.key))).mod_revision >= revision
        await done(self.cache.close())

    async def verify(self):
        await self.use()
        await self.eventually(self.is_clean)

    async def verify_in_child(self):
        revision = self.admin.put(self.key, "").revision  # as if the parent had given up the key
        assert (await done(self.cache.get(self.key))).mod_revision == revision

    async def verify_in_parent(self):
        assert not self.is_clean()

    def is_clean(self):
        return not self.admin.count(prefix=f"{self.name}/owners/")


@contextmanager
def undisturbed():
    trace = sys.gettrace()
    sys.settrace(None)
    try:
        yield
    finally:
        sys.settrace(trace)


@contextmanager
def reporting_watches(scenario):
    stream = Core.stream

    async def reporting(core, *arguments, **options):
        scenario.on_watch()
        return await stream(core, *arguments, **options)

    with patch.object(Core, "stream", reporting):
        yield


class Admin:
    """Calls a client without the interrupts of the calling thread."""

    def __init__(self, client):
        self._client = client
        self._lock = threading.RLock()

    def __getattr__(self, name):
        def call(*arguments, **options):
            with undisturbed(), self._lock:
                return getattr(self._client, name)(*arguments, **options)

        return call


ASYNC = [
    *(Lease, Lock, ContendedLock, ReadLock, NamespacedWriteLock, Election, AcquiredLock, Registration),
    *(Barrier, DoubleBarrier, Queue, PriorityQueue, Live, CompactedLive),
    *(Watch, NamespacedWatch, Mirror, Leaders, ServiceWatch, Transaction, Leasing),
]
BLOCKING = [*ASYNC, RawWatch, Etcd3Lock, Etcd3Watch]
