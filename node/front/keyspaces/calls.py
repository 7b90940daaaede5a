"""The services' interface to raft and apply: requests to one keyspace, which share their batches with all others."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvorum import errors
from kvorum.base.protocol.keyspaces import ANY_EPOCH
from kvorum.base.wire.call import ServerCall
from kvorum.errors import Status
from kvorum.node.front.dispatch.calls import PendingCalls
from kvorum.node.links.requests import ADDRESS, INTERNAL_USER


class KeyspaceCalls:
    """See `Proposals`, `Reads` and `LeaseForwarder`. The default keyspace has ID 0, and its records no address."""

    def __init__(self, calls: PendingCalls, keyspace_id: int = 0, epoch: int = ANY_EPOCH) -> None:
        self.keyspace_id, self.epoch = keyspace_id, epoch
        self.is_operator = keyspace_id != 0 and epoch == ANY_EPOCH
        """The router has checked that the callers are operators, who have full access."""
        self._proposals, self._reads, self._leader_reads = calls.proposals, calls.reads, calls.leader_reads
        self._address = ADDRESS.pack(keyspace_id, epoch) if keyspace_id else b""
        self._user = INTERNAL_USER if self.is_operator else b""
        self.now = calls.now
        self.slow_calls = calls.slow_calls
        self.credit_stream = calls.reads.credit_stream
        self.output = calls.output
        self.read_values = partial(calls.values.read, self._address)
        if not keyspace_id:  # there is no address or user to add, so the most frequent requests save a call
            self.read, self.propose = calls.reads.read, calls.proposals.propose  # type: ignore[method-assign]
        self.auth_enabled = False
        """Apply reports a change before it responds to the request that made it."""
        self.rejection: Status | None = None
        """The error for clients while the keyspace is not active, reported in the same way."""

    @property
    def next_read_sequence(self) -> int:
        return self._reads.next_sequence

    def propose(self, call: ServerCall, op: int, body: bytes, user: bytes = b"") -> None:
        self._proposals.propose(call, op, body, self._user or user, self._address)

    def propose_urgently(self, call: ServerCall, op: int, body: bytes, user: bytes = b"") -> None:
        self._proposals.propose_urgently(call, op, body, self._user or user, self._address)

    def propose_addressed(self, call: ServerCall, op: int, message: bytes) -> None:
        """For the operator. See `Keyspaces.replace`."""
        self._proposals.propose(call, op, self._address + message, self._user)

    def read(self, call: ServerCall, op: int, body: bytes, flags: int = 0, user: bytes = b"") -> None:
        self._reads.read(call, op, body, flags, self._user or user, self._address)

    def query_leader(
        self, call: ServerCall, op: int, body: bytes, flags: int = 0, user: bytes = b"", count: int = 1
    ) -> None:
        self._leader_reads.query(call, op, body, flags, self._user or user, self._address, count)

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._leader_reads.call_soon(callback)

    def send_change(self, call: ServerCall, op: int, body: bytes) -> None:
        if self.keyspace_id:
            call.fail(*errors.NOT_IN_KEYSPACE)
        else:
            self._proposals.send_change(call, op, body)
