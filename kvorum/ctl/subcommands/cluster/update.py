"""`kvorumctl cluster update`: changes the cluster's settings, and names the members whose flags override them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.ctl.admin.cluster_settings import requested_name, store_settings
from kvorum.ctl.context import OperatorContext, operator_command
from kvorum.ctl.settings import reject_keyspace
from kvorum.pb.operator_pb2 import ClusterSettings, Settings
from kvorum.server.status.drift import Drift
from kvorum.tools.source.operator_client import OperatorClient

MIN_QUOTA_BYTES: Final = 4096
"""A smaller number is meant in another unit."""


@operator_command
async def update(context: OperatorContext) -> None:
    reject_keyspace(context.flags, "`kvorumctl keyspace update` changes a named keyspace")
    changed = set(context.flags.changed)
    has_retention = not changed.isdisjoint(("auto-compaction-retention", "auto-compaction-mode"))
    if changed.isdisjoint(("quota", "name")) and not has_retention:
        raise CommandFailed("specify --quota, --auto-compaction-retention or --name", EXIT_BAD_ARGUMENTS)
    name = requested_name(context)
    before = await OperatorClient(context.keyspaces.connection).peek()
    given = context.settings(Settings(retention_revisions=before.cluster_settings.retention_revisions))
    if 0 < given.quota_bytes < MIN_QUOTA_BYTES:
        text = f"a quota of {given.quota_bytes} bytes would stop all writes: add a unit, as in --quota=8GiB"
        raise CommandFailed(text, EXIT_BAD_ARGUMENTS)
    changes = ClusterSettings(quota_bytes=given.quota_bytes if "quota" in changed else None, name=name)
    if has_retention and given.retention_revisions:
        changes.retention_revisions = given.retention_revisions
    elif has_retention:
        changes.retention_seconds = given.retention_seconds
    settings, overrides = await store_settings(context, before, changes)
    context.show("Cluster updated\n", _fields(settings, overrides))


def _fields(settings: ClusterSettings, overrides: Sequence[Drift]) -> dict[str, Any]:
    """A setting that the cluster does not have is None."""
    has_retention = settings.HasField("retention")
    return {
        "name": settings.name or None,
        "quota_bytes": settings.quota_bytes if settings.HasField("quota_bytes") else None,
        "retention_seconds": settings.retention_seconds if has_retention else None,
        "retention_revisions": settings.retention_revisions if has_retention else None,
        "overrides": [override._asdict() for override in overrides],
    }
