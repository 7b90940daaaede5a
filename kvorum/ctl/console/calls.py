"""Executes the pages' JSON calls over gRPC. The client logs in and fails over; no header of the browser is sent on."""

import asyncio
import re
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from typing import Any, Final

from kvorum import AsyncClient, Compacted, EtcdError
from kvorum.base import compact_json
from kvorum.base.protocol import methods
from kvorum.base.runtime.side_thread import SideThread
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.calls import RpcError
from kvorum.base.wire.routes import CancelReason, ReplyStream
from kvorum.client import api
from kvorum.client.core import Core
from kvorum.client.watch import AsyncWatchReplies
from kvorum.ctl.console.pinned import PinnedCore
from kvorum.ctl.session import REQUEST_BYTES, Session, create_client
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import Catalog, ListRequest
from kvorum.server.json_api.gateway import JsonGateway
from kvorum.server.json_api.routes import EDIT_REVOCATIONS, METHODS, JsonRoute

_LIST_KEYSPACES: Final = JsonRoute(methods.OPERATOR_LIST, ListRequest, Catalog, False, False)
"""It has no JSON path: only a query calls it."""
_OPERATOR_ROUTES: Final = {route.path: route for route in (EDIT_REVOCATIONS, _LIST_KEYSPACES)}
_ROUTES: Final = METHODS | _OPERATOR_ROUTES

MAX_KEYSPACES: Final = 8
"""Each keyspace that an operator switches into has its own connections. The least recently used are closed."""

ORDERED_PROGRESS: Final = (3, 5, 8)
"""An older etcd responds to a progress request before it has sent the events that the response covers."""


class Calls:
    def __init__(self, session: Session) -> None:
        loop = asyncio.get_running_loop()
        self._kwargs = session.client_kwargs
        self.client = create_client(AsyncClient, self._kwargs)
        self.core = self.client._core
        self._keyspaces: dict[tuple[str, str], PinnedCore] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._thread = SideThread(loop)
        self.gateway = JsonGateway(
            unary=dict.fromkeys([*methods.UNARY, *_OPERATOR_ROUTES], self._on_call),
            streams={methods.WATCH: lambda stream, head: _Watch(stream, lambda: self._core_for(head), self.spawn)},
            call_later=loop.call_later,
            run_in_thread=self._thread.run,
            message_bytes=session.flags["max-request-bytes"] or REQUEST_BYTES,
            json=compact_json,
        )

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
        return task

    async def aclose(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._thread.close()
        await asyncio.gather(*[core.close() for core in (self.core, *self._keyspaces.values())])

    async def look_up_prefix(self, name: str) -> str:
        """Returns the path prefix of the keyspace that has this name now, which a page then sends with each call."""
        core = self._new_core(self._kwargs["keyspace"] or name, "")
        try:
            return await core.look_up_prefix()
        finally:
            await core.close()

    def _core_for(self, head: Any) -> Core:
        """With --keyspace, no call leaves that keyspace."""
        name = self._kwargs["keyspace"] or head.metadata.get("keyspace", ("",))[0]
        if not name:
            return self.core
        prefix = head.metadata.get("kvorum-keyspace", ("",))[0]
        core = self._keyspaces.pop((name, prefix), None) or self._new_core(name, prefix)
        self._keyspaces[name, prefix] = core
        if len(self._keyspaces) > MAX_KEYSPACES:
            self.spawn(self._keyspaces.pop(next(iter(self._keyspaces))).close())
        return core

    def _new_core(self, name: str, prefix: str) -> PinnedCore:
        try:
            return PinnedCore(AsyncClient(**{**self._kwargs, "keyspace": name})._core._settings, prefix)
        except (ValueError, OSError) as error:  # A certificate's file may have been removed since the start.
            raise EtcdError(str(error), Code.FAILED_PRECONDITION) from None

    def _on_call(self, call: ServerCall, head: Any, message: bytes) -> None:
        self.spawn(self._forward(call, head, message))

    async def _forward(self, call: ServerCall, head: Any, message: bytes) -> None:
        method = api.Method(*_ROUTES[head.path][:3])
        try:
            endpoint = await self._leader_url() if head.path == methods.MOVE_LEADER else None
            response = await self._core_for(head).call(method, method.request.FromString(message), endpoint=endpoint)
        except EtcdError as error:
            call.fail(error.code, error.message + (". The write may have been applied." if error.maybe_applied else ""))
        else:
            call.reply(response.SerializeToString())

    async def _leader_url(self) -> str | None:
        """None selects the current endpoint."""
        leader = (await self.core.call(api.STATUS, rpc.StatusRequest())).leader
        listed = await self.core.call(api.MEMBER_LIST, rpc.MemberListRequest())
        urls = (url for member in listed.members if leader == member.ID for url in member.clientURLs)
        return None if leader == listed.header.member_id else next(urls, None)


async def _has_ordered_progress(core: Core) -> bool:
    try:
        status = await core.call(api.STATUS, rpc.StatusRequest())
    except EtcdError as error:
        # An older etcd gives any client its status, and a proxy sends it no progress requests.
        if error.code in (Code.PERMISSION_DENIED, Code.UNIMPLEMENTED):
            return True
        raise
    numbers = re.findall(r"\d+", status.version)[:3]
    return tuple(map(int, numbers)) >= ORDERED_PROGRESS


class _Watch:
    """A stream with a single watch, which is read only as fast as the browser reads."""

    def __init__(self, stream: ReplyStream, core: Callable[[], Core], spawn: Callable[..., asyncio.Task[None]]) -> None:
        self._stream = stream
        self._core = core
        self._spawn = spawn
        self._task: asyncio.Task[None] | None = None
        self._responses: AsyncWatchReplies | None = None
        self._progress_task: asyncio.Task[None] | None = None
        self._has_ordered_progress: bool | None = None
        self._writable = asyncio.Event()

    def on_message(self, message: bytes) -> None:
        request = rpc.WatchRequest.FromString(message)
        if self._task is None:
            self._task = self._spawn(self._relay(request.create_request))
            return
        is_requesting = self._progress_task is not None and not self._progress_task.done()
        if request.HasField("progress_request") and self._responses is not None and not is_requesting:
            self._progress_task = self._spawn(self._request_progress(self._responses))

    def on_half_close(self) -> None:
        if self._task is None:
            self._stream.end(Code.OK, "")

    def on_cancel(self, reason: CancelReason) -> None:
        if self._task is not None:
            self._task.cancel()

    def on_writable(self) -> None:
        self._writable.set()

    async def _request_progress(self, responses: AsyncWatchReplies) -> None:
        """Like a member, it drops a request that cannot be served now. The relay reports a lasting failure."""
        with suppress(RpcError, EtcdError):
            if self._has_ordered_progress is None:
                self._has_ordered_progress = await _has_ordered_progress(self._core())
            if self._has_ordered_progress:
                await responses.request_progress()

    async def _relay(self, request: rpc.WatchCreateRequest) -> None:
        try:
            with closing(AsyncWatchReplies(self._core(), request, progress=True)) as responses:
                await responses.open()
                self._responses = responses
                self._stream.send(rpc.WatchResponse(created=True).SerializeToString())
                while True:
                    self._stream.send((await responses.next()).SerializeToString())
                    self._writable.clear()
                    if not self._stream.writable:
                        await self._writable.wait()
        except Compacted as error:
            last = rpc.WatchResponse(canceled=True, compact_revision=error.revision)
        except EtcdError as error:
            last = rpc.WatchResponse(canceled=True, cancel_reason=error.message)
        self._stream.send(last.SerializeToString())
        self._stream.end(Code.OK, "")
