"""`kvorumctl certificate`: revokes certificates and names. A tenant's entries belong to its keyspace."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.escapes import escape
from kvorum.base.protocol.identities import EXPIRY_MARGIN_S, MAX_REVOKED, TenantMark
from kvorum.base.quoting import quoted
from kvorum.base.tenancy.tenant_settings import revoked_names_error, settings_error
from kvorum.client.copies import SERVING
from kvorum.client.operator_api import LIST, REVOKE
from kvorum.ctl.admin.keyspace_settings import edit_settings
from kvorum.ctl.admin.proxies import running_proxies
from kvorum.ctl.admin.revocations import NOT_ACTIVE_HINT, edit_revocations, read_identities, selected_keyspace
from kvorum.ctl.certificate_files import read_client_certificate
from kvorum.ctl.context import OperatorContext, operator_command
from kvorum.ctl.session import Session
from kvorum.ctl.settings import reject_keyspace
from kvorum.ctl.subcommands.security.known_names import connected_clients, keyspace_label, warn_of_unknown_names
from kvorum.pb.operator_pb2 import (
    Catalog,
    CatalogEntry,
    EditRevocationsRequest,
    Identities,
    ListRequest,
    RevokedCertificate,
    RevokeRequest,
    Settings,
)
from kvorum.server.status.ages import format_time_left

HEADINGS: Final = ("name", "keyspace", "serial number", "expires")


def revoke(invocation: Invocation) -> None:
    if "name" in invocation.flags.changed:
        invocation.require_arguments(0, "certificate revoke takes either FILE or --name")
        operator_command(_revoke_names)(invocation)
        return
    (path,) = invocation.require_arguments(1, "certificate revoke needs one argument: FILE, or --name")
    reject_keyspace(invocation.flags)
    entry, mark = read_client_certificate(path)
    if mark is None:
        session = Session(invocation)
        session.call(RevokeRequest(certificates=[_lasting(entry)], now_s=int(time.time())), method=REVOKE)
        # A keyspace that its common name selects needs the entry too, or it would admit it again after a move.
        serving = (one for page in catalog_pages(session) for one in page.keyspaces if one.entry.state in SERVING)
        owner = next((one.entry for one in serving if entry.name in one.entry.settings.common_names), None)
        if owner is None:
            session.write(json.dumps(_fields(entry, "")) + "\n" if session.format == "json" else _revoked_text(entry))
            return
        mark = TenantMark(owner.name, owner.lineage)
    operator_command(partial(_revoke_in_keyspace, certificate=entry, mark=mark))(invocation)


def _lasting(certificate: RevokedCertificate) -> RevokedCertificate:
    """A connection outlives its certificate, so an expired one's entry must last until all servers have read it."""
    entry = RevokedCertificate()
    entry.CopyFrom(certificate)
    entry.expires_s = max(entry.expires_s, int(time.time()))
    return entry


def catalog_pages(session: Session) -> Iterator[Catalog]:
    """The first has the cluster's revoked certificates."""
    page: Catalog = session.call(ListRequest(known_identities=0), method=LIST)
    yield page
    while page.more:
        page = session.call(ListRequest(after_id=page.keyspaces[-1].entry.id), method=LIST)
        yield page


async def _revoke_in_keyspace(context: OperatorContext, certificate: RevokedCertificate, mark: TenantMark) -> None:
    copies = await context.keyspaces.copies(mark.keyspace, *SERVING)
    entry = next((copy for copy in copies if copy.lineage == mark.lineage), None)
    if entry is None or entry.state == CatalogEntry.FROZEN:
        text = f'the keyspace "{mark.keyspace}" of this certificate is not active here'
        raise CommandFailed(text, hint=NOT_ACTIVE_HINT)

    def edit(settings: Settings) -> None:
        cutoff_s = time.time() - EXPIRY_MARGIN_S
        revoked = settings.revoked_certificates
        others = [item for item in revoked if item.digest != certificate.digest and not 0 < item.expires_s < cutoff_s]
        del revoked[:]
        revoked.extend([*others, _lasting(certificate)])
        if (error := settings_error(settings)) is not None:
            raise CommandFailed(error)

    await edit_settings(context, entry, edit)
    context.show(_revoked_text(certificate), _fields(certificate, mark.keyspace))


