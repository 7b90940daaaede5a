"""Recognizes a file that is probably applied to the wrong cluster or keyspace."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from kvorum.ctl.flags import DEFAULT_KEYSPACE
from kvorum.ctl.subcommands.declarative.model import Declaration, Plan, Server, State

MASS_REMOVAL: Final = 5
"""A prune that removes this many users or roles, and more than half of them, needs confirmation."""


def wrong_target(declaration: Declaration, state: State) -> Iterator[tuple[int, str]]:
    """Yields a problem if the file names another cluster, and one if it names another keyspace."""
    cluster = declaration.cluster_name
    if cluster is not None and cluster.name != state.cluster_name:
        yield cluster.line, f'the file is for the cluster "{cluster.name}", but {_actual_cluster(state, cluster.name)}'
    keyspace = declaration.keyspace_name
    if keyspace is not None and keyspace.name != state.keyspace_name:
        actual = _actual_keyspace(state, keyspace.name)
        yield keyspace.line, f"the file is for {_keyspace_text(keyspace.name)}, but {actual}"


def _actual_cluster(state: State, wanted: str) -> str:
    if state.cluster_name:
        return f'this is "{state.cluster_name}"'
    if state.server is Server.ETCD:
        return "this is etcd, which stores no name"
    return f"this one has no name. If it is the right one, name it with `kvorumctl cluster update --name={wanted}`"


def _actual_keyspace(state: State, wanted: str) -> str:
    if state.server is Server.ETCD:
        return "this is etcd, which has only the default one"
    if state.keyspace_name is None:
        return "this proxy serves a namespace, which changes the keys of all permissions"
    actual = f"this is {_keyspace_text(state.keyspace_name)}"
    return f"{actual}. Add --keyspace={wanted}" if state.server is Server.MEMBER else actual


def _keyspace_text(name: str) -> str:
    return "the default keyspace" if name == DEFAULT_KEYSPACE else f'the keyspace "{name}"'


def mass_removal(plan: Plan, state: State) -> str:
    """Describes the removals if they need confirmation, and is otherwise empty."""
    removed = Counter(change.kind for change in plan.changes if change.action == "remove" and not change.setting)
    users = removed["user"], len(state.users)
    roles = removed["role"], len(state.roles)
    both = users[0] + roles[0], users[1] + roles[1]
    if not any(count >= MASS_REMOVAL and 2 * count > total for count, total in (users, roles, both)):
        return ""
    place = _keyspace_text(state.keyspace_name) if state.keyspace_name else "this keyspace"
    return f"--prune removes {users[0]} of {users[1]} users and {roles[0]} of {roles[1]} roles from {place}"
