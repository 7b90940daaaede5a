"""Tracks the storage usage of proxy tenants that have a key or byte limit, by list and watch.

Each namespace is listed in pages at one revision, then watched; all watches share one stream. After a failover a watch
resumes. The namespace is re-listed after a compaction, or after a restore, since a watch on a future revision would
miss events.

A call that exceeds a limit waits for a *refresh*: a linearizable read gets the current revision, and the refresh
completes when all events up to it are counted. So no call is rejected because of keys that were already deleted through
any proxy. A refresh costs one read and one progress request, and serves all earlier calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from kvorum import errors
from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.base.telemetry.log import Logger
from kvorum.base.upstream.login import is_login_error
from kvorum.base.upstream.upstream import Upstream
from kvorum.base.wire.admission.wait_queue import Resume
from kvorum.base.wire.grpc.calls import ignore
from kvorum.client import api
from kvorum.client.exceptions import Compacted, EtcdError, Timeout, Unavailable
from kvorum.pb import rpc_pb2 as rpc
from kvorum.proxy.operator.own_calls import OwnCore, Spawn, repeat, wait_at_most
from kvorum.proxy.operator.own_watches import OwnWatches
from kvorum.proxy.settings.namespaces_file import Account
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.tenants.prefix.usage import Usage

FIRST_PAGE_KEYS: Final = 16
MAX_PAGE_KEYS: Final = 4096
PAGE_BYTES: Final = 512 << 10
"""The page limit grows while pages are smaller than this, which suits both many keys and large values."""

CALL_TIMEOUT_S: Final = 10.0
RETRY_S: Final = 0.5
TICK_S: Final = 1.0
PROGRESS_S: Final = 0.05
REFRESH_PAUSE_S: Final = 0.02
REFRESH_TIMEOUT_S: Final = 5.0
"""Timeout of a refresh, after which the current counts are used."""

_READER_HINT: Final = "; the namespaces file's reader, or else --operator-user, must be able to read the namespace"


class ReaderCore(OwnCore):
    """Makes calls as the reader of the namespaces file. If that cannot log in, the proxy's certificate may suffice."""

    def __init__(self, upstream: Upstream, logger: Logger) -> None:
        super().__init__(upstream, CALL_TIMEOUT_S)
        self._logger = logger
        self._last_failure: tuple[Account, str] | None = None

    async def _token_of(self, account: Account) -> str:
        try:
            return await super()._token_of(account)
        except EtcdError as error:
            if (account, error.message) != self._last_failure:
                self._last_failure = account, error.message
                text = "the reader account of the namespaces file cannot authenticate"
                self._logger.warn(text, user=account.user, error=error.message)
            return ""


class UsageTracker:
    def __init__(self, upstream: Upstream, spawn: Spawn, logger: Logger) -> None:
        self.reader = ReaderCore(upstream, logger)
        self.watches = OwnWatches(self.reader)
        self.spawn = spawn
        self.logger = logger
        self._tracked: dict[Usage, UsageWatch] = {}
        self._ticks = spawn(repeat(self._tick, TICK_S, ignore))
        upstream.add_change_listener(self.reader.cancel_streams)

    def track(self, tenants: Iterable[PrefixTenant], reader: Account | None) -> None:
        """Track exactly those of these tenants that have limits."""
        self.reader.set_account(reader)
        limited = {tenant.usage: tenant for tenant in tenants if tenant.usage is not None}
        waiting = [retry for usage, item in self._tracked.items() if usage not in limited for retry in item.stop()]
        self._tracked = {
            usage: self._tracked.get(usage) or UsageWatch(self, tenant, usage) for usage, tenant in limited.items()
        }
        for retry in waiting:
            retry(None)

    def close(self) -> None:
        self._ticks.cancel()
        while self._tracked:
            for retry in self._tracked.popitem()[1].stop():
                retry(errors.STOPPED)
        self.reader.cancel_streams()

    async def _tick(self) -> None:
        now = asyncio.get_running_loop().time()
        for usage in self._tracked:
            usage.expire(now)
        if any(usage.awaited_revision is not None for usage in self._tracked):
            self.watches.request_progress()