async def _revoke_names(context: OperatorContext) -> None:
    names = list(dict.fromkeys(context.flags["name"] or [""]))
    if error := revoked_names_error(names, MAX_REVOKED):
        raise CommandFailed(f"--name: {error}", EXIT_BAD_ARGUMENTS)
    entry = await selected_keyspace(context)
    keyspace = "" if entry is None else entry.name
    entries = [item.entry for item in (await context.keyspaces.catalog()).keyspaces]
    for other in (one for one in entries if one.name != keyspace):
        for name in set(names).intersection(other.settings.common_names).difference(other.settings.revoked_names):
            context.host.warn(
                f"Warning: at proxies, {quoted(name)} selects another keyspace. Repeat with --keyspace={other.name}."
            )
    for name in (name for name in names if "*" in name):
        context.host.warn(f"Warning: {quoted(name)} is revoked as an exact name, not as a pattern.")
    clients = await connected_clients(context, names)  # The revocation disconnects them.
    await edit_revocations(context, entry, EditRevocationsRequest(revoke_names=names))
    await warn_of_unknown_names(context, names, clients, [one for one in entries if one.state in SERVING])
    await _warn_of_proxy_names(context, names)
    text = "".join(f"Revoked the name {quoted(name)} in {keyspace_label(keyspace)}\n" for name in names)
    context.show(text, {"names": names, "keyspace": keyspace})


async def _warn_of_proxy_names(context: OperatorContext, names: Sequence[str]) -> None:
    """Warns of each running proxy that has one of these names, because the revocation does not affect it."""
    workers = await running_proxies(context.keyspaces.connection, "cannot check the names of")
    for name, address, release in sorted({(worker.name, worker.address, worker.release) for worker in workers}):
        if name in names:
            label = escape(f"the proxy {name} at {address} (release {release})".encode())
            context.host.warn(f"Warning: {label} keeps working, because only its certificate's file can revoke it.")


@operator_command
async def unrevoke(context: OperatorContext) -> None:
    entry = await selected_keyspace(context)
    flags = context.flags
    if not (flags["name"] or flags["serial"] or flags["oldest"]):
        raise CommandFailed("certificate unrevoke needs --name, --serial or --oldest", EXIT_BAD_ARGUMENTS)
    lists: Identities | Settings = await read_identities(context) if entry is None else entry.settings
    hint = "`kvorumctl certificate list` shows each entry's keyspace, for --keyspace."
    names = list(dict.fromkeys(flags["name"]))
    if unknown := [name for name in names if name not in lists.revoked_names]:
        raise CommandFailed(f"the name {quoted(unknown[0])} is not revoked in this keyspace", hint=hint)
    lifted = {item.digest: item for item in list(lists.revoked_certificates)[: flags["oldest"]]}
    for serial in flags["serial"]:
        number = serial.upper().replace(":", "").lstrip("0")
        found = {item.digest: item for item in lists.revoked_certificates if item.serial_number.lstrip("0") == number}
        if not (found and serial):
            raise CommandFailed(f"this list has no certificate with the serial number {quoted(serial)}", hint=hint)
        lifted |= found
    if not (names or lifted):
        raise CommandFailed("this list has no certificates", hint=hint)
    if flags["oldest"]:
        await context.confirm(
            f"{len(lifted)} of {len(lists.revoked_certificates)} revoked certificates will be VALID again, unless they "
            "have expired, their name is revoked, or their CA is no longer trusted."
        )
    await edit_revocations(context, entry, EditRevocationsRequest(unrevoke_names=names, unrevoke_digests=list(lifted)))
    serials = [item.serial_number for item in lifted.values()]
    text = "".join(f"Lifted the revocation of {quoted(subject)}\n" for subject in (*names, *serials))
    context.show(text, {"names": names, "serial_numbers": serials, "keyspace": context.session.keyspace or ""})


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


def _entries(lists: Identities | Settings) -> list[RevokedCertificate]:
    """A revoked name covers every serial number."""
    names = (RevokedCertificate(name=name, serial_number="*") for name in lists.revoked_names)
    return [*lists.revoked_certificates, *names]


def list_revoked(invocation: Invocation) -> None:
    invocation.require_arguments(0, "certificate list takes no arguments")
    reject_keyspace(invocation.flags)
    session = Session(invocation)
    entries = []
    for page in catalog_pages(session):
        entries += [_fields(entry, "") for entry in _entries(page.identities)]
        for keyspace in (item.entry for item in page.keyspaces):
            entries += [_fields(entry, keyspace.name) for entry in _entries(keyspace.settings)]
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
