"""Bounds the proxy's memory for large responses with a reply budget, shared per tenant or else per connection.

A read is forwarded immediately. If its response is large while the budget is exhausted, the proxy drops the response
and retries the read in its client's turn. A tenant's Txn or DeleteRange that may return many keys always waits first,
because a write cannot be retried. A response above `PIECEWISE_BYTES` is forwarded in pieces, which the proxy pulls one
stream window at a time.
"""

from __future__ import annotations

import time
from collections.abc import Hashable
from functools import partial
from itertools import chain
from math import inf
from typing import ClassVar, Final, Protocol

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.methods import DELETE_RANGE, TXN
from kvorum.base.protocol.request_kinds import is_lock_txn
from kvorum.base.runtime.memory import shares
from kvorum.base.upstream.interfaces import Call, SentCall, Transport
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.admission.wait_queue import Resume
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.calls import ClientCall, PieceConsumer, PieceReceiver
from kvorum.base.wire.grpc.codec import MessageError
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.reply_budget import ReplyBudget
from kvorum.base.wire.routes import UnaryHandler
from kvorum.errors import CANCELLED_TEXT, Code, Status
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, RequestOp, TxnRequest
from kvorum.proxy.callers.resolver import Caller, Callers
from kvorum.proxy.forward import calls
from kvorum.proxy.forward.lock_limits import LockLimits
from kvorum.proxy.forward.pieces import FilteredPieces, Forwarder
from kvorum.proxy.namespaces.kv import is_deeply_nested
from kvorum.proxy.namespaces.response_filter import ResponseFilter
from kvorum.proxy.settings.dialing import WINDOW_BYTES

STRIP_COPIES: Final = 3
"""Removing a namespace holds a response as received, parsed and serialized."""

MAX_STRIPPED_BYTES: Final = 64 << 10
"""A transaction's response of this size is stripped at once, in a few milliseconds at most."""

MANY_KEYS: Final = 8
"""A call that returns fewer is sent immediately. The transaction of a lock returns two."""


class NonHoldingUpstream(Transport, Protocol):
    """A keyspace's transport for calls with a slot. If it held them, a frozen keyspace would keep the slot."""

    def now(self) -> float:
        """Monotonic seconds."""

    def hold(self, retry: Resume, size_bytes: int, held_since: float, timeout_s: float | None, text: str) -> bool:
        """Holds a call that has failed with this text, unless that is no rejection."""


class LargeReads:
    """One worker's shared state for budgeted reads. Also serves Txn and DeleteRange, which may return keys."""

    def __init__(self, call: Call, callers: Callers, budget: ReplyBudget) -> None:
        self.call = self.call_with_slot = call
        self.non_holding: NonHoldingUpstream | None = None
        self.budget = budget
        self._callers = callers
        self._lock_limits = LockLimits(time.monotonic)

    def unary(self) -> dict[str, UnaryHandler]:
        return {
            kind.path: calls.with_admission(self._callers, kind.path, partial(self._serve, kind))
            for kind in (_Txn, _DeleteRange)
        }

    def _serve(
        self,
        read_type: type[_Txn | _DeleteRange],
        call: ServerCall,
        head: Head,
        _message: bytes,
        caller: Caller,
        request: bytes,
        response_filter: ResponseFilter | None,
    ) -> None:
        if read_type is _Txn and head.timeout_s is not None and is_lock_txn(request):
            on_end = self._lock_limits.try_start(caller.tenant, head.timeout_s)
            if on_end is None:
                calls.respond_filtered(call, response_filter, *reject(Reason.MISSED_DEADLINES), b"")
                return
            call.observe().on_end.append(on_end)
        read = read_type(self, call, head, caller, request, response_filter)
        if read_type is _Txn:
            read.cancel_if_abandoned()
        if response_filter is not None and caller.tenant is not None and read.may_return_many_keys():
            read.defer()
        else:
            read.send()


