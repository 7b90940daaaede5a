"""The table of the services that every keyspace has, from which a front builds that keyspace's gRPC handlers.

The default keyspace builds all of them at start, and adds those that concern the whole cluster. A named keyspace builds
each on demand, because most use few services.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from functools import cached_property, partial
from typing import Any, Final

from kvorum.base.protocol import methods
from kvorum.base.wire.routes import Sink
from kvorum.node.front.auth.passwords import PasswordQueue
from kvorum.node.front.auth.tokens import Tokens
from kvorum.node.front.handlers import ByPath
from kvorum.node.front.member import Member, with_admission
from kvorum.node.front.services import auth, cluster, kv, lease, maintenance, operator
from kvorum.node.front.services.locks import LockService
from kvorum.node.front.services.snapshots import SnapshotService
from kvorum.node.front.watch.service import WatchService
from kvorum.node.links.state import StateQueries


@dataclass(eq=False)
class KeyspaceServices:
    """The parts from which one keyspace's handlers are built. Only a named keyspace has an ID and `propose_addressed`.

    `get_passwords` is called at most once, when a handler first needs the queue.
    """

    member: Member
    tokens: Tokens
    watches: WatchService
    states: StateQueries
    snapshots: SnapshotService
    get_passwords: Callable[[], PasswordQueue]
    random_lease_id: Callable[[], int]
    _: KW_ONLY
    keyspace_id: int = 0
    propose_addressed: Callable[[Sink, int, int, bytes], None] | None = None
    prioritises_revokes: bool = False

    @cached_property
    def passwords(self) -> PasswordQueue:
        return self.get_passwords()

    @cached_property
    def locks(self) -> LockService:
        return LockService(self.member, self.watches, self.random_lease_id)

    def unary_handlers(self) -> ByPath:
        return {path: handler for build in _UNARY.values() for path, handler in build(self).items()}

    def stream_openers(self) -> ByPath:
        return {path: build(self) for path, build in _STREAMS.items()}

    def handler(self, path: str) -> Callable[..., Any]:
        """Builds the handler of one unary or streaming method."""
        return _STREAMS[path](self) if path in _STREAMS else _UNARY_BY_PATH[path](self)[path]


def _lease_handlers(services: KeyspaceServices) -> ByPath:
    return lease.unary_handlers(
        services.member, services.random_lease_id, prioritises_revokes=services.prioritises_revokes
    )


def _maintenance_handlers(services: KeyspaceServices) -> ByPath:
    return maintenance.unary_handlers(services.member, services.states, in_keyspace=services.keyspace_id != 0)


def _auth_handlers(services: KeyspaceServices) -> ByPath:
    member, passwords = services.member, services.passwords
    authenticate = auth.Authenticator(member.calls, services.tokens, passwords).authenticate
    return {**auth.unary_handlers(member, passwords), methods.AUTHENTICATE: with_admission(member, authenticate)}


def _snapshot_opener(services: KeyspaceServices) -> Callable[..., Any]:
    return partial(services.snapshots.open, member=services.member, keyspace_id=services.keyspace_id)


_UNARY: Final[dict[tuple[str, ...], Callable[[KeyspaceServices], Mapping[str, Callable[..., Any]]]]] = {
    ("KV", "Storage"): lambda services: kv.unary_handlers(services.member),
    ("Lease",): _lease_handlers,
    ("Cluster",): lambda services: {methods.MEMBER_LIST: cluster.member_list_handler(services.member)},
    ("Maintenance",): _maintenance_handlers,
    ("Operator",): lambda services: operator.unary_handlers(services.member, services.propose_addressed),
    ("Auth",): _auth_handlers,
    ("Lock", "Election"): lambda services: services.locks.unary_handlers(),
}
"""By the names of gRPC services: the function that builds their unary handlers by path."""

_UNARY_BY_PATH: Final = {
    path: build for names, build in _UNARY.items() for name in names for path in methods.BY_SERVICE[name]
}

_STREAMS: Final[dict[str, Callable[[KeyspaceServices], Callable[..., Any]]]] = {
    methods.WATCH: lambda services: services.watches.open,
    methods.OPERATOR_WATCH: lambda services: services.watches.open_for_operator,
    methods.RANGE_STREAM: lambda services: kv.range_stream_opener(services.member),
    methods.KEEP_ALIVE: lambda services: lease.keep_alive_opener(services.member),
    methods.OPERATOR_SNAPSHOT: _snapshot_opener,
    methods.SNAPSHOT: _snapshot_opener,
    methods.OBSERVE: lambda services: services.locks.observe,
}
"""By path: the function that builds the opener of a stream."""
