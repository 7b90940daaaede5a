"""Parses the values of the bucket `key`, which are KeyValue messages."""

from __future__ import annotations

from collections.abc import Sequence

from google.protobuf.message import DecodeError

from kvorum.base.etcd_files.batches import interleave
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeResponse
from kvorum.pb.varint import varint


def parse_key_values(kvs: list[bytes]) -> Sequence[KeyValue]:
    """Parses the messages as the `kvs` of one RangeResponse, in half the time. Raises DecodeError."""
    sizes = list(map(len, kvs))
    heads = {size: b"\x12" + varint(size) for size in set(sizes)}
    return RangeResponse.FromString(interleave(map(heads.__getitem__, sizes), kvs)).kvs[:]


def user_keys(kvs: list[bytes]) -> list[bytes]:
    """The key of each KeyValue. Raises CorruptFile."""
    try:
        return [parsed.key for parsed in parse_key_values(kvs)]
    except DecodeError:
        return list(map(_user_key, kvs))  # for the error of the invalid row


def _user_key(kv: bytes) -> bytes:
    try:
        return KeyValue.FromString(kv).key
    except DecodeError as error:
        raise CorruptFile(f"a row of bucket 'key' is not a KeyValue: {error}") from None
