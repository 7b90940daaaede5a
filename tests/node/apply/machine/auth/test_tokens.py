"""Simple tokens: expiry and the limit on their number."""

from __future__ import annotations

import pytest

from kvorum.node.apply.machine.auth import tokens
from kvorum.node.apply.machine.auth.tokens import DEFAULT_TTL_S, RESOLUTION_S, SimpleTokens


def test_a11_simple_token_ttl_restarts_on_each_use() -> None:
    cache = SimpleTokens(60)
    cache.add("a.1", b"alice", 0.0)
    assert cache.find("a.1", 50.0) == b"alice"
    assert cache.find("a.1", 100.0) == b"alice"
    assert cache.find("a.1", 160.0 + RESOLUTION_S) is None
    assert cache.find("b.2", 0.0) is None
    assert len(cache) == 0


@pytest.mark.parametrize("ttl_s", [0, -5])
def test_non_positive_token_ttl_uses_default(ttl_s: float) -> None:
    cache = SimpleTokens(ttl_s)
    cache.add("a.1", b"alice", 0.0)
    assert cache.find("a.1", DEFAULT_TTL_S - 1) == b"alice"


def test_least_recently_used_tokens_expire_first() -> None:
    cache = SimpleTokens(60)
    for number in range(5):
        cache.add(f"a.{number}", b"%d" % number, float(number))
    cache.find("a.0", 10.0)
    remaining = [number for number in range(5) if cache.find(f"a.{number}", 63.5 + RESOLUTION_S) is not None]
    assert remaining == [0, 4]


def test_token_limit_evicts_least_recently_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "MAX_TOKENS", 3)
    cache = SimpleTokens(60)
    for number in range(4):
        cache.add(f"a.{number}", b"", 0.0)
        cache.find("a.0", 0.0)
    assert [number for number in range(4) if cache.find(f"a.{number}", 0.0) is not None] == [0, 2, 3]
