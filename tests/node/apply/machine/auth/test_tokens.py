"""Simple tokens: expiry and the limit on their number."""

from __future__ import annotations

import pytest

from kvorum.node.apply.machine.auth import tokens
from kvorum.node.apply.machine.auth.tokens import DEFAULT_TTL_S, RESOLUTION_S, SimpleTokens
from kvorum.node.links.requests import AuthMethod, pack_user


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
    monkeypatch.setattr(tokens, "MAX_TENANT_TOKENS", 3)
    cache = SimpleTokens(60)
    for number in range(4):
        cache.add(f"a.{number}", b"", 0.0)
        cache.find("a.0", 0.0)
    assert [number for number in range(4) if cache.find(f"a.{number}", 0.0) is not None] == [0, 2, 3]


def log_in(cache, name, count, keyspace=b""):
    issued = [f"{keyspace.hex()}/{name}.{number}" for number in range(count)]
    for number, token in enumerate(issued):
        cache.add(token, pack_user(name, number, AuthMethod.LOGIN), 0.0, keyspace)
    return issued


def count_valid(cache, issued):
    return sum(cache.find(token, 0.0) is not None for token in issued)


@pytest.mark.parametrize(("victim", "flooder"), [(b"", b""), (b"", b"k1"), (b"k1", b""), (b"k1", b"k2")])
def test_logins_never_evict_tokens_of_another_tenant(monkeypatch, victim, flooder):
    monkeypatch.setattr(tokens, "MAX_TENANT_TOKENS", 30)
    monkeypatch.setattr(tokens, "MAX_TOKENS", 40)
    cache = SimpleTokens(60)
    issued = log_in(cache, "alice", 30, victim)
    flood = log_in(cache, "bob", 500, flooder)
    assert (count_valid(cache, issued), count_valid(cache, flood), len(cache)) == (30, 20, 50)


def test_small_tenants_do_not_reduce_the_share_of_a_fleet_in_a_flooded_table(monkeypatch):
    monkeypatch.setattr(tokens, "MAX_TENANT_TOKENS", 300)
    monkeypatch.setattr(tokens, "MAX_TOKENS", 600)
    cache = SimpleTokens(60)
    for number in range(200):
        log_in(cache, f"small{number}", 1)
    for flooder in ("bob", "carol"):
        log_in(cache, flooder, 1000)
    assert count_valid(cache, log_in(cache, "fleet", 250)) == 200
    while len(cache):
        cache.find("", 100.0)
    assert not any(cache._tenants_with_more_than)


def test_users_of_a_named_keyspace_share_one_limit(monkeypatch):
    monkeypatch.setattr(tokens, "MAX_TENANT_TOKENS", 10)
    cache = SimpleTokens(60)
    for number in range(5):
        log_in(cache, f"user{number}", 10, b"k1")
    assert len(cache) == 10


def test_expired_token_is_invalid_before_it_is_removed():
    cache = SimpleTokens(60)
    issued = log_in(cache, "agent", 3 * tokens.EXPIRY_SLICE)
    assert cache.find(issued[-1], 100.0) is None
    assert len(cache) == 2 * tokens.EXPIRY_SLICE
