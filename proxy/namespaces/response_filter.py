"""Applies a proxy namespace to one call: rewrites the request and filters its responses."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.base.protocol import methods
from kvorum.base.protocol.prefixes import ForeignKeyError
from kvorum.base.upstream.replies import unmarshal_error_status
from kvorum.base.wire.admission.wait_queue import Resume
from kvorum.base.wire.call import ServerCall
from kvorum.errors import UNDELIVERED, ApiError, Code, Status
from kvorum.pb.rpc_pb2 import TxnResponse
from kvorum.proxy.namespaces.calls import REWRITES, StripReply
from kvorum.proxy.namespaces.kv import strip_txn_in_steps
from kvorum.proxy.namespaces.namespace import Namespace

COPY_ALL_KEYS: Final = frozenset({methods.SNAPSHOT, methods.MEMBER_ADD, methods.MEMBER_UPDATE})
"""A snapshot has the keys of all namespaces, and the leader sends one to any peer URL that a client registers."""

OUTSIDE_NAMESPACE: Final = Status(
    Code.PERMISSION_DENIED, "kvorum: this call would expose keys outside the proxy's --namespace; send it to a member"
)


class AdmissionPending(Exception):
    """The admission must wait. `enqueue` queues the call, or resumes it at once. It also gets the call of a release."""

    def __init__(self, enqueue: Callable[[Resume, ServerCall | None], None]) -> None:
        super().__init__("not known yet")
        self.enqueue = enqueue


class ResponseFilter:
    """The filter for one call's responses. Call `reply` per message, then `end`; `filter_unary` does both for unary
    calls."""

    __slots__ = ("_charge", "_namespace", "_strip")

    def __init__(
        self, namespace: Namespace, strip: StripReply | None, charge: Callable[[int], None] | None = None
    ) -> None:
        """`charge` gets the size of each stripped response."""
        self._namespace = namespace
        self._strip = strip
        self._charge = charge

    @property
    def parses(self) -> bool:
        """Whether `reply` needs whole fields, and may shorten them."""
        return self._strip is not None

    def reply(self, message: bytes) -> bytes:
        """The response for the client. Raises ApiError rather than leak keys from outside the namespace."""
        strip = self._strip
        if strip is None:
            return message
        try:
            stripped = strip(self._namespace, message)
        except DecodeError as error:
            raise ApiError(unmarshal_error_status(error)) from None
        except ForeignKeyError:
            # The text of the exception names a key that the caller must not see.
            raise ApiError(Status(Code.INTERNAL, "the reply holds keys outside of the namespace")) from None
        if self._charge is not None:
            self._charge(len(stripped))
        return stripped

    def prepare_txn_reply(self, message: bytes) -> Iterator[None]:
        """Strips a TxnResponse in steps, so that `reply` only returns the result, or raises its error."""
        try:
            response = TxnResponse.FromString(message)
            response.DiscardUnknownFields()
            yield from strip_txn_in_steps(self._namespace, response)
        except DecodeError, ForeignKeyError:
            return  # `reply` meets it again
        stripped = response.SerializeToString()
        self._strip = lambda _namespace, _message: stripped

    def end(self, code: int) -> None:
        """The call finished with this gRPC code; CANCELLED if the client left."""

    def filter_unary(self, code: int, text: str, message: bytes) -> tuple[int, str, bytes]:
        if not code:
            try:
                message = self.reply(message)
            except ApiError as error:
                self.end(0)
                return *error.status, b""
        self.end(Code.UNKNOWN if text.startswith(UNDELIVERED) else code)
        return code, text, message


def rewrite_request(namespace: Namespace, path: str, message: bytes) -> tuple[bytes, ResponseFilter | None]:
    """Returns the upstream request and an optional response filter. Raises ApiError."""
    rewrite = REWRITES.get(path)
    if rewrite is None:
        if path in COPY_ALL_KEYS:
            raise ApiError(OUTSIDE_NAMESPACE)
        return message, None
    request, strip = rewrite.apply(namespace, message)
    return request.SerializeToString(), None if strip is None else ResponseFilter(namespace, strip)
