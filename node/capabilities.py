"""Capabilities: the additions to the log and the store that a member of an earlier release cannot process.

A feature that adds a log operation, a record flag or a store format adds a row to `CAPABILITIES`. Members publish the
names, and `node/raft/capability_gate.py` keeps the feature out of the log until every member has it.

They are published as build metadata of the API version: `3.7.0+kvorum-0.2.0.auth.downgrade`. Every release stores that
string verbatim, whereas an earlier one would drop a new field. So all stores stay identical, a member knows what the
others published before its own upgrade, and a member that is rolled back overwrites its claim.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvorum import __version__
from kvorum.node.links.requests import AUTHENTICATED, HAS_FORWARDED_USER, IN_KEYSPACE, Op


class Capability(NamedTuple):
    """A record requires the capability if it has one of `ops` or `record_flags`. The store may rise to `store_format`
    only when every member has it. The name consists of letters, digits and hyphens, and never changes."""

    name: str
    ops: frozenset[int]
    record_flags: int = 0
    store_format: int | None = None


def _capability(name: str, record_flags: int = 0, store_format: int | None = None) -> Capability:
    return Capability(name, frozenset(op for op in Op if op.spec.capability == name), record_flags, store_format)


AUTH: Final = _capability("auth", AUTHENTICATED, store_format=2)
DOWNGRADE: Final = _capability("downgrade")
LEASE_CHECKPOINT: Final = _capability("lease-checkpoint")

VALUE_POINTERS: Final = _capability("value-pointers", store_format=3)
"""No request needs it: the state machine raises the format when the last member has published it."""

REPLICATION: Final = _capability("replication", store_format=4)
KEYSPACES: Final = _capability("keyspaces", IN_KEYSPACE, store_format=5)
V2: Final = _capability("v2", store_format=6)
V2_OVERWRITE: Final = _capability("v2-overwrite")
KEYSPACE_RESTORE: Final = _capability("keyspace-restore")
TENANTS: Final = _capability("tenants")

V2_STATES: Final = _capability("v2-states")
"""The member serves v2 keys only while the default keyspace is active. That changes responses, but no stored data."""

PARKING: Final = _capability("parking", store_format=7)
"""No request needs it: a member parks requests only while every member could open its snapshots."""

JOIN: Final = _capability("join")
"""No operation needs it: the member records the cause of a membership change, which the rules of --join depend on."""

ORIGIN: Final = _capability("origin")
"""No operation needs it: the member stores the origin ID that members propose when they publish their attributes."""

IDENTITIES: Final = _capability("identities", HAS_FORWARDED_USER, store_format=8)
REVOKED_NAMES: Final = _capability("revoked-names", store_format=9)
REVISION_BUMP: Final = _capability("revision-bump")
REVISION_RAISE: Final = _capability("revision-raise")
CLUSTER_SETTINGS: Final = _capability("cluster-settings", store_format=10)

BACKUP_EXPECTATION: Final = _capability("backup-expectation")
"""No operation needs it: the member stores whether the cluster expects a continuous backup."""

RELEASED_NAMES: Final = _capability("released-names", store_format=11)
"""No operation needs it: a member records the common names that keyspaces lose only while every member can."""

CLUSTER_NAME: Final = _capability("cluster-name")
"""No operation needs it: a member stores a name for the cluster only while every member can."""

BASELINE: Final = (
    *(AUTH, DOWNGRADE, LEASE_CHECKPOINT, VALUE_POINTERS, REPLICATION, KEYSPACES),
    *(V2, V2_OVERWRITE, V2_STATES, KEYSPACE_RESTORE, TENANTS, PARKING, JOIN, ORIGIN, IDENTITIES, REVOKED_NAMES),
)
"""The capabilities of release 0.31.0, the oldest that may run beside this one."""

CAPABILITIES: Final = (
    *BASELINE,
    REVISION_BUMP,
    CLUSTER_SETTINGS,
    BACKUP_EXPECTATION,
    RELEASED_NAMES,
    REVISION_RAISE,
    CLUSTER_NAME,
)


class Release(NamedTuple):
    """A member's release (MAJOR.MINOR.PATCH) and the names of its capabilities."""

    version: str
    capabilities: frozenset[str]


THIS_RELEASE: Final = Release(__version__, frozenset(capability.name for capability in CAPABILITIES))

ENABLES_AUTH: Final = "flag-enable-auth"
"""A member with --enable-auth publishes this beside its capabilities, so that a cutover can check all members."""

_SEPARATOR: Final = "+kvorum-"


def published_version(api_version: str, release: Release = THIS_RELEASE) -> str:
    return api_version + _SEPARATOR + ".".join([release.version, *sorted(release.capabilities)])


def release_of(published: str) -> Release | None:
    """The inverse of `published_version`; None for release 0.1.0, which publishes only its API version."""
    _, separator, metadata = published.partition(_SEPARATOR)
    parts = metadata.split(".")
    return Release(".".join(parts[:3]), frozenset(parts[3:])) if separator else None


def required_by(store_format: int) -> frozenset[str]:
    """The capabilities without which a member cannot open a store of this format."""
    return frozenset(
        capability.name
        for capability in CAPABILITIES
        if capability.store_format and capability.store_format <= store_format
    )
