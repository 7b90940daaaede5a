"""`kvorumctl keyspace`: creates, inspects, imports, restores, moves and deletes named keyspaces."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from operator import itemgetter
from pathlib import Path
from typing import Any, Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.cli.revision_bump import bump_from_flags, bump_notice
from kvorum.base.durations import format_duration
from kvorum.base.etcd_files import checksum
from kvorum.base.protocol.tombstones import bare_tombstone, is_tombstone
from kvorum.base.quoting import quoted
from kvorum.client.copies import SERVING
from kvorum.ctl.admin.command_line import command_line
from kvorum.ctl.admin.imports import new_importer
from kvorum.ctl.admin.keyspace_settings import edit_settings, require_unfrozen
from kvorum.ctl.admin.proxies import move_check
from kvorum.ctl.context import OperatorContext, operator_command, validate_name
from kvorum.ctl.flags import SETTINGS, TENANT_SETTINGS
from kvorum.ctl.subcommands.tenants.flags import REMOVALS, SORT
from kvorum.ctl.subcommands.tenants.load import measure_load
from kvorum.ctl.subcommands.tenants.move_all import UNLISTED_TARGET, move_all
from kvorum.ctl.subcommands.tenants.own_status import read_own_status
from kvorum.ctl.subcommands.tenants.released import report_released, warn_unless_released
from kvorum.ctl.subcommands.tenants.tenant_flags import LIMITS, settings_from_flags, tenant_fields
from kvorum.ctl.text.replica_status import format_status, status_of
from kvorum.errors import IDENTITY_TAKEN
from kvorum.pb.operator_pb2 import CatalogEntry, Description
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.tools.replication.move import Move
from kvorum.tools.replication.standby.plan import has_moved_away
from kvorum.tools.replication.standby.switch import with_shared_progress
from kvorum.tools.replication.tombstone import leave_tombstone
from kvorum.tools.source.catalog import CatalogClient, NameTaken
from kvorum.tools.source.interfaces import KeyspacesUnsupported, ReplicationError, TransientError
from kvorum.tools.source.operator_client import state_name
from kvorum.tools.source.snapshot_file import SnapshotFile, snapshot_errors

_Body = Callable[[OperatorContext], Coroutine[Any, Any, None]]

_COLUMNS: Final = ("name", "state", "epoch", "revision", "keys", "size", "quota", "alarms", "id")
_SHARE_COLUMNS: Final = {"quota": "quota_used", "load": "load"}
"""The column that each of these orders adds."""


def _name_argument(context: OperatorContext) -> str:
    return validate_name(context.flags.arguments[0])


def _fields(context: OperatorContext, keyspace: Description) -> dict[str, Any]:
    entry = keyspace.entry
    return {
        "name": entry.name,
        "id": f"{entry.id:x}",
        **status_of(keyspace, context.host.now_ms()),
        "keys": keyspace.keys,
        "leases": keyspace.lease_count,
        "used_bytes": keyspace.used_bytes,
        "quota_bytes": entry.settings.quota_bytes,
        "retention_seconds": entry.settings.retention_seconds,
        "retention_revisions": entry.settings.retention_revisions,
        **tenant_fields(entry.settings),
        "auth_enabled": keyspace.users.enabled,
        "alarms": sorted({AlarmType.Name(item.alarm) for item in keyspace.alarms if item.alarm in AlarmType.values()}),
    }


def _humanize(fields: dict[str, Any]) -> dict[str, Any]:
    readable = dict(fields)
    seconds, revisions, quota = (
        readable.pop(name) for name in ("retention_seconds", "retention_revisions", "quota_bytes")
    )
    readable["size"] = _format_size(readable.pop("used_bytes"))
    readable["quota"] = _format_size(quota) if quota else "none"
    readable["auto-compaction"] = (
        f"{revisions} revisions" if revisions else format_duration(seconds * 10**9) if seconds else "off"
    )
    for name in fields.keys() & {"common_names", "authorities", "revoked_names"}:
        readable[name] = ", ".join(map(quoted, fields[name])) or "none"  # a name may contain a comma, or be "none"
    for name in LIMITS:
        limit = fields[name]
        readable[name] = "unlimited" if not limit else _format_size(limit) if "bytes" in name else f"{limit:.12g}"
    if "auth_enabled" in fields:  # A tenant's own status has neither of these.
        readable["revoked_certificates"] = ", ".join(fields["revoked_certificates"]) or "none"
        readable["authentication"] = "enabled" if readable.pop("auth_enabled") else "disabled"
    for name in fields.keys() & _SHARE_COLUMNS.values():
        readable[name] = f"{fields[name]:.1%}"
    readable["alarms"] = " ".join(fields["alarms"]) or "none"
    return readable


def _format_size(size_bytes: int) -> str:
    power = min(4, max(0, size_bytes.bit_length() - 1) // 10)
    return f"{round(size_bytes / 1024**power, 1):g} {('B', 'KiB', 'MiB', 'GiB', 'TiB')[power]}"


def _warn_without_retention(context: OperatorContext, entry: CatalogEntry) -> None:
    has_retention = entry.settings.retention_seconds or entry.settings.retention_revisions
    if not has_retention and "auto-compaction-retention" not in context.flags.changed:
        context.host.warn(
            "Warning: the keyspace is not compacted automatically, whatever the cluster retains. Unless its clients "
            "compact, its history grows until writes fail (NOSPACE): run "
            f"`kvorumctl keyspace update {entry.name} --auto-compaction-retention=1h`."
        )


async def _has_moved(context: OperatorContext, name: str) -> bool:
    """Whether the cluster has only tombstones of this name."""
    copies = (await context.keyspaces.catalog(name, tombstones=True)).keyspaces
    return bool(copies) and all(is_tombstone(copy.entry) for copy in copies)


def _explaining_tombstones(body: _Body) -> _Body:
    """A member names the keyspace that has an identity, but `keyspace list` does not show one that has moved."""

    async def run(context: OperatorContext) -> None:
        try:
            await body(context)
        except ReplicationError as error:
            owner = re.search(IDENTITY_TAKEN.format(keyspace="(.+?)", identity=""), str(error))
            if owner is None or not await _has_moved(context, owner[1]):
                raise
            hint = f"It has moved away. If it no longer uses that, run `kvorumctl keyspace delete {owner[1]}` here."
            raise CommandFailed(str(error), hint=hint) from None

    return run


@operator_command
@_explaining_tombstones
async def create(context: OperatorContext) -> None:
    name = _name_argument(context)
    settings = settings_from_flags(context)
    try:
        created = await context.keyspaces.create(name, settings, context.host.new_id())
    except NameTaken:
        if not await _has_moved(context, name):
            raise
        await context.keyspaces.delete_tombstones(name)
        created = await context.keyspaces.create(name, settings, context.host.new_id())
        context.host.warn("Warning: a keyspace of this name has moved to another cluster, and this one is unrelated.")
    _warn_without_retention(context, created.entry)
    context.show(f"Keyspace {created.entry.name} created\n", _fields(context, created))


@operator_command
async def list_(context: OperatorContext) -> None:
    order = context.flags["sort"]
    if order not in SORT.values:
        raise CommandFailed(f"--sort must be one of {', '.join(SORT.values)}", EXIT_BAD_ARGUMENTS)
    listed = await with_shared_progress(context.keyspaces, None)
    keyspaces = [_fields(context, keyspace) for keyspace in listed]
    columns: tuple[str, ...] = _COLUMNS
    if order == "size":
        keyspaces.sort(key=itemgetter("used_bytes"), reverse=True)
    elif order != "name":
        column = _SHARE_COLUMNS[order]
        shares = await measure_load(context) if order == "load" else _quota_shares(listed)
        for keyspace, fields in zip(listed, keyspaces, strict=True):
            fields[column] = shares.get(keyspace.entry.id, 0.0)
        keyspaces.sort(key=itemgetter(column), reverse=True)
        columns = (*columns, column)
    if context.session.format == "json":
        context.show("", {"keyspaces": keyspaces})
        return
    rows = [[str(readable[column]) for column in columns] for readable in map(_humanize, keyspaces)]
    context.session.show(None, lambda: "".join(", ".join(row) + "\n" for row in rows), table=(columns, rows))


def _quota_shares(keyspaces: Iterable[Description]) -> dict[int, float]:
    return {one.entry.id: one.used_bytes / one.quota_bytes for one in keyspaces if one.quota_bytes}


@operator_command
async def status(context: OperatorContext) -> None:
    name = _name_argument(context) if context.flags.arguments else ""
    try:
        fields = await _read_status(context, name)
    except KeyspacesUnsupported:
        fields = await read_own_status(context, name)
    context.show(format_status(_humanize(fields)), fields)


async def _read_status(context: OperatorContext, name: str) -> dict[str, Any]:
    """The operator's view. Raises KeyspacesUnsupported at a proxy, even without a name."""
    if await _has_moved(context, name):
        raise CommandFailed(f'keyspace "{name}" does not exist here: it has moved to another cluster')
    if not name:
        raise CommandFailed("keyspace status takes NAME, except through a proxy", EXIT_BAD_ARGUMENTS)
    found = await context.keyspaces.find(name)
    return _fields(context, *await with_shared_progress(context.keyspaces, [found]))


