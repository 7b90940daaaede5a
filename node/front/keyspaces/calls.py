"""Addresses a front's requests to one named keyspace. They share their batches with all other requests."""

from __future__ import annotations

from kvorum import errors
from kvorum.base.protocol.keyspaces import ANY_EPOCH
from kvorum.base.wire.routes import Sink
from kvorum.errors import Status
from kvorum.node.front.dispatch.calls import PendingCalls
from kvorum.node.links.requests import ADDRESS, INTERNAL_USER


class KeyspaceCalls:
    """See `Calls`. With ANY_EPOCH the caller is the operator, who has full access."""

    def __init__(self, calls: PendingCalls, keyspace_id: int, epoch: int) -> None:
        self._calls = calls
        self._address = ADDRESS.pack(keyspace_id, epoch)
        self._user = INTERNAL_USER if epoch == ANY_EPOCH else b""
        self.now = calls.now
        self.slow_calls = calls.slow_calls
        self.auth_enabled = False
        self.rejection: Status | None = None

    @property
    def leader_reads(self) -> KeyspaceCalls:
        return self

    @property
    def next_read_sequence(self) -> int:
        return self._calls.next_read_sequence

    def propose(self, sink: Sink, token: int, op: int, body: bytes, user: bytes = b"") -> None:
        self._calls.propose(sink, token, op, body, self._user or user, self._address)

    def propose_urgently(self, sink: Sink, token: int, op: int, body: bytes, user: bytes = b"") -> None:
        self._calls.propose_urgently(sink, token, op, body, self._user or user, self._address)

    def propose_addressed(self, sink: Sink, token: int, op: int, message: bytes) -> None:
        """For the operator. See `NamedKeyspaces.replace`."""
        self._calls.propose(sink, token, op, self._address + message, self._user)

    def read(self, sink: Sink, token: int, op: int, body: bytes, flags: int = 0, user: bytes = b"") -> None:
        self._calls.read(sink, token, op, body, flags, self._user or user, self._address)

    def query(self, sink: Sink, token: int, op: int, body: bytes, flags: int = 0, user: bytes = b"") -> None:
        self._calls.leader_reads.query(sink, token, op, body, flags, self._user or user, self._address)

    def send_change(self, sink: Sink, token: int, op: int, body: bytes) -> None:
        sink.fail(token, *errors.NOT_IN_KEYSPACE)

    def credit_stream(self, sequence: int, *, keep_going: bool) -> None:
        self._calls.credit_stream(sequence, keep_going=keep_going)
