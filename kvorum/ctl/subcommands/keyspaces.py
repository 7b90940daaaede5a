"""`kvorumctl keyspace`: creates, inspects, imports, restores, moves and deletes named keyspaces."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.cli.progress_bar import ProgressBar
from kvorum.ctl.operator_commands import SETTINGS
from kvorum.ctl.subcommands.operator import Run, checked_name, operator_command
from kvorum.ctl.subcommands.replica_shell import command_line
from kvorum.ctl.text.replica_status import lines, status_of
from kvorum.durations import format_duration
from kvorum.node.backup import checksum
from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest, Description
from kvorum.pb.rpc_pb2 import AlarmType
from kvorum.replication.catalog import SERVING, Keyspaces
from kvorum.replication.keyspace import state_name
from kvorum.replication.move import Move
from kvorum.replication.snapshot_file import SnapshotFile, reading

MAX_BUMP: Final = 1 << 61

_COLUMNS: Final = ("name", "state", "epoch", "revision", "keys", "size", "quota", "alarms", "id")


def _name(run: Run) -> str:
    return checked_name(run.given.arguments[0])


def _fields(run: Run, keyspace: Description) -> dict[str, Any]:
    entry = keyspace.entry
    return {
        "name": entry.name,
        "id": f"{entry.id:x}",
        **status_of(keyspace, run.host.now_ms()),
        "keys": keyspace.keys,
        "leases": keyspace.lease_count,
        "used_bytes": keyspace.used_bytes,
        "quota_bytes": entry.settings.quota_bytes,
        "retention_seconds": entry.settings.retention_seconds,
        "retention_revisions": entry.settings.retention_revisions,
        "auth_enabled": keyspace.users.enabled,
        "alarms": sorted({AlarmType.Name(one.alarm) for one in keyspace.alarms if one.alarm in AlarmType.values()}),
    }


def _readable(fields: dict[str, Any]) -> dict[str, Any]:
    shown = dict(fields)
    seconds, revisions, quota = (
        shown.pop(name) for name in ("retention_seconds", "retention_revisions", "quota_bytes")
    )
    shown["size"] = _size(shown.pop("used_bytes"))
    shown["quota"] = _size(quota) if quota else "none"
    shown["auto-compaction"] = (
        f"{revisions} revisions" if revisions else format_duration(seconds * 10**9) if seconds else "off"
    )
    shown["authentication"] = "enabled" if shown.pop("auth_enabled") else "disabled"
    shown["alarms"] = " ".join(fields["alarms"]) or "none"
    return shown


def _size(size_bytes: int) -> str:
    power = min(4, max(0, size_bytes.bit_length() - 1) // 10)
    return f"{round(size_bytes / 1024**power, 1):g} {('B', 'KiB', 'MiB', 'GiB', 'TiB')[power]}"


@operator_command
async def create(run: Run) -> None:
    """Runs `keyspace create`."""
    created = await run.keyspaces.create(_name(run), run.settings(), run.host.new_id())
    run.show(f"Keyspace {created.entry.name} created\n", _fields(run, created))


@operator_command
async def list_(run: Run) -> None:
    """Runs `keyspace list`."""
    found = [_fields(run, keyspace) for keyspace in (await run.keyspaces.catalog()).keyspaces]
    if run.session.format == "json":
        run.show("", {"keyspaces": found})
        return
    rows = [[str(shown[column]) for column in _COLUMNS] for shown in map(_readable, found)]
    run.session.show(None, lambda: "".join(", ".join(row) + "\n" for row in rows), table=(_COLUMNS, rows))


@operator_command
async def status(run: Run) -> None:
    """Runs `keyspace status`."""
    fields = _fields(run, await run.keyspaces.find(_name(run)))
    run.show(lines(_readable(fields)), fields)


def _require_unfrozen(entry: CatalogEntry) -> None:
    if entry.state == CatalogEntry.FROZEN:
        raise CommandFailed("the keyspace is frozen: finish or abort its move first")


@operator_command
async def update(run: Run) -> None:
    """Runs `keyspace update`."""
    if not any(flag.name in run.given.changed for flag in SETTINGS):
        raise CommandFailed("specify --quota or --auto-compaction-retention", EXIT_BAD_ARGUMENTS)
    entry = (await run.keyspaces.find(_name(run))).entry
    _require_unfrozen(entry)
    keyspace, settings = run.keyspaces.open(entry), run.settings(entry.settings)
    await keyspace.change(entry, ChangeRequest.UPDATE, lambda now: now.settings == settings, settings=settings)
    run.show(f"Keyspace {entry.name} updated\n", _fields(run, await keyspace.describe()))


@operator_command
async def delete(run: Run) -> None:
    """Runs `keyspace delete`."""
    name, wanted = _name(run), run.given["id"]
    await run.keyspaces.find(name)
    copies = (await run.keyspaces.catalog(name)).keyspaces
    chosen = [one for one in copies if "id" not in run.given.changed or f"{one.entry.id:x}" == wanted]
    if len(chosen) != 1:
        listed = ", ".join("{id} ({state})".format(**_fields(run, one)) for one in copies)
        raise CommandFailed(f"select one copy of the keyspace with --id: {listed}")
    _require_unfrozen(chosen[0].entry)
    shown = _readable(_fields(run, chosen[0]))
    await run.confirm(
        "Keyspace {name} ({state}, {keys} keys, {size}) will be deleted with its leases and users.".format(**shown)
    )
    await run.keyspaces.delete(chosen[0].entry)
    run.session.write(f"Keyspace {name} deleted\n")


@contextmanager
def _snapshot(run: Run) -> Iterator[SnapshotFile]:
    """The checked part of FILE that --from-keyspace selects."""
    path, wanted = run.given.arguments[1], run.given["from-keyspace"]
    keyspace = checked_name(wanted) if "from-keyspace" in run.given.changed and wanted != "-" else None
    with reading(path), Path(path).open("rb") as opened:
        file = SnapshotFile(opened.fileno(), keyspace)
        if not run.given["skip-hash-check"]:
            with ProgressBar("checking", os.fstat(opened.fileno()).st_size) as progress:
                checksum.verify_checksum(opened.fileno(), progress.advance)
        if file.entry is not None and file.entry.state not in SERVING:
            state = state_name(file.entry)
            run.host.log(f'Warning: the file has keyspace {wanted} in the state "{state}": its data may be outdated.')
        yield file


@operator_command
async def import_(run: Run) -> None:
    """Runs `keyspace import`."""
    importer, settings, bump = run.importer(run.keyspaces, _name(run)), run.settings(), run.given["bump-revision"]
    if (bump > 0) != run.given["mark-compacted"]:
        raise CommandFailed("--mark-compacted and --bump-revision must be set together", EXIT_BAD_ARGUMENTS)
    if bump >= MAX_BUMP:
        raise CommandFailed(f"--bump-revision must be below {MAX_BUMP}", EXIT_BAD_ARGUMENTS)
    with _snapshot(run) as file:
        if file.entry is not None:
            settings = run.settings(file.entry.settings)
        await importer.prepare(file.size_bytes, as_replica=False)
        done = await importer.load(file, settings, run.host.new_id(), as_replica=False, bump_revision=bump)
    if not bump:
        run.host.log(
            "Warning: the keyspace has the snapshot's revision. A client that has seen a later one misses events: "
            "restart it, or use --bump-revision and --mark-compacted, or `keyspace restore`."
        )
    text = f"Keyspace {importer.name} imported at revision {done.header.revision}, with {done.keys} keys\n"
    run.show(text, _fields(run, done))


@operator_command
async def restore(run: Run) -> None:
    """Runs `keyspace restore`."""
    importer = run.importer(run.keyspaces, _name(run))
    old = await run.keyspaces.find(importer.name)
    _require_unfrozen(old.entry)
    if old.entry.state != CatalogEntry.ACTIVE:
        raise CommandFailed(f"only an active keyspace can be restored, and this one is {state_name(old.entry)}")
    with _snapshot(run) as file:
        if file.has_named_keyspaces and "from-keyspace" not in run.given.changed:
            raise CommandFailed(
                f"the file is a cluster snapshot: select a keyspace with --from-keyspace ({file.listed_keyspaces}), "
                'or its default keyspace with "--from-keyspace=-"',
                EXIT_BAD_ARGUMENTS,
            )
        warning = "The keys, leases and users of keyspace {name} ({keys} keys, {size}) will be replaced."
        if old.users.enabled and not file.users.enabled:
            warning += " Authentication will be DISABLED in it, as it is in the snapshot."
        await run.confirm(warning.format(**_readable(_fields(run, old))))
        done = await importer.restore(file, old.entry)
    text = f"Keyspace {importer.name} restored at revision {done.header.revision}, with {done.keys} keys\n"
    run.show(text, _fields(run, done))


@operator_command
async def move(run: Run) -> None:
    """Runs `keyspace move`."""
    name = _name(run)
    importer = run.importer(Keyspaces(run.other("to", "target"), run.host), name)
    mover = Move(run.keyspaces, importer, run.freeze_timeout_s, command_line(run, "keyspace", "move", name, "--abort"))
    if run.given["abort"]:
        await mover.abort()
        run.show(f"Keyspace {name} stays at its source\n", _fields(run, await run.keyspaces.find(name)))
        return
    moved = await mover.run(keep_source=run.given["keep-source"])
    pause = "" if mover.pause_s is None else f"; writes paused for {mover.pause_s:.3f} s"
    text = f"Keyspace {name} moved at revision {moved.header.revision}, epoch {moved.entry.epoch}{pause}\n"
    run.show(text, {"name": name, **status_of(moved, run.host.now_ms()), "pause_seconds": mover.pause_s})
