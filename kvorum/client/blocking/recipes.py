"""The blocking wrappers of barriers, queues, live prefixes, services, mirrors and STM."""

from collections.abc import AsyncIterator, Callable, ItemsView, Iterator, KeysView, Mapping, ValuesView
from functools import partial, wraps
from typing import Any, Concatenate, Self

from kvorum.client import forks
from kvorum.client.blocking.runner import Runner, run_across_forks
from kvorum.client.blocking.scoped import Scoped
from kvorum.client.core import Core
from kvorum.client.exceptions import Compacted
from kvorum.client.interfaces import Timeout
from kvorum.client.interrupts import Undo
from kvorum.client.recipes.barriers import AsyncBarrier, AsyncDoubleBarrier
from kvorum.client.recipes.contents import LiveSnapshot
from kvorum.client.recipes.feed import Feed
from kvorum.client.recipes.live import AsyncLive
from kvorum.client.recipes.mirror import AsyncMirror
from kvorum.client.recipes.naming import AsyncService, Instances
from kvorum.client.recipes.queues import AsyncPriorityQueue, AsyncQueue
from kvorum.client.recipes.registration import AsyncRegistration
from kvorum.client.recipes.stm import AsyncAttempt, Attempts, Level
from kvorum.client.requests import LeaseId
from kvorum.client.values import Change, KeyValue, Page, Text


class BlockingFeed[T](Iterator[T]):
    """An iterator that continues after an interrupted wait."""

    def __init__(self, runner: Runner, feed: AsyncIterator[T]) -> None:
        assert isinstance(feed, Feed)
        self._runner = runner
        self._feed: Feed[T] = feed

    def __next__(self) -> T:
        if not run_across_forks(self._runner.run, self._feed.fill):
            raise StopIteration
        return self._feed.ready.popleft()

    def close(self) -> None:
        if not self._runner.closed:
            self._runner.run(self._feed.aclose())


class _Wrapper[T]:
    def __init__(self, runner: Runner, inner: T) -> None:
        self._runner = runner
        self._inner = inner


class Barrier(_Wrapper[AsyncBarrier]):
    """A barrier, which blocks waiters while it is held."""

    def hold(self, *, timeout: Timeout = ...) -> None:
        """Block waiters. Raises Conflict if the barrier is already held."""
        self._runner.run(self._inner.hold(timeout=timeout))

    def release(self, *, timeout: Timeout = ...) -> None:
        """Unblock all waiters."""
        self._runner.run(self._inner.release(timeout=timeout))

    def wait(self) -> None:
        """Wait until the barrier is not held."""
        run_across_forks(self._runner.run, self._inner.wait)


class DoubleBarrier(_Wrapper[AsyncDoubleBarrier]):
    """A barrier that `count` processes enter together and leave together."""

    def enter(self) -> None:
        """Wait until all processes have entered. Raises Refused if there are more than `count`."""
        return self._runner.acquire(self._inner._enter)

    def leave(self) -> None:
        """Wait until all processes have left. If the wait is interrupted, the caller has left, and may wait again."""
        self._runner.run(self._inner.leave())


class _Consumer[Q: AsyncQueue](_Wrapper[Q]):
    def take(self, *, timeout: float | None = None) -> bytes:
        """The next item. Waits until there is one, or raises Timeout after `timeout` seconds. Interrupting it loses no
        item. An error whose `maybe_applied` is true means that an item may have been deleted."""
        return self._runner.acquire(partial(self._inner._take, timeout))

    def take_now(self, *, timeout: Timeout = ...) -> bytes | None:
        """The next item, or None if there is none."""
        return self._runner.acquire(partial(self._inner._take_now, timeout))


class Queue(_Consumer[AsyncQueue]):
    """A FIFO queue. Each item goes to one consumer, and is deleted when it is taken."""

    def put(self, item: Text, *, timeout: Timeout = ...) -> None:
        """Add an item."""
        self._runner.run(self._inner.put(item, timeout=timeout))


