"""`Client`, the blocking client.

Unary calls take the fast path (`fast_path.py`). Everything else runs on the asyncio client in a background thread.
Features are imported on first use.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from functools import cached_property
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Self

from google.protobuf.message import Message

from kvorum.client.blocking.calls import BlockingCalls
from kvorum.client.blocking.fast_path import FastPathCore
from kvorum.client.blocking.runner import Runner
from kvorum.client.interfaces import DEFAULT_ENDPOINT, DEFAULT_TIMEOUT_S, DEFAULT_TTL_S, Timeout, UnaryCore
from kvorum.client.settings import TLS, Settings

if TYPE_CHECKING:
    from collections import deque

    from kvorum.base.wire.limits import ClientLimits
    from kvorum.client.aio import AsyncClient
    from kvorum.client.api import Method, StreamingMethod
    from kvorum.client.blocking.fast_path_calls import FastPathCalls
    from kvorum.client.blocking.leases import Lease
    from kvorum.client.blocking.locks import Lock, Term
    from kvorum.client.blocking.recipes import (
        Attempt,
        Barrier,
        DoubleBarrier,
        Live,
        Mirror,
        PriorityQueue,
        Queue,
        Registration,
        Service,
    )
    from kvorum.client.blocking.watch import Watch, WatchReplies
    from kvorum.client.blocking.watch_connection import BlockingStreams, WatchConnections
    from kvorum.client.blocking.watch_placement import WatchPlacement
    from kvorum.client.recipes.locks import LockInfo
    from kvorum.client.recipes.stm import Level
    from kvorum.client.values import Change, KeyValue, Text
    from kvorum.client.watch import AsyncWatchReplies
    from kvorum.pb import rpc_pb2 as rpc


class Client(BlockingCalls):
    """A blocking, thread-safe client.

        with Client(["http://a:2379", "http://b:2379"]) as db:
            db.put("cfg/mode", "fast")

    It connects at the first call, and fails over when a member is lost. A write is retried only if it was certainly not
    applied; otherwise it raises an error whose `maybe_applied` is true. A forked child reconnects.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] = DEFAULT_ENDPOINT,
        *,
        tls: TLS | None = None,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        timeout: float | None = DEFAULT_TIMEOUT_S,
        limits: ClientLimits | None = None,
        auto_sync: float | None = None,
        keyspace: str | None = None,
        keyspace_user: str | None = None,
        keyspace_password: str | None = None,
    ) -> None:
        """`endpoints`: `host:port` or URLs, as a list or comma-separated. `token`: an authentication token, instead of
        `user` and `password`. `timeout`: the default for each call in seconds; None waits forever. `limits`: message
        sizes and keep-alive. `auto_sync`: replace the endpoints with the members' client URLs at this interval in
        seconds. `keyspace`: a named keyspace, for operators who connect to members; `keyspace_user` and
        `keyspace_password` log in inside it.

        Raises ValueError for conflicting arguments, and OSError for an unusable TLS file."""
        self._settings = Settings(
            endpoints,
            tls=tls,
            user=user,
            password=password,
            token=token,
            timeout_s=timeout,
            limits=limits,
            auto_sync_s=auto_sync,
            keyspace=keyspace,
            keyspace_user=keyspace_user,
            keyspace_password=keyspace_password,
        )
        self._runner = Runner(self._close_inner)
        self._owns_runner = True
        core = FastPathCore(self._settings, self._runner, lambda: self._inner._core)
        self._core: UnaryCore = core
        if keyspace is not None:  # only the event loop's core routes to a keyspace
            self._core = self._inner._core
        self._pool = core.pool
        weakref.finalize(self, self._pool.close)

    @cached_property
    def _inner(self) -> AsyncClient:
        from kvorum.client.aio import client_from_core
        from kvorum.client.factory import create_core

        return self._keep_first("_inner", client_from_core(create_core(self._settings)))

    @cached_property
    def _calls(self) -> FastPathCalls | AsyncClient:
        from kvorum.client.blocking.fast_path_calls import FastPathCalls

        return FastPathCalls(self._core)

    @classmethod
    def from_env(cls, environ: Mapping[str, str] | None = None, **overrides: Any) -> Self:
        """A client with the endpoints, TLS files, login and keyspace of kvorumctl's variables, such as those of the
        file `env` of a certificate. `environ` replaces the process's variables, and `overrides` are arguments of the
        client. Raises ValueError and OSError as the constructor does."""
        from kvorum.client.environment import client_arguments

        return cls(**client_arguments(os.environ if environ is None else environ, overrides))

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints that the client may connect to."""
        return self._core.endpoints

    def close(self) -> None:
        """Close all calls, watches and connections. Leases are no longer renewed, and expire. Releases that are
        pending get 2 seconds to finish. Idempotent."""
        if self._owns_runner:
            watch_connections = self.__dict__.get("_watch_connections")
            if watch_connections is not None:
                watch_connections.close()
            self._runner.close()
            self._pool.close()
        elif not self._runner.closed:
            self._runner.run(self._inner.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def scan(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        revision: int = 0,
        keys_only: bool = False,
        timeout: Timeout = ...,
    ) -> Iterator[KeyValue]:
        """Iterate over a range of any size, paginated at one revision. `timeout` applies to each page."""
        from kvorum.client.calls.kv import iter_pages
        from kvorum.client.requests import key_range_of

        key_range = key_range_of(None, prefix, start, end)
        page_iterator = iter_pages(
            self._inner._core, key_range, revision=revision, keys_only=keys_only, timeout=timeout
        )
        for page in self._runner.iterate(page_iterator):
            yield from page.items

    def watch(
        self,
        key: Text | None = None,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        after: int | None = None,
        previous: bool = False,
        puts: bool = True,
        deletes: bool = True,
    ) -> Watch:
        """Watch a key or a range, after revision `after` or from now on. `previous` includes the previous values."""
        from kvorum.client.blocking.watch import Watch
        from kvorum.client.requests import key_range_of, watch_request
        from kvorum.client.watch import AsyncWatch

        key_range = key_range_of(key, prefix, start, end)
        request = watch_request(key_range, after=after, previous=previous, puts=puts, deletes=deletes)
        inner = AsyncWatch(self._inner._core, request)
        return Watch(self._place_watch(inner.replies, inner.ready), inner)

    def lease(self, ttl: int = DEFAULT_TTL_S, *, id: int = 0) -> Lease:
        """A lease that is kept alive in the background: `with db.lease(10) as lease`. `id` adopts an existing one."""
        from kvorum.client.blocking.leases import Lease

        return Lease(self._runner, self._inner.lease(ttl, id=id))

    # Locks and elections.

    def lock(self, name: Text, *, ttl: int = DEFAULT_TTL_S, wait: Timeout = ..., label: Text = b"") -> Lock:
        """A distributed lock: `with db.lock("deploy") as lock`. `wait` limits the wait, in seconds, and also
        outlasts an outage; None waits forever. By default it waits for any holder, but fails in an outage. A holder
        that crashes loses the lock after `ttl` seconds. `label` names the caller in `lock_info`."""
        from kvorum.client.blocking.locks import Lock

        return Lock(self._runner, self._inner.lock(name, ttl=ttl, wait=wait, label=label))

    def read_lock(self, name: Text, *, ttl: int = DEFAULT_TTL_S, wait: Timeout = ..., label: Text = b"") -> Lock:
        """The shared side of a read-write lock: it excludes only the `write_lock` of the same name."""
        from kvorum.client.blocking.locks import Lock

        return Lock(self._runner, self._inner.read_lock(name, ttl=ttl, wait=wait, label=label))

    def write_lock(self, name: Text, *, ttl: int = DEFAULT_TTL_S, wait: Timeout = ..., label: Text = b"") -> Lock:
        """The exclusive side of a read-write lock."""
        from kvorum.client.blocking.locks import Lock

        return Lock(self._runner, self._inner.write_lock(name, ttl=ttl, wait=wait, label=label))

    def lock_info(self, name: Text, *, timeout: Timeout = ...) -> LockInfo:
        """The holders and waiters of a lock, a read-write lock or an election, with their labels."""
        return self._runner.run(self._inner.lock_info(name, timeout=timeout))

    def campaign(self, name: Text, value: Text = b"", *, ttl: int = DEFAULT_TTL_S, wait: Timeout = ...) -> Term:
        """Leader election: `with db.campaign("scheduler", "host-1") as term` runs its body as the leader."""
        from kvorum.client.blocking.locks import Term

        return Term(self._runner, self._inner.campaign(name, value, ttl=ttl, wait=wait))

    def leader(self, name: Text, *, timeout: Timeout = ...) -> KeyValue | None:
        """The key and announced value of an election's leader, or None."""
        return self._runner.run(self._inner.leader(name, timeout=timeout))

    def leaders(self, name: Text) -> Iterator[KeyValue]:
        """Yield the current leader, then each new leader or value. Short-lived leaders may be skipped."""
        from kvorum.client.blocking.recipes import BlockingFeed

        return BlockingFeed(self._runner, self._inner.leaders(name))

    # Other recipes.

    def live(self, prefix: Text = b"", *, cache: str | os.PathLike[str] | None = None, wait: float | None = 0) -> Live:
        """A prefix as a mapping that a watch keeps current: `with db.live("cfg/") as cfg`.

        `cache` is a private file from which it starts during an outage. Without a usable one, opening it retries for
        `wait` seconds; None waits forever."""
        from kvorum.client.blocking.recipes import Live

        return Live(self._runner, self._inner.live(prefix, cache=cache, wait=wait))

    def register(
        self, key: Text, value: Text = b"", *, ttl: int = DEFAULT_TTL_S, wait: float | None = 0
    ) -> Registration:
        """A key that exists while this process runs: `with db.register("agents/a", "up")`. It is written again after a
        lost lease, and deleted `ttl` seconds after a crash. `wait` is as for `live`."""
        from kvorum.client.blocking.recipes import Registration

        return Registration(self._runner, self._inner.register(key, value, ttl=ttl, wait=wait))

    def barrier(self, name: Text) -> Barrier:
        """A barrier, which blocks waiters while it is held."""
        from kvorum.client.blocking.recipes import Barrier

        return Barrier(self._runner, self._inner.barrier(name))

    def double_barrier(self, name: Text, count: int, *, ttl: int = DEFAULT_TTL_S) -> DoubleBarrier:
        """A barrier that `count` processes enter together and leave together."""
        from kvorum.client.blocking.recipes import DoubleBarrier

        return DoubleBarrier(self._runner, self._inner.double_barrier(name, count, ttl=ttl))

    def queue(self, name: Text) -> Queue:
        """A FIFO queue."""
        from kvorum.client.blocking.recipes import Queue

        return Queue(self._runner, self._inner.queue(name))

    def priority_queue(self, name: Text) -> PriorityQueue:
        """A priority queue: the lowest number comes first."""
        from kvorum.client.blocking.recipes import PriorityQueue

        return PriorityQueue(self._runner, self._inner.priority_queue(name))

    def atomic[**P, T](
        self, function: Callable[Concatenate[Attempt, P], T], *, level: Level = "snapshot"
    ) -> Callable[P, T]:
        """Make a function a transaction (STM). Its reads and writes through its first argument commit atomically. It is
        retried after a conflict, so it must have no other side effects."""
        from kvorum.client.blocking.recipes import atomic

        return atomic(self._runner, self._inner._core, function, level)

    def namespace(self, prefix: Text) -> Client:
        """A client that sees only the keys under a prefix, without the prefix. It shares this client's connections."""
        return self._wrap_layer(self._inner.namespace(prefix))

    def ordered(self) -> Client:
        """A client whose serializable reads never return an older revision than before, even from a member that lags.
        It shares this client's connections."""
        return self._wrap_layer(self._inner.ordered())

    def leasing(self, prefix: Text) -> Client:
        """A client that caches the keys it reads until another client writes them. All writers must use a leasing
        client or proxy with the same `prefix`, which holds the protocol's own keys. Close it to release its keys.
        Raises TypeError on a namespaced, ordered or leasing client."""
        return self._wrap_layer(self._inner.leasing(prefix))

    def service(self, name: Text) -> Service:
        """The registry of a service's instances, compatible with the Go client's naming package."""
        from kvorum.client.blocking.recipes import Service

        return Service(self._runner, self._inner.service(name))

    def mirror(self, prefix: Text = b"", *, revision: int = 0) -> Mirror:
        """A source for copying a prefix: first all keys, then all changes."""
        from kvorum.client.blocking.recipes import Mirror

        return Mirror(self._runner, self._inner.mirror(prefix, revision=revision))

    def _wrap_layer(self, inner: AsyncClient) -> Client:
        client = Client.__new__(Client)
        client._inner = inner
        client._runner = self._runner
        client._owns_runner = False
        client._calls = inner
        client._core = inner._core
        return client

    def log_in(self, *, timeout: Timeout = ...) -> None:
        """Authenticate now instead of at the first call, to detect a wrong password. Does nothing without a user."""
        self._run(self._core.log_in(self._core.resolve_timeout(timeout)))

    # Raw protobuf calls.

    def call[Q: Message, R: Message](
        self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...
    ) -> R:
        """Send any unary request: `db.call(api.RANGE, RangeRequest(key=b"a"))`. `endpoint` selects the member."""
        return self._run(self._core.call(method, request, endpoint=endpoint, timeout=timeout))

    def replies[Q: Message, R: Message](
        self, method: StreamingMethod[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = None
    ) -> Iterator[R]:
        """Yield the responses of a server-streaming call, such as `api.SNAPSHOT`."""
        return self._runner.iterate(self._inner.replies(method, request, endpoint=endpoint, timeout=timeout))

    def watch_replies(self, request: rpc.WatchCreateRequest, *, progress: bool = False, seen: int = 0) -> WatchReplies:
        """A watch that yields raw responses, and resumes as `watch` does. `progress` includes progress notifications.
        `seen` is a revision that the cluster has reached; the watch raises RolledBack if the cluster is below it."""
        from kvorum.client.blocking.watch import WatchReplies
        from kvorum.client.watch import AsyncWatchReplies

        streams = self._reserve_instead_of_loop()
        inner = AsyncWatchReplies(streams or self._inner._core, request, progress=progress, seen=seen)
        if streams is not None:
            streams.attach(inner)
        return WatchReplies(self._place_watch(inner), inner)

    # Internals.

    def _keep_first[T](self, name: str, unconnected: T) -> T:
        """Caches the value of a property unless another thread has, and returns the cached one.

        `cached_property` lets each thread use a value of its own, but `close` reaches only one. A lock would block a
        signal handler or a forked child.
        """
        first: T = vars(self).setdefault(name, unconnected)
        return first

    @cached_property
    def _watch_connections(self) -> WatchConnections | None:
        """Dedicated connections for watches; None with a layer or auto-sync, which need the event loop."""
        from kvorum.client.blocking.watch_connection import WatchConnections

        core = self._core
        if not isinstance(core, FastPathCore) or self._settings.auto_sync_s is not None:
            return None
        watch_connections = self._keep_first("_watch_connections", WatchConnections(self._settings, core, self._run))
        core.pool.on_unresponsive = watch_connections.fail_over_from
        return watch_connections

    def _reserve_instead_of_loop(self) -> BlockingStreams | None:
        """A dedicated connection, unless the event loop is in use. Importing asyncio would delay `kvorumctl watch`."""
        if "_inner" in vars(self) or self._runner.closed or self._watch_connections is None:
            return None
        return self._watch_connections.reserve()

    def _place_watch(self, replies: AsyncWatchReplies, ready: deque[Change] | None = None) -> WatchPlacement:
        from kvorum.client.blocking.watch_placement import WatchPlacement

        return WatchPlacement(self._runner, lambda: self._inner._core, self._watch_connections, replies, ready)

    def _run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        # While another thread uses the fast path, the whole call runs in the loop: shared code is several times faster
        # there than in threads that have just woken up.
        if isinstance(self._core, FastPathCore) and not self._runner.closed and not self._pool.is_busy:
            try:
                coroutine.send(None)
            except StopIteration as done:
                result: T = done.value
                return result
        return self._runner.run(coroutine)

    def _run_in_loop[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return self._runner.run(coroutine)

    async def _close_inner(self) -> None:
        await self._inner.close()
