"""Reads the default keyspace's epoch for the health checks of gateways and proxies."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from google.protobuf.message import DecodeError

from kvorum.base.protocol.epochs import Epoch
from kvorum.base.wire.call import CallbackCall, ServerCall
from kvorum.errors import Status
from kvorum.node.front.member import CallHeaders, Member, UnaryHandler
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.pb.operator_pb2 import CatalogEntry, DescribeRequest, Description
from kvorum.pb.relay_pb2 import EpochCheckRequest, EpochCheckResponse


def read_epoch(member: Member, on_done: Callable[[Epoch | Status | None], None]) -> None:
    """The read is local, so that a member without a quorum reports its epoch too."""

    def on_described(result: bytes | Status) -> None:
        if isinstance(result, Status):
            on_done(result)
            return
        entry = Description.FromString(result).entry
        is_serving = entry.state in (CatalogEntry.ACTIVE, CatalogEntry.FROZEN)
        on_done(Epoch(entry.lineage, entry.epoch) if is_serving and entry.lineage else None)

    request = DescribeRequest(immediate=True).SerializeToString()
    member.calls.read(CallbackCall(on_described), Op.DESCRIBE, request, 0, INTERNAL_USER)


def with_epoch(member: Member, check: UnaryHandler) -> UnaryHandler:
    """Wraps gRPC's health check, so that it adds the epoch to its response if the request asks for that."""

    def reply(call: ServerCall, response: bytes, epoch: Epoch | Status | None) -> None:
        if isinstance(epoch, Status):
            call.fail(*epoch)
        elif epoch is None:
            call.reply(response)
        else:
            call.reply(response + EpochCheckResponse(lineage=epoch.lineage, epoch=epoch.number).SerializeToString())

    def handle(call: ServerCall, head: CallHeaders, message: bytes) -> None:
        if _asks_for_epoch(message):
            check(call.then(lambda response: read_epoch(member, partial(reply, call, response))), head, message)
        else:
            check(call, head, message)

    return handle


def _asks_for_epoch(message: bytes) -> bool:
    try:
        return EpochCheckRequest.FromString(message).reports_epoch
    except DecodeError:
        return False  # The health service rejects it.
