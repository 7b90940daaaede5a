"""The proxy workers that report to this front, and the queries for their clients."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.timers import CallLater, Timer
from kvorum.base.wire.call import CallbackCall, ServerCall
from kvorum.base.wire.routes import CancelReason, ReplyStream
from kvorum.errors import Code, Status
from kvorum.node.front.member import CallHeaders, Member, is_proxy
from kvorum.node.front.services.streams import OpenStream
from kvorum.pb.clients_pb2 import ClientList, ClientQuery, ProxyReport, ServerProcess
from kvorum.server.clients.merge import FORGET_S, MAX_STATUS_BYTES, QUERY_TIMEOUT_S, SAMPLES, UNRESPONSIVE_S

MAX_WORKERS: Final = 1024

_INVALID: Final = Status(Code.INVALID_ARGUMENT, "kvorum: a proxy's report needs a short status with its address")
_TOO_MANY: Final = Status(Code.RESOURCE_EXHAUSTED, f"kvorum: at most {MAX_WORKERS} proxy workers report to a member")


@dataclass(slots=True)
class _Worker:
    status: ServerProcess
    reported_at: float
    stream: _ReportStream | None


@dataclass(slots=True)
class _Query:
    result: ClientList
    waiting: dict[_ReportStream, _Worker]
    on_done: Callable[[ClientList], None]
    timer: Timer


class ReportingProxies:
    def __init__(
        self, member: Member, call_later: CallLater, query_fronts: Callable[[ClientQuery, ServerCall], None]
    ) -> None:
        self.member, self.query_fronts = member, query_fronts
        self._call_later = call_later
        self._workers: dict[tuple[str, str, int], _Worker] = {}  # the oldest report first
        self._queries: dict[int, _Query] = {}
        self._last_id = 0

    def open(self, stream: ReplyStream, _head: CallHeaders) -> _ReportStream | None:
        if not is_proxy(self.member, stream.peer):
            stream.end(*errors.NOT_A_PROXY)
            return None
        return _ReportStream(self, stream)

    def on_report(self, stream: _ReportStream, report: ProxyReport) -> Status | None:
        status = ServerProcess()  # a part of the report would keep all of it in memory
        status.CopyFrom(report.status)
        status.name = stream.wire.peer.proxy_name
        if not status.address or status.ByteSize() > MAX_STATUS_BYTES:
            return _INVALID
        key = (status.name, status.address, status.index)
        if self._workers.pop(key, None) is None and not self._make_room():
            return _TOO_MANY
        worker = self._workers[key] = _Worker(status, self.member.calls.now(), None if status.has_stopped else stream)
        query = self._queries.get(report.query_id)
        if query is not None and query.waiting.pop(stream, None) is not None:
            self._add_status(query.result, worker)
            query.result.clients.extend(report.clients)
            if not query.waiting:
                self._finish(report.query_id)
        status.matches, status.error = 0, ""  # these describe one query
        return None

    def _make_room(self) -> bool:
        if len(self._workers) >= MAX_WORKERS:
            oldest = next(iter(self._workers))
            if self.member.calls.now() - self._workers[oldest].reported_at < UNRESPONSIVE_S:
                return False
            del self._workers[oldest]
        return True

    def on_closed(self, stream: _ReportStream) -> None:
        for worker in self._workers.values():
            if worker.stream is stream:
                worker.stream = None
        for query_id, query in list(self._queries.items()):
            if (waiting := query.waiting.pop(stream, None)) is not None:
                self._add_status(query.result, waiting, "it has disconnected")
                if not query.waiting:
                    self._finish(query_id)

    def query(self, query: ClientQuery, on_done: Callable[[ClientList], None]) -> None:
        """Gives `on_done` all known workers, and the clients of those that respond; possibly synchronously."""
        now, result = self.member.calls.now(), ClientList()
        self._workers = {key: one for key, one in self._workers.items() if now - one.reported_at < FORGET_S}
        waiting: dict[_ReportStream, _Worker] = {}
        for worker in self._workers.values():
            stream = worker.stream
            if query.servers_only or now - worker.reported_at >= UNRESPONSIVE_S:
                self._add_status(result, worker)
            elif stream is None or not stream.wire.writable:
                self._add_status(result, worker, "it has disconnected" if stream is None else "it does not read")
            else:
                waiting[stream] = worker
        if not waiting:
            on_done(result)
            return
        query.id = self._last_id = self._last_id + 1
        timer = self._call_later(QUERY_TIMEOUT_S - 1, partial(self._finish, query.id))
        self._queries[query.id] = _Query(result, waiting, on_done, timer)
        for stream in list(waiting):
            stream.wire.send(query.SerializeToString())

    def _add_status(self, result: ClientList, worker: _Worker, error: str = "") -> None:
        result.servers.append(worker.status)
        result.servers[-1].report_age_s = self.member.calls.now() - worker.reported_at
        result.servers[-1].error = error or worker.status.error

    def _finish(self, query_id: int) -> None:
        query = self._queries.pop(query_id)
        query.timer.cancel()
        for worker in query.waiting.values():
            self._add_status(query.result, worker, "it has not responded")
        query.on_done(query.result)


class _ReportStream(OpenStream):
    def __init__(self, proxies: ReportingProxies, wire: ReplyStream) -> None:
        super().__init__(proxies.member, wire)
        self._proxies = proxies
        self.wire = wire
        self._is_listing = False
        proxies.member.streams[self] = None

    def on_message(self, message: bytes) -> None:
        try:
            report = ProxyReport.FromString(message)
        except DecodeError as malformed:
            self.stop(errors.unmarshal_error(malformed))
            return
        if report.lists_proxies and not self._is_listing:
            self._is_listing = True
            self._proxies.query_fronts(ClientQuery(servers_only=True), CallbackCall(self._send_proxies, self.stop))
        elif (error := self._proxies.on_report(self, report)) is not None:
            self.stop(error)

    def _send_proxies(self, message: bytes) -> None:
        proxies = [status for status in ClientList.FromString(message).servers if status.address]
        for status in proxies:  # Only root learns the clients of other proxies.
            for name in SAMPLES:
                del getattr(status, name).names[:]
        self.wire.send(ClientQuery(proxies=proxies).SerializeToString())
        self._close(Code.OK, "")

    def on_half_close(self) -> None:
        if not self._is_listing:
            self._close(Code.OK, "")

    def on_cancel(self, reason: CancelReason | None) -> None:
        super().on_cancel(reason)
        self._proxies.on_closed(self)
