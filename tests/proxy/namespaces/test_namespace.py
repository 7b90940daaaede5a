"""Prefixing and stripping of keys and ranges."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.base.protocol.prefixes import ForeignKeyError
from kvorum.base.protocol.ranges import FROM_KEY, covers
from kvorum.proxy.namespaces.namespace import Namespace

PREFIXES = st.sampled_from([b"t/", b"\0", b"\xff", b"\xff\xff", b"a\xff", b"a\xff\xff", b"aa"])
SHORT_BYTES = st.binary(max_size=4) | st.text("\0\1aA\xff", max_size=4).map(lambda text: text.encode("latin-1"))


@pytest.mark.parametrize(
    ("inside", "prefixed"),
    [
        ((b"k", b""), (b"t/k", b"")),
        ((b"k", b"m"), (b"t/k", b"t/m")),
        ((b"k", FROM_KEY), (b"t/k", b"t0")),
        ((FROM_KEY, FROM_KEY), (b"t/\0", b"t0")),
        ((b"k", b"\0\0"), (b"t/k", b"t/\0\0")),  # an ordinary end (P8)
        ((b"m", b"k"), (b"t/m", b"t/k")),  # inverted stays inverted
        ((b"", b""), (b"", b"")),  # the server rejects an empty key
        ((b"", FROM_KEY), (b"", b"")),
        ((b"", b"z"), (b"", b"")),
    ],
)
def test_PX22_range_is_prefixed(inside: tuple[bytes, bytes], prefixed: tuple[bytes, bytes]) -> None:
    assert Namespace(b"t/").interval(*inside) == prefixed


def test_W8_watch_of_empty_key_watches_the_zero_byte_key() -> None:
    namespace = Namespace(b"t/")
    assert namespace.watch_interval(b"", b"") == (b"t/\0", b"")
    assert namespace.watch_interval(b"", FROM_KEY) == (b"t/\0", b"t0")
    assert namespace.watch_interval(b"", b"z") == (b"t/\0", b"t/z")


@pytest.mark.slow
@given(PREFIXES, SHORT_BYTES, SHORT_BYTES, SHORT_BYTES)
def test_prefixed_range_covers_same_keys_and_none_outside_namespace(
    prefix: bytes, key: bytes, range_end: bytes, candidate: bytes
) -> None:
    namespace = Namespace(prefix)
    prefixed = namespace.interval(key, range_end)
    if key:
        inside = prefix + candidate
        assert covers(*prefixed, inside) == (bool(candidate) and covers(key, range_end, candidate))
    if not candidate.startswith(prefix):
        assert not candidate or not covers(*prefixed, candidate)
    assert not covers(*prefixed, prefix)


@pytest.mark.slow
@given(PREFIXES, SHORT_BYTES, SHORT_BYTES, st.booleans(), st.booleans(), SHORT_BYTES)
def test_range_in_reply_is_clipped_to_namespace(
    prefix: bytes, key: bytes, range_end: bytes, key_inside: bool, end_inside: bool, candidate: bytes
) -> None:
    key = prefix + key if key_inside else key
    range_end = prefix + range_end if end_inside and range_end else range_end
    stripped = Namespace(prefix).strip_interval(key, range_end)
    if candidate:
        assert (stripped is not None and covers(*stripped, candidate)) == covers(key, range_end, prefix + candidate)


@pytest.mark.slow
@given(PREFIXES, SHORT_BYTES.filter(bool), SHORT_BYTES)
def test_permission_range_round_trips_through_prefixing(prefix: bytes, key: bytes, range_end: bytes) -> None:
    namespace = Namespace(prefix)
    if not range_end or range_end == FROM_KEY or range_end > key:
        assert namespace.strip_interval(*namespace.interval(key, range_end)) == (key, range_end)


def test_A45_all_keys_permission_is_stripped_to_all_keys() -> None:
    assert Namespace(b"t/").strip_interval(b"", FROM_KEY) == (b"", FROM_KEY)
    assert Namespace(b"t/").strip_interval(b"a", FROM_KEY) == (FROM_KEY, FROM_KEY)


def test_stripping_key_outside_namespace_raises() -> None:
    namespace = Namespace(b"t/")
    assert namespace.strip(b"t/k") == b"k"
    with pytest.raises(ForeignKeyError):
        namespace.strip(b"u/k")
