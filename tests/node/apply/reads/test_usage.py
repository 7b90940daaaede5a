"""The pages of Usage, against a model."""

import random
from collections import Counter

import pytest

from kvorum.base.protocol.intervals import Intervals
from kvorum.base.protocol.ranges import covers
from kvorum.base.protocol.usage import folder_of
from kvorum.node.apply.mvcc import steps
from kvorum.node.apply.mvcc.database import POINTERS_FORMAT
from kvorum.node.apply.reads import usage
from kvorum.node.links.requests import Op
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse
from kvorum.pb.usage_pb2 import UsageRequest, UsageResponse
from tests.node.apply.reads.harness import ReadsUnderTest


def random_key():
    return bytes(random.choices(b"\0a/\xff", k=random.randint(1, 4)))


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["PAGE_STEPS", "PAGE_PREFIXES", "PAGE_BYTES"])
def test_pages_count_every_version_once_in_every_store_format(tmp_path, monkeypatch, limit):
    under_test = ReadsUnderTest(tmp_path / "db")
    store, live, history = under_test.machine.store, {}, []
    for number in range(400):
        if number == 200:
            under_test.machine.commit()
            store.database.require_format(POINTERS_FORMAT)
        key = random_key()
        history += [live.pop(key)] if (existed := key in live) else []
        if random.random() < 0.3:
            store.delete_range(DeleteRangeRequest(key=key).SerializeToString())
            history += [KeyValue(key=key)] * existed
        else:
            store.put(PutRequest(key=key, value=bytes(random.choice((0, 2000)))).SerializeToString())
            live[key] = RangeResponse.FromString(store.range(RangeRequest(key=key).SerializeToString())).kvs[0]
    expected = Counter()
    for kvs, count, size in ((live.values(), "keys", "live_bytes"), (history, "history_versions", "history_bytes")):
        for kv in kvs:
            folder = folder_of(kv.key, 0, b"/", 2)
            expected.update({(folder, count): 1, (folder, size): kv.ByteSize()})

    monkeypatch.setattr(steps, "STEP_ROWS", 3)
    monkeypatch.setattr(usage, limit, 2)
    request, found, pages = UsageRequest(key=b"\0", range_end=b"\0", depth=2, separator=b"/"), Counter(), 0
    while request.key:
        ((_, code, body),) = under_test.request((Op.USAGE, request.SerializeToString()))
        assert code == 0
        page = UsageResponse.FromString(body)
        for item in page.prefixes:
            found.update({(item.prefix, field.name): value for field, value in item.ListFields() if field.number > 1})
        request.key, request.position, pages = page.next_key, page.next_position, pages + 1
    under_test.reads.close()
    under_test.machine.close()
    assert found == expected and pages > 5


def test_readable_parts_of_a_range_hold_exactly_the_readable_keys():
    for _ in range(200):
        ranges = [(random_key(), random.choice((b"", random_key()))) for _ in range(3)]
        start, end = random_key(), random.choice((None, random_key()))
        parts = list(Intervals(ranges).within(start, end))
        for key in (*(key for key, _ in ranges), *(random_key() for _ in range(10))):
            is_readable = any(covers(*granted, key) for granted in ranges) and start <= key and (not end or key < end)
            assert sum(first <= key and (not last or key < last) for first, last in parts) == is_readable


def test_leading_separator_does_not_end_a_folder():
    assert [folder_of(b"/registry/pods/a", 0, b"/", depth) for depth in range(4)] == [
        b"",
        b"/registry/",
        b"/registry/pods/",
        b"/registry/pods/",
    ]