@operator_command
@_explaining_tombstones
async def update(context: OperatorContext) -> None:
    if not any(flag.name in context.flags.changed for flag in (*SETTINGS, *TENANT_SETTINGS, *REMOVALS)):
        raise CommandFailed("specify --quota or another setting to change", EXIT_BAD_ARGUMENTS)
    entry = (await context.keyspaces.find(_name_argument(context))).entry
    settings = await edit_settings(context, entry, lambda old: old.CopyFrom(settings_from_flags(context, old)))
    await report_released(context, [name for name in entry.settings.common_names if name not in settings.common_names])
    fields = _fields(context, await context.keyspaces.open(entry).peek())
    if "quota" in context.flags.changed and 0 < settings.quota_bytes <= fields["used_bytes"]:
        text = "Warning: the keyspace already holds {size}, so with a quota of {quota} it rejects writes (NOSPACE)."
        context.host.warn(text.format(**_humanize(fields)))
    context.show(f"Keyspace {entry.name} updated\n", fields)


@operator_command
async def delete(context: OperatorContext) -> None:
    name = _name_argument(context)
    requested_id = context.flags["id"]
    if "id" not in context.flags.changed and await _has_moved(context, name):
        await context.confirm(f"Keyspace {name} has moved. Without its tombstone, `cluster apply` may create it again.")
        await context.keyspaces.delete_tombstones(name)
        context.session.write(f"Tombstone of keyspace {name} deleted\n")
        return
    await context.keyspaces.find(name)
    copies = (await context.keyspaces.catalog(name)).keyspaces
    chosen = [item for item in copies if "id" not in context.flags.changed or f"{item.entry.id:x}" == requested_id]
    if len(chosen) != 1:
        listed = ", ".join("{id} ({state})".format(**_fields(context, item)) for item in copies)
        raise CommandFailed(f"select one copy of the keyspace with --id: {listed}")
    require_unfrozen(chosen[0].entry)
    readable = _humanize(_fields(context, chosen[0]))
    await context.confirm(
        "Keyspace {name} ({state}, {keys} keys, {size}) will be deleted with its leases and users.".format(**readable)
    )
    if len(copies) == 1 and has_moved_away(chosen[0].entry):
        await _keep_name_reserved(context, chosen[0].entry)
    await context.keyspaces.delete(chosen[0].entry)
    if chosen[0].entry.state in SERVING:  # otherwise the names belong to another copy
        await context.keyspaces.delete_tombstones(name)  # from before it came back by a cutover or an import
        await report_released(context, chosen[0].entry.settings.common_names)
    context.session.write(f"Keyspace {name} deleted\n")


