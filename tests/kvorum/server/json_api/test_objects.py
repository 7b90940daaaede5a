"""Splitting a streamed request body into JSON objects, wherever its chunks end."""

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.server.json_api.messages import JsonError
from kvorum.server.json_api.objects import JsonObjectSplitter

BODY = b' {"a":"}\\"{\\\\"}\r\n{"b":[{},{"c":["]"]}]}{}\t'
OBJECTS = [b'{"a":"}\\"{\\\\"}', b'{"b":[{},{"c":["]"]}]}', b"{}"]


def drain(objects: JsonObjectSplitter) -> list[bytes]:
    found = []
    while (text := objects.next()) is not None:
        found.append(text)
    return found


def test_body_fed_at_once_is_split_into_json_objects() -> None:
    objects = JsonObjectSplitter(100)
    objects.feed(BODY)
    assert drain(objects) == OBJECTS
    assert not objects.has_leftover


@pytest.mark.parametrize("at", range(len(BODY) + 1))
def test_json_objects_are_found_wherever_the_body_is_split(at: int) -> None:
    objects = JsonObjectSplitter(100)
    objects.feed(BODY[:at])
    found = drain(objects)
    objects.feed(BODY[at:])
    assert found + drain(objects) == OBJECTS


def test_json_objects_are_found_in_body_fed_byte_by_byte() -> None:
    objects = JsonObjectSplitter(100)
    found = []
    for octet in BODY:
        objects.feed(bytes((octet,)))
        found += drain(objects)
    assert found == OBJECTS


@pytest.mark.parametrize("text", [b"null", b"[]", b"1", b'"x"', b"x", b"}", b"\xff"])
def test_top_level_non_object_is_rejected(text: bytes) -> None:
    objects = JsonObjectSplitter(100)
    objects.feed(b"{} " + text)
    assert objects.next() == b"{}"
    with pytest.raises(JsonError):
        objects.next()


def test_incomplete_json_object_stays_pending() -> None:
    objects = JsonObjectSplitter(100)
    objects.feed(b'{"a":')
    assert objects.next() is None
    assert objects.has_leftover


@pytest.mark.parametrize("body", [b'{"a":"' + b"x" * 100, b'{"a":"' + b"x" * 100 + b'"}'])
def test_json_object_over_the_size_limit_is_rejected(body: bytes) -> None:
    objects = JsonObjectSplitter(100)
    objects.feed(body)
    with pytest.raises(OverflowError):
        objects.next()


json_values = st.recursive(
    st.none() | st.booleans() | st.integers(-(1 << 53), 1 << 53) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=10,
)


@pytest.mark.slow
@given(st.lists(st.dictionaries(st.text(), json_values, max_size=3), max_size=4), st.integers(1, 9))
def test_random_json_objects_survive_chunking(values: list[object], step: int) -> None:
    body = b"\n".join(orjson.dumps(value) for value in values)
    objects = JsonObjectSplitter(1 << 20)
    found = []
    for at in range(0, len(body), step):
        objects.feed(body[at : at + step])
        found += drain(objects)
    assert [orjson.loads(text) for text in found] == values
