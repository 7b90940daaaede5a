"""Simple tokens: how long they live, and how many there are."""

from __future__ import annotations

import pytest

from kvorum.node.apply.machine.auth import tokens
from kvorum.node.apply.machine.auth.tokens import DEFAULT_TTL_S, RESOLUTION_S, SimpleTokens


def test_a11_a_token_lives_from_its_last_use() -> None:
    known = SimpleTokens(60)
    known.add("a.1", b"alice", 0.0)
    assert known.find("a.1", 50.0) == b"alice"
    assert known.find("a.1", 100.0) == b"alice"
    assert known.find("a.1", 160.0 + RESOLUTION_S) is None
    assert known.find("b.2", 0.0) is None
    assert len(known) == 0


@pytest.mark.parametrize("ttl_s", [0, -5])
def test_without_a_time_to_live_it_is_the_default(ttl_s: float) -> None:
    known = SimpleTokens(ttl_s)
    known.add("a.1", b"alice", 0.0)
    assert known.find("a.1", DEFAULT_TTL_S - 1) == b"alice"


def test_those_not_used_for_longest_end_first() -> None:
    known = SimpleTokens(60)
    for number in range(5):
        known.add(f"a.{number}", b"%d" % number, float(number))
    known.find("a.0", 10.0)
    left = [number for number in range(5) if known.find(f"a.{number}", 63.5 + RESOLUTION_S) is not None]
    assert left == [0, 4]


def test_there_are_not_more_than_the_most(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "MAX_TOKENS", 3)
    known = SimpleTokens(60)
    for number in range(4):
        known.add(f"a.{number}", b"", 0.0)
        known.find("a.0", 0.0)
    assert [number for number in range(4) if known.find(f"a.{number}", 0.0) is not None] == [0, 2, 3]
