"""Remembers which connection has last renewed each lease. It has one entry per lease, however many clients renew it."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Final

from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.peer import Session
from kvorum.pb.rpc_pb2 import LeaseGrantResponse, LeaseKeepAliveResponse

MAX_ENTRIES: Final = 100_000
"""Per process, about 20 MiB. Beyond it, the leases that were renewed least recently are not listed."""

MAX_GRANTS: Final = 8

_parse: Final = LeaseKeepAliveResponse.FromString


def note_grant(call: ServerCall) -> None:
    """Remembers the lease of a LeaseGrant call in the client's session."""
    session = call.peer.session

    def on_outcome(code: int, _text: str, message: bytes) -> None:
        if not code:
            lease_id = LeaseGrantResponse.FromString(message).ID
            session.granted_leases = (lease_id, *session.granted_leases[: MAX_GRANTS - 1])

    call.observe().on_outcome.append(on_outcome)


class Renewals:
    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._recent: dict[tuple[Hashable, int], tuple[Session, float]] = {}  # with the end of the TTL
        self._older: dict[tuple[Hashable, int], tuple[Session, float]] = {}
        self._older_expire_at = self._recent_expire_at = 0.0

    def record(self, keyspace: Hashable, session: Session, response: bytes) -> None:
        """Takes a LeaseKeepAliveResponse."""
        renewal = _parse(response)
        self.record_all(keyspace, session, ((renewal.ID, renewal.TTL),))

    def record_all(self, keyspace: Hashable, session: Session, renewals: Iterable[tuple[int, int]]) -> None:
        """Takes lease IDs with their TTLs. Whole generations are dropped once expired, so nothing is ever swept."""
        now = self._now()
        if now >= self._older_expire_at or len(self._recent) >= MAX_ENTRIES // 2:
            self._older, self._older_expire_at = self._recent, self._recent_expire_at
            self._recent, self._recent_expire_at = {}, now
        for lease_id, ttl_s in renewals:
            key = keyspace, lease_id
            self._older.pop(key, None)
            if ttl_s <= 0:
                self._recent.pop(key, None)
                continue
            expires_at = now + ttl_s
            self._recent[key] = session, expires_at
            if expires_at > self._recent_expire_at:
                self._recent_expire_at = expires_at

    def current(self) -> Iterator[tuple[Session, int]]:
        """The lease IDs that were renewed within their TTL. Renewals may be recorded during the iteration."""
        now = self._now()
        for entries in (self._older.copy(), self._recent.copy()):
            yield from ((session, key[1]) for key, (session, expires_at) in entries.items() if expires_at > now)
