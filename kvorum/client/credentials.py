"""Who calls: what the headers of each call say of it. Shared by all ways that a client's calls take."""

from __future__ import annotations

from typing import Final

from kvorum.methods import HASH, HASH_KV, MEMBER_LIST, RANGE, SNAPSHOT, STATUS
from kvorum.wire import grpc

ANYWHERE: Final = frozenset({STATUS, HASH, HASH_KV, SNAPSHOT})
"""Calls about the member that answers, which needs no leader for them."""

Fields = tuple[tuple[bytes, bytes], ...]


class Credentials:
    """A user with a password, for whom tokens come and go; or a token that is given once and for all; or nobody."""

    def __init__(self, user: str | None, password: str | None, token: str | None) -> None:
        if (user is None) != (password is None):
            raise ValueError("user and password belong together: give both or none")
        self.user = user
        self.password = password
        self.take(token)

    def login_request(self) -> bytes:
        """What a server is asked for a token with."""
        from kvorum.pb.plain import AuthenticateRequest

        return AuthenticateRequest(name=self.user or "", password=self.password or "").SerializeToString()

    def take(self, token: str | None) -> None:
        """Calls show this token from now on; empty: the server wants none.

        `hasleader` has a member refuse at once, and surely not do, what it could not do without a leader.
        """
        self.token = token
        self.must_log_in = token is None and self.user is not None
        shown = {"token": token} if token else {}
        self.metadata = {"hasleader": "true", **shown}
        self.metadata_anywhere = shown
        self.fields: Fields = tuple(grpc.encode_metadata(self.metadata))
        self.fields_anywhere: Fields = tuple(grpc.encode_metadata(shown))

    def forget(self, token: str | None) -> bool:
        """A token was refused, though another call may have a newer one already. Whether the next call has another."""
        if self.user is None:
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
