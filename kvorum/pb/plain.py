"""Pure-Python versions of common API messages, because importing protobuf takes longer than a kvorumctl call.

They implement only the part of protobuf's interface that is used. Type checkers see the protobuf classes.
"""

from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple, Self

from google.protobuf.message import DecodeError, Message

from kvorum.pb.plain_schema import TYPES
from kvorum.pb.varint import read_varint, varint

if TYPE_CHECKING:
    from kvorum.pb.mvcc_pb2 import *  # noqa: F403
    from kvorum.pb.rpc_pb2 import *  # noqa: F403

MAX_PLAIN_ITEMS: Final = 300
"""Beyond this many repeated items, importing protobuf and parsing with it is faster."""


class Unsigned(int):
    """A uint64."""


KINDS: Final[dict[str, type]] = {
    "int64": int,
    "enum": int,
    "uint64": Unsigned,
    "uint32": Unsigned,
    "bool": bool,
    "bytes": bytes,
    "string": str,
}


class Field(NamedTuple):
    number: int
    name: str
    kind: type
    """One of KINDS, or a message."""
    repeated: bool
    containing_oneof: None = None


class Plain:
    """The base class of plain messages. Class attributes provide the defaults of unset fields."""

    FIELDS: ClassVar[dict[int, Field]]

    def __init__(self, **values: Any) -> None:
        for name, value in values.items():
            assert hasattr(type(self), name), name
            setattr(self, name, value)

    def HasField(self, name: str) -> bool:
        return name in vars(self)

    def ListFields(self) -> list[tuple[Field, Any]]:
        pairs = [(field, vars(self).get(field.name)) for field in self.FIELDS.values()]
        return [(field, value) for field, value in pairs if value]

    def SerializeToString(self) -> bytes:
        parts = []
        for field, value in self.ListFields():
            for item in value if field.repeated else (value,):
                if isinstance(item, int):
                    parts += [varint(field.number << 3), varint(item)]
                else:
                    data = _encode_field(item)
                    parts += [varint(field.number << 3 | 2), varint(len(data)), data]
        return b"".join(parts)

    @classmethod
    def FromString(cls, data: bytes) -> Self:
        message = cls()
        message.ParseFromString(data)
        return message

    def ParseFromString(self, data: bytes) -> None:
        """Raises DecodeError."""
        try:
            self._parse(data)
        except IndexError:
            raise DecodeError("truncated or overlong varint") from None

    def _parse(self, data: bytes) -> None:
        offset = 0
        while offset < len(data):
            tag, offset = read_varint(data, offset)
            field = self.FIELDS.get(tag >> 3)
            if tag & 7 == 0:
                number, offset = read_varint(data, offset)
                if field is not None and issubclass(field.kind, int):
                    signed = field.kind is int and number >> 63
                    setattr(self, field.name, field.kind(number - (1 << 64) if signed else number))
            elif tag & 7 == 2:
                size, offset = read_varint(data, offset)
                part, offset = data[offset : offset + size], offset + size
                if field is None or issubclass(field.kind, int):
                    continue
                if not field.repeated:
                    setattr(self, field.name, _decode_field(field.kind, part, vars(self).get(field.name)))
                elif len(items := vars(self).setdefault(field.name, [])) < MAX_PLAIN_ITEMS:
                    items.append(_decode_field(field.kind, part))
                else:
                    vars(self).update(
                        (descriptor.name, value) for descriptor, value in _parse_with_protobuf(self, data).ListFields()
                    )
                    return
            elif tag & 7 in (1, 5):
                offset += 8 if tag & 7 == 1 else 4
            else:
                raise DecodeError("unknown wire type")
        if offset > len(data):
            raise DecodeError("truncated message")


def _encode_field(value: Any) -> bytes:
    if isinstance(value, str):
        return value.encode()
    data: bytes = value if isinstance(value, bytes) else value.SerializeToString()
    return data


def _decode_field(kind: type, data: bytes, existing: Any = None) -> Any:
    """Decode a string, bytes or message field. A message is merged into `existing`, if given."""
    if kind is bytes:
        return data
    if kind is str:
        try:
            return data.decode()
        except UnicodeDecodeError as error:
            raise DecodeError(f"invalid UTF-8 in a string: {error}") from None
    message = existing or kind()
    message.ParseFromString(data)
    return message


def _parse_with_protobuf(message: Any, data: bytes) -> Any:
    from kvorum.pb import rpc_pb2

    return getattr(rpc_pb2, type(message).__name__).FromString(data)


def to_protobuf[M: Message](message: M) -> M:
    """Convert to a real protobuf message, for nesting in another."""
    converted: M = _parse_with_protobuf(message, message.SerializeToString())
    return converted


if not TYPE_CHECKING:

    def __getattr__(name: str) -> type[Plain]:
        """Create a message class on first access."""
        if name not in TYPES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        fields, attributes = {}, {}
        for number, part in enumerate(TYPES[name].split(), 1):
            if "=" in part:
                constant, _, value = part.partition("=")
                attributes[constant] = int(value)
                continue
            field, _, kind = part.partition(":")
            repeated, kind = kind.endswith("*"), kind.removesuffix("*")
            field_type = KINDS.get(kind) or globals().get(kind) or __getattr__(kind)
            fields[number] = Field(number, field, field_type, repeated)
            attributes[field] = () if repeated else field_type()
        message_class = globals()[name] = type(name, (Plain,), {"FIELDS": fields, **attributes})
        return message_class
