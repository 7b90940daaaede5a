"""The front's KV service: runs stateless validation and forwards the request bytes unchanged."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.protocol.request_kinds import is_lock_txn, is_read_only
from kvorum.base.protocol.usage import MAX_DEPTH, MAX_SEPARATOR_BYTES
from kvorum.base.tenancy.time_slices import Steps
from kvorum.base.wire.call import ServerCall
from kvorum.errors import ApiError, Status, unmarshal_error
from kvorum.node import check
from kvorum.node.front.member import (
    Caller,
    Handler,
    Member,
    UnaryHandler,
    is_too_large,
    resolve_user,
    with_admission,
)
from kvorum.node.front.services.lock_attempts import LockAttempts
from kvorum.node.front.services.streams import StreamedCall
from kvorum.node.guarded_txn import parse_guarded_put
from kvorum.node.links.requests import DEFERRABLE, LINEARIZABLE, Op
from kvorum.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from kvorum.pb.usage_pb2 import UsageRequest

INVALID_GROUPING: Final = Status(
    errors.Code.INVALID_ARGUMENT,
    f"kvorum: the depth is at most {MAX_DEPTH}, and the separator at most {MAX_SEPARATOR_BYTES} bytes",
)


class RangeStreamCall(StreamedCall, ServerCall):
    """One RangeStream call: a single request, then chunks from apply as fast as the client reads them."""

    request_type = RangeRequest
    _sequence = _unacknowledged_chunks = _chunk_bytes = 0

    def on_request(self, request: RangeRequest) -> None:
        try:
            check.check_range_stream(request)
        except ApiError as error:
            self.stop(error.status)
        else:
            flags = 0 if request.serializable else LINEARIZABLE
            resolve_user(
                self._member, self.caller, partial(self._read, request.SerializeToString(), flags | DEFERRABLE)
            )

    def _read(self, message: bytes, flags: int, user: bytes) -> None:
        self._sequence = self._member.calls.next_read_sequence
        self._member.calls.read(self, Op.RANGE_STREAM, message, flags, user)

    def on_cancel(self, reason: object) -> None:
        super().on_cancel(reason)
        if self._sequence and not self._unacknowledged_chunks:  # it may be queued, or scanning for its first chunk
            self._member.calls.credit_stream(self._sequence, keep_going=False)
        self.on_writable()

    def on_writable(self) -> None:
        """Each chunk is acknowledged to apply once, with credit for another or with a cancellation."""
        while self._unacknowledged_chunks and (self._closed or self._stream.writable):
            self._unacknowledged_chunks -= 1
            if self._closed:
                self._acknowledge()
            else:  # The next chunk waits for the memory pool, like the next piece of a list.
                self._member.calls.output.run(self._stream.account, self._chunk_bytes, self._acknowledge)

    def _acknowledge(self) -> None:
        self._member.calls.credit_stream(self._sequence, keep_going=not self._closed)

    def partial_reply(self, message: bytes) -> None:
        if not self._closed:
            self._stream.send(message)
        self._unacknowledged_chunks += 1
        self._chunk_bytes = len(message)
        self.on_writable()

    def reply(self, message: bytes) -> None:
        if not self._closed:
            self.on_cancel(None)
            self._stream.send(message)
            self._stream.end(0, "")

    def fail(self, code: int, text: str) -> None:
        self._close(code, text)


def handlers(member: Member) -> dict[str, Handler]:
    """The unary methods of etcdserverpb.KV and kvorum.Storage by path, for calls that have passed admission."""
    calls = member.calls
    limits = member.limits

    def range_(call: ServerCall, caller: Caller, message: bytes) -> None:
        # Not parsed here: apply validates it and decides whether it needs a read index.
        calls.read(call, Op.RANGE, message, DEFERRABLE, caller.user)

    def proposal_handler(message_type: Any, check_fields: Callable[[Any], None], op: Op) -> Handler:

        def handle(call: ServerCall, caller: Caller, message: bytes) -> None:
            try:
                check_fields(message_type.FromString(message))
            except DecodeError as error:
                call.fail(*unmarshal_error(error))
            except ApiError as error:
                call.fail(*error.status)
            else:
                if is_too_large(limits, message):
                    call.fail(*errors.REQUEST_TOO_LARGE)
                else:
                    calls.propose(call, op, message, caller.user)

        return handle

    def check_put(request: PutRequest) -> None:
        check.check_put(request, limits.max_key_bytes)

    def txn(call: ServerCall, caller: Caller, message: bytes) -> None:
        is_within_limits = limits.max_txn_ops > 0 and len(message) <= limits.max_key_bytes
        if is_within_limits and parse_guarded_put(message) and not is_too_large(limits, message):
            calls.propose(call, Op.TXN, message, caller.user)
        elif (share := member.time_share) is None:
            for _ in check_and_send_txn(call, caller, message):
                pass
        else:
            share.run(check_and_send_txn(call, caller, message))

    def check_and_send_txn(call: ServerCall, caller: Caller, message: bytes) -> Steps:
        try:
            request = TxnRequest.FromString(message)
            yield from check.check_txn_steps(request, limits.max_txn_ops, limits.max_key_bytes)
        except DecodeError as error:
            call.fail(*unmarshal_error(error))
        except ApiError as error:
            call.fail(*error.status)
        else:
            if is_read_only(request):
                flags = 0 if check.is_serializable(request) else LINEARIZABLE
                calls.read(call, Op.TXN_READ, message, flags | DEFERRABLE, caller.user)
            elif is_too_large(limits, message):
                call.fail(*errors.REQUEST_TOO_LARGE)
            else:
                calls.propose(call, Op.TXN, message, caller.user)

    def usage(call: ServerCall, caller: Caller, message: bytes, request: UsageRequest) -> None:
        if not request.key:
            call.fail(*errors.EMPTY_KEY)
        elif request.depth > MAX_DEPTH or len(request.separator) > MAX_SEPARATOR_BYTES:
            call.fail(*INVALID_GROUPING)
        else:
            calls.read(call, Op.USAGE, message, LINEARIZABLE, caller.user)

    return {
        methods.USAGE: parsing(UsageRequest, usage),
        methods.RANGE: range_,
        methods.PUT: proposal_handler(PutRequest, check_put, Op.PUT),
        methods.DELETE_RANGE: proposal_handler(DeleteRangeRequest, check.check_delete_range, Op.DELETE_RANGE),
        methods.TXN: txn,
        methods.COMPACT: proposal_handler(CompactionRequest, lambda _: None, Op.COMPACT),
    }


def unary_handlers(member: Member, lock_attempts: Callable[[], LockAttempts]) -> dict[str, UnaryHandler]:
    """`lock_attempts` is a function, because most keyspaces never need that object."""
    by_path = handlers(member)
    send_txn = by_path[methods.TXN]

    def txn(call: ServerCall, caller: Caller, message: bytes) -> None:
        if is_lock_txn(message):
            lock_attempts().start_txn(send_txn, call, caller, message)
        else:
            send_txn(call, caller, message)

    wrapped = {path: with_admission(member, handler) for path, handler in by_path.items()}
    wrapped[methods.RANGE] = with_admission(member, by_path[methods.RANGE], learner_serves=is_serializable)
    wrapped[methods.TXN] = with_admission(member, txn)
    return wrapped


def is_serializable(message: bytes) -> bool:
    """Whether a RangeRequest is serializable. A malformed one is left to fail with its parse error."""
    try:
        return RangeRequest.FromString(message).serializable
    except DecodeError:
        return True


def parsing(message_type: Any, handler: Callable[[ServerCall, Caller, bytes, Any], None]) -> Handler:
    """Fails a malformed request. `handler` gets the parsed one after a Handler's arguments."""

    def handle(call: ServerCall, caller: Caller, message: bytes) -> None:
        try:
            request = message_type.FromString(message)
        except DecodeError as error:
            call.fail(*unmarshal_error(error))
        else:
            handler(call, caller, message, request)

    return handle


def read_handler(member: Member, message_type: Any, op: Op, flags: int = 0) -> Handler:
    def read(call: ServerCall, caller: Caller, message: bytes, _request: object) -> None:
        member.calls.read(call, op, message, flags, caller.user)

    return parsing(message_type, read)
