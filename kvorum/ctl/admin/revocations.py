"""Reads and edits the revocations of the keyspace that --keyspace selects."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.protocol.identities import MAX_REVOKED
from kvorum.base.tenancy import tenant_settings
from kvorum.base.tenancy.tenant_settings import revoked_names_error
from kvorum.client.operator_api import LIST
from kvorum.client.retry_loop import TOOL_STEP, with_retries
from kvorum.ctl.admin.accounts import RevokedNames
from kvorum.ctl.admin.keyspace_settings import edit_settings
from kvorum.ctl.context import OperatorContext
from kvorum.pb.operator_pb2 import CatalogEntry, EditRevocationsRequest, Identities, ListRequest, Settings
from kvorum.tools.source.etcd import is_unimplemented
from kvorum.tools.source.interfaces import ReplicationError
from kvorum.tools.source.operator_client import OperatorClient

NOT_ACTIVE_HINT: Final = "Run this in the cluster that serves the keyspace, after any move has finished."


async def selected_keyspace(context: OperatorContext) -> CatalogEntry | None:
    """The entry of --keyspace, or None for the default keyspace."""
    if (name := context.session.keyspace) is None:
        return None
    entry = (await context.keyspaces.find(name)).entry
    if entry.state not in (CatalogEntry.ACTIVE, CatalogEntry.REPLICA):
        raise CommandFailed(f'the keyspace "{name}" is not active here', hint=NOT_ACTIVE_HINT)
    if entry.state == CatalogEntry.REPLICA:
        context.host.warn(f"Warning: this changes only a replica. {NOT_ACTIVE_HINT}")
    return entry


async def edit_revocations(
    context: OperatorContext, entry: CatalogEntry | None, request: EditRevocationsRequest
) -> None:
    def edit(settings: Settings) -> None:
        names = sorted({*settings.revoked_names, *request.revoke_names}.difference(request.unrevoke_names))
        if error := revoked_names_error(names):
            raise CommandFailed(error)
        settings.revoked_names[:] = names
        for item in [item for item in settings.revoked_certificates if item.digest in request.unrevoke_digests]:
            settings.revoked_certificates.remove(item)

    if entry is None:
        await OperatorClient(context.keyspaces.connection).edit_revocations(request)
    else:
        await edit_settings(context, entry, edit)


async def read_identities(context: OperatorContext) -> Identities:
    read = partial(context.keyspaces.connection.call, LIST, ListRequest(names=[""], known_identities=0))
    return (await with_retries(read, TOOL_STEP)).identities


async def read_revoked_names(context: OperatorContext) -> RevokedNames | None:
    """Those of the selected keyspace. Returns None where the caller cannot revoke any: at a proxy, or at etcd."""
    keyspace = context.session.keyspace
    try:
        identities = await read_identities(context)
    except ReplicationError as error:
        if not is_unimplemented(error):
            raise
        return None
    if keyspace is None:
        return RevokedNames(frozenset(identities.revoked_names), MAX_REVOKED)
    settings = (await context.keyspaces.find(keyspace)).entry.settings
    return RevokedNames(frozenset(settings.revoked_names), tenant_settings.MAX_REVOKED)


async def store_revoked_names(context: OperatorContext, names: Sequence[str]) -> None:
    """Adds the names to the selected keyspace's list."""
    await edit_revocations(context, await selected_keyspace(context), EditRevocationsRequest(revoke_names=names))