class PriorityQueue(_Consumer[AsyncPriorityQueue]):
    """A queue that yields the lowest priority number first, and is FIFO within one priority."""

    def put(self, item: Text, priority: int = 0, *, timeout: Timeout = ...) -> None:
        """Add an item."""
        self._runner.run(self._inner.put(item, priority, timeout=timeout))


class Live(_Wrapper[AsyncLive], Scoped, Mapping[Text, KeyValue]):
    """A read-only mapping of a prefix, which a watch keeps current within `with`: `cfg["cfg/mode"].text`.

    It survives lost connections. After a compaction or a rollback of the cluster it reads all keys again. If its
    updates fail permanently, as after a revoked permission, reading it raises that error. In a forked child it catches
    up at its first use. Each read shows one revision, and `snapshot` keeps one for several reads.
    """

    @property
    def revision(self) -> int:
        """The mapping is at least as new as this revision."""
        return self._resumed().revision

    @property
    def age(self) -> float:
        """The seconds since the mapping was last known to be current. It stays below about 5, even without changes,
        and grows while the client, its proxy or its member is cut off."""
        return self._resumed().age

    @property
    def from_cache(self) -> bool:
        """Whether the contents are those of the cache, because the cluster has not responded yet."""
        return self._resumed().from_cache

    def __getitem__(self, key: Text) -> KeyValue:
        return self._resumed()[key]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._resumed())

    def __len__(self) -> int:
        return len(self._resumed())

    def __contains__(self, key: object) -> bool:
        return key in self._resumed()

    def snapshot(self) -> LiveSnapshot:
        """A copy of the contents at one revision, which it has as `revision`."""
        return self._resumed().snapshot()

    def keys(self) -> KeysView[bytes]:
        """A copy, like `items`."""
        return self._resumed().keys()

    def items(self) -> ItemsView[bytes, KeyValue]:
        """A copy, so that a key may be deleted during the iteration."""
        return self._resumed().items()

    def values(self) -> ValuesView[KeyValue]:
        """A copy, like `items`."""
        return self._resumed().values()

    def open(self) -> Self:
        """Read all keys and start the watch."""
        return self._runner.acquire(self._open)

    def changed(self, after: int | None = None, *, timeout: float | None = None) -> int:
        """Wait for the next change, or one after revision `after`, and return its revision. Raises Timeout after
        `timeout` seconds, EtcdError if the watch has failed, and Closed after `close`."""
        return run_across_forks(self._runner.run, partial(self._inner.changed, after, timeout=timeout))

    def close(self) -> None:
        """Stop the watch. The mapping keeps its contents."""
        self._runner.run(self._inner.close())

    async def _open(self, undo: Undo) -> Self:
        await self._inner._open(undo)
        return self

    def _enter(self, block: Undo) -> None:
        self._runner.run(self._inner._enter(block))

    def _exit(self, block: Undo | None) -> None:
        self._runner.run(self._inner._exit(block))

    def _resumed(self) -> AsyncLive:
        forks.check()
        if self._inner._must_resume:
            run_across_forks(self._runner.run, self._inner._resume)
        return self._inner


class Registration(_Wrapper[AsyncRegistration], Scoped):
    """Keeps a key or an instance registered within `with`, with a new lease whenever one is lost.

    If another process registers the same name, this one waits until that registration is deleted.
    """

    @property
    def registered(self) -> bool:
        """Whether the instance is registered now. False while it registers again, and in a forked child."""
        return self._inner.registered

    def open(self) -> Self:
        """Register the instance. Raises EtcdError unless that succeeds within `wait`. Later failures are retried."""
        return self._runner.acquire(self._open)

    def update(self, value: Text) -> None:
        """Change the key's value, also for later registrations. Raises EtcdError, and may then be repeated."""
        self._runner.run(self._inner.update(value))

    def close(self) -> None:
        """Deregister the instance. Does nothing if it is closed, or was opened by a parent process."""
        if self._inner._lease is not None:
            try:
                self._runner.run(self._inner.close())
            except BaseException:
                self._runner.undo(Undo(self._inner._stop))
                raise

    async def _open(self, undo: Undo) -> Self:
        await self._inner._open(undo)
        return self

    def _enter(self, block: Undo) -> None:
        self._runner.run(self._inner._open(block))

    def _exit(self, block: Undo | None) -> None:
        self.close()


