"""The requests and responses of a cluster's clients, as the checker's input.

The simulator and the crash tests record this. Times are in seconds, on one clock that all clients share; servers need
not see it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

from google.protobuf.message import Message
from google.protobuf.text_format import MessageToString

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)

Request = (
    PutRequest
    | DeleteRangeRequest
    | TxnRequest
    | RangeRequest
    | CompactionRequest
    | LeaseGrantRequest
    | LeaseRevokeRequest
    | LeaseKeepAliveRequest
)

Reply = (
    PutResponse
    | DeleteRangeResponse
    | TxnResponse
    | RangeResponse
    | CompactionResponse
    | LeaseGrantResponse
    | LeaseRevokeResponse
    | LeaseKeepAliveResponse
)


_UNKNOWN_OUTCOMES = (Code.CANCELLED, Code.UNKNOWN, Code.DEADLINE_EXCEEDED, Code.INTERNAL, Code.UNAVAILABLE)


def is_rejection(status: Status) -> bool:
    """Whether the error guarantees that the request was not applied."""
    return status == errors.REQUEST_TOO_MANY_REQUESTS or status.code not in _UNKNOWN_OUTCOMES


class Session(NamedTuple):
    """One run of one member: within it, revisions never decrease, even for serializable reads."""

    member: int
    generation: int


@dataclass(frozen=True, slots=True)
class Operation:
    """A request and its outcome.

    `outcome` is the reply; or the error, if that guarantees that nothing was applied; or None if it is unknown, as
    after a timeout, a lost connection or a leader change. Then the request may take effect, once, at any time after it
    began, even after `ended_s`.
    """

    began_s: float
    ended_s: float
    session: Session
    request: Request
    outcome: Reply | Status | None

    def __str__(self) -> str:
        outcome = self.outcome
        response = (
            "?" if outcome is None else outcome.message if isinstance(outcome, Status) else format_one_line(outcome)
        )
        span = f"{self.began_s:.6f} to {self.ended_s:.6f} s at {self.session.member:x}/{self.session.generation}"
        return f"{type(self.request).__name__} {format_one_line(self.request)} -> {response} ({span})"


def format_one_line(message: Message) -> str:
    return "{" + MessageToString(message, as_one_line=True) + "}"


class Received(NamedTuple):
    """One watch response: its events in order (none: a progress notification), and the header's revision."""

    at_s: float
    revision: int
    events: tuple[Event, ...]


@dataclass(slots=True)
class Watch:
    """The responses of one watcher over all its streams; it resumes after the last revision it has seen.

    `start_revision` is that of the first event it must get: the requested one, or 1 more than the revision of the
    `created` response. `seen_to`, if known, is a revision up to which it must have received everything.
    """

    key: bytes
    range_end: bytes
    start_revision: int
    prev_kv: bool = False
    no_puts: bool = False
    no_deletes: bool = False
    received: list[Received] = field(default_factory=list)
    seen_to: int = 0

    def resume_revision(self) -> int:
        """The start revision for the next stream."""
        last = self.received[-1] if self.received else None
        if last is None:
            return self.start_revision
        return (last.events[-1].kv.mod_revision if last.events else last.revision) + 1


class Revision(NamedTuple):
    """One revision of the store, with its events in the transaction's order.

    `seen_s` is a time at which a member's store certainly had it, if the recorder can inspect stores.
    """

    number: int
    events: tuple[Event, ...]
    seen_s: float = math.inf


@dataclass(slots=True)
class History:
    """A whole run. `revisions` is the store's log from revision 2 on, as it is agreed at the end."""

    operations: list[Operation] = field(default_factory=list)
    watches: list[Watch] = field(default_factory=list)
    revisions: list[Revision] = field(default_factory=list)
