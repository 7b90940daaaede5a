"""The front's Operator service: the catalog and replication. Apply checks that the caller has the root role."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from kvorum import errors, methods
from kvorum.errors import Status
from kvorum.node.front.auth.tokens import CallbackSink
from kvorum.node.front.dispatch.calls import Sink
from kvorum.node.front.member import Caller, Member, UnaryHandler, is_too_large, with_admission
from kvorum.node.front.services.kv import parse_error
from kvorum.node.links.requests import LINEARIZABLE, Op
from kvorum.pb.operator_pb2 import ChangeRequest, CreateRequest, DescribeRequest, ListRequest, ReplicateRequest
from kvorum.pb.rpc_pb2 import HashKVRequest


def unary_handlers(
    member: Member, replace: Callable[[Sink, int, bytes], None] | None = None
) -> dict[str, UnaryHandler]:
    """The unary methods of kvorum.Operator by path. In a named keyspace, `replace` proposes a REPLACE."""
    calls = member.calls

    def propose(op: Op, sink: Sink, token: int, caller: Caller, message: bytes) -> None:
        # The requests of a restore have operations of their own, because earlier releases would ignore their fields.
        if op == Op.KEYSPACE_CREATE and CreateRequest.FromString(message).replaces:
            calls.propose(sink, token, Op.KEYSPACE_STAGE, message, caller.user)
        elif replace and op == Op.CATALOG_CHANGE and ChangeRequest.FromString(message).action == ChangeRequest.REPLACE:
            replace(sink, token, message)
        else:
            calls.propose(sink, token, op, message, caller.user)

    def handle(message_type: Any, op: Op, sink: Sink, token: int, caller: Caller, message: bytes) -> None:
        def read(barrier: bytes | Status = b"") -> None:
            if isinstance(barrier, Status):
                sink.fail(token, *barrier)
            else:
                calls.read(sink, token, op, message, LINEARIZABLE, caller.user)

        if (status := parse_error(message_type, message)) is not None:
            sink.fail(token, *status)
        elif is_too_large(member.limits, message):
            sink.fail(token, *errors.REQUEST_TOO_LARGE)
        elif op < Op.RANGE:
            propose(op, sink, token, caller, message)
        elif op == Op.DESCRIBE and DescribeRequest.FromString(message).leases:
            calls.leader_reads.query(CallbackSink(read), 0, Op.LEADER_BARRIER, b"", LINEARIZABLE, caller.user)
        else:
            read()

    table = {
        methods.OPERATOR_DESCRIBE: (DescribeRequest, Op.DESCRIBE),
        methods.OPERATOR_CHANGE: (ChangeRequest, Op.CATALOG_CHANGE),
        methods.OPERATOR_REPLICATE: (ReplicateRequest, Op.REPLICATE),
        methods.OPERATOR_HASH_KV: (HashKVRequest, Op.HASH_KV),
        methods.OPERATOR_LIST: (ListRequest, Op.KEYSPACE_LIST),
        methods.OPERATOR_CREATE: (CreateRequest, Op.KEYSPACE_CREATE),
    }
    return {path: with_admission(member, partial(handle, *row)) for path, row in table.items()}
