"""`kvorumctl certificate`: revokes a certificate in the cluster, or a tenant's in its keyspace, with which it moves."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from kvorum.base.cli.commands import CommandFailed, Invocation
from kvorum.base.escapes import escape
from kvorum.base.protocol import methods
from kvorum.base.protocol.identities import EXPIRY_MARGIN_S, TenantMark
from kvorum.base.tenancy.tenant_settings import settings_error
from kvorum.client import api
from kvorum.client.keyspace import LIST
from kvorum.ctl.certificate_files import read_client_certificate
from kvorum.ctl.session import Session
from kvorum.ctl.settings import reject_keyspace
from kvorum.ctl.subcommands.cluster.status import format_time_left
from kvorum.ctl.subcommands.copying.operator import OperatorContext, operator_command
from kvorum.pb.operator_pb2 import (
    Catalog,
    CatalogEntry,
    ChangeRequest,
    IdentitiesResponse,
    ListRequest,
    RevokedCertificate,
    RevokeRequest,
    Settings,
)

REVOKE: Final = api.Method(methods.OPERATOR_REVOKE, RevokeRequest, IdentitiesResponse)

HEADINGS: Final = ("name", "keyspace", "serial number", "expires")

_SERVING: Final = (CatalogEntry.ACTIVE, CatalogEntry.FROZEN)


def revoke(invocation: Invocation) -> None:
    (path,) = invocation.require_arguments(1, "certificate revoke needs one argument: FILE")
    reject_keyspace(invocation.flags)
    entry, mark = read_client_certificate(path)
    if mark is None:
        session = Session(invocation)
        session.call(RevokeRequest(certificates=[entry], now_s=int(time.time())), method=REVOKE)
        # A keyspace that its common name selects needs the entry too, or it would admit it again after a move.
        serving = (one for page in _catalog_pages(session) for one in page.keyspaces if one.entry.state in _SERVING)
        owner = next((one.entry for one in serving if entry.name in one.entry.settings.common_names), None)
        if owner is None:
            session.write(json.dumps(_fields(entry, "")) + "\n" if session.format == "json" else _revoked_text(entry))
            return
        mark = TenantMark(owner.name, owner.lineage)
    operator_command(partial(_revoke_in_keyspace, certificate=entry, mark=mark))(invocation)


def _catalog_pages(session: Session) -> Iterator[Catalog]:
    """The first has the cluster's revoked certificates."""
    page: Catalog = session.call(ListRequest(known_identities=0), method=LIST)
    yield page
    while page.more:
        page = session.call(ListRequest(after_id=page.keyspaces[-1].entry.id), method=LIST)
        yield page


async def _revoke_in_keyspace(context: OperatorContext, certificate: RevokedCertificate, mark: TenantMark) -> None:
    copies = await context.keyspaces.copies(mark.keyspace, *_SERVING)
    entry = next((copy for copy in copies if copy.lineage == mark.lineage), None)
    if entry is None or entry.state == CatalogEntry.FROZEN:
        hint = "Revoke it in the cluster that serves the keyspace, after any move has finished."
        raise CommandFailed(f'the keyspace "{mark.keyspace}" of this certificate is not active here', hint=hint)
    settings, cutoff_s = Settings(), time.time() - EXPIRY_MARGIN_S
    settings.CopyFrom(entry.settings)
    others = [item for item in entry.settings.revoked_certificates if item.digest != certificate.digest]
    del settings.revoked_certificates[:]
    settings.revoked_certificates.extend([*(item for item in others if not 0 < item.expires_s < cutoff_s), certificate])
    if (error := settings_error(settings)) is not None:
        raise CommandFailed(error)
    keyspace = context.keyspaces.open(entry)
    await keyspace.change(entry, ChangeRequest.UPDATE, lambda current: current.settings == settings, settings=settings)
    context.show(_revoked_text(certificate), _fields(certificate, mark.keyspace))


def _revoked_text(entry: RevokedCertificate) -> str:
    name = f" of {escape(entry.name.encode())}" if entry.name else ""
    return f"Revoked the certificate{name} with the serial number {entry.serial_number}\n"


def _fields(entry: RevokedCertificate, keyspace: str) -> dict[str, Any]:
    return {
        "name": entry.name,
        "keyspace": keyspace,
        "serial_number": entry.serial_number,
        "expires_at": entry.expires_s or None,
    }


def list_revoked(invocation: Invocation) -> None:
    invocation.require_arguments(0, "certificate list takes no arguments")
    reject_keyspace(invocation.flags)
    session = Session(invocation)
    entries = []
    for page in _catalog_pages(session):
        entries += [_fields(entry, "") for entry in page.identities.revoked_certificates]
        for keyspace in (item.entry for item in page.keyspaces):
            entries += [_fields(entry, keyspace.name) for entry in keyspace.settings.revoked_certificates]
    entries = [entry for entry in entries if not 0 < (entry["expires_at"] or 0) < time.time()]
    rows = [
        [
            *(escape(entry[name].encode()) for name in ("name", "keyspace", "serial_number")),
            format_time_left(entry["expires_at"]) if entry["expires_at"] else "",
        ]
        for entry in entries
    ]
    lines = "".join(", ".join(row) + "\n" for row in rows)
    session.show(None, lambda: lines, table=(HEADINGS, rows), json={"revoked_certificates": entries})