async def _keep_name_reserved(context: OperatorContext, moved: CatalogEntry) -> None:
    """Leaves the tombstone that a move with --keep-source or a cutover has not. A full disk only causes a warning."""
    try:
        await leave_tombstone(context.keyspaces, bare_tombstone(moved))
    except TransientError:
        raise
    except ReplicationError as error:
        context.host.warn(
            f"Warning: cannot record that the keyspace has moved away: {error}. Remove it from this cluster's file, "
            "or `cluster apply` creates an empty one."
        )


@contextmanager
def _open_snapshot(context: OperatorContext) -> Iterator[SnapshotFile]:
    """The checked part of FILE that --from-keyspace selects."""
    path = context.flags.arguments[1]
    requested_name = context.flags["from-keyspace"]
    keyspace = (
        validate_name(requested_name) if "from-keyspace" in context.flags.changed and requested_name != "-" else None
    )
    with snapshot_errors(path), Path(path).open("rb") as opened:
        file = SnapshotFile(opened.fileno(), keyspace)
        if not context.flags["skip-hash-check"]:
            with ProgressBar("checking", os.fstat(opened.fileno()).st_size) as progress:
                checksum.verify_checksum(opened.fileno(), progress.advance)
        if file.entry is not None and file.entry.state not in SERVING:
            state = state_name(file.entry)
            context.host.warn(
                f'Warning: the file has keyspace {requested_name} in the state "{state}": its data may be outdated.'
            )
        yield file


