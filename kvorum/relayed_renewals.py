"""kvorum's extension of LeaseKeepAlive, with which a proxy renews the leases of many callers on one stream.

The stream's own token is PER_RENEWAL_TOKEN, and each request has its caller's token in field 1000. A renewal that this
token does not authorize gets the TTL -1, with the gRPC code in field 1000 and the message in field 1001.

No negotiation is needed: a server without the extension rejects the stream's token wherever it would check one.
"""

from __future__ import annotations

from typing import Any, Final

from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from kvorum.errors import Status
from kvorum.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse
from kvorum.pb.varint import varint

PER_RENEWAL_TOKEN: Final = "per-renewal"

_VARINT: Final = 0
_LENGTH_DELIMITED: Final = 2
_TOKEN: Final = 1000 << 3 | _LENGTH_DELIMITED
_CODE: Final = 1000 << 3 | _VARINT
_MESSAGE: Final = 1001 << 3 | _LENGTH_DELIMITED


def encode_renewal(lease_id: int, token: str) -> bytes:
    return LeaseKeepAliveRequest(ID=lease_id).SerializeToString() + _encode_text(_TOKEN, token)


def token_of(request: LeaseKeepAliveRequest) -> str:
    """Empty if there is none."""
    return str(_find(request, _TOKEN) or b"", "latin-1")


def encode_error(lease_id: int, code: int, text: str) -> bytes:
    response = LeaseKeepAliveResponse(ID=lease_id, TTL=-1).SerializeToString()
    return response + varint(_CODE) + varint(code) + _encode_text(_MESSAGE, text)


def error_of(response: LeaseKeepAliveResponse) -> Status | None:
    code = _find(response, _CODE) if response.TTL < 0 else None
    return Status(code, str(_find(response, _MESSAGE) or b"", "utf-8", "replace")) if code else None


def _encode_text(tag: int, text: str) -> bytes:
    data = text.encode()
    return varint(tag) + varint(len(data)) + data


def _find(message: Message, tag: int) -> Any:
    fields: Any = UnknownFieldSet(message)  # its stub does not declare it iterable
    for field in fields:
        if field.field_number << 3 | field.wire_type == tag:
            return field.data
    return None
