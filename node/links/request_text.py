"""Formats requests and replies for the slow request log: keys, options and counts, but only the sizes of values."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.text_encoding import CEscape

from kvorum.node.links.requests import Op
from kvorum.pb import rpc_pb2
from kvorum.pb.identity_pb2 import AddPatternRequest, AddWithRolesRequest, GrantPerUserRequest, RevokePerUserRequest
from kvorum.pb.operator_pb2 import (
    EditRevocationsRequest,
    EnableIdentitiesRequest,
    EnableRevokedNamesRequest,
    RevokeRequest,
)
from kvorum.pb.pool import is_repeated
from kvorum.pb.varint import read_varint

MAX_TEXT_CHARS: Final = 2000
"""Approximate length limit, since clients control the size of a transaction."""

MAX_KEY_BYTES: Final = 300
"""Keys are truncated to this length."""

_OWN_REQUESTS: Final[dict[Op, type[Message]]] = {
    Op.USER_ADD_PATTERN: AddPatternRequest,
    Op.USER_ADD_WITH_ROLES: AddWithRolesRequest,
    Op.ROLE_GRANT_PER_USER: GrantPerUserRequest,
    Op.ROLE_REVOKE_PER_USER: RevokePerUserRequest,
    Op.REVOKE_CERTIFICATES: RevokeRequest,
    Op.ENABLE_IDENTITIES: EnableIdentitiesRequest,
    Op.EDIT_REVOCATIONS: EditRevocationsRequest,
    Op.ENABLE_REVOKED_NAMES: EnableRevokedNamesRequest,
}


def format_serialized_request(message: type[Message], body: bytes) -> str:
    """Formats a serialized request; empty if it is malformed."""
    try:
        return format_request(message.FromString(body))
    except DecodeError:
        return ""


def format_request(request: Message) -> str:
    """Such as `key:"a" value_size:3 lease:7`."""
    parts: list[str] = []
    remaining = MAX_TEXT_CHARS
    for part in _text_parts(request):
        parts.append(part)
        remaining -= len(part)
        if remaining < 0:
            parts.append(" ...")
            break
    return "".join(parts)


def _text_parts(message: Message) -> Iterator[str]:
    space = ""
    for field, field_value in message.ListFields():
        for value in field_value if is_repeated(field) else (field_value,):
            yield space
            space = " "
            if field.name == "value":
                yield f"value_size:{len(value)}"
            elif field.type == FieldDescriptor.TYPE_MESSAGE:
                yield f"{field.name}:<"
                yield from _text_parts(value)
                yield ">"
            else:
                yield f"{field.name}:{_format_scalar(field, value)}"


def _format_scalar(field: FieldDescriptor, value: Any) -> str:
    if isinstance(value, bytes):
        rest = "..." if len(value) > MAX_KEY_BYTES else ""
        return f'"{CEscape(value[:MAX_KEY_BYTES], False)}{rest}"'
    if field.enum_type is not None:
        name = field.enum_type.values_by_number.get(value)
        return str(value) if name is None else name.name
    return str(value).lower() if isinstance(value, bool) else str(value)


# Slow replies are often large, and parsing 100 MB for one number would block the process. These functions rely on the
# store's encoding: a header below 128 bytes, then the fields in numeric order.


def second_field(reply: bytes) -> int:
    """`deleted` of a DeleteRangeResponse, `succeeded` of a TxnResponse."""
    offset = 2 + reply[1] if reply else 0
    return read_varint(reply, offset + 1)[0] if reply[offset : offset + 1] == b"\x10" else 0


def range_count(reply: bytes) -> int:
    """`count` of a RangeResponse: its last field, unless it is 0."""
    offset = len(reply) - 1
    while offset > 0 and reply[offset - 1] & 0x80:
        offset -= 1
    is_header_only = not reply or len(reply) == 2 + reply[1]
    return 0 if is_header_only else read_varint(reply, offset)[0]


def request_type(op: Op) -> type[Message]:
    """The API message of a user change, or of an operation that has one named after its `etcd_name`."""
    message_type: type[Message] = _OWN_REQUESTS.get(op) or getattr(rpc_pb2, f"{op.spec.etcd_name}Request")
    return message_type
