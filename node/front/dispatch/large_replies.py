"""Large replies in the front: reads wait for the reply budget, and replies arrive in pieces, interleaved with others.

A piece is forwarded on arrival, and apply gets credit for the next ones when the client has read it. A sink that takes
no pieces, such as that of a gzip or v2 call, gets the joined reply.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Hashable
from functools import partial
from math import inf

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.base.wire.budgets.output import Level
from kvorum.base.wire.grpc.calls import CANCELLED_TEXT
from kvorum.base.wire.grpc.reply_budget import (
    ReplyBudget,
    is_call_closed,
    reply_shared,
)
from kvorum.base.wire.grpc.server_connection import MAX_GZIP_BYTES
from kvorum.errors import Status
from kvorum.node.front.dispatch.reads import Reads
from kvorum.node.front.dispatch.table import Call
from kvorum.node.links.requests import (
    ADDRESS,
    CREDIT_BYTES,
    CREDIT_WINDOW,
    DEFERRABLE,
    FIRST_READ_SEQUENCE,
    IN_KEYSPACE,
    READ,
    SHARED_ID,
)


class LargeReplies:
    def __init__(self, budget: ReplyBudget, reads: Reads, has_tenants: Callable[[], bool]) -> None:
        self._has_tenants = has_tenants
        self._budget = budget
        self._reads = reads
        self._buffered: dict[int, list[memoryview]] = {}
        self._unacknowledged_bytes: dict[int, int] = {}
        """Of each reply in pieces: what has arrived without credit being returned for it."""
        self._deferred: dict[int, Call] = {}
        self._shared_bodies: dict[int, bytes] = {}
        self.admitted: dict[int, Hashable] = {}
        """With the client whose slot each holds."""

    def _client_of(self, call: Call) -> Hashable:
        """Whose share of the budget a read uses: its keyspace's, since a proxy has one connection for all of them."""
        if _flags_of(call) & IN_KEYSPACE:
            keyspace_id: int = ADDRESS.unpack_from(call.record, READ.size)[0]
            return keyspace_id
        return 0 if self._has_tenants() else call.sink.grpc_connection or call.sink

    def on_reply(self, sequence: int, call: Call, reply: bytes) -> None:
        """Sends a successful reply of any size, or defers the read if the reply exceeds the budget."""
        if len(reply) <= self._budget.max_unchecked_bytes or sequence < FIRST_READ_SEQUENCE:
            call.sink.reply(call.token, reply)
            return
        client = self._client_of(call)
        if not _flags_of(call) & DEFERRABLE or self._budget.has_capacity(client, call.sink, len(reply)):
            call.sink.reply(call.token, reply)
            self._budget.track_reply(client, call.sink, call.token, len(reply))
        else:
            self.defer(sequence, call, len(reply))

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
        if sequence in self.admitted:
            self._budget.send_shared(client, sink, token, header, body)
        elif not _flags_of(call) & DEFERRABLE:
            reply_shared(sink, token, header, body)
        elif self._budget.can_share(client, sink, token, body):
            self._budget.send_shared(client, sink, token, header, body)
        else:
            self.defer(sequence, call, len(body))

    def defer(self, sequence: int, call: Call, dropped_bytes: float = inf) -> None:
        self._deferred[sequence] = call
        client = self._client_of(call)
        if not self._budget.add_waiter(client, call.sink, partial(self._start, sequence, client), dropped_bytes):
            del self._deferred[sequence]
            call.sink.fail(call.token, *errors.REQUEST_TOO_MANY_REQUESTS)

    def _start(self, sequence: int, client: Hashable) -> bool:
        call = self._deferred.pop(sequence, None)
        if call is None:
            return False
        if is_call_closed(call.sink, call.token):
            call.sink.fail(call.token, errors.Code.CANCELLED, CANCELLED_TEXT)  # ends its trace
            return False
        self.admitted[self._reads.resend(call)] = client
        return True

    def release_completed(self, in_flight: Container[int]) -> None:
        for sequence in [admitted for admitted in self.admitted if admitted not in in_flight]:
            self._budget.release(self.admitted.pop(sequence))

    def fail_deferred(self, status: Status) -> None:
        deferred, self._deferred = self._deferred, {}
        for call in deferred.values():
            call.sink.fail(call.token, *status)

    def on_piece(self, sequence: int, call: Call, size_bytes: int, offset: int, piece: memoryview) -> Status | None:
        """Handles the piece that begins at `offset` of a reply of this size. Returns an error to fail the call with."""
        sink, token, is_last = call.sink, call.token, offset + len(piece) == size_bytes
        if not offset and (error := self._begin(sequence, call, size_bytes)) is not None:
            return error
        if (buffered := self._buffered.get(sequence)) is None:
            sink.reply_piece(token, piece, is_last)
        else:
            buffered.append(piece)
        if is_last:
            self.discard_pieces(sequence)
            if buffered is not None:
                sink.reply(token, b"".join(buffered))
                self._budget.output.charge(size_bytes)
        else:
            before = self._unacknowledged_bytes[sequence]
            self._unacknowledged_bytes[sequence] += len(piece)
            if before < CREDIT_BYTES <= before + len(piece):
                self._await_reader(sequence, call)
        return None

    def _begin(self, sequence: int, call: Call, size_bytes: int) -> Status | None:
        sink, token = call.sink, call.token
        cancel = partial(self._reads.credit_stream, sequence, keep_going=False)
        if is_call_closed(sink, token):
            cancel()
        else:
            sink.on_abandon(token, cancel)
        self._unacknowledged_bytes[sequence] = 0
        if not sink.begin_reply(token, size_bytes):
            self._buffered[sequence] = []
            if size_bytes > max(shares.whole_response, MAX_GZIP_BYTES):
                cancel()
                error = errors.response_too_large(shares.whole_response)
                return error if sequence >= FIRST_READ_SEQUENCE else errors.undelivered_response(error.message)
        elif sequence in self.admitted:  # a slow client must not keep the slot
            client = self.admitted.pop(sequence)
            self._budget.track_reply(client, sink, token, CREDIT_WINDOW * CREDIT_BYTES)
            self._budget.release(client)
        return None

    def _await_reader(self, sequence: int, call: Call) -> None:
        grant = partial(self._grant, sequence)
        if sequence in self._buffered:
            grant()
        else:
            call.sink.when_writable(call.token, partial(self._budget.output.run, Level.LIGHT, CREDIT_BYTES, grant))

    def _grant(self, sequence: int) -> None:
        if sequence not in self._unacknowledged_bytes:
            return
        # A piece may be much larger than a credit. An unpaced reply gets credit too, which apply ignores.
        credits, self._unacknowledged_bytes[sequence] = divmod(self._unacknowledged_bytes[sequence], CREDIT_BYTES)
        self._reads.credit_stream(sequence, keep_going=True, credits=credits)

    def discard_pieces(self, sequence: int) -> None:
        self._buffered.pop(sequence, None)
        self._unacknowledged_bytes.pop(sequence, None)


def _flags_of(read: Call) -> int:
    return int(READ.unpack_from(read.record)[2])
