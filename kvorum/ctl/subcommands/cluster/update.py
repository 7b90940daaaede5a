"""`kvorumctl cluster update`: changes the cluster's settings, and names the members whose flags override them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.cli.tables import format_size
from kvorum.base.protocol.cluster_settings import QUOTA, format_settings
from kvorum.ctl.settings import reject_keyspace
from kvorum.ctl.subcommands.cluster.survey import survey
from kvorum.ctl.subcommands.copying.operator import OperatorContext, operator_command
from kvorum.pb.operator_pb2 import CatalogEntry, ClusterSettings, Description, Settings
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.server.status.drift import Drift, find_overrides
from kvorum.server.status.facts import Facts
from kvorum.tools.source.operator_client import OperatorClient

MIN_QUOTA_BYTES: Final = 4096
"""A smaller number is meant in another unit."""


@operator_command
async def update(context: OperatorContext) -> None:
    reject_keyspace(context.flags, "`kvorumctl keyspace update` changes a named keyspace")
    changed = set(context.flags.changed)
    has_retention = not changed.isdisjoint(("auto-compaction-retention", "auto-compaction-mode"))
    if "quota" not in changed and not has_retention:
        raise CommandFailed("specify --quota or --auto-compaction-retention", EXIT_BAD_ARGUMENTS)
    before = await OperatorClient(context.keyspaces.connection).peek()
    given = context.settings(Settings(retention_revisions=before.cluster_settings.retention_revisions))
    if 0 < given.quota_bytes < MIN_QUOTA_BYTES:
        text = f"a quota of {given.quota_bytes} bytes would stop all writes: add a unit, as in --quota=8GiB"
        raise CommandFailed(text, EXIT_BAD_ARGUMENTS)
    changes = ClusterSettings(quota_bytes=given.quota_bytes if "quota" in changed else None)
    if has_retention and given.retention_revisions:
        changes.retention_revisions = given.retention_revisions
    elif has_retention:
        changes.retention_seconds = given.retention_seconds
    settings, overrides = await store_settings(context, before, changes)
    context.show("Cluster updated\n", _fields(settings, overrides))


async def store_settings(
    context: OperatorContext, before: Description, changes: ClusterSettings
) -> tuple[ClusterSettings, list[Drift]]:
    """Stores the settings that `changes` has, and warns of whatever keeps them from taking effect.

    `before` describes the default keyspace. Returns all settings, and the members whose flags override them.
    """
    members = (await survey(context.session)).members
    obstacle = _disarm_obstacle(members, before, changes)
    cluster = OperatorClient(context.keyspaces.connection)
    settings = await cluster.update_cluster(changes, keep_alarms=bool(obstacle))
    if changes.HasField("quota_bytes"):
        _report_no_space(context, before, await cluster.peek(), obstacle)
    if before.entry.state == CatalogEntry.REPLICA:
        context.host.log("Warning: this cluster is a standby, so each setting that its source has replaces its own.")
    return settings, _report_overrides(context, members, settings)


async def report_overrides(context: OperatorContext, settings: ClusterSettings) -> list[Drift]:
    """Warns of each member whose flags override these settings, and returns them."""
    return _report_overrides(context, (await survey(context.session)).members, settings)


def _report_overrides(context: OperatorContext, members: Sequence[Facts], settings: ClusterSettings) -> list[Drift]:
    overrides = list(find_overrides(members, format_settings(settings)))
    for override in overrides:
        context.host.log(f"Warning: {override.text}. {override.next_step}")
    if unchecked := [member.label for member in members if not member.settings]:
        names = ", ".join(unchecked)
        context.host.log(f"Warning: cannot check the flags of {names}. Run `kvorumctl cluster status` later.")
    return overrides


def _disarm_obstacle(members: Sequence[Facts], before: Description, changes: ClusterSettings) -> str:
    """Returns why a member would raise NOSPACE again at once; empty if none is known."""
    if 0 < changes.quota_bytes <= before.used_bytes:
        return f"the cluster already holds {format_size(before.used_bytes)}"
    for member in members:
        quota = member.settings.get(QUOTA)
        if member.is_disk_full:
            return f"the disk of {member.label} is full"
        if quota is not None and quota.source == "flag" and 0 < member.quota_bytes <= member.used_bytes:
            return f"{member.label} has reached its own --{QUOTA}"
    return ""


def _report_no_space(context: OperatorContext, before: Description, after: Description, obstacle: str) -> None:
    if obstacle:
        context.host.log(
            f"Warning: {obstacle}, so writes are rejected (NOSPACE). Once that is resolved, check "
            "`kvorumctl alarm list`, and run `kvorumctl alarm disarm`."
        )
    elif _has_no_space(after):
        context.host.log("Warning: NOSPACE is still active. If no disk is full, run `kvorumctl alarm disarm`.")
    elif _has_no_space(before):
        context.host.log("Disarmed the NOSPACE alarm")


def _has_no_space(cluster: Description) -> bool:
    return any(alarm.alarm == AlarmType.NOSPACE for alarm in cluster.alarms)


def _fields(settings: ClusterSettings, overrides: Sequence[Drift]) -> dict[str, Any]:
    """A setting that the cluster does not have is None."""
    has_retention = settings.HasField("retention")
    return {
        "quota_bytes": settings.quota_bytes if settings.HasField("quota_bytes") else None,
        "retention_seconds": settings.retention_seconds if has_retention else None,
        "retention_revisions": settings.retention_revisions if has_retention else None,
        "overrides": [override._asdict() for override in overrides],
    }
