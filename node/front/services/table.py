"""The table of the services that every keyspace has, from which a front builds that keyspace's gRPC handlers.

The default keyspace builds all of them at start, and adds those that concern the whole cluster. A named keyspace builds
each on demand, because most use few services.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvorum.base.protocol import methods
from kvorum.node.front.handlers import ByPath
from kvorum.node.front.member import with_admission
from kvorum.node.front.services import auth, cluster, kv, lease, maintenance, operator, relay

if TYPE_CHECKING:
    from kvorum.node.front.keyspaces.scope import Scope


def all_handlers(scope: Scope) -> tuple[ByPath, ByPath]:
    """Builds the unary handlers and the stream openers."""
    unary = {path: handler for build in _UNARY.values() for path, handler in build(scope).items()}
    return unary, {path: build(scope) for path, build in _STREAMS.items()}


def build_handler(scope: Scope, path: str) -> Callable[..., Any]:
    """Builds the handler of one unary or streaming method."""
    return _STREAMS[path](scope) if path in _STREAMS else _UNARY_BY_PATH[path](scope)[path]


def _auth_handlers(scope: Scope) -> ByPath:
    member, passwords = scope.member, scope.passwords
    authenticate = auth.login_handler(member.calls, scope.tokens, passwords)
    return {**auth.unary_handlers(member, passwords), methods.AUTHENTICATE: with_admission(member, authenticate)}


def _snapshot_opener(scope: Scope) -> Callable[..., Any]:
    return partial(scope.shared.snapshots.open, scope.member)


_UNARY: Final[dict[tuple[str, ...], Callable[[Scope], Mapping[str, Callable[..., Any]]]]] = {
    ("KV", "Storage"): lambda scope: kv.unary_handlers(scope.member, lambda: scope.lock_attempts),
    ("Lease",): lambda scope: lease.unary_handlers(scope.member, scope.shared.random_lease_id),
    ("Cluster",): lambda scope: {methods.MEMBER_LIST: cluster.member_list_handler(scope.member)},
    ("Maintenance",): lambda scope: maintenance.unary_handlers(scope.member, scope.shared.states),
    ("Operator",): lambda scope: operator.unary_handlers(scope.member, scope.shared.runtime.unix_s),
    ("Relay",): lambda scope: relay.unary_handlers(scope.member),
    ("Auth", "Identity"): _auth_handlers,
    ("Lock", "Election"): lambda scope: scope.locks.unary_handlers(),
}
"""By the names of gRPC services: the function that builds their unary handlers by path."""

_UNARY_BY_PATH: Final = {
    path: build for names, build in _UNARY.items() for name in names for path in methods.BY_SERVICE[name]
}

_STREAMS: Final[dict[str, Callable[[Scope], Callable[..., Any]]]] = {
    methods.WATCH: lambda scope: scope.watches.open,
    methods.OPERATOR_WATCH: lambda scope: scope.watches.open_for_operator,
    methods.RANGE_STREAM: lambda scope: kv.RangeStreamCall.opener(scope.member),
    methods.KEEP_ALIVE: lambda scope: lease.KeepAliveStream.opener(scope.member),
    methods.OPERATOR_SNAPSHOT: _snapshot_opener,
    methods.SNAPSHOT: _snapshot_opener,
    methods.OBSERVE: lambda scope: scope.locks.observe,
}
"""By path: the function that builds the opener of a stream."""
