"""Selects the token provider of --auth-token."""

from __future__ import annotations

from collections.abc import Callable

from kvorum.node.config import AuthTokens, TokenKind
from kvorum.node.front.auth.tokens import NoTokens, SimpleTokenProvider, Tokens
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.runtime import FrontRuntime


def token_providers(settings: AuthTokens, runtime: FrontRuntime) -> Callable[[KeyspaceCalls, str], Tokens]:
    """Returns a factory, which takes a keyspace's calls and its `ID.epoch`, empty for the default keyspace."""
    call_later, run_in_thread, unix_s = runtime.call_later, runtime.run_in_thread, runtime.unix_s
    if settings.kind is TokenKind.SIMPLE:
        random_below = runtime.secure_random.randrange
        return lambda calls, _keyspace: SimpleTokenProvider(calls, call_later, settings.ttl_s, random_below)
    if settings.kind is TokenKind.NONE:
        return lambda calls, _keyspace: NoTokens(calls)
    from kvorum.node.front.auth.jwt_tokens import JwtTokens, load_keys  # slow to import and rarely needed

    keys = load_keys(settings)
    return lambda calls, keyspace: JwtTokens(
        settings, keys, calls, call_later=call_later, run_in_thread=run_in_thread, unix_s=unix_s, keyspace=keyspace
    )
