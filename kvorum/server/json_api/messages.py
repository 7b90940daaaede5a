"""Converts API messages to and from JSON (J1-J8), following the proto3 mapping of Go's protojson.

Unlike google.protobuf.json_format, it rejects what protojson rejects (invalid base64, unknown enum names, `1_000` as a
number) and caches field information per type. Encoding 100 keys takes 280 us instead of 470, and decoding a put 3 us
instead of 12.
"""

from __future__ import annotations

import binascii
import re
from base64 import b64encode
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import EnumDescriptor, FieldDescriptor
from google.protobuf.message import Message

from kvorum.base.compact_json import JsonLibrary
from kvorum.pb.pool import is_repeated

MAX_DEPTH: Final = 100
"""Maximum message nesting, as in the binary decoder."""

_INTEGER: Final = re.compile(r"-?(0|[1-9][0-9]{0,19})", re.ASCII)
_EXACT_FLOAT: Final = 2.0**53

_SIGNED_64: Final = frozenset((FieldDescriptor.TYPE_INT64, FieldDescriptor.TYPE_SINT64, FieldDescriptor.TYPE_SFIXED64))
_UNSIGNED_64: Final = frozenset((FieldDescriptor.TYPE_UINT64, FieldDescriptor.TYPE_FIXED64))
_SIGNED_32: Final = frozenset((FieldDescriptor.TYPE_INT32, FieldDescriptor.TYPE_SINT32, FieldDescriptor.TYPE_SFIXED32))
_UNSIGNED_32: Final = frozenset((FieldDescriptor.TYPE_UINT32, FieldDescriptor.TYPE_FIXED32))


class JsonError(ValueError):
    """The input is not valid JSON or does not match the message type. The error text is sent to the client."""


class _Field(NamedTuple):
    name: str
    repeated: bool
    oneof: str | None
    message: bool
    decode: Callable[[Any], Any]
    encode: Callable[[Any], Any]


def encode(message: Message, json: JsonLibrary) -> bytes:
    """The message as compact JSON with .proto field names, without zero fields or a trailing newline."""
    return json.dumps(to_dict(message))


def to_dict(message: Message) -> dict[str, Any]:
    fields = _FIELDS[type(message)]
    values: dict[str, Any] = {}
    for descriptor, value in message.ListFields():
        field = fields[descriptor.number]
        encode_value = field.encode
        values[field.name] = [encode_value(item) for item in value] if field.repeated else encode_value(value)
    return values


def parse(text: bytes, json: JsonLibrary) -> Any:
    """The JSON value of `text`. Raises JsonError."""
    try:
        return json.loads(text)
    except ValueError as error:
        raise JsonError(str(error)) from None


def decode(value: Any, message: Message) -> None:
    """Fills an empty `message` from a parsed JSON value; unknown fields are ignored. Raises JsonError."""
    _decode(value, message, 0)


def _decode(value: Any, message: Message, depth: int) -> None:
    kind = type(message)
    if not isinstance(value, dict):
        raise JsonError(f"expected a JSON object for {kind.__name__}")
    if depth == MAX_DEPTH:
        raise JsonError("exceeded max recursion depth")
    fields = _FIELDS[kind]
    seen: set[str] = set()
    for name, item in value.items():
        field = fields.get(name)
        if field is None or item is None:
            continue
        if field.name in seen:
            raise JsonError(f"duplicate field {name!r} in {kind.__name__}")
        seen.add(field.name)
        if field.oneof is not None:
            if field.oneof in seen:
                raise JsonError(f"error parsing {name!r}, oneof {kind.__name__}.{field.oneof} is already set")
            seen.add(field.oneof)
        if field.repeated:
            if not isinstance(item, list):
                raise JsonError(f"expected a JSON array for field {name}")
            target = getattr(message, field.name)
            if field.message:
                for element in item:
                    _decode(element, target.add(), depth + 1)
            else:
                target.extend([_decode_scalar(field, name, element) for element in item])
        elif field.message:
            target = getattr(message, field.name)
            target.SetInParent()
            _decode(item, target, depth + 1)
        else:
            setattr(message, field.name, _decode_scalar(field, name, item))


def _decode_scalar(field: _Field, name: str, value: Any) -> Any:
    try:
        return field.decode(value)
    except ValueError as error:
        raise JsonError(f"invalid value for field {name}: {error}") from None


