"""The hand-written encoders produce the same bytes as protobuf."""

import pytest

from kvorum.node.apply.mvcc.message import encode_key_value
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.varint import TABLE_SIZE, varint

BOUNDARIES = [
    1,
    127,
    128,
    TABLE_SIZE - 1,
    TABLE_SIZE,
    16383,
    16384,
    (TABLE_SIZE << 7) - 1,
    TABLE_SIZE << 7,
    2**28,
    2**63 - 1,
]


@pytest.mark.parametrize("number", [*BOUNDARIES, -1, -(2**63)])
def test_varint_encoding_matches_protobuf(number: int) -> None:
    assert b"\x30" + varint(number) == KeyValue(lease=number).SerializeToString()


@pytest.mark.parametrize("size", [0, 1, 127, 128, TABLE_SIZE - 1, TABLE_SIZE, 16383, 16384])
def test_key_value_encoding_matches_protobuf_at_length_boundaries(size: int) -> None:
    key, value = b"k" * (size or 1), b"v" * size
    expected = KeyValue(key=key, create_revision=2, mod_revision=size + 2, version=size + 1, value=value, lease=7)
    assert encode_key_value(key, 2, size + 2, size + 1, value, 7) == expected.SerializeToString()
