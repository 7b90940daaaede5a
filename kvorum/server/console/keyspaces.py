"""A row of the console's Keyspaces page."""

from typing import Any, Final

from kvorum.base.tenancy.tenant_settings import identities_of
from kvorum.pb.operator_pb2 import CatalogEntry, Description
from kvorum.pb.rpc_pb2 import AlarmType

_LIMITS: Final = ("requests_per_second", "write_bytes_per_second", "read_bytes_per_second", "watches")


def keyspace_json(keyspace: Description) -> dict[str, Any]:
    entry = keyspace.entry
    return {
        "id": f"{entry.id:x}",
        "name": entry.name,
        "state": CatalogEntry.State.Name(entry.state).lower(),
        "epoch": entry.epoch,
        "revision": keyspace.header.revision,
        "alarms": sorted(
            {AlarmType.Name(alarm.alarm) for alarm in keyspace.alarms if alarm.alarm in AlarmType.values()}
        ),
        **{name: getattr(keyspace, name) for name in ("keys", "used_bytes", "quota_bytes")},
        "weight": entry.settings.weight or 1,
        "limits": {name: getattr(entry.settings, name) for name in _LIMITS},
        "retention_seconds": entry.settings.retention_seconds,
        "retention_revisions": entry.settings.retention_revisions,
        "identities": [identity.value for identity in identities_of(entry.settings)],
        "parked": keyspace.parked_requests,
        "rate_limited": 0,
    }
