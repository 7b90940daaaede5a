"""`AsyncClient`, the client for asyncio. Features are imported on first use."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Self

from google.protobuf.message import Message

from kvorum.client.calls.auth import AuthCalls
from kvorum.client.calls.cluster import ClusterCalls
from kvorum.client.calls.keyspaces import KeyspaceCalls
from kvorum.client.calls.kv import KeyCalls, iter_pages
from kvorum.client.interfaces import DEFAULT_ENDPOINT, DEFAULT_TIMEOUT_S, DEFAULT_TTL_S, Timeout
from kvorum.client.requests import key_range_of, watch_request
from kvorum.client.settings import TLS, Settings
from kvorum.client.values import KeyValue, Text, to_bytes
from kvorum.pb import rpc_pb2 as rpc

if TYPE_CHECKING:
    from kvorum.base.wire.limits import ClientLimits
    from kvorum.client.api import Method, StreamingMethod
    from kvorum.client.core import Core
    from kvorum.client.leases import AsyncLease, LeaseRenewer
    from kvorum.client.recipes.barriers import AsyncBarrier, AsyncDoubleBarrier
    from kvorum.client.recipes.live import AsyncLive
    from kvorum.client.recipes.locks import AsyncLock, AsyncTerm, LockInfo
    from kvorum.client.recipes.mirror import AsyncMirror
    from kvorum.client.recipes.naming import AsyncService
    from kvorum.client.recipes.queues import AsyncPriorityQueue, AsyncQueue
    from kvorum.client.recipes.registration import AsyncRegistration
    from kvorum.client.recipes.stm import AsyncAttempt, Level
    from kvorum.client.watch import AsyncWatch, AsyncWatchReplies


class AsyncClient(KeyCalls, ClusterCalls, AuthCalls, KeyspaceCalls):
    """A client for asyncio, bound to one event loop.

        async with AsyncClient(["http://a:2379", "http://b:2379"]) as db:
            await db.put("cfg/mode", "fast")

    It connects at the first call, and fails over when a member is lost. A write is retried only if it was certainly not
    applied; otherwise it raises an error whose `maybe_applied` is true.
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
        from kvorum.client.factory import create_core

        self._core: Core = create_core(
            Settings(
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
        )
        self._renewer: LeaseRenewer | None = None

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

    async def close(self) -> None:
        """Close all calls, watches and connections. Leases are no longer renewed, and expire. Releases that are
        pending get 2 seconds to finish."""
        from kvorum.client.cleanup import defer_cancellation

        await defer_cancellation(self._close())

    async def _close(self) -> None:
        if self._renewer is not None:
            self._renewer.close()
        await self._core.close()

    def forget(self) -> object:
        """Does nothing: a forked child resets its clients by itself."""
        return None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        await self.close()

    async def scan(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        revision: int = 0,
        keys_only: bool = False,
        timeout: Timeout = ...,
    ) -> AsyncIterator[KeyValue]:
        """Iterate over a range of any size, paginated at one revision. `timeout` applies to each page."""
        key_range = key_range_of(None, prefix, start, end)
        async for page in iter_pages(self._core, key_range, revision=revision, keys_only=keys_only, timeout=timeout):
            for item in page.items:
                yield item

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
    ) -> AsyncWatch:
        """Watch a key or a range, after revision `after` or from now on. `previous` includes the previous values."""
        from kvorum.client.watch import AsyncWatch

        key_range = key_range_of(key, prefix, start, end)
        request = watch_request(key_range, after=after, previous=previous, puts=puts, deletes=deletes)
        return AsyncWatch(self._core, request)

    def lease(self, ttl: int = DEFAULT_TTL_S, *, id: int = 0) -> AsyncLease:
        """A lease that is kept alive in the background: `async with db.lease(10) as lease`. `id` adopts an existing
        one."""
        from kvorum.client.leases import AsyncLease, LeaseRenewer

        if self._renewer is None:
            self._renewer = LeaseRenewer(self._core)
        return AsyncLease(self._core, self._renewer, ttl, id)

    # Locks and elections.

    def lock(self, name: Text, *, ttl: int = DEFAULT_TTL_S, wait: Timeout = ..., label: Text = b"") -> AsyncLock:
        """A distributed lock: `async with db.lock("deploy") as lock`. `wait` limits the wait, in seconds, and also
        outlasts an outage; None waits forever. By default it waits for any holder, but fails in an outage. A holder
        that crashes loses the lock after `ttl` seconds. `label` names the caller in `lock_info`."""
        from kvorum.client.recipes.locks import lock

        return lock(self._core, partial(self.lease, ttl), name, wait, label)

    def read_lock(self, name: Text, *, ttl: int = DEFAULT_TTL_S, wait: Timeout = ..., label: Text = b"") -> AsyncLock:
        """The shared side of a read-write lock: it excludes only the `write_lock` of the same name."""
        from kvorum.client.recipes.locks import shared_lock

        return shared_lock(self._core, partial(self.lease, ttl), name, wait, label, write=False)

    def write_lock(self, name: Text, *, ttl: int = DEFAULT_TTL_S, wait: Timeout = ..., label: Text = b"") -> AsyncLock:
        """The exclusive side of a read-write lock."""
        from kvorum.client.recipes.locks import shared_lock

        return shared_lock(self._core, partial(self.lease, ttl), name, wait, label, write=True)

    async def lock_info(self, name: Text, *, timeout: Timeout = ...) -> LockInfo:
        """The holders and waiters of a lock, a read-write lock or an election, with their labels."""
        from kvorum.client.recipes.locks import lock_info

        return await lock_info(self._core, name, timeout)

    def campaign(self, name: Text, value: Text = b"", *, ttl: int = DEFAULT_TTL_S, wait: Timeout = ...) -> AsyncTerm:
        """Leader election: `async with db.campaign("scheduler", "host-1") as term` runs its body as the leader."""
        from kvorum.client.recipes.locks import campaign

        return campaign(self._core, partial(self.lease, ttl), name, value, wait)

    async def leader(self, name: Text, *, timeout: Timeout = ...) -> KeyValue | None:
        """The key and announced value of an election's leader, or None."""
        from kvorum.client.recipes.locks import leader

        return await leader(self._core, name, timeout)

    def leaders(self, name: Text) -> AsyncIterator[KeyValue]:
        """Yield the current leader, then each new leader or value. Short-lived leaders may be skipped."""
        from kvorum.client.recipes.feed import Feed
        from kvorum.client.recipes.locks import leaders

        return Feed(partial(leaders, self._core, name))

    # Other recipes.

    def live(
        self, prefix: Text = b"", *, cache: str | os.PathLike[str] | None = None, wait: float | None = 0
    ) -> AsyncLive:
        """A prefix as a mapping that a watch keeps current: `async with db.live("cfg/") as cfg`.

        `cache` is a private file from which it starts during an outage. Without a usable one, opening it retries for
        `wait` seconds; None waits forever."""
        from kvorum.client.recipes.live import AsyncLive

        return AsyncLive(self._core, prefix, cache, wait)

    def register(
        self, key: Text, value: Text = b"", *, ttl: int = DEFAULT_TTL_S, wait: float | None = 0
    ) -> AsyncRegistration:
        """A key that exists while this process runs: `async with db.register("agents/a", "up")`. It is written again
        after a lost lease, and deleted `ttl` seconds after a crash. `wait` is as for `live`."""
        from kvorum.client.recipes.registration import AsyncRegistration

        return AsyncRegistration(self._core, partial(self.lease, ttl), to_bytes(key), to_bytes(value), wait)

    def barrier(self, name: Text) -> AsyncBarrier:
        """A barrier, which blocks waiters while it is held."""
        from kvorum.client.recipes.barriers import AsyncBarrier

        return AsyncBarrier(self._core, name)

    def double_barrier(self, name: Text, count: int, *, ttl: int = DEFAULT_TTL_S) -> AsyncDoubleBarrier:
        """A barrier that `count` processes enter together and leave together."""
        from kvorum.client.recipes.barriers import AsyncDoubleBarrier

        return AsyncDoubleBarrier(self._core, partial(self.lease, ttl), name, count)

    def queue(self, name: Text) -> AsyncQueue:
        """A FIFO queue."""
        from kvorum.client.recipes.queues import AsyncQueue

        return AsyncQueue(self._core, self.lease, name)

    def priority_queue(self, name: Text) -> AsyncPriorityQueue:
        """A priority queue: the lowest number comes first."""
        from kvorum.client.recipes.queues import AsyncPriorityQueue

        return AsyncPriorityQueue(self._core, self.lease, name)

    def atomic[**P, T](
        self, function: Callable[Concatenate[AsyncAttempt, P], Awaitable[T]], *, level: Level = "snapshot"
    ) -> Callable[P, Coroutine[Any, Any, T]]:
        """Make a function a transaction (STM). Its reads and writes through its first argument commit atomically. It is
        retried after a conflict, so it must have no other side effects."""
        from kvorum.client.recipes.stm import atomic

        return atomic(self._core, function, level)

    def namespace(self, prefix: Text) -> AsyncClient:
        """A client that sees only the keys under a prefix, without the prefix. It shares this client's connections."""
        from kvorum.client.layers.namespace import PrefixedCore

        return client_from_core(PrefixedCore(self._core, to_bytes(prefix)))

    def ordered(self) -> AsyncClient:
        """A client whose serializable reads never return an older revision than before, even from a member that lags.
        It shares this client's connections."""
        from kvorum.client.layers.ordering import OrderedCore

        return client_from_core(OrderedCore(self._core))

    def leasing(self, prefix: Text) -> AsyncClient:
        """A client that caches the keys it reads until another client writes them. All writers must use a leasing
        client or proxy with the same `prefix`, which holds the protocol's own keys. Close it to release its keys.
        Raises TypeError on a namespaced, ordered or leasing client."""
        from kvorum.client.layers.base import CoreLayer
        from kvorum.client.leasing.core import LeasingCore

        if isinstance(self._core, CoreLayer):
            raise TypeError("call leasing() on the client itself, before namespace() or ordered()")
        return client_from_core(LeasingCore(self._core, to_bytes(prefix)))

    def service(self, name: Text) -> AsyncService:
        """The registry of a service's instances, compatible with the Go client's naming package."""
        from kvorum.client.recipes.naming import AsyncService

        return AsyncService(self._core, self.lease, name)

    def mirror(self, prefix: Text = b"", *, revision: int = 0) -> AsyncMirror:
        """A source for copying a prefix: first all keys, then all changes."""
        from kvorum.client.recipes.mirror import AsyncMirror

        return AsyncMirror(self._core, prefix, revision)

    async def log_in(self, *, timeout: Timeout = ...) -> None:
        """Authenticate now instead of at the first call, to detect a wrong password. Does nothing without a user."""
        await self._core.log_in(self._core.resolve_timeout(timeout))

    # Raw protobuf calls.

    async def call[Q: Message, R: Message](
        self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...
    ) -> R:
        """Send any unary request: `await db.call(api.RANGE, RangeRequest(key=b"a"))`. `endpoint` selects the member."""
        return await self._core.call(method, request, endpoint=endpoint, timeout=timeout)

    def replies[Q: Message, R: Message](
        self, method: StreamingMethod[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = None
    ) -> AsyncIterator[R]:
        """Yield the responses of a server-streaming call, such as `api.SNAPSHOT`."""
        return self._core.replies(method, request, endpoint=endpoint, timeout=timeout)

    def watch_replies(
        self, request: rpc.WatchCreateRequest, *, progress: bool = False, seen: int = 0
    ) -> AsyncWatchReplies:
        """A watch that yields raw responses, and resumes as `watch` does. `progress` includes progress notifications.
        `seen` is a revision that the cluster has reached; the watch raises RolledBack if the cluster is below it."""
        from kvorum.client.watch import AsyncWatchReplies

        return AsyncWatchReplies(self._core, request, progress=progress, seen=seen)


def client_from_core(core: Core) -> AsyncClient:
    client = AsyncClient.__new__(AsyncClient)
    client._core = core
    client._renewer = None
    return client
