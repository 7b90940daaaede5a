"""The declared state of a cluster, its actual state, and the plan that leads from one to the other."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, Flag, auto
from typing import Final, Literal, NamedTuple

from kvorum.base.protocol.limits import DEFAULT_MAX_REQUEST_BYTES
from kvorum.client.calls.auth import Access
from kvorum.client.values import Keyspace, KeyspaceSettings
from kvorum.ctl.admin.accounts import Permissions, RevokedNames, Scope, User
from kvorum.ctl.flags import DEFAULT_KEYSPACE


class InvalidFile(Exception):
    """The problems of a file, each with its line, in order."""

    def __init__(self, *problems: tuple[int, str]) -> None:
        self.problems = sorted(set(problems))
        super().__init__(*self.problems)


# The file. None stands for a setting or section that it omits.


class DeclaredSettings(NamedTuple):
    """The settings of a keyspace, or the quota and retention of the cluster."""

    values: KeyspaceSettings = KeyspaceSettings()
    lines: Mapping[str, int] = {}
    """By the file's key."""
    has_bare_retention: bool = False
    """The retention has neither a unit nor a mode."""
    line: int = 0


class DeclaredName(NamedTuple):
    name: str
    line: int


class DeclaredUser(NamedTuple):
    line: int
    roles: frozenset[str] | None = None
    is_pattern: bool | None = None
    no_password: bool | None = None


class DeclaredRole(NamedTuple):
    permissions: Permissions
    lines: Mapping[Scope, int]
    line: int


class Declaration(NamedTuple):
    cluster: DeclaredSettings = DeclaredSettings()
    roles: Mapping[str, DeclaredRole] | None = None
    users: Mapping[str, DeclaredUser] | None = None
    keyspaces: Mapping[str, DeclaredSettings] | None = None
    keyspaces_line: int = 0
    warnings: Sequence[tuple[int, str]] = ()
    users_line: int = 0
    cluster_name: DeclaredName | None = None
    keyspace_name: DeclaredName | None = None
    """The only cluster and keyspace to which the file may be applied."""
    complete_line: int = 0
    """The line of `complete: true`, if the file has that."""


class OnGain(Flag):
    """What an apply may do if a name that it deletes would gain access from a pattern. It prefers to revoke."""

    STOP = 0
    REVOKE = auto()
    ALLOW = auto()


# The cluster.


class Server(Enum):
    MEMBER = auto()
    """The default keyspace at a kvorum member, the only place with settings and a catalog."""
    KEYSPACE = auto()
    """A kvorum proxy, or a named keyspace at a member."""
    ETCD = auto()


class State(NamedTuple):
    server: Server
    roles: Mapping[str, Permissions]
    users: Mapping[str, User]
    default: Keyspace = Keyspace("", "active", 0, 0, KeyspaceSettings())
    """The default keyspace, with the cluster's settings. Those that the cluster does not store are None."""
    keyspaces: Sequence[Keyspace] = ()
    """All copies. The first of a name is the one that serves it, if any does."""
    effective_quota_bytes: int = 0
    """The responding member's, which may come from a flag."""
    auth_enabled: bool = False
    max_request_bytes: int = DEFAULT_MAX_REQUEST_BYTES
    """Only a member reports it."""
    revoked: RevokedNames | None = None
    """None if the caller cannot revoke names here. They are read only for --prune."""
    cluster_name: str = ""
    keyspace_name: str | None = DEFAULT_KEYSPACE
    """None behind a proxy's namespace."""


# The steps. Each is one idempotent request.


@dataclass(frozen=True)
class UpdateCluster:
    settings: KeyspaceSettings


@dataclass(frozen=True)
class CreateKeyspace:
    name: str
    settings: KeyspaceSettings


@dataclass(frozen=True)
class UpdateKeyspace:
    name: str
    settings: KeyspaceSettings


@dataclass(frozen=True)
class AddRole:
    role: str


@dataclass(frozen=True)
class DeleteRole:
    role: str


@dataclass(frozen=True)
class SetPermission:
    role: str
    scope: Scope
    access: Access | None
    """None revokes it."""
    replaces: Access | None = None


@dataclass(frozen=True)
class AddUser:
    user: str
    is_pattern: bool
    no_password: bool
    roles: frozenset[str] = frozenset()
    """Those that it needs at once, because it replaces a pattern. It also has a GrantRole for each."""


@dataclass(frozen=True)
class DeleteUser:
    user: str


@dataclass(frozen=True)
class GrantRole:
    user: str
    role: str


@dataclass(frozen=True)
class RevokeRole:
    user: str
    role: str


@dataclass(frozen=True)
class RevokeNames:
    names: tuple[str, ...]


AccessStep = AddRole | DeleteRole | SetPermission | AddUser | DeleteUser | GrantRole | RevokeRole | RevokeNames
Step = UpdateCluster | CreateKeyspace | UpdateKeyspace | AccessStep


class Stage(Enum):
    """The order of the steps. Those of one stage do not depend on each other, except in SEQUENTIAL_STAGES.

    All grants precede all revocations, so a client never lacks a permission that it has before and after.
    """

    CLUSTER = auto()
    """A higher quota may disarm the alarm that would reject a new keyspace."""
    ADD_ROLES = auto()
    GRANT_PERMISSIONS = auto()
    ADD_USERS = auto()
    ADD_PATTERNS = auto()
    """Patterns come after users and go before them, so that a name never passes through a pattern on its way."""
    GRANT_ROLES = auto()
    REVOKE_NAMES = auto()
    DELETE_PATTERNS = auto()
    DELETE_USERS = auto()
    """It precedes the revocations, so that a name falls back to its pattern before its roles lose anything."""
    REVOKE = auto()
    DELETE_PATTERNS_LATE = auto()
    DELETE_USERS_LATE = auto()
    """These two are for names that would gain what their pattern has only until the revocations."""
    DELETE_ROLES = auto()
    RELEASE_IDENTITIES = auto()
    """Only one keyspace can have an identity, so its old owner goes first."""
    KEYSPACES = auto()


SEQUENTIAL_STAGES: Final = (Stage.DELETE_PATTERNS, Stage.DELETE_PATTERNS_LATE)
"""A pattern's names fall back to a shorter one, so that must go first."""

Kind = Literal["cluster", "role", "user", "keyspace"]


class Change(NamedTuple):
    """One line of the diff. Without a `setting`, it concerns the whole object."""

    action: Literal["add", "change", "remove"]
    kind: Kind
    name: str
    setting: str = ""
    before: str | None = None
    after: str | None = None


class Note(NamedTuple):
    kind: Kind
    name: str
    text: str


@dataclass
class Plan:
    changes: list[Change] = field(default_factory=list)
    steps: dict[Stage, list[Step]] = field(default_factory=lambda: {stage: [] for stage in Stage})
    skipped: list[Note] = field(default_factory=list)
    """The differences that an apply leaves on purpose."""
    unlisted: list[Note] = field(default_factory=list)
    """The objects that the file lacks, and that stay."""
    undeclared: list[Note] = field(default_factory=list)
    """Those of them that count for --check, because the file is complete."""
    new_passwords: list[str] = field(default_factory=list)
    """The users that get a random password."""
    warnings: list[Note] = field(default_factory=list)
    problems: list[tuple[int, str]] = field(default_factory=list)
    """The lines that cannot be applied to this cluster."""
