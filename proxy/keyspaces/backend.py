"""The handlers that serve one revision order and lease table: the default keyspace, or a named one."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from kvorum.base.protocol import methods as paths
from kvorum.base.tenancy.time_slices import TimeShare
from kvorum.base.upstream.interfaces import Call, Transport
from kvorum.base.wire.grpc.reply_budget import ReplyBudget
from kvorum.base.wire.routes import UnaryHandler
from kvorum.errors import Status
from kvorum.proxy.cache.invalidation import Invalidator
from kvorum.proxy.cache.lists import SharedLists
from kvorum.proxy.cache.range_cache import RangeCache
from kvorum.proxy.cache.reads import CachedReads, InvalidatingUpstream
from kvorum.proxy.callers.resolver import Callers
from kvorum.proxy.forward import calls
from kvorum.proxy.forward.calls import Relays
from kvorum.proxy.forward.large_reads import LargeReads, NonHoldingUpstream
from kvorum.proxy.forward.pools import Pools
from kvorum.proxy.lease.hedging import OpenElsewhere
from kvorum.proxy.lease.keep_alive import KeepAliveService
from kvorum.proxy.watch.hub import WatchHub

_BLOCKING: Final = (paths.LOCK, paths.CAMPAIGN)  # unary, but relayed as streams so that cancellation reaches the member
UNARY_PATHS: Final = tuple(path for path in paths.UNARY if path not in _BLOCKING)


class _UnaryHandlers(dict[str, UnaryHandler]):
    """Adds a forwarding handler at its first use. All of them together would be most of a keyspace's memory."""

    def __init__(self, send: Call, callers: Callers) -> None:
        self._send, self._callers = send, callers

    def __missing__(self, path: str) -> UnaryHandler:
        self.update(calls.pass_through(self._send, self._callers, (path,)))
        return self[path]


class Backend:
    """`unary` and `streams` hold the handlers by gRPC path. See `CachedReads` for `ordered` and `read_owned`."""

    def __init__(
        self,
        upstream: Transport,
        callers: Callers,
        cache: RangeCache,
        budget: ReplyBudget,
        pools: Pools,
        time_share: TimeShare,
        *,
        ordered: bool,
        is_named_keyspace: bool = False,
        read_owned: Callable[[bytes], bytes | None] | None = None,
        non_holding: NonHoldingUpstream | None = None,
        open_elsewhere: OpenElsewhere = lambda *_: None,
    ) -> None:
        loop = asyncio.get_running_loop()
        invalidator = Invalidator(cache)
        transport = InvalidatingUpstream(upstream, invalidator)
        self._relays = Relays(transport, callers, budget)
        large_reads = LargeReads(transport.call, callers, budget)
        if non_holding is not None:
            large_reads.non_holding = non_holding
            large_reads.call_with_slot = InvalidatingUpstream(non_holding, invalidator).call
        self.keep_alives = KeepAliveService(
            transport,
            callers,
            pools,
            time_share.sibling(),
            now=time.monotonic,
            call_soon=loop.call_soon,
            call_later=loop.call_later,
            open_elsewhere=open_elsewhere,
        )
        hub = self.hub = WatchHub(
            transport,
            pools,
            loop.call_soon,
            loop.call_later,
            loop.time,
            time_share,
            is_named_keyspace=is_named_keyspace,
        )
        self.lists = SharedLists(hub)
        self.keep_alives.terms = hub.terms = invalidator.terms
        reads = CachedReads(large_reads, callers, invalidator, self.lists, ordered=ordered, read_owned=read_owned)
        self.unary = _UnaryHandlers(transport.call, callers)
        self.unary.update(large_reads.unary() | reads.unary() | self.keep_alives.unary())
        self.streams = self._relays.handlers_for((*paths.STREAMING, *_BLOCKING))
        self.streams[paths.KEEP_ALIVE] = self.keep_alives.open
        self.streams[paths.WATCH] = partial(hub.open_stream, callers.resolve)

    def stop(self, status: Status) -> None:
        """Closes the long-lived streams."""
        self._relays.stop(status)
        self.keep_alives.stop(status)
        self.lists.stop()
        self.hub.retire_all(status)
