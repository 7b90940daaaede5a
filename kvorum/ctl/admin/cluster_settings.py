"""Stores the cluster's settings, and warns of whatever keeps them from taking effect."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.cli.tables import format_size
from kvorum.base.protocol.cluster_settings import QUOTA, format_settings
from kvorum.base.protocol.keyspaces import NAME_RULE, is_valid_name
from kvorum.base.quoting import quoted
from kvorum.ctl.admin.survey import survey
from kvorum.ctl.context import OperatorContext
from kvorum.pb.operator_pb2 import CatalogEntry, ClusterSettings, Description
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.server.status.drift import Drift, find_overrides
from kvorum.server.status.facts import Facts
from kvorum.tools.source.operator_client import OperatorClient


def requested_name(context: OperatorContext) -> str | None:
    """The value of --name, or None without that flag. Raises CommandFailed."""
    if "name" not in context.flags.changed:
        return None
    name: str = context.flags["name"]
    if name and not is_valid_name(name):
        raise CommandFailed(f"invalid --name {quoted(name)}: {NAME_RULE}", EXIT_BAD_ARGUMENTS)
    return name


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
        context.host.warn("Warning: this cluster is a standby, so each setting that its source has replaces its own.")
    return settings, _report_overrides(context, members, settings)


async def report_overrides(context: OperatorContext, settings: ClusterSettings) -> list[Drift]:
    """Warns of each member whose flags override these settings, and returns them."""
    return _report_overrides(context, (await survey(context.session)).members, settings)


def _report_overrides(context: OperatorContext, members: Sequence[Facts], settings: ClusterSettings) -> list[Drift]:
    overrides = list(find_overrides(members, format_settings(settings)))
    for override in overrides:
        context.host.warn(f"Warning: {override.text}. {override.next_step}")
    if unchecked := [member.label for member in members if not member.settings]:
        names = ", ".join(unchecked)
        context.host.warn(f"Warning: cannot check the flags of {names}. Run `kvorumctl cluster status` later.")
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
        context.host.warn(
            f"Warning: {obstacle}, so writes are rejected (NOSPACE). Once that is resolved, check "
            "`kvorumctl alarm list`, and run `kvorumctl alarm disarm`."
        )
    elif _has_no_space(after):
        context.host.warn("Warning: NOSPACE is still active. If no disk is full, run `kvorumctl alarm disarm`.")
    elif _has_no_space(before):
        context.host.info("Disarmed the NOSPACE alarm")


def _has_no_space(cluster: Description) -> bool:
    return any(alarm.alarm == AlarmType.NOSPACE for alarm in cluster.alarms)
