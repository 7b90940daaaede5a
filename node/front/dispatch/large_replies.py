"""Large replies in the front: reads wait for the reply budget, and replies arrive in pieces, interleaved with others.

A piece is forwarded on arrival, and apply gets credit for the next ones when the client has read it. A call that takes
no pieces, such as that of a gzip or v2 call, gets the joined reply.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Hashable
from functools import partial
from math import inf

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.calls import CANCELLED_TEXT
from kvorum.base.wire.grpc.reply_budget import (
    MEDIUM_REPLY_BYTES,
    ReplyBudget,
    reply_shared,
)
from kvorum.base.wire.grpc.server_connection import MAX_GZIP_BYTES
from kvorum.errors import Status
from kvorum.node.front.dispatch.reads import Reads
from kvorum.node.front.dispatch.table import Pending
from kvorum.node.links.requests import (
    ADDRESS,
    CREDIT_BYTES,
    CREDIT_WINDOW,
    DEFERRABLE,
    FIRST_READ_SEQUENCE,
    IN_KEYSPACE,
    READ,
    SHARED_ID,
    Op,
)


class LargeReplies:
    def __init__(self, budget: ReplyBudget, reads: Reads, has_tenants: Callable[[], bool]) -> None:
        self._has_tenants = has_tenants
        self._budget = budget
        self._reads = reads
        reads.known_sizes, reads.wait_if_known = budget.known_sizes, self._wait_if_known
        self._buffered: dict[int, list[memoryview]] = {}
        self._unacknowledged_bytes: dict[int, int] = {}
        """Of each reply in pieces: what has arrived without credit being returned for it."""
        self._deferred: dict[Hashable, ServerCall] = {}
        """The waiting reads."""
        self._shared_bodies: dict[int, bytes] = {}
        self.admitted: dict[int, Hashable] = {}
        """With the client whose slot each holds."""

    def _client_of(self, pending: Pending) -> Hashable:
        return self._client_at(pending.call, _address_of(pending))

    def _client_at(self, call: ServerCall, address: bytes) -> Hashable:
        """Whose share of the budget a read uses: its keyspace's, since a proxy has one connection for all of them."""
        if address:
            keyspace_id: int = ADDRESS.unpack(address)[0]
            return keyspace_id
        return 0 if self._has_tenants() else call.connection or call

    def on_reply(self, sequence: int, pending: Pending, reply: bytes) -> None:
        """Sends a successful reply of any size, or defers the read if the reply exceeds the budget."""
        call, size_bytes, budget = pending.call, len(reply), self._budget
        if size_bytes <= budget.max_unchecked_bytes or sequence < FIRST_READ_SEQUENCE:
            call.reply(reply)
            return
        client = self._client_of(pending)
        if not _flags_of(pending) & DEFERRABLE or budget.may_send(client, call, size_bytes):
            call.reply(reply)
            budget.track_reply(client, call, size_bytes)
            return
        if pending.op == Op.RANGE and size_bytes <= MEDIUM_REPLY_BYTES:
            request = pending.record[READ.size + READ.unpack_from(pending.record)[3] :]
            budget.known_sizes.remember(_address_of(pending), request, size_bytes)
        self.defer(pending, size_bytes)

    def on_shared_body(self, body_id: int, body: bytes) -> None:
        if body:
            self._shared_bodies[body_id] = body
        else:
            del self._shared_bodies[body_id]

    def resolve(self, reply: bytes) -> tuple[bytes, bytes]:
        """The header and body of a SHARED_REPLY."""
        return reply[SHARED_ID.size :], self._shared_bodies[SHARED_ID.unpack_from(reply)[0]]

    def on_shared_reply(self, sequence: int, pending: Pending, reply: bytes) -> None:
        call = pending.call
        client, (header, body) = self._client_of(pending), self.resolve(reply)
        if sequence in self.admitted:
            self._budget.send_shared(client, call, header, body)
        elif not _flags_of(pending) & DEFERRABLE:
            reply_shared(call, header, body)
        elif self._budget.can_share(client, call, body):
            self._budget.send_shared(client, call, header, body)
        else:
            self.defer(pending, len(body))

    def defer(self, pending: Pending, dropped_bytes: float = inf) -> None:
        client = self._client_of(pending)

        def resend(has_slot: bool) -> None:
            new_sequence = self._reads.resend(pending, is_deferrable=not has_slot)
            if has_slot:
                self.admitted[new_sequence] = client

        self._wait(client, pending.call, dropped_bytes, resend)

    def _wait_if_known(self, call: ServerCall, body: bytes, flags: int, user: bytes, address: bytes) -> bool:
        """Returns whether it has taken over this Range call, which it passes to `Reads` again with a reservation."""
        size_bytes = self._budget.known_sizes.size_of(address, body)
        if size_bytes is None or call.connection is None or not flags & DEFERRABLE:
            return False
        client = self._client_at(call, address)
        if call.is_closed or self._budget.reserved_for(client, call):
            return False

        def read(_has_slot: bool) -> None:
            self._reads.read(call, Op.RANGE, body, flags, user, address)

        self._wait(client, call, size_bytes, read)
        return True

    def _wait(self, client: Hashable, call: ServerCall, size_bytes: float, send: Callable[[bool], None]) -> None:
        key = object()
        self._deferred[key] = call
        if not self._budget.defer(client, call, size_bytes, partial(self._start, key, send)):
            del self._deferred[key]
            call.fail(*reject(Reason.CALL_LIMIT))

    def _start(self, key: Hashable, send: Callable[[bool], None], has_slot: bool) -> bool:
        if (call := self._deferred.pop(key, None)) is None:
            return False
        if call.is_closed:
            call.fail(errors.Code.CANCELLED, CANCELLED_TEXT)  # ends its trace
            return False
        send(has_slot)
        return True

    def release_completed(self, in_flight: Container[int]) -> None:
        for sequence in [admitted for admitted in self.admitted if admitted not in in_flight]:
            self._budget.release(self.admitted.pop(sequence))

    def fail_deferred(self, status: Status) -> None:
        deferred, self._deferred = self._deferred, {}
        for call in deferred.values():
            call.fail(*status)

    def on_piece(
        self, sequence: int, pending: Pending, size_bytes: int, offset: int, piece: memoryview
    ) -> Status | None:
        """Handles the piece that begins at `offset` of a reply of this size. Returns an error to fail the call with."""
        call, is_last = pending.call, offset + len(piece) == size_bytes
        if not offset and (error := self._begin(sequence, pending, size_bytes)) is not None:
            return error
        if (buffered := self._buffered.get(sequence)) is None:
            call.reply_piece(piece, is_last)
        else:
            buffered.append(piece)
        if is_last:
            self.discard_pieces(sequence)
            if buffered is not None:
                call.reply(b"".join(buffered))
                self._budget.output.charge(call.account, size_bytes)
        else:
            before = self._unacknowledged_bytes[sequence]
            self._unacknowledged_bytes[sequence] += len(piece)
            if before < CREDIT_BYTES <= before + len(piece):
                self._await_reader(sequence, pending)
        return None

    def _begin(self, sequence: int, pending: Pending, size_bytes: int) -> Status | None:
        call = pending.call
        cancel = partial(self._reads.credit_stream, sequence, keep_going=False)
        call.on_abandon(cancel)
        self._unacknowledged_bytes[sequence] = 0
        if not call.begin_reply(size_bytes):
            self._buffered[sequence] = []
            if size_bytes > max(shares.whole_response, MAX_GZIP_BYTES):
                cancel()
                error = errors.response_too_large(shares.whole_response)
                return error if sequence >= FIRST_READ_SEQUENCE else errors.undelivered_response(error.message)
        elif sequence in self.admitted:  # a slow client must not keep the slot
            client = self.admitted.pop(sequence)
            self._budget.track_reply(client, call, CREDIT_WINDOW * CREDIT_BYTES)
            self._budget.release(client)
        return None

    def _await_reader(self, sequence: int, pending: Pending) -> None:
        grant = partial(self._grant, sequence)
        if sequence in self._buffered:
            grant()
        else:
            pending.call.when_writable(partial(self._budget.output.run, pending.call.account, CREDIT_BYTES, grant))

    def _grant(self, sequence: int) -> None:
        if sequence not in self._unacknowledged_bytes:
            return
        # A piece may be much larger than a credit. An unpaced reply gets credit too, which apply ignores.
        credits, self._unacknowledged_bytes[sequence] = divmod(self._unacknowledged_bytes[sequence], CREDIT_BYTES)
        self._reads.credit_stream(sequence, keep_going=True, credits=credits)

    def discard_pieces(self, sequence: int) -> None:
        self._buffered.pop(sequence, None)
        self._unacknowledged_bytes.pop(sequence, None)


def _flags_of(read: Pending) -> int:
    return int(READ.unpack_from(read.record)[2])


def _address_of(read: Pending) -> bytes:
    return read.record[READ.size : READ.size + ADDRESS.size] if _flags_of(read) & IN_KEYSPACE else b""