class BudgetedCall(PieceReceiver):
    """One unary call; the upstream calls it with the outcome."""

    __slots__ = (
        "_call",
        "_caller",
        "_forwarder",
        "_has_slot",
        "_head",
        "_held_since",
        "_may_pull",
        "_pieces",
        "_reads",
        "_request",
        "_response_filter",
        "_sent",
    )

    path: ClassVar[str]

    def __init__(
        self,
        reads: LargeReads,
        call: ServerCall,
        head: Head,
        caller: Caller,
        request: bytes,
        response_filter: ResponseFilter | None,
    ) -> None:
        self._reads = reads
        self._call = call
        self._head = head
        self._caller = caller
        self._request = request
        self._response_filter = response_filter
        self._has_slot = False
        self._held_since = 0.0  # of its first rejection
        self._sent: SentCall | None = None
        self._pieces: FilteredPieces | None = None
        """Set while the response arrives in pieces. `_forwarder` and `_may_pull` are set only then."""
        self._may_pull: bool
        self._forwarder: Forwarder | None

    def cancel_if_abandoned(self) -> None:
        """For a call that may be a long read."""
        self._call.on_abandon(self._on_abandoned)

    def _on_abandoned(self) -> None:
        if self._sent is not None and self._is_idempotent():
            self._sent.abandon()

    def send(self) -> None:
        call = self._reads.call_with_slot if self._has_slot else self._reads.call
        self._sent = call(self.path, self._request, self, self._caller.metadata, self._head.timeout_s)

    def __call__(self, code: int, text: str, reply: bytes) -> None:
        self._sent = None  # it holds the response
        if self._pieces is not None and self._finish_pieces(code, text):
            return
        if len(reply) <= self._reads.budget.max_unchecked_bytes and not self._has_slot:
            self._respond(code, text, reply)
            return
        if code and self._has_slot and self._try_hold(text):
            self._release_slot()
            return
        if (
            self._has_slot
            or self._reads.budget.may_send(self._client, self._call, len(reply))
            or not self._is_idempotent()
        ):
            self._respond(code, text, reply)
            self._charge_reply(len(reply))
        else:
            self.defer(len(reply))

    # Responses in pieces.

    def receive_pieces(self, call: ClientCall, size_bytes: int) -> PieceConsumer | None:
        budget = self._reads.budget
        self._has_slot = self._has_slot or budget.acquire(self._client, self._call)
        # Pulling takes only a window of memory, so busy slots are no reason to make the member read everything again.
        # A compressed response is the exception, because it is joined.
        self._may_pull = self._has_slot or (
            not self._head.gzip and budget.has_capacity(self._client, self._call, size_bytes)
        )
        self._pieces, self._forwarder = FilteredPieces(self._response_filter), None
        return partial(self._on_piece, call, size_bytes)

    def _on_piece(self, call: ClientCall, size_bytes: int, piece: bytes, is_last: bool) -> None:
        pieces, forwarder = self._pieces, self._forwarder
        assert pieces is not None
        if forwarder is None:
            if self._call.is_closed or not self._may_begin(piece):
                raise MessageError(Code.CANCELLED, CANCELLED_TEXT)
            is_padded = self._response_filter is not None and self._response_filter.parses
            forwarder = self._forwarder = Forwarder(call, self._call, size_bytes, is_padded=is_padded)
            self._charge_reply(WINDOW_BYTES, WINDOW_BYTES)
            self._call.on_abandon(forwarder.cancel)  # at once, if a JSON client has left
        if not call.finished:
            forwarder.send(pieces.filter(piece, is_last, keeps_size=True), is_last)

    def _may_begin(self, first_piece: bytes) -> bool:
        return self._may_pull or not self._is_idempotent()

    def _finish_pieces(self, code: int, text: str) -> bool:
        """Returns False if nothing was forwarded, and the outcome is to be handled like any other."""
        forwarder, self._forwarder, self._pieces = self._forwarder, None, None
        if forwarder is not None:
            if self._response_filter is not None:
                self._response_filter.end(0)  # a write was applied, even if its response is lost
            if code:
                self._call.fail(code, text)
            else:
                forwarder.finish()
        elif text == CANCELLED_TEXT and not self._has_slot and self._is_idempotent():
            self.defer()
        else:
            return False
        return True

    def _try_hold(self, text: str) -> bool:
        non_holding = self._reads.non_holding
        if non_holding is None:
            return False
        self._held_since = self._held_since or non_holding.now()
        return non_holding.hold(self._on_released, len(self._request), self._held_since, self._head.timeout_s, text)

    def _on_released(self, error: Status | None) -> None:
        if error is None:
            self.defer()
        else:
            self._respond(*error, b"")

    def _is_idempotent(self) -> bool:
        return True

    def _respond(self, code: int, text: str, reply: bytes) -> None:
        calls.respond_filtered(self._call, self._response_filter, code, text, reply)

    @property
    def _client(self) -> Hashable:
        return self._caller.budget_client(self._call)

    def defer(self, dropped_bytes: float = inf) -> None:
        if not self._reads.budget.defer(self._client, self._call, dropped_bytes, self._start):
            self._respond(*reject(Reason.CALL_LIMIT), b"")

    def _start(self, has_slot: bool) -> bool:
        if self._call.is_closed or self._call.peer.session.denial:
            self._respond(Code.CANCELLED, CANCELLED_TEXT, b"")
            return False
        if self._caller.tenant is not None and (error := self._caller.tenant.read_rate_error(self.path)):
            self._respond(*error, b"")
            return False
        self._has_slot = has_slot
        self.send()
        return True

    def _charge_reply(self, size_bytes: int, reserved_bytes: int = 0) -> None:
        self._reads.budget.track_reply(self._client, self._call, size_bytes, reserved_bytes)
        self._release_slot()

    def _release_slot(self) -> None:
        if self._has_slot:
            self._has_slot = False
            self._reads.budget.release(self._client)


