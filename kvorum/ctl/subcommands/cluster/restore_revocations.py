"""Revokes again, after `cluster init --from` an earlier moment, what the backup's source has revoked since."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.escapes import escape
from kvorum.base.protocol.identities import EXPIRY_MARGIN_S
from kvorum.base.quoting import quoted
from kvorum.base.tenancy.tenant_settings import settings_error
from kvorum.client.operator_api import REVOKE
from kvorum.client.retry_loop import TOOL_STEP, with_retries
from kvorum.ctl.admin.keyspace_settings import edit_settings
from kvorum.ctl.context import OperatorContext
from kvorum.pb.operator_pb2 import (
    CatalogEntry,
    EditRevocationsRequest,
    Identities,
    ReleasedName,
    ReleasedNames,
    RevokedCertificate,
    RevokeRequest,
    Settings,
)
from kvorum.tools.backup.layout import keyspace_label
from kvorum.tools.source.interfaces import ReplicationError, TransientError
from kvorum.tools.source.operator_client import OperatorClient

type _Lists = Identities | Settings
"""Both have `revoked_certificates` and `revoked_names`."""

type _Revoked = RevokedCertificate | str
"""A certificate, or a common name."""

type _Send = Callable[[Sequence[_Revoked]], Awaitable[object]]


class Outcome(NamedTuple):
    """The result for one later revocation. `error` is empty if the cluster has it now."""

    keyspace: str
    subject: str
    error: str

    def __str__(self) -> str:
        where = f"{self.subject} in {keyspace_label(self.keyspace)}"
        return f"{where} is VALID again: {self.error}" if self.error else f"Revoked {where} again"


async def revoke_in_keyspace(context: OperatorContext, entry: CatalogEntry, newest: _Lists) -> list[Outcome]:
    """Adds to a named keyspace the revocations of `newest` that it lacks."""

    async def send(items: Sequence[_Revoked]) -> None:
        def edit(settings: Settings) -> None:
            settings.revoked_certificates.extend(_certificates(items))
            settings.revoked_names[:] = sorted({*settings.revoked_names, *_names(items)})
            if (error := settings_error(settings)) is not None:
                raise CommandFailed(error)

        await edit_settings(context, (await context.keyspaces.open(entry).peek()).entry, edit)

    return await _add(entry.name, _missing(newest, entry.settings, context.host.now_ms() // 1000), send)


async def revoke_in_cluster(context: OperatorContext, newest: _Lists) -> list[Outcome]:
    """Adds to the default keyspace the revocations of `newest` that it lacks."""
    connection = context.keyspaces.connection
    now_s = context.host.now_ms() // 1000
    operator = OperatorClient(connection)

    async def send(items: Sequence[_Revoked]) -> None:
        if names := _names(items):
            await operator.edit_revocations(EditRevocationsRequest(revoke_names=names))
        if certificates := _certificates(items):
            await with_retries(
                partial(connection.call, REVOKE, RevokeRequest(certificates=certificates, now_s=now_s)), TOOL_STEP
            )

    current = (await operator.describe(users=True)).users.identities
    return await _add("", _missing(newest, current, now_s), send)


async def release_names(context: OperatorContext, newest: ReleasedNames) -> list[Outcome]:
    """Adds the released names of `newest` that the cluster lacks. Proxies still serve one that a keyspace claims."""
    operator = OperatorClient(context.keyspaces.connection)
    current = {entry.name for entry in (await operator.released_names()).to_proto().names}
    missing = [ReleasedName(name=one.name, keyspace=one.keyspace) for one in newest.names if one.name not in current]
    error_text = ""
    try:
        await operator.edit_released_names(add=missing)
    except TransientError:
        raise
    except ReplicationError as error:
        error_text = str(error)
    return [Outcome("", f"the released name {quoted(entry.name)}", error_text) for entry in missing]


def _missing(newest: _Lists, current: _Lists, now_s: int) -> list[_Revoked]:
    digests = {certificate.digest for certificate in current.revoked_certificates}
    certificates = [
        certificate
        for certificate in newest.revoked_certificates
        if certificate.digest not in digests and not 0 < certificate.expires_s < now_s - EXPIRY_MARGIN_S
    ]
    return [*sorted(set(newest.revoked_names).difference(current.revoked_names)), *certificates]


async def _add(keyspace: str, items: Sequence[_Revoked], send: _Send) -> list[Outcome]:
    """Sends the items together, and halves a rejected list, so that a full list still takes as many as fit."""
    if not items:
        return []
    try:
        await send(items)
    except TransientError:
        raise
    except (CommandFailed, ReplicationError) as error:
        if len(items) == 1:
            return [Outcome(keyspace, _subject(items[0]), str(error))]
        middle = len(items) // 2
        return [*await _add(keyspace, items[:middle], send), *await _add(keyspace, items[middle:], send)]
    return [Outcome(keyspace, _subject(item), "") for item in items]


def _names(items: Sequence[_Revoked]) -> list[str]:
    return [item for item in items if isinstance(item, str)]


def _certificates(items: Sequence[_Revoked]) -> list[RevokedCertificate]:
    return [item for item in items if not isinstance(item, str)]


def _subject(item: _Revoked) -> str:
    if isinstance(item, str):
        return f"the name {quoted(item)}"
    return f"the certificate of {quoted(item.name)} with the serial number {escape(item.serial_number.encode())}"
