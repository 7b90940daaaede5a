"""Reads whose replies may be large: they share a reply budget, in which a tenant or else a connection is one client.

A read is forwarded immediately. If its reply turns out large while the budget is exhausted, the proxy drops the reply
and repeats the read in its client's turn. Such requests are remembered, and next time wait before they are sent.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import ClassVar, Final

from kvorum import errors
from kvorum.client.way import Call
from kvorum.errors import ApiError, Code
from kvorum.methods import TXN
from kvorum.pb.rpc_pb2 import TxnRequest
from kvorum.proxy import calls
from kvorum.proxy.callers import Caller, Callers
from kvorum.proxy.namespaces.passage import Later, Passage
from kvorum.wire.calls import CANCELLED_TEXT, PIECEWISE_BYTES
from kvorum.wire.head import Head
from kvorum.wire.reply_budget import COUNTED_BYTES, ReplyBudget, connection_of, is_gone
from kvorum.wire.routes import StreamOpen, UnaryHandler
from kvorum.wire.server_connection import ServerConnection

MAX_REMEMBERED: Final = 1024


class LargeReads:
    """What the reads of one worker share. Also serves Txn, which may be a read."""

    def __init__(self, call: Call, callers: Callers, budget: ReplyBudget) -> None:
        self.call = call
        self.budget = budget
        self.known_large: set[int] = set()
        """Hashes of the requests whose last reply was large."""
        self._resolve = callers.resolve_or_wait

    def unary(self) -> dict[str, UnaryHandler]:
        """The handler, by path."""
        return {TXN: self._txn}

    def streams(self) -> dict[str, StreamOpen]:
        """Streams have flow control instead."""
        return {}

    def _txn(self, connection: ServerConnection, stream_id: int, head: Head, message: bytes) -> None:
        try:
            caller = self._resolve(connection, head)
            request, passage = (message, None) if caller.plain else caller.enter(TXN, message)
        except ApiError as error:
            connection.fail(stream_id, *error.status)
        except Later as later:
            later.join(calls.again(self._txn, connection, stream_id, head, message), len(message))
        else:
            _Txn(self, connection, stream_id, head, caller, request, passage).send()


class BudgetedCall:
    """One unary call; the upstream calls it with the outcome."""

    path: ClassVar[str]
    _has_slot = False

    def __init__(
        self,
        reads: LargeReads,
        connection: ServerConnection,
        stream_id: int,
        head: Head,
        caller: Caller,
        request: bytes,
        passage: Passage | None,
    ) -> None:
        self._reads = reads
        self._connection = connection
        self._stream_id = stream_id
        self._head = head
        self._caller = caller
        self._request = request
        self._passage = passage

    def send(self) -> None:
        """Forwards the request, now or in the client's turn."""
        reads = self._reads
        if reads.known_large and not self._has_slot and hash(self._request) in reads.known_large:
            self._defer()
        else:
            reads.call(self.path, self._request, self, self._caller.metadata, self._head.timeout_s)

    def __call__(self, code: int, text: str, reply: bytes) -> None:
        if len(reply) <= COUNTED_BYTES and not self._has_slot:
            self._respond(code, text, reply)
            return
        if not code:
            self._remember(len(reply))
        if self._has_slot or self._reads.budget.has_capacity(self._client) or not self._is_idempotent():
            self._respond(code, text, reply)
            self._count_reply()
        else:
            self._defer()

    def _is_idempotent(self) -> bool:
        return True

    def _respond(self, code: int, text: str, reply: bytes) -> None:
        if self._passage is not None:
            code, text, reply = self._passage.settle(code, text, reply)
        calls.answer(self._connection, self._stream_id, code, text, reply)

    @property
    def _client(self) -> Hashable:
        return self._caller.tenant or connection_of(self._connection) or self._connection

    def _remember(self, size_bytes: int) -> None:
        known = self._reads.known_large
        if size_bytes <= PIECEWISE_BYTES:
            known.discard(hash(self._request))
            return
        if len(known) >= MAX_REMEMBERED:
            known.clear()
        known.add(hash(self._request))

    def _defer(self) -> None:
        if not self._reads.budget.wait(self._client, self._start):
            self._respond(*errors.REQUEST_TOO_MANY_REQUESTS, b"")

    def _start(self) -> bool:
        if is_gone(self._connection, self._stream_id):
            self._respond(Code.CANCELLED, CANCELLED_TEXT, b"")
            return False
        self._has_slot = True
        self.send()
        return True

    def _count_reply(self) -> None:
        budget = self._reads.budget
        budget.count(self._client, self._connection, self._stream_id)
        if self._has_slot:
            self._has_slot = False
            budget.release(self._client)


class _Txn(BudgetedCall):
    path = TXN

    def _is_idempotent(self) -> bool:
        request = TxnRequest.FromString(self._request)
        return all(operation.HasField("request_range") for operation in (*request.success, *request.failure))
