"""Adapts a named keyspace's settings for its replica, the copy that applies its events in another cluster.

Two settings cannot always be copied as they are. A source may be over its quota, but a replica that is over its quota
rejects events; so the replica runs without a quota while one would stop it. An *identity* is a certificate name or host
name by which proxies map clients to the keyspace. Only one keyspace in a cluster may have it, so a replica must give up
a former identity before another replica can take it. This module changes only settings, never keys.
"""

from __future__ import annotations

from kvorum.pb.operator_pb2 import Attempt, CatalogEntry, ChangeRequest, Description, Settings
from kvorum.tools.source.operator_client import OperatorClient


def without_quota(settings: Settings) -> Settings:
    """Returns a copy of the settings that has no quota."""
    unlimited = Settings()
    unlimited.CopyFrom(settings)
    unlimited.quota_bytes = 0
    return unlimited


def with_identities_of(settings: Settings, other: Settings) -> Settings:
    """Returns a copy of `settings` without the identities that `other` lacks."""
    common = Settings()
    common.CopyFrom(settings)
    common.common_names[:] = [name for name in settings.common_names if name in other.common_names]
    common.authorities[:] = [name for name in settings.authorities if name in other.authorities]
    return common


def is_full(quota_bytes: int, source: Description, replica: Description) -> bool:
    """Returns whether this quota would keep the replica from catching up with the source."""
    return bool(quota_bytes) and (bool(replica.alarms) or quota_bytes <= max(source.used_bytes, replica.used_bytes))


async def update_settings(target: OperatorClient, entry: CatalogEntry, settings: Settings) -> CatalogEntry:
    changed = await target.change(
        entry, ChangeRequest.UPDATE, lambda current: current.settings == settings, settings=settings
    )
    return changed.entry


async def remove_quota(source: Description, target: OperatorClient) -> None:
    """Removes the replica's quota if it would keep the replica from catching up. The cutover sets the source's
    again."""
    replica = await target.describe()
    entry = replica.entry
    is_open = entry.state == CatalogEntry.REPLICA and entry.attempt.phase != Attempt.SEALED
    if is_open and is_full(replica.quota_bytes, source, replica):
        await update_settings(target, entry, without_quota(entry.settings))
