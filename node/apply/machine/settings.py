"""The cluster's settings: its name, and the default keyspace's quota and retention. This module is pure.

They have a row of their own, because a default keyspace whose catalog entry has changed is retired by a restore.
"""

from __future__ import annotations

from math import inf
from typing import Final

from kvorum.base.protocol.keyspaces import NAME_RULE, is_valid_name
from kvorum.node.apply.machine.catalog import require
from kvorum.node.apply.mvcc.rows import META
from kvorum.pb.operator_pb2 import ClusterSettings, UpdateClusterRequest

ROW: Final = META + b"settings"

MAX_VERSION: Final = 1 << 62


def updated(before: ClusterSettings, request: UpdateClusterRequest) -> ClusterSettings:
    """Returns the settings after the request, which equal `before` if it changes nothing. Raises ApiError."""
    given = request.settings
    if request.HasField("name"):
        require(not request.name or is_valid_name(request.name), f"the cluster's name is invalid: {NAME_RULE}")
        given = ClusterSettings(name=request.name)
    numbers = given.quota_bytes, given.retention_seconds, given.retention_revisions
    require(min(numbers) >= 0, "a quota or retention cannot be negative")
    require(given.version < MAX_VERSION, "the version is too high")
    if request.is_initial and before.HasField("retention"):
        return before
    after = ClusterSettings()
    after.CopyFrom(before)
    after.MergeFrom(given)
    after.version = before.version
    if after != before:
        after.version += 1
    after.version = max(after.version, given.version)
    return after


def raises_quota(before: ClusterSettings, after: ClusterSettings) -> bool:
    """Returns whether the quota may have risen. The first one counts, since the members' flags are not known here."""
    if not before.HasField("quota_bytes"):
        return after.HasField("quota_bytes")
    return (after.quota_bytes or inf) > (before.quota_bytes or inf)
