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

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.methods import WATCH
from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.base.telemetry.log import Logger
from kvorum.base.upstream.login import is_login_error
from kvorum.base.upstream.upstream import Upstream
from kvorum.base.wire.admission.wait_queue import Resume
from kvorum.base.wire.grpc.calls import ClientStream, ignore
from kvorum.client import api
from kvorum.client.exceptions import EtcdError
from kvorum.pb import rpc_pb2 as rpc
from kvorum.proxy.forward.calls import StreamCallbacks
from kvorum.proxy.operator.own_calls import OwnCore, Spawn, repeat, wait_at_most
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

_PROGRESS_REQUEST: Final = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest())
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
        self.spawn = spawn
        self.logger = logger
        self._by_watch_id: dict[int, UsageWatch] = {}
        self._next_id = 1
        self._stream: ClientStream | None = None
        self._is_resuming = False
        self._has_ended = asyncio.Event()
        self.has_listed = asyncio.Event()
        """There is no stream until a namespace has been listed."""
        self._tasks = [spawn(repeat(self._watch, RETRY_S, ignore)), spawn(repeat(self._tick, TICK_S, ignore))]
        upstream.add_change_listener(self.reader.cancel_streams)

    def track(self, tenants: Iterable[PrefixTenant], reader: Account | None) -> None:
        """Track exactly those of these tenants that have limits."""
        self.reader.set_account(reader)
        untracked = {tenant.usage: tenant for tenant in tenants if tenant.usage is not None}
        waiting: list[Resume] = []
        for watch_id, usage_watch in list(self._by_watch_id.items()):
            if untracked.pop(usage_watch.usage, None) is None:
                waiting += self._by_watch_id.pop(watch_id).stop()
        for usage, tenant in untracked.items():
            self._by_watch_id[self._next_id] = UsageWatch(self, tenant, usage, self._next_id)
            self._next_id += 1
        for retry in waiting:
            retry(None)

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        while self._by_watch_id:
            for retry in self._by_watch_id.popitem()[1].stop():
                retry(errors.STOPPED)
        self.reader.cancel_streams()

    def send(self, request: rpc.WatchRequest) -> None:
        """Does nothing without a stream. The next one starts with the watches of all listed namespaces."""
        if self._stream is not None:
            self._stream.send(request.SerializeToString())

    def restart_stream(self) -> None:
        """Replace the stream, for a new token or member."""
        self.reader.invalidate_token(self.reader.token)
        self.reader.cancel_streams()

    async def _watch(self) -> None:
        """Watches the listed namespaces until the stream closes."""
        await self.has_listed.wait()
        listed = [usage_watch for usage_watch in self._by_watch_id.values() if usage_watch.usage.revision is not None]
        if listed and self._is_resuming:
            revision = await listed[0].query_revision()
            for usage_watch in listed:
                if usage_watch.watch_id in self._by_watch_id:
                    usage_watch.check_restore(revision)
        self._is_resuming = True
        self._has_ended.clear()
        self._stream, _ = await self.reader.open(WATCH, StreamCallbacks(self._on_reply, self._on_end))
        for usage_watch in self._by_watch_id.values():
            usage_watch.watch()
        await self._has_ended.wait()

    def _on_reply(self, message: bytes) -> None:
        try:
            response = rpc.WatchResponse.FromString(message)
        except DecodeError as error:
            self.logger.warn("malformed watch response", error=str(error))
            self.restart_stream()
            return
        if response.watch_id == -1 and not response.created and not response.canceled:
            for usage_watch in self._by_watch_id.values():
                usage_watch.on_progress(response.header.revision)
            return
        target = self._by_watch_id.get(response.watch_id)
        if target is not None:
            target.on_reply(response)
        elif response.watch_id == -1:
            # A create was rejected, and the response does not identify it.
            self.logger.warn("cannot watch the storage usage of tenants", reason=response.cancel_reason)
            self.restart_stream()
        elif not response.canceled:
            self.send(rpc.WatchRequest(cancel_request=rpc.WatchCancelRequest(watch_id=response.watch_id)))

    def _on_end(self, _code: int, _text: str, _trailers: object) -> None:
        self._stream = None
        self._has_ended.set()
        for usage_watch in self._by_watch_id.values():
            usage_watch.usage.is_watched = False

    async def _tick(self) -> None:
        now = asyncio.get_running_loop().time()
        for usage_watch in self._by_watch_id.values():
            usage_watch.usage.expire(now)
        if any(usage_watch.usage.awaited_revision is not None for usage_watch in self._by_watch_id.values()):
            self.send(_PROGRESS_REQUEST)


