"""A search by a part of the name finds each match once, however often it must resume."""

import asyncio
from base64 import b64decode

import pytest

from kvorum.server.console import key_search
from tests.kvorum.server.console.fake_range import FakeRange

KEYS = sorted(b"fleet/Node-%d\xff" % number for number in range(400))


@pytest.mark.parametrize(("part", "pages"), [(b"node-37", 3), (b"NODE", 4), (b"7\xff", 3), (b"absent", 3)])
def test_pages_cover_the_range(monkeypatch, part, pages):
    monkeypatch.setattr(key_search, "MAX_SCANNED", 150)
    store = FakeRange(dict.fromkeys([b"a/node-37", *KEYS, b"z/node-37"], b""))
    results = []
    start = b"fleet/"
    while start:
        results.append(asyncio.run(key_search.find_keys(store.reader(), start, b"fleet0", part)))
        start = b64decode(results[-1]["next"] or "")
    found = [b64decode(key) for result in results for key in result["keys"]]
    assert found == [key for key in KEYS if part.lower() in key.lower()]
    assert (len(results), sum(result["scanned"] for result in results)) == (pages, len(KEYS))
    assert all(request.keys_only for request in store.requests)
