"""Compares the pure-Python messages with those of the protobuf library."""

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from kvorum.base.cli.go_json import dumps
from kvorum.pb import mvcc_pb2, plain, rpc_pb2
from kvorum.pb.pool import is_repeated
from kvorum.pb.varint import varint

NAMES = list(plain.TYPES)
PROTOBUF_TYPES = {name: getattr(rpc_pb2, name, None) or getattr(mvcc_pb2, name) for name in NAMES}

KINDS = {
    FieldDescriptor.TYPE_BYTES: (bytes, st.binary(max_size=300)),
    FieldDescriptor.TYPE_BOOL: (bool, st.booleans()),
    FieldDescriptor.TYPE_INT64: (int, st.integers(-(2**63), 2**63 - 1)),
    FieldDescriptor.TYPE_UINT64: (plain.Unsigned, st.integers(0, 2**64 - 1)),
    FieldDescriptor.TYPE_UINT32: (plain.Unsigned, st.integers(0, 2**32 - 1)),
    FieldDescriptor.TYPE_STRING: (str, st.text(max_size=20)),
}


def messages_of_type(name):
    """A strategy for protobuf messages of this type, with a random subset of fields set."""

    def value(field):
        if field.message_type is not None:
            strategy = messages_of_type(field.message_type.name)
        elif field.enum_type is not None:
            strategy = st.sampled_from([value.number for value in field.enum_type.values])
        else:
            strategy = KINDS[field.type][1]
        return st.lists(strategy, max_size=3) if is_repeated(field) else strategy

    fields = PROTOBUF_TYPES[name].DESCRIPTOR.fields
    return st.fixed_dictionaries({}, optional={field.name: value(field) for field in fields}).map(
        lambda values: PROTOBUF_TYPES[name](**values)
    )


@pytest.mark.parametrize("name", NAMES)
def test_pure_python_messages_have_the_same_fields_as_protobuf(name):
    ours, theirs = getattr(plain, name), PROTOBUF_TYPES[name].DESCRIPTOR
    assert sorted(ours.FIELDS) == [field.number for field in theirs.fields]
    for field in theirs.fields:
        found = ours.FIELDS[field.number]
        assert (found.name, found.repeated) == (field.name, is_repeated(field))
        if field.message_type is not None:
            assert found.kind is getattr(plain, field.message_type.name)
        else:
            assert found.kind is (int if field.enum_type is not None else KINDS[field.type][0])
    for enum in theirs.enum_types:
        assert all(getattr(ours, value.name) == value.number for value in enum.values)


@pytest.mark.slow
@given(st.sampled_from(NAMES).flatmap(messages_of_type))
def test_pure_python_messages_parse_and_serialize_like_protobuf(theirs):
    data = theirs.SerializeToString(deterministic=True)
    ours = getattr(plain, type(theirs).__name__).FromString(data)
    assert ours.SerializeToString() == data
    assert dumps(ours) == dumps(theirs)
    for field in theirs.DESCRIPTOR.fields:
        if is_repeated(field):
            assert len(getattr(ours, field.name)) == len(getattr(theirs, field.name))
        elif field.message_type is None:
            assert getattr(ours, field.name) == getattr(theirs, field.name)
        else:
            assert ours.HasField(field.name) == theirs.HasField(field.name)


PARTS = st.one_of(
    st.builds(lambda number, value: varint(number << 3) + varint(value), st.integers(1, 20), st.integers(0, 2**64 - 1)),
    st.builds(
        lambda number, data: varint(number << 3 | 1) + data, st.integers(1, 20), st.binary(min_size=8, max_size=8)
    ),
    st.builds(
        lambda number, data: varint(number << 3 | 5) + data, st.integers(1, 20), st.binary(min_size=4, max_size=4)
    ),
)
"""A strategy for an encoded field with any number."""


def nested(parts):
    return st.builds(
        lambda number, inner: varint(number << 3 | 2) + varint(len(inner)) + inner,
        st.integers(1, 20),
        st.lists(parts, max_size=5).map(b"".join),
    )


@pytest.mark.slow
@given(st.lists(PARTS | nested(PARTS), max_size=8).map(b"".join))
def test_unknown_fields_are_skipped_like_protobuf(data):
    """A later version may send them in any order, and more than once."""
    theirs, ours = rpc_pb2.RangeResponse.FromString(data), plain.RangeResponse()
    ours.ParseFromString(data)
    theirs.DiscardUnknownFields()
    assert dumps(ours) == dumps(theirs)


@pytest.mark.slow
@given(messages_of_type("RangeResponse"), st.data())
def test_truncated_message_raises_decode_error_like_protobuf(theirs, data):
    whole = theirs.SerializeToString()
    part = whole[: data.draw(st.integers(0, len(whole)))]
    try:
        theirs.ParseFromString(part)
    except DecodeError:
        with pytest.raises(DecodeError):
            plain.RangeResponse().ParseFromString(part)


def test_range_response_with_many_keys_is_parsed_by_protobuf():
    pairs = [mvcc_pb2.KeyValue(key=b"%d" % number, version=number) for number in range(plain.MAX_PLAIN_ITEMS + 10)]
    theirs = rpc_pb2.RangeResponse(kvs=pairs, count=len(pairs))
    ours = plain.RangeResponse()
    ours.ParseFromString(theirs.SerializeToString())
    assert isinstance(ours.kvs[0], mvcc_pb2.KeyValue)
    assert dumps(ours) == dumps(theirs)
    assert ours.SerializeToString() == theirs.SerializeToString()


def test_invalid_utf8_in_string_field_raises_decode_error():
    data = mvcc_pb2.KeyValue(key=b"\xff").SerializeToString()
    with pytest.raises(DecodeError):
        plain.DowngradeInfo.FromString(b"\x12" + data[1:])
