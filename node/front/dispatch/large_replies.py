"""Large replies in the front: they wait for the reply budget, and are then sent whole or as a transfer."""

from __future__ import annotations

from collections.abc import Callable, Container, Hashable
from functools import partial

from kvorum import errors
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.reply_budget import ReplyBudget, reply_shared
from kvorum.errors import CANCELLED_TEXT, Status
from kvorum.node.front.dispatch.reads import Reads
from kvorum.node.front.dispatch.table import Pending
from kvorum.node.front.dispatch.transfers import Transfer, Transfers
from kvorum.node.links.references import References, held_bytes_of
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
    def __init__(
        self, budget: ReplyBudget, reads: Reads, transfers: Transfers, has_tenants: Callable[[], bool]
    ) -> None:
        self._transfers = transfers
        self._has_tenants = has_tenants
        self._budget = budget
        self._reads = reads
        self._deferred: dict[Hashable, Pending] = {}
        """The waiting reads."""
        self._shared_bodies: dict[int, bytes] = {}
        self.admitted: dict[int, Hashable] = {}
        """With the client whose slot each holds."""

    def _client_of(self, pending: Pending) -> Hashable:
        """Whose share of the budget a read uses: its keyspace's, since a proxy has one connection for all of them."""
        if address := _address_of(pending):
            keyspace_id: int = ADDRESS.unpack(address)[0]
            return keyspace_id
        return 0 if self._has_tenants() else pending.call.connection or pending.call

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
        else:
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

    def defer(self, pending: Pending, dropped_bytes: float, *, needs_slot: bool = False) -> None:
        client, key = self._client_of(pending), object()
        self._deferred[key] = pending
        resend = partial(self._resend, key, client)
        if not self._budget.defer(client, pending.call, dropped_bytes, resend, needs_slot=needs_slot):
            del self._deferred[key]
            pending.call.fail(*reject(Reason.CALL_LIMIT))

    def _resend(self, key: Hashable, client: Hashable, has_slot: bool) -> bool:
        """With a slot, the read is no longer deferrable, so it is certain to complete."""
        if (pending := self._deferred.pop(key, None)) is None:
            return False
        if pending.call.is_closed:
            pending.call.fail(errors.Code.CANCELLED, CANCELLED_TEXT)  # ends its trace
            return False
        sequence = self._reads.resend(pending, is_deferrable=not has_slot)
        if has_slot:
            self.admitted[sequence] = client
        return True

    def release_completed(self, in_flight: Container[int]) -> None:
        for sequence in [admitted for admitted in self.admitted if admitted not in in_flight]:
            self._budget.release(self.admitted.pop(sequence))

    def fail_deferred(self, status: Status) -> None:
        deferred, self._deferred = self._deferred, {}
        for pending in deferred.values():
            pending.call.fail(*status)

    def on_references(self, sequence: int, pending: Pending, pieces: list[bytes | References]) -> None:
        """Handles a whole reply by reference. It takes little memory, so it can wait for the budget as it is."""
        call, client, size_bytes = pending.call, self._client_of(pending), sum(map(len, pieces))
        may_begin = not _flags_of(pending) & DEFERRABLE or self._budget.may_send(client, call, size_bytes)
        if not may_begin and sum(map(held_bytes_of, pieces)) > self._budget.max_unchecked_bytes:
            self.defer(pending, size_bytes)
            return
        transfer = Transfer(self._transfers, sequence, call, size_bytes, _address_of(pending))
        transfer.add([*pieces])
        begin = partial(self._begin_references, transfer, client, call)
        if may_begin:
            begin()
        elif not self._budget.add_waiter(client, call, begin, size_bytes):
            transfer.fail(reject(Reason.CALL_LIMIT))

    def _begin_references(self, transfer: Transfer, client: Hashable, call: ServerCall) -> bool:
        """Returns False, because it needs no slot. Until the transfer ends, the budget counts one more piece."""
        if not transfer.is_closed:
            transfer.begin()
        if transfer.is_buffered:
            if not self._budget.add_waiter(client, call, partial(self._join, transfer, client), transfer.size_bytes):
                transfer.fail(reject(Reason.CALL_LIMIT))
        elif not transfer.is_closed:
            transfer.start()
            self._budget.track_reply(client, call, min(transfer.size_bytes, CREDIT_BYTES), CREDIT_BYTES)
        return False

    def _join(self, transfer: Transfer, client: Hashable) -> bool:
        """A response that is joined frees no memory until it is complete, so it holds a slot."""
        if transfer.is_closed:
            return False
        transfer.on_close = partial(self._budget.release, client)
        transfer.start()
        return True

    def on_piece(
        self, sequence: int, pending: Pending, size_bytes: int, offset: int, piece: bytes | memoryview | References
    ) -> None:
        """Handles the piece that begins at `offset` of a reply of this size."""
        if offset:
            self._transfers.by_sequence[sequence].add([piece])
            return
        address = _address_of(pending) if sequence >= FIRST_READ_SEQUENCE else b""  # only a read has references
        transfer = Transfer(self._transfers, sequence, pending.call, size_bytes, address)
        transfer.begin()
        if sequence in self.admitted and not transfer.is_buffered:  # a slow client must not keep the slot
            client = self.admitted.pop(sequence)
            self._budget.track_reply(client, pending.call, CREDIT_WINDOW * CREDIT_BYTES)
            self._budget.release(client)
        transfer.add([piece])
        transfer.start()


def _flags_of(read: Pending) -> int:
    return int(READ.unpack_from(read.record)[2])


def _address_of(read: Pending) -> bytes:
    return read.record[READ.size : READ.size + ADDRESS.size] if _flags_of(read) & IN_KEYSPACE else b""