@operator_command
@_explaining_tombstones
async def import_(context: OperatorContext) -> None:
    importer = new_importer(context, context.keyspaces, _name_argument(context))
    settings = settings_from_flags(context)
    bump = bump_from_flags(context.flags)
    with _open_snapshot(context) as file:
        if file.original is not None:
            settings = settings_from_flags(context, await importer.inherited_settings(file.original))
        await importer.prepare(file.size_bytes, as_replica=False)
        result = await importer.load(file, settings, context.host.new_id(), as_replica=False, bump_revision=bump)
        if file.original is not None:
            context.host.warn(
                "Warning: this is a new keyspace, which rejects the original's --tenant certificates. They must be "
                f"issued again: run `kvorumctl secret issue --tenant={importer.name}` for each."
            )
    _warn_without_retention(context, result.entry)
    context.host.warn(f"Warning: {bump_notice(bump)}.")
    text = f"Keyspace {importer.name} imported at revision {result.header.revision}, with {result.keys} keys\n"
    context.show(text, _fields(context, result))


@operator_command
async def restore(context: OperatorContext) -> None:
    importer = new_importer(context, context.keyspaces, _name_argument(context))
    old = await context.keyspaces.find(importer.name)
    require_unfrozen(old.entry)
    if old.entry.state != CatalogEntry.ACTIVE:
        raise CommandFailed(f"only an active keyspace can be restored, and this one is {state_name(old.entry)}")
    with _open_snapshot(context) as file:
        if file.has_named_keyspaces and "from-keyspace" not in context.flags.changed:
            raise CommandFailed(
                f"the file is a cluster snapshot: select a keyspace with --from-keyspace ({file.listed_keyspaces}), "
                'or its default keyspace with "--from-keyspace=-"',
                EXIT_BAD_ARGUMENTS,
            )
        warning = "The keys, leases and users of keyspace {name} ({keys} keys, {size}) will be replaced."
        if old.users.enabled and not file.users.enabled:
            if not context.flags["disable-auth"]:
                raise CommandFailed(
                    "the keyspace has authentication, but the snapshot has none, so any client could read its keys",
                    hint="Nothing was changed. To accept that, add --disable-auth, and enable it again afterwards. "
                    "`kvorumctl revert` restores keys without changing the users.",
                )
            warning += " Authentication will be DISABLED in it, as it is in the snapshot."
        revoked = file.original.settings.revoked_certificates if file.original is not None else ()
        if valid := [one.serial_number for one in revoked if one not in old.entry.settings.revoked_certificates]:
            warning += f" Certificates that only the snapshot revokes remain VALID: {', '.join(valid)}."
        warning = warning.format(**_humanize(_fields(context, old)))
        names = file.original.settings.revoked_names if file.original is not None else ()
        if valid := [quoted(name) for name in names if name not in old.entry.settings.revoked_names]:
            warning += f" Names that only the snapshot revokes remain VALID: {', '.join(valid)}."
        await context.confirm(warning)
        result = await importer.restore(file, old.entry)
    text = f"Keyspace {importer.name} restored at revision {result.header.revision}, with {result.keys} keys\n"
    context.show(text, _fields(context, result))


@operator_command
async def move(context: OperatorContext) -> None:
    if context.flags["all"] == bool(context.flags.arguments):
        raise CommandFailed("keyspace move takes either NAME or --all", EXIT_BAD_ARGUMENTS)
    if context.flags["all"]:
        await move_all(context)
        return
    name = _name_argument(context)
    importer = new_importer(context, CatalogClient(context.other_cluster("to", "target"), context.host), name)
    abort_command = command_line(context, "keyspace", "move", name, "--abort")
    mover = Move(context.keyspaces, importer, context.freeze_timeout_s, abort_command)
    if not context.flags["ignore-proxies"]:
        mover.check_proxies = move_check(context.keyspaces.connection, importer.target.connection)
    if context.flags["abort"]:
        await mover.abort()
        context.show(f"Keyspace {name} stays at its source\n", _fields(context, await context.keyspaces.find(name)))
        return
    moved = await mover.run(keep_source=context.flags["keep-source"])
    if not context.flags["keep-source"]:  # A retired copy still has its names.
        await warn_unless_released(context, moved.entry.settings.common_names)
    if moved.entry.settings.authorities:
        context.host.warn(UNLISTED_TARGET)
    pause = "" if mover.pause_s is None else f"; writes paused for {mover.pause_s:.3f} s"
    text = f"Keyspace {name} moved at revision {moved.header.revision}, epoch {moved.entry.epoch}{pause}\n"
    context.show(text, {"name": name, **status_of(moved, context.host.now_ms()), "pause_seconds": mover.pause_s})