class UsageWatch:
    """Lists and watches one tenant's namespace, and refreshes its counts for the calls that wait."""

    def __init__(self, tracker: UsageTracker, tenant: PrefixTenant, usage: Usage, watch_id: int) -> None:
        self._tracker = tracker
        self._tenant = tenant
        self._start, self._end = tenant.namespace.interval(FROM_KEY, FROM_KEY)
        self.usage = usage
        self.watch_id = watch_id
        self._list_task = tracker.spawn(self._list_until_success())
        self._refresh_task: asyncio.Task[None] | None = None
        self._refreshing: list[Resume] = []  # the calls that wait for this refresh
        self._target = 0
        self._is_at_target = asyncio.Event()
        tenant.on_waiting = self._on_waiting

    def stop(self) -> list[Resume]:
        """Returns the calls that wait."""
        self._tenant.on_waiting = None
        for task in (self._list_task, self._refresh_task):
            if task is not None:
                task.cancel()
        if self.usage.is_watched:
            self._tracker.send(rpc.WatchRequest(cancel_request=rpc.WatchCancelRequest(watch_id=self.watch_id)))
        return [*self._refreshing, *self._tenant.take_waiting()]

    # Reading.

    async def _list_until_success(self) -> None:
        last_error = ""
        while self.usage.revision is None:
            try:
                await self._list()
            except EtcdError as error:
                if error.message != last_error:
                    last_error = error.message
                    text = last_error + (_READER_HINT if is_login_error(last_error) else "")
                    self._tracker.logger.warn(
                        "cannot measure a tenant's storage usage", tenant=self._tenant.name, error=text
                    )
                self.usage.mark_unknown()
                await asyncio.sleep(RETRY_S)
        self._tracker.has_listed.set()
        self.watch()
        self._check_target()

    async def _list(self) -> None:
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

    def _relist(self) -> None:
        self.usage.mark_unknown()
        self._list_task.cancel()
        self._list_task = self._tracker.spawn(self._list_until_success())

    async def query_revision(self) -> int:
        """A lower bound of the cluster's revision."""
        request = rpc.RangeRequest(key=self._start, range_end=self._end, count_only=True, limit=1)
        return (await self._tracker.reader.call(api.RANGE, request)).header.revision

    # Watching.

    def watch(self) -> None:
        if self.usage.revision is not None:
            create = rpc.WatchCreateRequest(key=self._start, range_end=self._end, watch_id=self.watch_id, fragment=True)
            create.start_revision = self.usage.revision + 1
            self._tracker.send(rpc.WatchRequest(create_request=create))

    def check_restore(self, revision: int) -> None:
        """`revision` is the cluster's, queried after the stream was lost."""
        if revision < (self.usage.revision or 0):
            self._tracker.logger.warn("the cluster was restored to an earlier revision", tenant=self._tenant.name)
            self.usage.reset()
            self._relist()

    def on_reply(self, response: rpc.WatchResponse) -> None:
        if response.canceled and response.compact_revision:
            self._relist()
        elif response.canceled:
            reason = response.cancel_reason
            self._tracker.logger.warn("cannot watch a tenant's storage usage", tenant=self._tenant.name, reason=reason)
            self._tracker.restart_stream()
        elif response.created:
            self.usage.is_watched = True
        elif events := response.events:
            # In a historical response the header is ahead of the events; a fragment's last revision is incomplete.
            self.usage.on_events(events, 0 if response.fragment else events[-1].kv.mod_revision)
            self._check_target()
        else:
            self.on_progress(response.header.revision)

    def on_progress(self, revision: int) -> None:
        """Handle a progress response, which applies only if the watch existed when it was sent."""
        if self.usage.is_watched:
            self.usage.on_progress(revision)
            self._check_target()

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
                self._target = await self.query_revision()
                while (self.usage.revision or 0) < self._target:
                    self._is_at_target.clear()
                    self._tracker.send(_PROGRESS_REQUEST)
                    await wait_at_most(self._is_at_target, PROGRESS_S)
        except (EtcdError, TimeoutError):
            return False
        return True

    def _check_target(self) -> None:
        if (self.usage.revision or 0) >= self._target:
            self._is_at_target.set()
