"""Large read replies in the front: they wait for the reply budget and arrive in chunks, interleaved with others.

gRPC connections forward each chunk on arrival. Other sinks (the JSON gateway, gzip clients) get the joined reply.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Hashable
from functools import partial

from kvorum import errors
from kvorum.base.wire.grpc.calls import CANCELLED_TEXT
from kvorum.base.wire.grpc.reply_budget import (
    LARGE_REPLY_BYTES,
    ReplyBudget,
    is_call_closed,
    reply_shared,
)
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.errors import Status
from kvorum.node.front.dispatch.table import Call
from kvorum.node.links.requests import ADDRESS, DEFERRABLE, FIRST_READ_SEQUENCE, IN_KEYSPACE, READ, SHARED_ID


class LargeReplies:
    """The front's large reads. `resend(call)` resubmits a read as non-deferrable and returns its new sequence."""

    def __init__(self, budget: ReplyBudget, resend: Callable[[Call], int], has_tenants: Callable[[], bool]) -> None:
        self._has_tenants = has_tenants
        self._budget = budget
        self._resend = resend
        self._buffered: dict[int, list[memoryview]] = {}
        self._deferred: dict[int, Call] = {}
        self._shared_bodies: dict[int, bytes] = {}
        self.admitted: dict[int, tuple[Call, Hashable]] = {}
        """With the client whose slot each holds."""

    def _client_of(self, call: Call) -> Hashable:
        """Whose share of the budget a read uses: its keyspace's, since a proxy has one connection for all of them."""
        if _flags_of(call) & IN_KEYSPACE:
            keyspace_id: int = ADDRESS.unpack_from(call.record, READ.size)[0]
            return keyspace_id
        return 0 if self._has_tenants() else call.sink.grpc_connection or call.sink

    def on_reply(self, sequence: int, call: Call, reply: bytes) -> None:
        """Sends a successful reply of any size, or defers the read if the reply exceeds the budget."""
        if len(reply) <= LARGE_REPLY_BYTES or sequence < FIRST_READ_SEQUENCE or not _flags_of(call) & DEFERRABLE:
            call.sink.reply(call.token, reply)
        elif self._budget.has_capacity(client := self._client_of(call), call.sink, len(reply)):
            call.sink.reply(call.token, reply)
            self._budget.track_reply(client, call.sink, call.token)
        else:
            self.defer(sequence, call)

    def on_shared_body(self, body_id: int, body: bytes) -> None:
        if body:
            self._shared_bodies[body_id] = body
        else:
            del self._shared_bodies[body_id]

    def resolve(self, reply: bytes) -> tuple[bytes, bytes]:
        """The header and body of a SHARED_REPLY."""
        return reply[SHARED_ID.size :], self._shared_bodies[SHARED_ID.unpack_from(reply)[0]]

    def on_shared_reply(self, sequence: int, call: Call, reply: bytes) -> None:
        sink, token = call.sink, call.token
        client, (header, body) = self._client_of(call), self.resolve(reply)
        if (admitted := self.admitted.pop(sequence, None)) is not None:
            self._budget.send_shared(admitted[1], sink, token, header, body)
            self._budget.release(admitted[1])
        elif not _flags_of(call) & DEFERRABLE:
            reply_shared(sink, token, header, body)
        elif self._budget.can_share(client, sink, token, body):
            self._budget.send_shared(client, sink, token, header, body)
        else:
            self.defer(sequence, call)

    def defer(self, sequence: int, call: Call) -> None:
        self._deferred[sequence] = call
        client = self._client_of(call)
        if not self._budget.add_waiter(client, call.sink, partial(self._start, sequence, client)):
            del self._deferred[sequence]
            call.sink.fail(call.token, *errors.REQUEST_TOO_MANY_REQUESTS)

    def _start(self, sequence: int, client: Hashable) -> bool:
        call = self._deferred.pop(sequence, None)
        if call is None:
            return False
        if is_call_closed(call.sink, call.token):
            call.sink.fail(call.token, errors.Code.CANCELLED, CANCELLED_TEXT)  # ends its trace
            return False
        self.admitted[self._resend(call)] = (call, client)
        return True

    def release_completed(self, in_flight: Container[int]) -> None:
        for sequence in [admitted for admitted in self.admitted if admitted not in in_flight]:
            call, client = self.admitted.pop(sequence)
            self._budget.track_reply(client, call.sink, call.token)
            self._budget.release(client)

    def fail_deferred(self, status: Status) -> None:
        deferred, self._deferred = self._deferred, {}
        for call in deferred.values():
            call.sink.fail(call.token, *status)

    def on_piece(
        self, sink: ServerConnection, token: int, sequence: int, size_bytes: int, offset: int, piece: memoryview
    ) -> None:
        """The piece that begins at `offset` of a reply of this size; pieces come in order."""
        is_first, is_last = not offset, offset + len(piece) == size_bytes
        if is_first and not (sink.grpc_connection is not None and sink.begin_reply(token, size_bytes)):
            self._buffered[sequence] = []
        buffered = self._buffered.get(sequence)
        if buffered is None:
            sink.reply_piece(token, piece, is_last)
            return
        buffered.append(piece)
        if is_last:
            del self._buffered[sequence]
            sink.reply(token, b"".join(buffered))

    def discard_pieces(self, sequence: int) -> None:
        self._buffered.pop(sequence, None)


def _flags_of(read: Call) -> int:
    return int(READ.unpack_from(read.record)[2])
