"""The proxy's Range and Watch services in front of a member's real watch components and a model of its reads."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from kvorum import errors
from kvorum.base.protocol.methods import RANGE, STATUS, TXN
from kvorum.base.upstream.upstream import encode_metadata
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.reply_budget import ReplyBudget
from kvorum.base.wire.peer import Peer
from kvorum.errors import ApiError, Code, Status
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse, StatusResponse, TxnRequest, TxnResponse
from kvorum.proxy.cache.invalidation import Invalidator
from kvorum.proxy.cache.lists import SharedLists
from kvorum.proxy.cache.range_cache import RangeCache
from kvorum.proxy.cache.reads import CachedReads
from kvorum.proxy.callers.resolver import Caller
from kvorum.proxy.forward.large_reads import LargeReads
from kvorum.proxy.tenants.tenant import Tenant
from tests.fakes import pool_on
from tests.linearizability.history import Revision
from tests.linearizability.replay import Execution, Replay
from tests.proxy.watch.assembly import Call, FakeUpstream, ProxyWorld

PREFIX = {"key": b"k", "range_end": b"l"}


class ReadingUpstream(FakeUpstream):
    """Executing a call and delivering its response are separate steps."""

    def __init__(self, member: Any) -> None:
        super().__init__(member)
        self.responses: list[tuple[Call, tuple[int, str, bytes]]] = []
        self.lag = 0
        """By how many revisions serializable requests are stale."""
        self.reads = 0
        self._log: list[Revision] = []
        self._replay = Replay([])

    def log(self) -> list[Revision]:
        for number, changes in self.member.store.revisions[len(self._log) :]:
            events = [
                Event(type=Event.DELETE if item[0] else Event.PUT, kv=KeyValue.FromString(item[2])) for item in changes
            ]
            self._log.append(Revision(number, tuple(events)))
        return self._log

    def step_calls(self) -> bool:
        moved = bool(self.calls or self.responses)
        while self.calls:
            self.execute()
        while self.responses:
            self.deliver()
        return moved

    def execute(self, index: int = 0) -> None:
        call = self.calls[index]
        del self.calls[index]
        try:
            self.responses.append((call, (0, "", self._serve(call).SerializeToString())))
        except ApiError as error:
            self.responses.append((call, (*error.status, b"")))

    def deliver(self, index: int = 0) -> None:
        call, response = self.responses.pop(index)
        call.done(*response)

    def disconnect(self) -> None:
        responses, self.responses = self.responses, []
        super().disconnect()
        for call, _ in responses:
            call.done(Code.UNAVAILABLE, "connection lost", b"")

    def _serve(self, call: Call) -> Any:
        header = self._header()
        if call.fields in self.rejections:
            raise ApiError(self.rejections[call.fields])
        if call.path == STATUS:
            return StatusResponse(header=header, version=self.version)
        if call.path == TXN:
            self.checks += 1
            txn = TxnRequest.FromString(call.message)
            serializable = all(item.request_range.serializable for item in (*txn.success, *txn.failure))
            executed = [item.request_range for item in txn.failure]
        else:
            self.reads += 1
            executed = [RangeRequest.FromString(call.message)]
            serializable = executed[0].serializable
        if serializable:
            header.revision = max(1, header.revision - self.lag)
        for request in executed:
            if request.revision > header.revision:
                raise ApiError(errors.FUTURE_REV)
            if 0 < request.revision < self.member.store.compacted:
                raise ApiError(errors.COMPACTED)
        if call.path == TXN:
            return TxnResponse(header=header)
        if self._replay.last != self.member.store.revision:
            self._replay = Replay(self.log())
        response = Execution(self._replay, header.revision).range(executed[0])
        response.header.CopyFrom(header)
        return response


class ListClient(ServerCall):
    """A connection with one Range call."""

    now = 0.0

    def __init__(self, peer: str, on_done: Callable[[ListClient], None]) -> None:
        self.peer = Peer(peer)
        self.outcome: RangeResponse | Status | None = None
        self._on_done = on_done

    def reply(self, message: bytes) -> None:
        self._complete(RangeResponse.FromString(message))

    def fail(self, code: int, text: str) -> None:
        self._complete(Status(code, text))

    def on_abandon(self, _on_cancel: object) -> None:
        """This client never leaves."""

    def _complete(self, outcome: RangeResponse | Status) -> None:
        assert self.outcome is None, "two responses"
        self.outcome = outcome
        self._on_done(self)

    @property
    def keys(self) -> list[bytes]:
        assert isinstance(self.outcome, RangeResponse), self.outcome
        return [kv.key for kv in self.outcome.kvs]


class ListWorld(ProxyWorld):
    upstream_type = ReadingUpstream
    upstream: ReadingUpstream

    def __init__(self) -> None:
        super().__init__(fronts=2, ring_bytes=100_000)
        clock = self.member.clock
        callers: Any = SimpleNamespace(resolve_or_wait=lambda _connection, head: head.caller)
        large = LargeReads(self.upstream.call, callers, ReplyBudget(clock.call_later, pool_on(clock).output))
        self.lists = SharedLists(self.hub)
        self._handle = CachedReads(large, callers, Invalidator(RangeCache()), self.lists, ordered=False).unary()[RANGE]

    def list(
        self,
        token: str,
        tenant: Tenant | None = None,
        on_done: Callable[[ListClient], None] = lambda _: None,
        timeout_s: float | None = None,
        **fields: Any,
    ) -> ListClient:
        """Each token has a connection of its own."""
        client = ListClient(token, on_done)
        caller = Caller(token, False, encode_metadata({"token": token}), tenant and tenant.namespace, tenant)
        head: Any = SimpleNamespace(caller=caller, timeout_s=timeout_s)
        self._handle(client, head, RangeRequest(**PREFIX | fields).SerializeToString())
        return client

    def reject(self, token: str, status: Status | None) -> None:
        """Makes the member reject a token, or accept it again."""
        fields = encode_metadata({"token": token})
        if status is None:
            self.upstream.rejections.pop(fields, None)
        else:
            self.upstream.rejections[fields] = status