class _Txn(BudgetedCall):
    __slots__ = ()

    path = TXN

    def __call__(self, code: int, text: str, reply: bytes) -> None:
        """A tenant's response with many keys is stripped in steps. Its slot meanwhile holds back the next."""
        tenant = self._caller.tenant
        response_filter = self._response_filter
        may_be_long = self._has_slot and len(reply) > MAX_STRIPPED_BYTES
        if may_be_long and tenant is not None and response_filter is not None and response_filter.parses:
            self._sent = None
            tenant.walks.run(response_filter.prepare_txn_reply(reply), partial(super().__call__, code, text, reply))
        else:
            super().__call__(code, text, reply)

    def receive_pieces(self, call: ClientCall, size_bytes: int) -> PieceConsumer | None:
        """A namespace can only be removed from a whole response, because its keys are in nested messages."""
        if self._response_filter is None or not self._response_filter.parses:
            return super().receive_pieces(call, size_bytes)
        return None if size_bytes <= shares.whole_response // STRIP_COPIES else self._reject_size

    def _reject_size(self, _piece: bytes, _is_last: bool) -> None:
        status = errors.response_too_large(shares.whole_response // STRIP_COPIES)
        code, text = status if self._is_idempotent() else errors.undelivered_response(status.message)
        raise MessageError(Code(code), text)

    def may_return_many_keys(self) -> bool:
        request = TxnRequest.FromString(self._request)
        return is_deeply_nested(request, len(self._request)) or _max_keys_of_txn(request) >= MANY_KEYS

    def _is_idempotent(self) -> bool:
        try:
            request = TxnRequest.FromString(self._request)
        except DecodeError:
            return False  # the member rejects it
        return all(operation.HasField("request_range") for operation in chain(request.success, request.failure))


class _DeleteRange(BudgetedCall):
    __slots__ = ()

    path = DELETE_RANGE

    def may_return_many_keys(self) -> bool:
        return _max_keys_of_delete(DeleteRangeRequest.FromString(self._request)) >= MANY_KEYS

    def _is_idempotent(self) -> bool:
        return False


def _max_keys_of_txn(request: TxnRequest) -> int:
    """How many keys the reply may hold; an unlimited range counts as MANY_KEYS."""
    return max(sum(map(_max_keys_of_operation, request.success)), sum(map(_max_keys_of_operation, request.failure)))


def _max_keys_of_delete(request: DeleteRangeRequest) -> int:
    if not request.prev_kv:
        return 0
    return MANY_KEYS if request.range_end else 1


def _max_keys_of_operation(operation: RequestOp) -> int:
    match operation.WhichOneof("request"):
        case "request_put":
            return int(operation.request_put.prev_kv)
        case "request_range" if not (read := operation.request_range).count_only:
            if not read.range_end:
                return 1
            return read.limit if read.limit > 0 else MANY_KEYS
        case "request_delete_range":
            return _max_keys_of_delete(operation.request_delete_range)
        case "request_txn":
            return _max_keys_of_txn(operation.request_txn)
    return 0