class Service(_Wrapper[AsyncService]):
    """The registry of one service's instances."""

    def register(
        self, instance: Text, address: str, *, metadata: Any = None, ttl: int = 10, wait: float | None = 0
    ) -> Registration:
        """A registration that restores itself after a lost lease: `with web.register("one", "10.0.0.1:80")`. An
        instance that crashes is removed after `ttl` seconds. During an outage, opening it retries for `wait` seconds;
        None waits forever."""
        inner = self._inner.register(instance, address, metadata=metadata, ttl=ttl, wait=wait)
        return Registration(self._runner, inner)

    def add(
        self, instance: Text, address: str, *, metadata: Any = None, lease: LeaseId | None = 0, timeout: Timeout = ...
    ) -> None:
        """Register an instance's address. With `lease`, it is removed when the lease expires."""
        self._runner.run(self._inner.add(instance, address, metadata=metadata, lease=lease, timeout=timeout))

    def remove(self, instance: Text, *, timeout: Timeout = ...) -> None:
        """Deregister an instance."""
        self._runner.run(self._inner.remove(instance, timeout=timeout))

    def instances(self, *, timeout: Timeout = ...) -> Instances:
        """The registered instances, by name."""
        return self._runner.run(self._inner.instances(timeout=timeout))

    def watch(self) -> Iterator[Instances]:
        """Yield all instances now, and again after each change."""
        return BlockingFeed(self._runner, self._inner.watch())


class Mirror(_Wrapper[AsyncMirror]):
    """A source for copying a prefix. `revision` is the copy's progress, from which another mirror can resume."""

    @property
    def revision(self) -> int:
        return self._inner.revision

    def base(self) -> Iterator[Page]:
        """Yield all keys at one revision, in pages."""
        return BlockingFeed(self._runner, self._inner.base())

    def changes(self) -> Iterator[Change]:
        """Yield the changes after `revision`, forever. After Compacted, copy `base` again and delete the keys that it
        lacks."""
        return BlockingFeed(self._runner, self._inner.changes())


class Attempt(_Wrapper[AsyncAttempt]):
    """The handle through which one attempt of an `atomic` function reads and writes. Indexing returns text."""

    def get(self, key: Text) -> bytes | None:
        """The value of a key, including this attempt's writes; None if it does not exist."""
        return self._runner.run(self._inner.get(key))

    def text(self, key: Text) -> str | None:
        """The value as text (UTF-8)."""
        return self._runner.run(self._inner.text(key))

    def item(self, key: Text) -> KeyValue | None:
        """The stored key, without this attempt's writes."""
        return self._runner.run(self._inner.item(key))

    def put(self, key: Text, value: Text, *, lease: int = 0) -> None:
        """Write a key at the commit."""
        self._inner.put(key, value, lease=lease)

    def delete(self, key: Text) -> None:
        """Delete a key at the commit."""
        self._inner.delete(key)

    def __getitem__(self, key: Text) -> str:
        """Raises KeyError for a key that does not exist."""
        value = self.text(key)
        if value is None:
            raise KeyError(key)
        return value

    def __setitem__(self, key: Text, value: Text) -> None:
        self.put(key, value)

    def __delitem__(self, key: Text) -> None:
        self.delete(key)


def atomic[**P, T](
    runner: Runner, core: Core, function: Callable[Concatenate[Attempt, P], T], level: Level
) -> Callable[P, T]:

    @wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        attempts = Attempts(core, level)
        while True:
            handle = attempts.next()
            try:
                result = function(Attempt(runner, handle), *args, **kwargs)
                if runner.run(attempts.commit(handle)):
                    return result
            except Compacted:
                attempts.reset()

    return run
