"""Encodes the MVCC store's KeyValue messages and responses directly as protobuf bytes.

A KeyValue is encoded once, at the put, and copied unchanged into responses, events and snapshots. That takes 0.2 us,
against 0.9 us to build a message object and 0.25 us to parse one. The output is ordinary protobuf, with fields in
numeric order and zero fields omitted (H3).
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.varint import TABLE_SIZE, VARINT, varint


def encode_key_value(
    key: bytes, create_revision: int, mod_revision: int, version: int, value: bytes, lease: int
) -> bytes:
    """A KeyValue message. The three numbers after the key are never 0 in a live key."""
    key_size = len(key)
    value_size = len(value)
    return b"".join(
        (
            b"\n",
            VARINT[key_size] if key_size < TABLE_SIZE else varint(key_size),
            key,
            b"\x10",
            varint(create_revision),
            b"\x18",
            varint(mod_revision),
            b" ",
            varint(version),
            b"*" + (VARINT[value_size] if value_size < TABLE_SIZE else varint(value_size)) if value_size else b"",
            value,
            b"0" + varint(lease) if lease else b"",
        )
    )


def encode_tombstone(key: bytes) -> bytes:
    """The KeyValue of a deletion, which has only the key (H3, D7)."""
    return b"\n" + varint(len(key)) + key


def encode_deleted_key_value(key: bytes, mod_revision: int) -> bytes:
    """The KeyValue of a DELETE event: key and mod_revision (WE8)."""
    return b"\n" + varint(len(key)) + key + b"\x18" + varint(mod_revision)


def encode_tombstones(keys: list[bytes]) -> list[bytes]:
    return [b"\n" + VARINT[size] + key if (size := len(key)) < TABLE_SIZE else encode_tombstone(key) for key in keys]


def encode_deleted_key_values(tombstones: list[bytes], mod_revision: int) -> list[bytes]:
    revision_field = b"\x18" + varint(mod_revision)
    return [tombstone + revision_field for tombstone in tombstones]


def key_of(kv: bytes) -> bytes:
    """The key of a KeyValue in history; empty for the row of a skipped revision."""
    if not kv:
        return b""
    size = kv[1]
    if size < 128:
        return kv[2 : 2 + size]
    return KeyValue.FromString(kv).key


def strip_value(kv: bytes, *, keep_lease: bool) -> bytes:
    """The KeyValue for keys_only: without value, and (3.7, R17) without lease unless `keep_lease`."""
    parsed = KeyValue.FromString(kv)
    lease = b"0" + varint(parsed.lease) if parsed.lease else b""
    value_size = len(parsed.value)
    tail = len(lease) + (1 + len(varint(value_size)) + value_size if value_size else 0)
    head = kv[: len(kv) - tail]
    return head + lease if keep_lease else head


def encode_repeated(tag: bytes, messages: Iterable[bytes]) -> bytes:
    parts: list[bytes] = []
    for message in messages:
        parts += (tag, varint(len(message)), message)
    return b"".join(parts)


class HeaderFields(NamedTuple):
    cluster_id: int
    member_id: int
    raft_term: int


class HeaderEncoder:
    """An encoder for field 1, the ResponseHeader. Only the revision varies within a Raft term."""

    __slots__ = ("_prefixes", "_suffix", "header_fields")

    def __init__(self, header_fields: HeaderFields) -> None:
        self.header_fields = header_fields
        ids = b"".join(
            tag + varint(number)
            for tag, number in ((b"\x08", header_fields.cluster_id), (b"\x10", header_fields.member_id))
            if number
        )
        self._suffix = b" " + varint(header_fields.raft_term) if header_fields.raft_term else b""
        fixed = len(ids) + len(self._suffix) + 1
        # By the size of the revision's varint; a header stays below 128 bytes, so its length is one byte.
        self._prefixes = [b"\n" + bytes((fixed + size,)) + ids + b"\x18" for size in range(11)]

    def full(self, revision: int) -> bytes:
        """The header of a reply (V7): ids, revision, term. `revision` is at least 1."""
        number = varint(revision)
        return self._prefixes[len(number)] + number + self._suffix

    def put_txn_response(self, revision: int, succeeded: bytes, puts: int) -> bytes:
        """The TxnResponse of a branch with that many plain puts. `succeeded` is the encoded field."""
        number = varint(revision)
        size = len(number)
        return b"".join((self._prefixes[size], number, self._suffix, succeeded, (_PUT_IN_TXN[size] + number) * puts))

    @staticmethod
    def inner(revision: int) -> bytes:
        """The header of an operation inside a transaction, which has only the revision (T25)."""
        number = varint(revision)
        return b"\n" + VARINT[len(number) + 1] + b"\x18" + number


INNER_TXN_HEADER: Final = b"\n\0"  # present and empty (T26)

# ResponseOp, PutResponse and its header up to the revision, by the size of the revision's varint.
_PUT_IN_TXN: Final = [bytes((0x1A, size + 5, 0x12, size + 3, 0x0A, size + 1, 0x18)) for size in range(11)]
