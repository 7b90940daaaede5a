"""Simple tokens at a front: lookups at apply, and the cache."""

from __future__ import annotations

import pytest

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.front.auth import tokens
from kvorum.node.front.auth.tokens import NoTokens, SimpleTokenProvider
from kvorum.node.links.requests import Op
from kvorum.pb.internal_pb2 import Login
from kvorum.pb.rpc_pb2 import AuthenticateResponse, AuthStatusResponse
from tests.node.front.auth.fakes import FakeApply


@pytest.fixture
def apply() -> FakeApply:
    return FakeApply()


def make_cache(apply: FakeApply, ttl_s: float = 300) -> SimpleTokenProvider:
    return SimpleTokenProvider(apply.calls, apply.clock.call_later, ttl_s)


def cache_token(apply: FakeApply, cache: SimpleTokenProvider, text: str = "a.1") -> None:
    """Makes the front look up and cache the token."""
    cache.resolve(text, lambda _: None)
    apply.reply(apply.read()[0], b"alice")


def test_concurrent_lookups_of_one_token_send_one_request(apply: FakeApply) -> None:
    cache = make_cache(apply)
    results: list[object] = []
    assert cache.cached_user("a.1") is None
    for _ in range(3):
        cache.resolve("a.1", results.append)
    sequence, op, body = apply.read()
    assert (op, body) == (Op.TOKEN, b"a.1")
    apply.reply(sequence, b"alice")
    assert results == [b"alice"] * 3
    assert cache.cached_user("a.1") == b"alice"
    assert not apply.has_requests()


def test_a16_invalid_token_is_rejected_and_not_cached(apply: FakeApply) -> None:
    cache = make_cache(apply)
    results: list[object] = []
    for _ in range(2):
        cache.resolve("a.1", results.append)
        text = errors.INVALID_AUTH_TOKEN.message.encode()
        apply.reply(apply.read()[0], text, errors.INVALID_AUTH_TOKEN.code)
    cache.resolve("\udcff", results.append)
    assert results == [errors.INVALID_AUTH_TOKEN] * 3
    assert not apply.has_requests()


def test_a11_token_in_use_is_refreshed_once_per_period(apply: FakeApply) -> None:
    cache = make_cache(apply)
    cache_token(apply, cache)
    for _ in range(3):
        epoch = cache.epoch
        apply.clock.advance(1.0)
        assert cache.epoch != epoch, "a new epoch makes holders of the identity look it up again"
        for _ in range(3):
            assert cache.cached_user("a.1") == b"alice", "calls do not wait for it"
        sequence, op, _ = apply.read()
        assert op == Op.TOKEN
        apply.reply(sequence, b"alice")


def test_unused_token_is_evicted_from_cache(apply: FakeApply) -> None:
    cache = make_cache(apply, ttl_s=1)
    cache_token(apply, cache)
    apply.clock.advance(0.25)
    assert cache.cached_user("a.1") is None
    assert apply.clock.running == []


def test_token_is_evicted_if_refresh_finds_it_invalid(apply: FakeApply) -> None:
    cache = make_cache(apply)
    cache_token(apply, cache)
    apply.clock.advance(1.0)
    cache.cached_user("a.1")
    epoch = cache.epoch
    apply.reply(apply.read()[0], b"no", errors.INVALID_AUTH_TOKEN.code)
    assert cache.cached_user("a.1") is None and cache.epoch != epoch


def test_calls_waiting_for_token_lookup_are_bounded(apply: FakeApply, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "MAX_WAITING", 2)
    cache = make_cache(apply)
    results: list[object] = []
    for _ in range(3):
        cache.resolve("a.1", results.append)
    assert results == [errors.REQUEST_TOO_MANY_REQUESTS]
    apply.reply(apply.read()[0], b"alice")
    cache.resolve("a.2", results.append)
    assert results == [errors.REQUEST_TOO_MANY_REQUESTS, b"alice", b"alice"]


def test_release_waits_for_token_lookup_beyond_the_limit(apply: FakeApply, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "MAX_WAITING", 1)
    cache = make_cache(apply)
    results: list[object] = []
    for is_release in (False, True, False):
        cache.resolve("a.1", results.append, is_release)
    apply.reply(apply.read()[0], b"alice")
    assert results == [errors.REQUEST_TOO_MANY_REQUESTS, b"alice", b"alice"]


def test_a10_login_proposes_random_16_letter_token_prefix(apply: FakeApply) -> None:
    cache = make_cache(apply)
    results: list[bytes | Status] = []
    prefixes = set()
    for _ in range(5):
        cache.issue("alice", b"hash", 3, results.append)
        sequence, op, body = apply.proposal()
        login = Login.FromString(body)
        assert (op, login.name, login.hash) == (Op.AUTHENTICATE, "alice", b"hash")
        assert len(login.prefix) == 16 and login.prefix.isascii() and login.prefix.isalpha()
        prefixes.add(login.prefix)
        apply.reply(sequence, b"response")
    assert results == [b"response"] * 5
    assert len(prefixes) == 5


def test_without_token_provider_login_returns_no_token_and_all_tokens_are_invalid(apply: FakeApply) -> None:
    cache = NoTokens(apply.calls)
    results: list[object] = []
    cache.resolve("", results.append)
    cache.issue("alice", b"hash", 3, results.append)
    sequence, op, _ = apply.read()
    assert op == Op.AUTH_STATUS
    status = AuthStatusResponse(enabled=True, authRevision=3)
    status.header.revision = 7
    apply.reply(sequence, status.SerializeToString())
    response = AuthenticateResponse()
    response.header.revision = 7
    assert results == [errors.INVALID_AUTH_TOKEN, response.SerializeToString()]
