"""The blocking wrappers of barriers, queues, live prefixes, services, mirrors and STM."""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from kvorum.client.blocking.loop_thread import CoroutineRunner
from kvorum.client.core import Core
from kvorum.client.exceptions import Compacted
from kvorum.client.interfaces import Timeout
from kvorum.client.recipes.barriers import AsyncBarrier, AsyncDoubleBarrier
from kvorum.client.recipes.live import AsyncLive
from kvorum.client.recipes.mirror import AsyncMirror
from kvorum.client.recipes.naming import AsyncService, Instances
from kvorum.client.recipes.queues import AsyncPriorityQueue, AsyncQueue
from kvorum.client.recipes.stm import AsyncAttempt, Attempts, Level
from kvorum.client.requests import LeaseId
from kvorum.client.values import Change, KeyValue, Page, Text

T = TypeVar("T")
P = ParamSpec("P")


class Barrier:
    """A barrier, which blocks waiters while it is held."""

    def __init__(self, runner: CoroutineRunner, inner: AsyncBarrier) -> None:
        self._runner = runner
        self._inner = inner

    def hold(self, *, timeout: Timeout = ...) -> None:
        """Block waiters. Raises Conflict if the barrier is already held."""
        self._runner.run(self._inner.hold(timeout=timeout))

    def release(self, *, timeout: Timeout = ...) -> None:
        """Unblock all waiters."""
        self._runner.run(self._inner.release(timeout=timeout))

    def wait(self) -> None:
        """Wait until the barrier is not held."""
        self._runner.run(self._inner.wait())


class DoubleBarrier:
    """A barrier that `count` processes enter together and leave together."""

    def __init__(self, runner: CoroutineRunner, inner: AsyncDoubleBarrier) -> None:
        self._runner = runner
        self._inner = inner

    def enter(self) -> None:
        """Wait until all processes have entered. Raises Refused if there are more than `count`."""
        self._runner.run(self._inner.enter())

    def leave(self) -> None:
        """Wait until all processes have left."""
        self._runner.run(self._inner.leave())


class Queue:
    """A FIFO queue. Each item goes to one consumer, and is deleted when it is taken."""

    def __init__(self, runner: CoroutineRunner, inner: AsyncQueue) -> None:
        self._runner = runner
        self._inner = inner

    def put(self, item: Text, *, timeout: Timeout = ...) -> None:
        """Add an item."""
        self._runner.run(self._inner.put(item, timeout=timeout))

    def take(self) -> bytes:
        """The next item; waits until there is one."""
        return self._runner.run(self._inner.take())

    def take_now(self, *, timeout: Timeout = ...) -> bytes | None:
        """The next item, or None if there is none."""
        return self._runner.run(self._inner.take_now(timeout=timeout))


class PriorityQueue:
    """A queue that yields the lowest priority number first, and is FIFO within one priority."""

    def __init__(self, runner: CoroutineRunner, inner: AsyncPriorityQueue) -> None:
        self._runner = runner
        self._inner = inner

    def put(self, item: Text, priority: int = 0, *, timeout: Timeout = ...) -> None:
        """Add an item."""
        self._runner.run(self._inner.put(item, priority, timeout=timeout))

    def take(self) -> bytes:
        """The next item; waits until there is one."""
        return self._runner.run(self._inner.take())

    def take_now(self, *, timeout: Timeout = ...) -> bytes | None:
        """The next item, or None if there is none."""
        return self._runner.run(self._inner.take_now(timeout=timeout))


class Live(Mapping[Text, KeyValue]):
    """A read-only mapping of a prefix, which a watch keeps current within `with`: `cfg["cfg/mode"].text`.

    It survives lost connections. After a compaction or a rollback of the cluster it reads all keys again.
    """

    def __init__(self, runner: CoroutineRunner, inner: AsyncLive) -> None:
        self._runner = runner
        self._inner = inner

    @property
    def revision(self) -> int:
        """The mapping is at least as new as this revision."""
        return self._inner.revision

    def __getitem__(self, key: Text) -> KeyValue:
        return self._inner[key]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._inner)

    def __len__(self) -> int:
        return len(self._inner)

    def __contains__(self, key: object) -> bool:
        return key in self._inner

    def items(self) -> ItemsView[bytes, KeyValue]:
        """A copy, so that a key may be deleted during the iteration."""
        return self._inner.items()

    def values(self) -> ValuesView[KeyValue]:
        """A copy, like `items`."""
        return self._inner.values()

    def open(self) -> Self:
        """Read all keys and start the watch."""
        self._runner.run(self._inner.open())
        return self

    def changed(self, after: int | None = None) -> int:
        """Wait for the next change, or one after revision `after`, and return its revision. Raises EtcdError if the
        watch has failed."""
        return self._runner.run(self._inner.changed(after))

    def close(self) -> None:
        """Stop the watch. The mapping keeps its contents."""
        self._runner.run(self._inner.close())

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()


class Service:
    """The registry of one service's instances."""

    def __init__(self, runner: CoroutineRunner, inner: AsyncService) -> None:
        self._runner = runner
        self._inner = inner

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
        return self._runner.iterate(self._inner.watch())


class Mirror:
    """A source for copying a prefix. `revision` is the copy's progress, from which another mirror can resume."""

    def __init__(self, runner: CoroutineRunner, inner: AsyncMirror) -> None:
        self._runner = runner
        self._inner = inner

    @property
    def revision(self) -> int:
        return self._inner.revision

    def base(self) -> Iterator[Page]:
        """Yield all keys at one revision, in pages."""
        return self._runner.iterate(self._inner.base())

    def changes(self) -> Iterator[Change]:
        """Yield the changes after `revision`, forever. After Compacted, copy `base` again and delete the keys that it
        lacks."""
        return self._runner.iterate(self._inner.changes())


class Attempt:
    """The handle through which one attempt of an `atomic` function reads and writes. Indexing returns text."""

    def __init__(self, runner: CoroutineRunner, inner: AsyncAttempt) -> None:
        self._runner = runner
        self._inner = inner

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


def atomic(
    runner: CoroutineRunner, core: Core, function: Callable[Concatenate[Attempt, P], T], level: Level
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
