"""Checks of a cluster that was recovered from data with the key `kept` at revision SAVED."""

import json
import time
from urllib.request import Request, urlopen

import pytest

from kvorum import Compacted
from kvorum.base.protocol.bumps import clock_revision
from tests.waiting import DEADLINE_S

BUMP = 1_000_000_000
SAVED = 2
"""The revision of the data that is recovered."""
SEEN = 4
"""The revision of the last lost write, which a watcher has seen."""


def is_from_clock(revision):
    now_ms = time.time_ns() // 1_000_000
    return clock_revision(now_ms - 600_000) < revision <= clock_revision(now_ms)


def check_bumped(db, bump=None):
    """Without a bump, the watch would skip the first two of these writes. None stands for the clock's value."""
    assert db.get("kept").value == b"1"
    revisions = [db.put("new", "1").revision for _ in range(3)]
    assert is_from_clock(revisions[0]) if bump is None else revisions[0] == SAVED + bump + 1
    with pytest.raises(Compacted), db.watch("new", after=SEEN) as changes:
        changes.next(DEADLINE_S)


def set_v2_key(member):
    """Returns the index of the write."""
    request = Request(f"http://{member.address}/v2/keys/key?value=1", method="PUT")
    with urlopen(request, timeout=DEADLINE_S) as response:
        return json.load(response)["node"]["modifiedIndex"]
