"""Pure-Python versions of common API messages, because importing protobuf takes longer than a kvorumctl call.

They implement only the part of protobuf's interface that is used. Type checkers see the protobuf classes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple, Self, TypeVar

from google.protobuf.message import DecodeError

from kvorum.pb.plain_schema import TYPES
from kvorum.pb.varint import read_varint, varint

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from kvorum.pb.mvcc_pb2 import *  # noqa: F403
    from kvorum.pb.rpc_pb2 import *  # noqa: F403

M = TypeVar("M", bound="Message")

MANY: Final = 300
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
    """One field of a message."""

    number: int
    name: str
    kind: type
    """One of KINDS, or a message."""
    repeated: bool
    containing_oneof: None = None


class Plain:
    """The base class of plain messages. Class attributes provide the defaults of unset fields."""

    FIELDS: ClassVar[dict[int, Field]]

    def __init__(self, **given: Any) -> None:
        for name, value in given.items():
            assert hasattr(type(self), name), name
            setattr(self, name, value)

    def HasField(self, name: str) -> bool:
        return name in vars(self)

    def ListFields(self) -> list[tuple[Field, Any]]:
        found = [(field, vars(self).get(field.name)) for field in self.FIELDS.values()]
        return [(field, value) for field, value in found if value]

    def SerializeToString(self) -> bytes:
        parts = []
        for field, value in self.ListFields():
            for one in value if field.repeated else (value,):
                if isinstance(one, int):
                    parts += [varint(field.number << 3), varint(one)]
                else:
                    data = _written(one)
                    parts += [varint(field.number << 3 | 2), varint(len(data)), data]
        return b"".join(parts)

    @classmethod
    def FromString(cls, data: bytes) -> Self:
        made = cls()
        made.ParseFromString(data)
        return made

    def ParseFromString(self, data: bytes) -> None:
        """Raises DecodeError."""
        try:
            self._parse(data)
        except IndexError:
            raise DecodeError("truncated or overlong varint") from None

    def _parse(self, data: bytes) -> None:
        at = 0
        while at < len(data):
            tag, at = read_varint(data, at)
            field = self.FIELDS.get(tag >> 3)
            if tag & 7 == 0:
                number, at = read_varint(data, at)
                if field is not None and issubclass(field.kind, int):
                    signed = field.kind is int and number >> 63
                    setattr(self, field.name, field.kind(number - (1 << 64) if signed else number))
            elif tag & 7 == 2:
                size, at = read_varint(data, at)
                part, at = data[at : at + size], at + size
                if field is None or issubclass(field.kind, int):
                    continue
                if not field.repeated:
                    setattr(self, field.name, _read(field.kind, part, vars(self).get(field.name)))
                elif len(items := vars(self).setdefault(field.name, [])) < MANY:
                    items.append(_read(field.kind, part))
                else:
                    vars(self).update((one.name, value) for one, value in _protobuf(self, data).ListFields())
                    return
            elif tag & 7 in (1, 5):
                at += 8 if tag & 7 == 1 else 4
            else:
                raise DecodeError("unknown wire type")
        if at > len(data):
            raise DecodeError("truncated message")


def _written(value: Any) -> bytes:
    if isinstance(value, str):
        return value.encode()
    data: bytes = value if isinstance(value, bytes) else value.SerializeToString()
    return data


def _read(kind: type, data: bytes, before: Any = None) -> Any:
    """Decode a string, bytes or message field. A message is merged into `before`, if given."""
    if kind is bytes:
        return data
    if kind is str:
        try:
            return data.decode()
        except UnicodeDecodeError as error:
            raise DecodeError(f"invalid UTF-8 in a string: {error}") from None
    message = before or kind()
    message.ParseFromString(data)
    return message


def _protobuf(message: Any, data: bytes) -> Any:
    from kvorum.pb import rpc_pb2

    return getattr(rpc_pb2, type(message).__name__).FromString(data)


def whole(message: M) -> M:
    """Convert to a real protobuf message, for nesting in another."""
    made: M = _protobuf(message, message.SerializeToString())
    return made


if not TYPE_CHECKING:

    def __getattr__(name: str) -> type[Plain]:
        """Create a message class on first access."""
        if name not in TYPES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        fields, more = {}, {}
        for number, part in enumerate(TYPES[name].split(), 1):
            if "=" in part:
                constant, _, value = part.partition("=")
                more[constant] = int(value)
                continue
            field, _, kind = part.partition(":")
            repeated, kind = kind.endswith("*"), kind.removesuffix("*")
            found = KINDS.get(kind) or globals().get(kind) or __getattr__(kind)
            fields[number] = Field(number, field, found, repeated)
            more[field] = () if repeated else found()
        made = globals()[name] = type(name, (Plain,), {"FIELDS": fields, **more})
        return made
