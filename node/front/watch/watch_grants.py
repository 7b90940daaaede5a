"""Signs and verifies what a member has established on a proxy's connection, so that a watch outlasts its token (W24).

An *identity* proves that a user has presented a valid token. A *watch grant* proves that a range was authorized for a
watch. Together they only take the place of the token: the user's current permissions are always checked. Other
connections get neither, because a load balancer's may outlast its client.
"""

from __future__ import annotations

import hmac
import secrets

from kvorum.base.protocol.access_losses import SIGNATURE_BYTES
from kvorum.base.wire.peer import Session
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.links.requests import AuthMethod


class WatchGrants:
    """The signatures of one connection in one keyspace."""

    __slots__ = ("_scope", "_secret")

    def __init__(self, session: Session, calls: KeyspaceCalls) -> None:
        session.watch_secret = session.watch_secret or secrets.randbits(128).to_bytes(16)
        self._secret = session.watch_secret
        self._scope = b"%d %d " % (calls.keyspace_id, calls.epoch)

    def identity_of(self, user: bytes) -> bytes:
        """The identity of a user from `without_token`. Empty for a certificate's user, whose name does not expire."""
        return self._sign(b"user " + user) + user if user and user[0] == AuthMethod.WATCHER else b""

    def user_of(self, identity: bytes) -> bytes | None:
        """The packed user of a valid identity."""
        user = identity[SIGNATURE_BYTES:]
        return user if user and hmac.compare_digest(identity, self.identity_of(user)) else None

    def watch_grant_for(self, key: bytes, range_end: bytes) -> bytes:
        return self._sign(b"range %d %b%b" % (len(key), key, range_end))

    def user_of_watch_grant(self, grant: bytes, key: bytes, range_end: bytes) -> bytes | None:
        """The packed user of the identity that follows a valid grant for this range."""
        if not hmac.compare_digest(grant[:SIGNATURE_BYTES], self.watch_grant_for(key, range_end)):
            return None
        return self.user_of(grant[SIGNATURE_BYTES:])

    def _sign(self, subject: bytes) -> bytes:
        return hmac.digest(self._secret, self._scope + subject, "sha256")
