"""`kvorumctl keyspace status` for a tenant, whose proxy serves no catalog."""

from __future__ import annotations

from typing import Any

from kvorum import AsyncClient, EtcdError
from kvorum.base.cli.commands import CommandFailed
from kvorum.base.protocol.keyspaces import UNSUPPORTED
from kvorum.client.operator_api import USAGE
from kvorum.client.retry_loop import FAIL_FAST
from kvorum.ctl import long_jobs
from kvorum.ctl.context import OperatorContext
from kvorum.ctl.session import create_client, to_command_error
from kvorum.ctl.subcommands.tenants.tenant_flags import LIMITS
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.pb.usage_pb2 import UsageRequest


async def read_own_status(context: OperatorContext, name: str) -> dict[str, Any]:
    """The quota, use and limits of the caller's keyspace. `name` is that keyspace's, or empty."""
    async with create_client(AsyncClient, context.session.cluster_client_kwargs) as client:
        try:
            response = await long_jobs.call(client, USAGE, UsageRequest(key=b"\0", status=True), FAIL_FAST)
        except EtcdError as error:
            if error.code == Code.UNIMPLEMENTED:
                raise CommandFailed(UNSUPPORTED) from None
            raise to_command_error(error) from None
    if not response.keyspace:
        raise CommandFailed(f"{UNSUPPORTED}, and this client belongs to no named keyspace")
    if name not in ("", response.keyspace):
        raise CommandFailed(f'this client belongs to keyspace "{response.keyspace}", and sees no other')
    status = response.status
    if not status.HasField("limits"):
        raise CommandFailed("a tenant's own status requires members and proxies of release 0.33.0 or later")
    return {
        "name": response.keyspace,
        "revision": response.header.revision,
        "used_bytes": status.used_bytes,
        "quota_bytes": status.quota_bytes,
        "retention_seconds": status.retention_seconds,
        "retention_revisions": status.retention_revisions,
        **{limit: getattr(status.limits, limit) for limit in LIMITS},
        "alarms": [AlarmType.Name(alarm) for alarm in status.alarms if alarm in AlarmType.values()],
    }
