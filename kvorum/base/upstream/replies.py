"""Parses a transport's unary responses, and turns a malformed one into a gRPC error."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from google.protobuf.message import DecodeError, Message

from kvorum.base.wire.grpc.calls import UnaryDone
from kvorum.errors import Code, Status
from kvorum.pb.rpc_pb2 import ResponseHeader


def unmarshal_error_status(error: Exception) -> Status:
    return Status(Code.INTERNAL, f"grpc: error unmarshalling response: {error}")


def header_revision(reply: bytes) -> int:
    """The revision in a response's header, or 0 if it is malformed. The header is always the first field."""
    if len(reply) < 2 or reply[0] != 0x0A or reply[1] > 0x7F:
        return 0
    return _revision_of(reply[2 : 2 + reply[1]])


@lru_cache(16)  # all reads between two writes have the same header
def _revision_of(header: bytes) -> int:
    try:
        return ResponseHeader.FromString(header).revision
    except DecodeError:
        return 0


def parsing_callback[M: Message](message_type: type[M], done: Callable[[int, str, M], None]) -> UnaryDone:
    """A callback that parses the response and calls `done(code, text, response)`. After an error, including a parse
    error, the response is empty."""

    def on_response(code: int, text: str, message: bytes) -> None:
        reply = message_type()
        if not code:
            try:
                reply.ParseFromString(message)
            except DecodeError as error:
                code, text = unmarshal_error_status(error)
                reply = message_type()
        done(code, text, reply)

    return on_response
