"""A view of the index has the keys of its moment, and a large one copies none of them before it is read."""

import tracemalloc
from random import Random

import pytest

from kvorum.node.apply.mvcc import key_index
from kvorum.node.apply.mvcc.key_index import KeyIndex


@pytest.mark.parametrize("seed", range(5))
def test_views_keep_their_keys_while_the_index_changes(seed, monkeypatch):
    monkeypatch.setattr(key_index, "MAX_COPIED_KEYS", 3)
    random = Random(seed)
    index = KeyIndex(b"%03d" % number for number in range(0, 200, 2))
    index._reset(4)
    views = []
    for _ in range(300):
        first = random.randrange(len(index))
        last = min(len(index), first + random.choice((1, 3, 4, 7, 50)))
        reverse = random.random() < 0.5
        expected = list(index)[first:last]
        keys, lowest, highest = index.view(first, last, reverse=reverse)
        assert (lowest, highest) == (expected[0], expected[-1])
        views.append((keys, expected[::-1] if reverse else expected))
        key = b"%03d" % random.randrange(200)
        index.unshare(key)
        (index.remove if key in index else index.add)(key)
    assert all(list(keys) == expected for keys, expected in views)


@pytest.mark.parametrize("count", [900, 1900, 9000])
def test_large_view_copies_no_keys(count):
    index = KeyIndex(b"%05d" % number for number in range(10_000))
    index.view(50, 50 + count)
    tracemalloc.start()
    try:
        view = index.view(50, 50 + count)
        size_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size_bytes < 4000 and len(list(view[0])) == count
