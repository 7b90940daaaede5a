"""Barriers, queues, live prefixes and transactions for callers that block."""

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
    """While somebody holds it, all who come wait."""

    def __init__(self, runner: CoroutineRunner, inner: AsyncBarrier) -> None:
        self._runner = runner
        self._inner = inner

    def hold(self, *, timeout: Timeout = ...) -> None:
        """Let nobody pass. Raises Conflict if it is held already."""
        self._runner.run(self._inner.hold(timeout=timeout))

    def release(self, *, timeout: Timeout = ...) -> None:
        """Let all pass."""
        self._runner.run(self._inner.release(timeout=timeout))

    def wait(self) -> None:
        """Return when nobody holds it."""
        self._runner.run(self._inner.wait())


class DoubleBarrier:
    """Lets `count` processes begin together, and end together."""

    def __init__(self, runner: CoroutineRunner, inner: AsyncDoubleBarrier) -> None:
        self._runner = runner
        self._inner = inner

    def enter(self) -> None:
        """Return when all are here. Raises Refused when there are more than `count`."""
        self._runner.run(self._inner.enter())

    def leave(self) -> None:
        """Return when all have left."""
        self._runner.run(self._inner.leave())


class Queue:
    """First in, first out. An item is given to one taker, and is gone from the queue then."""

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
    """The lowest number first; of one number, first in, first out."""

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
    """All keys with a prefix, as they are a moment later: `cfg["cfg/mode"].text`. Read it while `with` is open.

    It survives lost connections. After a compaction or a rollback of the cluster it reads all keys again.
    """

    def __init__(self, runner: CoroutineRunner, inner: AsyncLive) -> None:
        self._runner = runner
        self._inner = inner

    @property
    def revision(self) -> int:
        """It is as the store was at this revision, or later."""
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
        """Read everything once, and follow from there."""
        self._runner.run(self._inner.open())
        return self

    def changed(self, after: int | None = None) -> int:
        """Wait for the next change; gives its revision. With `after` return at once if there was one since. Raises
        EtcdError when it cannot go on."""
        return self._runner.run(self._inner.changed(after))

    def close(self) -> None:
        """Follow no more; what is there stays as it is."""
        self._runner.run(self._inner.close())

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()


class Service:
    """The instances of one service, by names of their own choice."""

    def __init__(self, runner: CoroutineRunner, inner: AsyncService) -> None:
        self._runner = runner
        self._inner = inner

    def add(
        self, instance: Text, address: str, *, metadata: Any = None, lease: LeaseId | None = 0, timeout: Timeout = ...
    ) -> None:
        """Tell where an instance listens; with a lease only while that lives."""
        self._runner.run(self._inner.add(instance, address, metadata=metadata, lease=lease, timeout=timeout))

    def remove(self, instance: Text, *, timeout: Timeout = ...) -> None:
        """An instance is no longer there."""
        self._runner.run(self._inner.remove(instance, timeout=timeout))

    def instances(self, *, timeout: Timeout = ...) -> Instances:
        """All there are, by name."""
        return self._runner.run(self._inner.instances(timeout=timeout))

    def watch(self) -> Iterator[Instances]:
        """All there are now, then again after each change."""
        return self._runner.each(self._inner.watch())


class Mirror:
    """A source to be copied. `revision` is how far the copy is: with it another mirror goes on where this one was."""

    def __init__(self, runner: CoroutineRunner, inner: AsyncMirror) -> None:
        self._runner = runner
        self._inner = inner

    @property
    def revision(self) -> int:
        return self._inner.revision

    def base(self) -> Iterator[Page]:
        """All keys, in pages, as they are at one revision."""
        return self._runner.each(self._inner.base())

    def changes(self) -> Iterator[Change]:
        """What has changed after `revision`, without end. Raises Compacted when that is no longer known: then make the
        copy anew, without what it has and the base does not."""
        return self._runner.each(self._inner.changes())


class Attempt:
    """One run of a transaction's function: what it reads and writes with. Values read by index are text."""

    def __init__(self, runner: CoroutineRunner, inner: AsyncAttempt) -> None:
        self._runner = runner
        self._inner = inner

    def get(self, key: Text) -> bytes | None:
        """The value of a key, with the writes of this run; None if it does not exist."""
        return self._runner.run(self._inner.get(key))

    def text(self, key: Text) -> str | None:
        """The value as text (UTF-8)."""
        return self._runner.run(self._inner.text(key))

    def item(self, key: Text) -> KeyValue | None:
        """A key as the store has it, without the writes of this run."""
        return self._runner.run(self._inner.item(key))

    def put(self, key: Text, value: Text, *, lease: int = 0) -> None:
        """Write a key at the end."""
        self._inner.put(key, value, lease=lease)

    def delete(self, key: Text) -> None:
        """Delete a key at the end."""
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
    """The function as one that does all or nothing."""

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
                attempts.forget()

    return run
