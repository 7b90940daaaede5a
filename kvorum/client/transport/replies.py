"""Parses a transport's unary responses, and turns a malformed one into a gRPC error."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from google.protobuf.message import DecodeError, Message

from kvorum.errors import Code, Status
from kvorum.wire.calls import UnaryDone

M = TypeVar("M", bound=Message)


def unreadable(error: Exception) -> Status:
    """The status for a response that cannot be parsed."""
    return Status(Code.INTERNAL, f"grpc: error unmarshalling response: {error}")


def read_as(kind: type[M], done: Callable[[int, str, M], None]) -> UnaryDone:
    """A callback that parses the response and calls `done(code, text, response)`. After an error, including a parse
    error, the response is empty."""

    def read(code: int, text: str, message: bytes) -> None:
        reply = kind()
        if not code:
            try:
                reply.ParseFromString(message)
            except DecodeError as error:
                code, text = unreadable(error)
                reply = kind()
        done(code, text, reply)

    return read
