"""A client's credentials and current token, as request headers. The fast path and the event loop share them."""

from __future__ import annotations

from typing import Final

from kvorum.methods import HASH, HASH_KV, MEMBER_LIST, RANGE, SNAPSHOT, STATUS
from kvorum.wire import grpc

ANYWHERE: Final = frozenset({STATUS, HASH, HASH_KV, SNAPSHOT})
"""Calls about the member itself, which need no leader."""

Fields = tuple[tuple[bytes, bytes], ...]


class Credentials:
    """A user and password that are exchanged for tokens, a fixed token, or neither."""

    def __init__(self, user: str | None, password: str | None, token: str | None, *, in_keyspace: bool = False) -> None:
        """`in_keyspace`: a login also looks up the keyspace, so there is one even without a user."""
        if (user is None) != (password is None):
            raise ValueError("user and password must be given together")
        self.user = user
        self.password = password
        self._logs_in = user is not None or in_keyspace
        self.take(token)

    def login_request(self) -> bytes:
        """The serialized AuthenticateRequest."""
        from kvorum.pb.plain import AuthenticateRequest

        return AuthenticateRequest(name=self.user or "", password=self.password or "").SerializeToString()

    def take(self, token: str | None) -> None:
        """Send this token from now on; it is empty if authentication is disabled.

        With `hasleader`, a member without a leader rejects a call immediately, and certainly does not apply it.
        """
        self.token = token
        self.must_log_in = token is None and self._logs_in
        shown = {"token": token} if token else {}
        self.metadata = {"hasleader": "true", **shown}
        self.metadata_anywhere = shown
        self.fields: Fields = tuple(grpc.encode_metadata(self.metadata))
        self.fields_anywhere: Fields = tuple(grpc.encode_metadata(shown))

    def forget(self, token: str | None) -> bool:
        """Discard a rejected token, unless it was already replaced. Returns whether the next call has a new one."""
        if not self._logs_in:
            return False
        if self.token == token:
            self.take(None)
        return True

    def fields_for(self, path: str, request: object) -> Fields:
        """The headers of a unary call."""
        if (
            path in ANYWHERE
            or (path == RANGE and getattr(request, "serializable", False))
            or (path == MEMBER_LIST and not getattr(request, "linearizable", True))
        ):
            return self.fields_anywhere
        return self.fields
