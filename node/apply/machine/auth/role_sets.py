"""Merges the roles of a caller into its permissions, in steps, and shares the result among callers."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import batched, chain
from typing import Final, NamedTuple

from kvorum.base.protocol.identities import expand_template
from kvorum.base.protocol.intervals import Intervals, Range
from kvorum.node.apply.machine.auth.permissions import Grants, Permissions
from kvorum.node.apply.mvcc import steps
from kvorum.node.apply.mvcc.steps import Steps
from kvorum.pb.auth_pb2 import Permission

MAX_ROLE_SETS: Final = 10_000

MAX_SHARED_TEMPLATES: Final = 1024
"""Callers with more per-user permissions do not share a role set, because expanding them needs steps too."""

PERMISSIONS_PER_ROW: Final = 2

_Granted = tuple[int, bytes, bytes]  # type, key and range end


class RoleSet(NamedTuple):
    roles: tuple[str, ...]
    name: bytes | None = None
    """The only caller that uses the set, if its per-user permissions are merged with the others."""

    @classmethod
    def for_caller(cls, roles: tuple[str, ...], name: str, templates: int) -> RoleSet:
        """`templates` is the number of per-user permissions in the roles."""
        return cls(roles, name.encode() if templates > MAX_SHARED_TEMPLATES else None)


def merge(
    permissions: Iterable[Permission], per_user: Iterable[Permission] = (), name: bytes | None = None
) -> Steps[Permissions]:
    """The union of permissions. The per-user ones are expanded for `name`, or else left for `for_caller`."""
    granted = _fields(permissions)
    templates: list[_Granted] = []
    if name is None:
        templates = list(_fields(per_user))
    else:
        granted = chain(granted, _expanded(per_user, name))
    readable_templates, writable_templates = _by_access(templates)
    readable: list[Range] = []
    writable: list[Range] = []
    is_symmetric = readable_templates == writable_templates
    for position, batch in enumerate(batched(granted, _per_step(), strict=False)):
        if position:
            yield
        more_readable, more_writable = _by_access(batch)
        is_symmetric = is_symmetric and more_readable == more_writable
        readable += more_readable
        writable += more_writable
    read = Grants((yield from _intervals_of(readable)), readable_templates)
    write = read if is_symmetric else Grants((yield from _intervals_of(writable)), writable_templates)
    return Permissions(read, write)


def _per_step() -> int:
    return steps.STEP_ROWS * PERMISSIONS_PER_ROW


def _fields(permissions: Iterable[Permission]) -> Iterator[_Granted]:
    return ((permission.permType, permission.key, permission.range_end) for permission in permissions)


def _expanded(templates: Iterable[Permission], name: bytes) -> Iterator[_Granted]:
    """One result per template, so that a step is bounded even for a name that gets no per-user permissions."""
    for kind, key, range_end in _fields(templates):
        yield kind, *(expand_template(key, range_end, name) or (b"", b""))


def _by_access(granted: Sequence[_Granted]) -> tuple[list[Range], list[Range]]:
    """The readable and the writable ranges. etcd up to 3.5 accepted an empty key, which grants nothing (X27)."""
    readable = [(key, end) for kind, key, end in granted if key and kind != Permission.WRITE]
    writable = [(key, end) for kind, key, end in granted if key and kind != Permission.READ]
    return readable, writable


def _intervals_of(ranges: list[Range]) -> Steps[Intervals]:
    if len(ranges) <= _per_step():
        return Intervals(ranges)
    intervals = Intervals(())
    yield
    in_order = yield from steps.sort_in_steps(ranges)
    for batch in batched(in_order, _per_step(), strict=False):
        yield
        intervals.add_in_order(batch)
    return intervals


@dataclass(slots=True)
class _Merge:
    version: int
    """The number of role changes before the merge began."""
    result: Permissions | Steps[Permissions]
    used_at: int
    """The auth revision at its last use."""


class RoleSets:
    """The merged role sets of a keyspace, and the merges in progress.

    A change of a role only outdates its sets. Each is replaced at its next use, since freeing all would be a long step.
    A new set replaces one that is unused at this auth revision, so that those of former users do not accumulate.
    """

    __slots__ = ("_awaited", "_changed_at", "_merges", "_version")

    def __init__(self) -> None:
        self._merges: OrderedDict[RoleSet, _Merge] = OrderedDict()  # the least recently used first
        self._awaited: set[RoleSet] = set()
        self._changed_at: dict[str, int] = {}
        self._version = 0

    def advance(
        self,
        role_set: RoleSet,
        auth_revision: int,
        begin: Callable[[RoleSet], Steps[Permissions]],
        on_evicted: Callable[[], None],
    ) -> Permissions | None:
        """Returns the set's permissions, or None after a step of their merge that was not the last."""
        current = self._merges.get(role_set)
        if current is None:
            self._evict_unused(auth_revision)
        if current is None and len(self._merges) >= MAX_ROLE_SETS:
            self._evict_oldest()
            on_evicted()
        if current is None or self._is_outdated(role_set, current):
            current = self._merges[role_set] = _Merge(self._version, begin(role_set), auth_revision)
        current.used_at = auth_revision
        self._merges.move_to_end(role_set)
        if not isinstance(current.result, Permissions):
            merged = steps.advance(current.result)
            if merged is None:
                self._awaited.add(role_set)
                return None
            current.result = merged
        self._awaited.discard(role_set)
        return current.result

    def _is_outdated(self, role_set: RoleSet, current: _Merge) -> bool:
        if current.version == self._version:
            return False
        return any(self._changed_at.get(role, 0) > current.version for role in role_set.roles)

    def _evict_unused(self, auth_revision: int) -> None:
        """No cached caller refers to such a set, because a new auth revision empties that cache."""
        oldest = next((role_set for role_set in self._merges if role_set not in self._awaited), None)
        if oldest is not None and self._merges[oldest].used_at != auth_revision:
            del self._merges[oldest]

    def _evict_oldest(self) -> None:
        oldest = next(iter(self._merges))
        del self._merges[oldest]
        self._awaited.discard(oldest)

    def awaited_with(self, role: str) -> list[RoleSet]:
        """The sets with this role whose permissions a request is waiting for.

        A change of the role merges them itself. Otherwise a series of changes would restart their merge indefinitely.
        """
        return [role_set for role_set in self._awaited if role in role_set.roles]

    def on_role_changed(self, role: str, merged: Iterable[tuple[RoleSet, Permissions]] = ()) -> None:
        """`merged` has the sets that already include the change."""
        self._version += 1
        self._changed_at[role] = self._version
        for role_set, permissions in merged:
            if (current := self._merges.get(role_set)) is not None:
                current.version = self._version
                current.result = permissions

    def on_role_deleted(self, role: str) -> None:
        """No set with the role is requested any longer, and a new role of that name outdates its sets."""
        self._changed_at.pop(role, None)

    def clear(self) -> None:
        self._merges.clear()
        self._awaited.clear()
        self._changed_at.clear()
