"""Finds the RPC for a kvorumctl request, without importing protobuf for common calls."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from kvorum.base.protocol.methods import BY_NAME
from kvorum.pb import plain

if TYPE_CHECKING:
    from google.protobuf.message import Message


class PlainMethod(NamedTuple):
    path: str
    reply: type[plain.Plain]


def method_of(request: Message) -> Any:
    """The unary method for this request: a `kvorum.client.api.Method` or a `PlainMethod`."""
    if isinstance(request, plain.Plain):
        name = type(request).__name__.removesuffix("Request")
        return PlainMethod(BY_NAME[name], getattr(plain, f"{name}Response"))
    from kvorum.client import api

    return next(
        method for method in vars(api).values() if isinstance(method, api.Method) and method.request is type(request)
    )
