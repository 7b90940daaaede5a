"""Receives the messages that apply sends among its replies without a request.

They share that stream to keep their order: a front learns that authentication is enabled before it responds to the
request that enabled it.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from kvorum.node.links.requests import ACCESS, ACCESS_SEQUENCE, ADDRESS, LOST_ROOT_SEQUENCE, V2_EVENTS_SEQUENCE

NOTICE_SEQUENCES: Final = (ACCESS_SEQUENCE, LOST_ROOT_SEQUENCE, V2_EVENTS_SEQUENCE)


class Access(NamedTuple):
    """Whether a keyspace requires a login, and the state of its catalog entry."""

    auth_enabled: bool
    state: int
    keyspace_id: int = 0
    epoch: int = 0
    revoked_names: frozenset[bytes] = frozenset()
    """Only for a named keyspace."""


class Notices:
    def __init__(self) -> None:
        self.on_access: Callable[[Access], None] = lambda _access: None
        self.on_v2_event: Callable[[bytes], None] = lambda _event: None
        self.on_lost_root: Callable[[str], None] = lambda _name: None
        self._has_default_access = False

    def on_notice(self, sequence: int, body: bytes) -> None:
        if sequence == V2_EVENTS_SEQUENCE:
            self.on_v2_event(body)
            return
        if sequence == LOST_ROOT_SEQUENCE:
            self.on_lost_root(body.decode())
            return
        address = ADDRESS.unpack_from(body, ACCESS.size) if len(body) > ACCESS.size else ()
        names = frozenset(body[ACCESS.size + ADDRESS.size :].split(b"\n")[1:])
        access = Access(*ACCESS.unpack_from(body), *address)._replace(revoked_names=names)
        self._has_default_access |= not access.keyspace_id
        self.on_access(access)

    def on_serving(self, access: Access) -> None:
        """The default keyspace's initial access comes on another link. A notice is at least as recent."""
        if not self._has_default_access:
            self.on_access(access)