class UsageWatch:
    """Lists and watches one tenant's namespace, and refreshes its counts for the calls that wait."""

    def __init__(self, tracker: UsageTracker, tenant: PrefixTenant, usage: Usage) -> None:
        self._tracker = tracker
        self._tenant = tenant
        self._start, self._end = tenant.namespace.interval(FROM_KEY, FROM_KEY)
        self.usage = usage
        self._task = tracker.spawn(repeat(self._list_and_watch, RETRY_S, self._report))
        self._refresh_task: asyncio.Task[None] | None = None
        self._refreshing: list[Resume] = []  # the calls that wait for this refresh
        self._target = 0
        self._is_at_target = asyncio.Event()
        tenant.on_waiting = self._on_waiting

    def stop(self) -> list[Resume]:
        """Returns the calls that wait."""
        self._tenant.on_waiting = None
        for task in (self._task, self._refresh_task):
            if task is not None:
                task.cancel()
        return [*self._refreshing, *self._tenant.take_waiting()]

    async def _list_and_watch(self) -> None:
        """Returns when the stream is lost."""
        usage = self.usage
        if usage.revision is not None and await self._query_revision() < usage.revision:
            self._tracker.logger.warn("the cluster was restored to an earlier revision", tenant=self._tenant.name)
            usage.reset()
        while True:
            create = rpc.WatchCreateRequest(key=self._start, range_end=self._end, fragment=True)
            create.start_revision = (usage.revision or await self._list()) + 1
            try:
                return await self._tracker.watches.run(create, self._on_response)
            except Compacted:
                usage.mark_unknown()
            finally:
                usage.is_watched = False

    def _report(self, error: EtcdError) -> None:
        """An outage that only interrupts the watch would be logged once per tenant, and the transport logs it."""
        if self.usage.revision is None or not isinstance(error, Unavailable | Timeout):
            text = error.message + (_READER_HINT if is_login_error(error.message) else "")
            self._tracker.logger.warn("cannot measure a tenant's storage usage", tenant=self._tenant.name, error=text)

    async def _list(self) -> int:
        """Returns the revision of the list."""
        self.usage.begin_listing()
        request = rpc.RangeRequest(key=self._start, range_end=self._end, limit=FIRST_PAGE_KEYS)
        while True:
            page = await self._tracker.reader.call(api.RANGE, request)
            self.usage.on_page(page.kvs)
            request.revision = request.revision or page.header.revision
            if not (page.more and page.kvs):
                break
            request.key = page.kvs[-1].key + b"\0"
            size = page.ByteSize()
            if size < PAGE_BYTES:
                request.limit = min(request.limit * 2, MAX_PAGE_KEYS)
            elif size > 4 * PAGE_BYTES:
                request.limit = max(request.limit // 2, 1)
        self.usage.end_listing(request.revision)
        return request.revision

    async def _query_revision(self) -> int:
        """A lower bound of the cluster's revision."""
        request = rpc.RangeRequest(key=self._start, range_end=self._end, count_only=True, limit=1)
        return (await self._tracker.reader.call(api.RANGE, request)).header.revision

    def _on_response(self, response: rpc.WatchResponse) -> None:
        if response.created:
            self.usage.is_watched = True
        elif events := response.events:
            # In a historical response the header is ahead of the events; a fragment's last revision is incomplete.
            self.usage.on_events(events, 0 if response.fragment else events[-1].kv.mod_revision)
        elif self.usage.is_watched:  # progress applies only if the watch existed when it was sent
            self.usage.on_progress(response.header.revision)
        if (self.usage.revision or 0) >= self._target:
            self._is_at_target.set()

    # Refreshes.

    def _on_waiting(self) -> None:
        if self._refresh_task is None or self._refresh_task.done():
            self._refresh_task = self._tracker.spawn(self._refresh())

    async def _refresh(self) -> None:
        """Calls that arrive during a refresh wait for the next."""
        while waiting := self._tenant.take_waiting():
            self._refreshing = waiting
            is_current = await self._catch_up()
            self._refreshing = []
            self._tenant.resume(waiting, is_current=is_current)
            await asyncio.sleep(REFRESH_PAUSE_S)  # limits the refreshes that a retrying tenant can cause

    async def _catch_up(self) -> bool:
        """Returns whether all events up to the cluster's current revision were counted in time."""
        try:
            async with asyncio.timeout(REFRESH_TIMEOUT_S):
                self._target = await self._query_revision()
                while (self.usage.revision or 0) < self._target:
                    self._is_at_target.clear()
                    self._tracker.watches.request_progress()
                    await wait_at_most(self._is_at_target, PROGRESS_S)
        except EtcdError, TimeoutError:
            return False
        return True
