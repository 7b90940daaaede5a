"""The services' view of the requests in flight: `PendingCalls` for the default keyspace, or `KeyspaceCalls`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from kvorum.base.wire.routes import Sink
from kvorum.errors import Status
from kvorum.node.front.dispatch.slow_log import SlowCallLog


class LeaderReads(Protocol):
    """See `LeaseForwarder`."""

    def query(self, sink: Sink, token: int, op: int, body: bytes, flags: int = 0, user: bytes = b"") -> None: ...


class Calls(Protocol):
    """See `PendingCalls`."""

    now: Callable[[], float]
    slow_calls: SlowCallLog
    auth_enabled: bool
    rejection: Status | None

    @property
    def leader_reads(self) -> LeaderReads: ...

    @property
    def next_read_sequence(self) -> int: ...

    def propose(self, sink: Sink, token: int, op: int, body: bytes, user: bytes = b"") -> None: ...

    def propose_urgently(self, sink: Sink, token: int, op: int, body: bytes, user: bytes = b"") -> None: ...

    def read(self, sink: Sink, token: int, op: int, body: bytes, flags: int = 0, user: bytes = b"") -> None: ...

    def send_change(self, sink: Sink, token: int, op: int, body: bytes) -> None: ...

    def credit_stream(self, sequence: int, *, keep_going: bool) -> None: ...