class _FieldTables(dict[type[Message], dict[str | int, _Field]]):
    """Each message type's fields, by both of their names and by number."""

    def __missing__(self, kind: type[Message]) -> dict[str | int, _Field]:
        fields: dict[str | int, _Field] = {}
        for descriptor_field in kind.DESCRIPTOR.fields:
            decoder, encoder = _codec(descriptor_field)
            oneof = descriptor_field.containing_oneof
            field = _Field(
                descriptor_field.name,
                is_repeated(descriptor_field),
                oneof.name if oneof is not None else None,
                descriptor_field.message_type is not None,
                decoder,
                encoder,
            )
            fields[field.name] = fields[descriptor_field.json_name] = fields[descriptor_field.number] = field
        self[kind] = fields  # only now, because another thread may read it
        return fields


_FIELDS: Final = _FieldTables()


def _codec(field: Any) -> tuple[Callable[[Any], Any], Callable[[Any], Any]]:
    kind = field.type
    if kind == FieldDescriptor.TYPE_MESSAGE:
        return _no_scalar, to_dict
    if kind == FieldDescriptor.TYPE_ENUM:
        assert field.enum_type is not None
        return _enum_decoder(field.enum_type), _enum_encoder(field.enum_type)
    if kind == FieldDescriptor.TYPE_BYTES:
        return decode_bytes, lambda value: b64encode(value).decode()
    if kind == FieldDescriptor.TYPE_STRING:
        return _decode_string, _identity
    if kind == FieldDescriptor.TYPE_BOOL:
        return _decode_bool, _identity
    if kind in _SIGNED_64:
        return _integer_decoder(-(1 << 63), 1 << 63), str
    if kind in _UNSIGNED_64:
        return _integer_decoder(0, 1 << 64), str
    if kind in _SIGNED_32:
        return _integer_decoder(-(1 << 31), 1 << 31), _identity
    assert kind in _UNSIGNED_32, f"{field.full_name}: the API has no field of this type"
    return _integer_decoder(0, 1 << 32), _identity


def _identity(value: Any) -> Any:
    return value


def _no_scalar(value: Any) -> Any:
    raise AssertionError(f"a message is decoded field by field, not from {value!r}")


def decode_bytes(value: Any) -> bytes:
    """Base64, standard or URL-safe, padded or not. Raises ValueError."""
    if not isinstance(value, str):
        raise ValueError("bytes are given as a base64 string")
    text = value.replace("\r", "").replace("\n", "")
    if "-" in text or "_" in text:
        if "+" in text or "/" in text:
            raise ValueError("illegal base64 data")
        text = text.replace("-", "+").replace("_", "/")
    if "=" not in text:
        text += "=" * (-len(text) % 4)
    return binascii.a2b_base64(text, strict_mode=True)


def _decode_string(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError("expected a string")
    return value


def _decode_bool(value: Any) -> bool:
    if value is not True and value is not False:
        raise ValueError("expected true or false")
    return value


def _integer(value: Any) -> int:
    if type(value) is int:
        return value
    if isinstance(value, str) and _INTEGER.fullmatch(value):
        return int(value)
    # Integral floats are accepted up to 2^53, beyond which they may have lost precision.
    if isinstance(value, float) and value.is_integer() and abs(value) < _EXACT_FLOAT:
        return int(value)
    raise ValueError("expected an integer in range")


def _integer_decoder(minimum: int, end: int) -> Callable[[Any], int]:
    def decode_integer(value: Any) -> int:
        number = _integer(value)
        if not minimum <= number < end:
            raise ValueError(f"{number} is out of range")
        return number

    return decode_integer


def _enum_decoder(enum: EnumDescriptor) -> Callable[[Any], int]:
    numbers = {name: value.number for name, value in enum.values_by_name.items()}
    decode_number = _integer_decoder(-(1 << 31), 1 << 31)

    def decode_enum(value: Any) -> int:
        if isinstance(value, str):
            number = numbers.get(value)
            if number is None:
                raise ValueError(f"unknown value {value!r} for enum {enum.full_name}")
            return number
        return decode_number(value)

    return decode_enum


def _enum_encoder(enum: EnumDescriptor) -> Callable[[int], str | int]:
    names = {number: value.name for number, value in enum.values_by_number.items()}
    return lambda number: names.get(number, number)
