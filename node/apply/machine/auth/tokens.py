"""The apply process's table of simple authentication tokens and their users (A10 to A13).

The Raft log delivers each token to every member. Expiry is local, because only the member that serves a request sees
the token used. Permissions are checked elsewhere.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from kvorum.base.runtime.memory import shares
from kvorum.node.links.requests import USER

DEFAULT_TTL_S: Final = 300

MAX_TENANT_TOKENS: Final = 300_000
"""About 100 MB. An agent on etcd's Go client logs in three times to join and twice to reconnect."""

MAX_TOKENS: Final = 600_000
"""A tenant is limited to an equal share of this among the tenants that have at least as many tokens. Smaller ones do
not reduce its share."""

TOKEN_BYTES: Final = 340

RESOLUTION_S: Final = 1.0
"""A token may outlive its TTL by this much, because fronts do not report every use."""

EXPIRY_SLICE: Final = 256
"""Expired tokens removed per call: those of a whole fleet expire together."""

_INDEX_DIGITS: Final = 20


def index_of_token(token: str) -> int:
    """The log entry that has issued a simple token, according to its suffix (A10); 0 if it has none."""
    number = token.rpartition(".")[2]
    return int(number) if number.isdecimal() and len(number) <= _INDEX_DIGITS else 0


class _Tenant(OrderedDict[str, None]):
    """The tokens of a named keyspace, or of one user of the default keyspace, in order of last use."""

    __slots__ = ("name",)
    name: tuple[bytes, bytes]


class SimpleTokens:
    """Tokens in order of last use, which is also their order of expiry.

    A login at the limit evicts the least recently used token of its own tenant, never one of another.
    """

    def __init__(self, ttl_s: float) -> None:
        """`ttl_s` counts from a token's last use; 0 or less is the default."""
        self._ttl_s = (ttl_s if ttl_s > 0 else DEFAULT_TTL_S) + RESOLUTION_S
        self._tokens: OrderedDict[str, tuple[bytes, float, _Tenant]] = OrderedDict()
        self._tenants: dict[tuple[bytes, bytes], _Tenant] = {}
        self._tenants_with_more_than: list[int] = []
        """By number of tokens."""

    def __len__(self) -> int:
        return len(self._tokens)

    def add(self, token: str, user: bytes, now: float, keyspace: bytes = b"") -> None:
        """`user` is packed. `keyspace` is a named keyspace's address."""
        self._remove_expired(now)
        if token in self._tokens:
            self._remove(token)
        name = (keyspace, b"" if keyspace else user[USER.size :])
        tenant = self._tenants.get(name)
        if tenant is None:
            tenant = self._tenants[name] = _Tenant()
            tenant.name = name
        counts, held = self._tenants_with_more_than, len(tenant)
        if held == len(counts):
            counts.append(0)
        counts[held] += 1
        tenant[token] = None
        self._tokens[token] = user, now + self._ttl_s, tenant
        max_tokens = min(MAX_TOKENS, shares.tokens // TOKEN_BYTES)
        if held and len(tenant) > min(max_tokens // counts[held], MAX_TENANT_TOKENS):
            self._remove(next(iter(tenant)))

    def find(self, token: str, now: float) -> bytes | None:
        """Returns the token's user and refreshes its TTL; None if it is unknown or expired."""
        self._remove_expired(now)
        entry = self._tokens.get(token)
        if entry is None or entry[1] <= now:
            return None
        user, _, tenant = entry
        self._tokens[token] = user, now + self._ttl_s, tenant
        self._tokens.move_to_end(token)
        tenant.move_to_end(token)
        return user

    def _remove_expired(self, now: float) -> None:
        for _ in range(min(EXPIRY_SLICE, len(self._tokens))):
            oldest = next(iter(self._tokens))
            if self._tokens[oldest][1] > now:
                break
            self._remove(oldest)

    def _remove(self, token: str) -> None:
        tenant = self._tokens.pop(token)[2]
        del tenant[token]
        self._tenants_with_more_than[len(tenant)] -= 1
        if not tenant:
            del self._tenants[tenant.name]
