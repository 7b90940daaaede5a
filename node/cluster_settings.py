"""The default keyspace's quota and retention at one member, from the cluster's settings and its flags. This is pure.

A flag wins on its member, so that etcd's runbooks work. Without one, the cluster's setting applies, or else etcd's
default.
"""

from __future__ import annotations

from enum import StrEnum
from math import inf
from typing import Final, NamedTuple

from kvorum.base.cli.tables import format_size
from kvorum.base.protocol.cluster_settings import DEFAULT_QUOTA_BYTES, QUOTA, RETENTION, format_quota, format_retention
from kvorum.node.config import AutoCompaction, CompactionMode, Config
from kvorum.pb.operator_pb2 import ClusterSettings

NO_QUOTA: Final = -1
NO_FLAG: Final = 0
"""Values of --quota-backend-bytes. Members report their quotas in the same way."""


class Source(StrEnum):
    FLAG = "flag"
    CLUSTER = "cluster"
    DEFAULT = "default"


def quota_flag(config: Config) -> int:
    """Returns the member's own quota in bytes, NO_QUOTA or NO_FLAG."""
    return (config.quota_backend_bytes or NO_QUOTA) if config.has_quota_flag else NO_FLAG


def cluster_quota(stored: ClusterSettings) -> int:
    """Returns the quota of a member that has no flag, or NO_QUOTA."""
    return (stored.quota_bytes or NO_QUOTA) if stored.HasField("quota_bytes") else DEFAULT_QUOTA_BYTES


def effective_quota(config: Config, stored: ClusterSettings) -> int:
    """Returns the quota that this member enforces, or NO_QUOTA."""
    if config.has_quota_flag or not stored.HasField("quota_bytes"):
        return config.quota_backend_bytes or NO_QUOTA
    return cluster_quota(stored)


def effective_retention(config: Config, stored: ClusterSettings) -> AutoCompaction:
    """Returns the auto-compaction that this member performs while it is the leader."""
    if config.has_retention_flag or not stored.HasField("retention"):
        return config.auto_compaction
    mode = CompactionMode.REVISION if stored.retention_revisions else CompactionMode.PERIODIC
    return AutoCompaction(mode, stored.retention_seconds, stored.retention_revisions)


def member_settings(config: Config, stored: ClusterSettings) -> list[tuple[str, str, str]]:
    """Returns the flag's name, the effective value and its source, for each setting on which members should agree."""
    retention = effective_retention(config, stored)
    retention_text = format_retention(retention.retention_s, retention.retention_revisions)
    quota_text = format_quota(effective_quota(config, stored))
    return [
        (QUOTA, quota_text, _source(config.has_quota_flag, stored.HasField("quota_bytes"))),
        (RETENTION, retention_text, _source(config.has_retention_flag, stored.HasField("retention"))),
        ("max-request-bytes", str(config.max_request_bytes), Source.FLAG),
        ("max-txn-ops", str(config.max_txn_ops), Source.FLAG),
        ("election-timeout", str(round(config.election_timeout_s * 1000)), Source.FLAG),
    ]


def _source(has_flag: bool, is_stored: bool) -> Source:
    if has_flag:
        return Source.FLAG
    return Source.CLUSTER if is_stored else Source.DEFAULT


class QuotaUse(NamedTuple):
    """A running member's store size and quota, and the quota that a member without a flag gets in its cluster."""

    used_bytes: int = 0
    quota_bytes: int = NO_QUOTA
    cluster_quota_bytes: int = NO_QUOTA

    def join_obstacle(self, flag: int) -> str:
        """Returns why a member with this `quota_flag` must not join, with the remedy; empty if it may.

        It would raise NOSPACE for the whole cluster. One that has this member's quota makes nothing worse, so a cluster
        that is full can still replace its members.
        """
        quota_bytes = flag or self.cluster_quota_bytes
        own_bytes = inf if self.quota_bytes == NO_QUOTA else self.quota_bytes
        if quota_bytes == NO_QUOTA or quota_bytes >= own_bytes or quota_bytes > self.used_bytes:
            return ""
        wanted = "0" if self.quota_bytes == NO_QUOTA else format_quota(self.quota_bytes)
        remedies = [f"remove its --{QUOTA}"] if flag else []
        if self.cluster_quota_bytes != self.quota_bytes:
            remedies.append(f"run `kvorumctl cluster update --quota={wanted}`")
        return (
            f"its quota of {format_size(quota_bytes)} is too small for the cluster's {format_size(self.used_bytes)} of "
            f"data, so it would stop all writes; {' and '.join(remedies)}, or give it --{QUOTA}={self.quota_bytes}"
        )
