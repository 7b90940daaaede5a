"""kvorumctl's JSON accepts, rejects and writes what the servers' does."""

import orjson
import pytest

from kvorum.base import compact_json

LIBRARIES = pytest.mark.parametrize("json", [orjson, compact_json], ids=["orjson", "compact_json"])


@LIBRARIES
@pytest.mark.parametrize("text", [b'{"a":[1,-2.5,null,true]}', '"ü😀\\n\\u0000"'.encode(), b"18446744073709551615"])
def test_valid_text_is_written_back_unchanged(json, text):
    assert json.dumps(json.loads(text)) == text


@LIBRARIES
def test_escaped_surrogate_pair_is_one_character(json):
    assert json.loads(rb'"\ud83d\ude00"') == "😀"


@LIBRARIES
@pytest.mark.parametrize(
    "text",
    [b"", b"NaN", b"[-Infinity]", rb'"\ud800"', b'"\xff"', "{}".encode("utf-16"), b"{} x", b"[" * 1_000_000],
    ids=lambda text: repr(text[:12]),
)
def test_invalid_text_raises_value_error(json, text):
    with pytest.raises(ValueError):
        json.loads(text)
