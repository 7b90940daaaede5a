"""The client for asyncio. What a program does not use is not loaded."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Self, TypeVar

from google.protobuf.message import Message

from kvorum.client.calls.auth import AuthCalls
from kvorum.client.calls.cluster import ClusterCalls
from kvorum.client.calls.kv import KeyCalls, pages
from kvorum.client.interfaces import DEFAULT_TIMEOUT_S, DEFAULT_TTL_S, LOCAL, Timeout
from kvorum.client.requests import span, watch_request
from kvorum.client.settings import TLS, Settings
from kvorum.client.values import KeyValue, Text, to_bytes
from kvorum.pb import rpc_pb2 as rpc

if TYPE_CHECKING:
    from kvorum.client.api import Method, StreamingMethod
    from kvorum.client.core import Core
    from kvorum.client.leases import AsyncLease, LeaseRenewer
    from kvorum.client.recipes.barriers import AsyncBarrier, AsyncDoubleBarrier
    from kvorum.client.recipes.live import AsyncLive
    from kvorum.client.recipes.locks import AsyncLock, AsyncTerm
    from kvorum.client.recipes.mirror import AsyncMirror
    from kvorum.client.recipes.naming import AsyncService
    from kvorum.client.recipes.queues import AsyncPriorityQueue, AsyncQueue
    from kvorum.client.recipes.stm import AsyncAttempt, Level
    from kvorum.client.watch import AsyncWatch, AsyncWatchReplies
    from kvorum.wire.limits import ClientLimits

Q = TypeVar("Q", bound=Message)
R = TypeVar("R", bound=Message)
T = TypeVar("T")
P = ParamSpec("P")


class AsyncClient(KeyCalls, ClusterCalls, AuthCalls):
    """A client of a cluster, in one event loop.

        async with AsyncClient(["http://a:2379", "http://b:2379"]) as db:
            await db.put("cfg/mode", "fast")

    It connects when the first call needs it. A call that meets a lost member goes on at another; a write does so only
    if it surely was not applied, and else raises an error whose `maybe_applied` is true.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] = LOCAL,
        *,
        tls: TLS | None = None,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        timeout: float | None = DEFAULT_TIMEOUT_S,
        limits: ClientLimits | None = None,
        auto_sync: float | None = None,
    ) -> None:
        """`endpoints`: `host:port` or URLs, in a list or with commas. `timeout`: seconds for each call that does not
        say its own; None: any time. `limits`: of its connections, see `kvorum.wire.limits`. Raises ValueError for what
        does not fit together, OSError for a file of `tls` that cannot be used."""
        from kvorum.client.core import Core

        self._core: Core = Core(
            Settings(
                endpoints,
                tls=tls,
                user=user,
                password=password,
                token=token,
                timeout_s=timeout,
                limits=limits,
                auto_sync_s=auto_sync,
            )
        )
        self._renewals: LeaseRenewer | None = None

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Where it may connect."""
        return self._core.endpoints

    async def close(self) -> None:
        """End all calls, watches and connections. Leases that are kept alive are left to expire."""
        if self._renewals is not None:
            self._renewals.close()
        await self._core.close()

    def forget(self) -> object:
        """Begin anew in a forked child: what there was is the parent's, and must not even be collected here."""
        renewals, self._renewals = self._renewals, None
        return renewals, self._core.forget()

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
        """All keys of a range, however many: read in pages, all at one revision. `timeout` is that of a page."""
        where = span(None, prefix, start, end)
        async for page in pages(self._core, where, revision=revision, keys_only=keys_only, timeout=timeout):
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
        """The changes of a key or a range: those after revision `after`, or from now on. `previous`: with what was
        there before."""
        from kvorum.client.watch import AsyncWatch

        where = span(key, prefix, start, end)
        request = watch_request(where, after=after, previous=previous, puts=puts, deletes=deletes)
        return AsyncWatch(self._core, request)

    def lease(self, ttl: int = DEFAULT_TTL_S, *, id: int = 0) -> AsyncLease:
        """A lease that is renewed in the background: `async with db.lease(10) as lease`. With `id` one that exists."""
        from kvorum.client.leases import AsyncLease, LeaseRenewer

        if self._renewals is None:
            self._renewals = LeaseRenewer(self._core)
        return AsyncLease(self._core, self._renewals, ttl, id)

    # Locks and elections.

    def lock(self, name: Text, *, ttl: int = DEFAULT_TTL_S, wait: float | None = None) -> AsyncLock:
        """A lock: `async with db.lock("deploy") as lock`. It waits for as long as it takes, or `wait` seconds. A holder
        that dies loses it after `ttl` seconds."""
        from kvorum.client.recipes.locks import lock

        return lock(self._core, partial(self.lease, ttl), name, wait)

    def read_lock(self, name: Text, *, ttl: int = DEFAULT_TTL_S, wait: float | None = None) -> AsyncLock:
        """Held by any number at a time, but not while somebody has the `write_lock` of the name."""
        from kvorum.client.recipes.locks import shared_lock

        return shared_lock(self._core, partial(self.lease, ttl), name, wait, write=False)

    def write_lock(self, name: Text, *, ttl: int = DEFAULT_TTL_S, wait: float | None = None) -> AsyncLock:
        """Held by one alone, while nobody has a `read_lock` of the name."""
        from kvorum.client.recipes.locks import shared_lock

        return shared_lock(self._core, partial(self.lease, ttl), name, wait, write=True)

    def campaign(
        self, name: Text, value: Text = b"", *, ttl: int = DEFAULT_TTL_S, wait: float | None = None
    ) -> AsyncTerm:
        """Stand for election: `async with db.campaign("scheduler", "host-1") as term` runs its body as the leader."""
        from kvorum.client.recipes.locks import campaign

        return campaign(self._core, partial(self.lease, ttl), name, value, wait)

    async def leader(self, name: Text, *, timeout: Timeout = ...) -> KeyValue | None:
        """Who leads now: the value is what was announced."""
        from kvorum.client.recipes.locks import leader

        return await leader(self._core, name, timeout)

    def leaders(self, name: Text) -> AsyncIterator[KeyValue]:
        """The leader there is, then each new one or new value. The newest always comes; leaders who follow each other
        quickly may be left out."""
        from kvorum.client.recipes.locks import leaders

        return leaders(self._core, name)

    # Other recipes.

    def live(self, prefix: Text = b"") -> AsyncLive:
        """All keys with a prefix as a dictionary that keeps itself up to date: `async with db.live("cfg/") as cfg`."""
        from kvorum.client.recipes.live import AsyncLive

        return AsyncLive(self._core, prefix)

    def barrier(self, name: Text) -> AsyncBarrier:
        """Where all wait while somebody holds it."""
        from kvorum.client.recipes.barriers import AsyncBarrier

        return AsyncBarrier(self._core, name)

    def double_barrier(self, name: Text, count: int, *, ttl: int = DEFAULT_TTL_S) -> AsyncDoubleBarrier:
        """Where `count` processes begin together, and end together."""
        from kvorum.client.recipes.barriers import AsyncDoubleBarrier

        return AsyncDoubleBarrier(self._core, partial(self.lease, ttl), name, count)

    def queue(self, name: Text) -> AsyncQueue:
        """First in, first out."""
        from kvorum.client.recipes.queues import AsyncQueue

        return AsyncQueue(self._core, name)

    def priority_queue(self, name: Text) -> AsyncPriorityQueue:
        """The lowest number first."""
        from kvorum.client.recipes.queues import AsyncPriorityQueue

        return AsyncPriorityQueue(self._core, name)

    def atomic(
        self, function: Callable[Concatenate[AsyncAttempt, P], Awaitable[T]], *, level: Level = "snapshot"
    ) -> Callable[P, Coroutine[Any, Any, T]]:
        """Make a function a transaction: what it reads and writes through its first argument is done all or not at all,
        and it runs again when others were faster. It must have no other effects."""
        from kvorum.client.recipes.stm import atomic

        return atomic(self._core, function, level)

    def namespace(self, prefix: Text) -> AsyncClient:
        """The keys with a prefix as if they were all. It shares this client's connections."""
        from kvorum.client.layers.namespace import PrefixedCore

        return client_of(PrefixedCore(self._core, to_bytes(prefix)))

    def ordered(self) -> AsyncClient:
        """The same keys, read so that no answer is older than one before: for serializable reads, which may reach a
        member that lags. It shares this client's connections."""
        from kvorum.client.layers.ordering import OrderedCore

        return client_of(OrderedCore(self._core))

    def leasing(self, prefix: Text) -> AsyncClient:
        """The same keys, of which those that it reads are kept in memory while nobody else writes them. All who write
        them must do so by a client or a proxy with leasing, and the same prefix for its own keys. Close it to give up
        what it has. Raises TypeError for a client that is such a view itself."""
        from kvorum.client.layers.base import CoreLayer
        from kvorum.client.leasing.core import LeasingCore

        if isinstance(self._core, CoreLayer):
            raise TypeError("ask the client itself for leasing, and the result for a namespace")
        return client_of(LeasingCore(self._core, to_bytes(prefix)))

    def service(self, name: Text) -> AsyncService:
        """Where the instances of a service listen, as gRPC programs in Go keep it."""
        from kvorum.client.recipes.naming import AsyncService

        return AsyncService(self._core, name)

    def mirror(self, prefix: Text = b"", *, revision: int = 0) -> AsyncMirror:
        """Everything under a prefix, then all that changes there."""
        from kvorum.client.recipes.mirror import AsyncMirror

        return AsyncMirror(self._core, prefix, revision)

    async def log_in(self, *, timeout: Timeout = ...) -> None:
        """Log in now, and not with the first call: a wrong password shows at once. Without a user nothing happens."""
        await self._core.log_in(self._core.limit(timeout))

    # The API's own messages.

    async def call(self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...) -> R:
        """The reply to any unary request: `await db.call(api.RANGE, RangeRequest(key=b"a"))`. With `endpoint` only that
        member is asked."""
        return await self._core.ask(method, request, endpoint=endpoint, timeout=timeout)

    def replies(
        self, method: StreamingMethod[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = None
    ) -> AsyncIterator[R]:
        """The replies to a request that has many, such as `api.SNAPSHOT`."""
        return self._core.replies(method, request, endpoint=endpoint, timeout=timeout)

    def watch_replies(
        self, request: rpc.WatchCreateRequest, *, progress: bool = False, seen: int = 0
    ) -> AsyncWatchReplies:
        """The API's replies to a watch, resumed as `watch` is. `progress`: also those without events. `seen`: a
        revision that the cluster has reached; the watch raises RolledBack if the cluster is below it."""
        from kvorum.client.watch import AsyncWatchReplies

        return AsyncWatchReplies(self._core, request, progress=progress, seen=seen)


def client_of(core: Core) -> AsyncClient:
    """A client that makes its calls with this."""
    client = AsyncClient.__new__(AsyncClient)
    client._core = core
    client._renewals = None
    return client
