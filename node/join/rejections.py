"""The responses of a member that cannot serve yet. They make a client repeat its call at another member.

A client takes UNAVAILABLE as temporary, but repeats a write only if it knows that nothing was applied. kvorum's clients
know that from MEMBER_WAITING. etcd's Go client knows it only from two errors. It repeats a call after the learner's
error only if it has several endpoints, and otherwise a login with that error ends its watches for good. So it gets the
other one, which is grpc-go's text for a call that was never sent.
"""

from __future__ import annotations

from typing import Final

from kvorum.base.protocol import methods
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.routes import ReplyStream
from kvorum.errors import MEMBER_WAITING, NOT_SUPPORTED_FOR_LEARNER, Code, Status

NEVER_SENT: Final = Status(Code.UNAVAILABLE, "there is no connection available")

CATCHING_UP: Final = "it has joined, and catches up before it serves"

_READS: Final = frozenset((methods.RANGE, methods.STATUS, methods.MEMBER_LIST))
"""The Go client repeats these after any UNAVAILABLE, so they can tell an operator the reason."""


def _is_go_client(head: Head) -> bool:
    return "grpc-go/" in head.user_agent


def waiting_status(head: object, reason: str) -> Status:
    """The status for a unary call with these headers."""
    if isinstance(head, Head) and _is_go_client(head) and head.path not in _READS:
        return NEVER_SENT
    return Status(Code.UNAVAILABLE, MEMBER_WAITING + reason)


def joining_status(head: object) -> Status:
    """The same for a joining learner. Other gRPC clients may know etcd's error for a learner, and so keep it."""
    if isinstance(head, Head) and not _is_go_client(head):
        return NOT_SUPPORTED_FOR_LEARNER
    return waiting_status(head, CATCHING_UP)


def reject_stream(stream: ReplyStream, head: object, reason: str) -> None:
    """The Go client reopens its streams after UNAVAILABLE, except RangeStream, which gRPC repeats once if refused."""
    is_from_go = isinstance(head, Head) and _is_go_client(head)
    if is_from_go and isinstance(stream, ServerStream) and stream.route.rpc == methods.RANGE_STREAM:
        stream.refuse()
    else:
        stream.end(Code.UNAVAILABLE, MEMBER_WAITING + reason)
