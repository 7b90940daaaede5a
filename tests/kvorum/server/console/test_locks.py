"""A contender holds a lock only if its key is the oldest under the lock's name."""

import asyncio
from base64 import b64decode

import pytest

from kvorum.server.console import locks
from tests.kvorum.server.console.fake_range import FakeRange


def read(name, leases):
    """`leases` has each key's lease, oldest first."""
    store = FakeRange(dict.fromkeys(leases, b""))
    for item in store.items:
        item.lease = leases[item.key]
        item.create_revision = list(leases).index(item.key) + 1
    lock = asyncio.run(locks.read_lock(store.reader(), name))
    first = [lock[role] and b64decode(lock[role]["key"]) for role in ("holder", "blocker")]
    return (*first, [int(waiter["lease"]) for waiter in lock["waiters"]], lock["waiting"], lock["is_complete"])


@pytest.mark.parametrize(
    ("leases", "expected"),
    [
        ({}, (None, None, [], 0, True)),
        ({b"jobs/b": 11, b"jobs/c": 12, b"jobs/a": 10}, (b"jobs/b", None, [12, 10], 2, True)),
        ({b"jobs/nightly/b": 11, b"jobs/a": 10}, (None, b"jobs/nightly/b", [10], 1, True)),
        ({b"jobs/config": 0, b"jobs/a": 10}, (None, b"jobs/config", [10], 1, True)),
        ({b"jobs/0": 0, b"jobs/a": 10}, (None, b"jobs/0", [10], 1, True)),
        ({b"jobs/a": 10, b"jobs/config": 0, b"jobs/nightly/b": 11}, (b"jobs/a", None, [], 0, True)),
        ({b"jobs2/b": 11, b"jobs/a": 10}, (b"jobs/a", None, [], 0, True)),
    ],
)
def test_oldest_key_holds_or_blocks(leases, expected):
    assert read(b"jobs", leases) == expected


def test_all_waiters_are_counted_and_the_oldest_listed():
    leases = {b"jobs/%x" % lease: lease for lease in range(300, 0, -1)}
    assert read(b"jobs", leases) == (b"jobs/12c", None, list(range(299, 299 - locks.MAX_LISTED, -1)), 299, True)


def test_incomplete_scan_says_so_and_still_finds_the_holder(monkeypatch):
    monkeypatch.setattr(locks, "MAX_SCANNED", 2)
    assert read(b"jobs", {b"jobs/c": 12, b"jobs/a": 10, b"jobs/b": 11}) == (b"jobs/c", None, [10, 11], 2, False)
