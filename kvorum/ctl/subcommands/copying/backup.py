"""Implements `kvorumctl backup follow`, `list`, `verify` and `export`: their flags, output and exit codes.

`follow` writes a continuous backup, and deletes what is older than --retention. It exits with EXIT_RESEED if another
process takes over or the cluster is not the backup's source, and with EXIT_BAD_ARGUMENTS for an invalid flag, URL or
key. `forget` ends the cluster's expectation of a backup.

The other commands need no cluster, and only read the backup. `verify` fails if it finds damage. `export` rebuilds
a *moment* (the keyspaces at one revision or time) as a snapshot file; it replaces an existing regular file, and rejects
any other kind. The logic is in `kvorum.tools.backup`.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, aclosing
from functools import partial
from pathlib import Path
from typing import Any, Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.cli.tables import format_size
from kvorum.base.escapes import escape
from kvorum.base.times import format_time
from kvorum.client.operator_api import FORGET_BACKUP
from kvorum.ctl.admin.backups import (
    log_warnings,
    open_backup,
    open_objects,
    read_follow_flags,
    target_of,
    verify_interval_ms,
    write_interruptibly,
)
from kvorum.ctl.context import EXIT_RESEED, WATCH_WINDOW_BYTES, OperatorContext, now_ms, operator_command, show_status
from kvorum.ctl.flags import DEFAULT_KEYSPACE
from kvorum.ctl.session import Session, argument_bytes, create_client
from kvorum.ctl.settings import reject_keyspace, tls_of
from kvorum.ctl.stderr import log
from kvorum.ctl.subcommands.copying.own_verification import verify_newest
from kvorum.ctl.subcommands.copying.renewed_certificate import watch_certificate
from kvorum.ctl.text import backup_reports as reports
from kvorum.errors import Code
from kvorum.pb.operator_pb2 import ForgetBackupRequest
from kvorum.tools.backup import salvage
from kvorum.tools.backup.export import moment_ms, older_data, replay_cluster, replay_keyspace
from kvorum.tools.backup.follow import ContinuousBackup
from kvorum.tools.backup.instances import Instance, State
from kvorum.tools.backup.interfaces import BackupError, StoreUnavailable, WrongBackup, WrongKey
from kvorum.tools.backup.layout import keyspace_label
from kvorum.tools.backup.observer import LIST_LEASES_S
from kvorum.tools.backup.reader import Backup, Omission, Target
from kvorum.tools.backup.verification import Schedule
from kvorum.tools.backup.verify import verify as verify_backup
from kvorum.tools.backup.writer import TakeoverRule
from kvorum.tools.source.interfaces import Connection, ReplicationError
from kvorum.tools.source.network import ClusterConnection
from kvorum.tools.tasks import run_with_background

GRACE_MS: Final = 3_600_000
"""The time that an operator has to correct a mistyped --retention."""


@operator_command
async def follow(context: OperatorContext) -> None:
    session = context.session
    flags = context.flags
    retention_ms, commit_ms = read_follow_flags(flags)
    limits = session.limits_with(stream_window_bytes=WATCH_WINDOW_BYTES, max_stream_window_bytes=0)

    def connect(endpoints: Sequence[str]) -> AbstractAsyncContextManager[Connection]:
        settings = {**session.cluster_client_kwargs, "endpoints": endpoints, "role": "cluster", "limits": limits}
        return aclosing(create_client(ClusterConnection, settings))

    try:
        objects = open_objects(flags, "to")
    except BackupError as error:  # a service manager must not retry an invalid setting for ever
        raise CommandFailed(str(error), 1 if isinstance(error, StoreUnavailable) else EXIT_BAD_ARGUMENTS) from None

    verify_ms = verify_interval_ms(flags)
    schedule = Schedule(verify_ms, partial(verify_newest, flags, objects)) if verify_ms else None

    def new_backup(may_take_over: TakeoverRule) -> ContinuousBackup:
        return ContinuousBackup(
            session.cluster_client_kwargs["endpoints"],
            connect,
            objects,
            retention_ms,
            context.host,
            commit_s=commit_ms / 1000,
            confirmed_token=flags["confirm-source"],
            grace_ms=GRACE_MS,
            name=escape(argument_bytes(flags["instance"])),
            may_take_over=may_take_over,
            verification=schedule,
        )

    instance = Instance(new_backup, objects)
    if flags["listen-metrics"]:
        from kvorum.tools.backup.metrics import serve

        context.listen_for_metrics(partial(serve, instance))
    try:
        renewals = watch_certificate(tls_of(flags), lambda: instance.backup.reconnect())
        await run_with_background(instance.run(), show_status(partial(_status, instance)), renewals)
    except WrongBackup as error:
        raise CommandFailed(str(error), EXIT_RESEED) from None
    except BackupError as error:
        raise CommandFailed(str(error), EXIT_BAD_ARGUMENTS if isinstance(error, WrongKey) else 1) from None
    except asyncio.CancelledError:
        log.info("Stopped")
        log.info("A kvorum cluster keeps expecting a backup. If this was its last one, run `kvorumctl backup forget`")


@operator_command
async def forget(context: OperatorContext) -> None:
    reject_keyspace(context.flags)
    try:
        await context.keyspaces.connection.call(FORGET_BACKUP, ForgetBackupRequest())
    except ReplicationError as error:
        if error.status is not None and error.status.code == Code.UNIMPLEMENTED:
            raise CommandFailed("--endpoints must name members of kvorum 0.33.0 or later, not a proxy") from None
        raise
    context.session.write("The cluster no longer expects a continuous backup, until one reports again.\n")


def _status(instance: Instance) -> str:
    if instance.state is State.WAITING:
        return "Waiting while another instance writes the backup"
    if (writer := instance.backup.writer) is None:
        return "Waiting for the source and the store"
    uploaded = f"{format_size(writer.uploaded_bytes)} uploaded"
    if not writer.restorable_ms:
        return f"Taking the first base; {uploaded}"
    age_s = max(0, now_ms() - writer.restorable_ms) / 1000
    return f"Restorable up to {format_time(writer.restorable_ms)}, {age_s:.1f} s ago; {uploaded}"


def _reading_command(body: Callable[[Session, Backup], Coroutine[Any, Any, None]]) -> Callable[[Invocation], None]:
    """Decorates a command that reads the backup at --from, and needs no cluster."""

    async def run(session: Session) -> None:
        async with open_backup(session.flags) as backup:
            await body(session, backup)

    def command(invocation: Invocation) -> None:
        expected = invocation.command.arguments
        usage = f"backup {invocation.command.name} takes {expected or 'no arguments'}"
        invocation.require_arguments(len(expected.split()), usage)
        session = Session(invocation)
        session.check_format()
        asyncio.run(run(session))

    return command


def _selected_names(session: Session, backup: Backup) -> list[str]:
    """Returns the keyspace of --keyspace, or else all restorable ones. Raises NotInBackup if there is none."""
    if session.keyspace is None and backup.names:
        return backup.names
    name = "" if session.keyspace in (None, DEFAULT_KEYSPACE) else str(session.keyspace)
    return [backup.find(name, Target()).name]


def _show(session: Session, text: str, fields: dict[str, Any]) -> None:
    session.write(json.dumps(fields) + "\n" if session.format == "json" else text)


@_reading_command
async def list_periods(session: Session, backup: Backup) -> None:
    if backup.defect is None and (defect := await salvage.find_defect(backup.objects, backup.index)) is not None:
        await backup.trim(defect)
    warnings = log_warnings(backup.warnings())
    keyspaces = [reports.keyspace_fields(backup, name) for name in _selected_names(session, backup)]
    _show(session, reports.format_list(keyspaces), {"keyspaces": keyspaces, "warnings": warnings})


@_reading_command
async def verify(session: Session, backup: Backup) -> None:
    with ProgressBar("verifying", 0) as progress:
        backup.on_read = progress.advance
        try:
            names = _selected_names(session, backup)
            verdicts = await verify_backup(backup, names, None, only_newest=session.flags["newest"])
        except WrongKey as error:
            raise CommandFailed(f"cannot verify the backup: {error}") from None
    warnings = log_warnings(backup.warnings())
    periods = [reports.verdict_fields(verdict) for verdict in verdicts]
    _show(session, "".join(map(reports.format_verdict, periods)), {"periods": periods, "warnings": warnings})
    if any(verdict.problems for verdict in verdicts):
        raise CommandFailed("the backup is damaged")


@_reading_command
async def export(session: Session, backup: Backup) -> None:
    target = target_of(session.flags)
    path = Path(session.flags.arguments[0]).resolve()
    if path.exists() and not path.is_file():  # the rename would replace a device
        raise CommandFailed(f"{path} is not a regular file", EXIT_BAD_ARGUMENTS)
    is_cluster = session.keyspace is None
    warnings: list[str] = []
    if is_cluster:
        replay = replay_cluster(backup, target, path.parent, warnings.append)
    else:
        replay = replay_keyspace(backup, _selected_names(session, backup)[0], target, path.parent, warnings.append)
    with ProgressBar("exporting", 0) as progress:
        backup.on_read = progress.advance
        async with replay as moments:
            is_replaced = path.exists()
            size = await write_interruptibly(backup, path, moments, is_cluster, progress)
    lines = [f"Exported {keyspace_label(moment.timeline.name)}: {moment.explanation}\n" for moment in moments]
    keyspaces = [
        {
            "keyspace": moment.timeline.name,
            "revision": moment.revision,
            "compact_revision": moment.state.compact_revision,
            "committed_before": format_time(moment.committed_ms),
            "complete_until": format_time(moment.current_ms) if moment.current_ms else None,
        }
        for moment in moments
    ]
    at_ms = moment_ms(moments, target)
    older: list[dict[str, Any]] = [
        {"data": one.subject, "as_of": format_time(one.as_of_ms), "age_seconds": (at_ms - one.as_of_ms) / 1000}
        for one in older_data(moments, is_cluster, at_ms)
    ]
    if is_cluster and moments[0].is_from_etcd:
        lines.append("Not included: v2 keys and v2 users, which etcd's snapshots lack\n")
    lines.append(f"The snapshot has nothing newer than {format_time(at_ms)}\n")
    lines += ("Older by {age_seconds:.3f} s, as of {as_of}: {data}\n".format(**one) for one in older)
    lines.append(f"Older by up to {LIST_LEASES_S:.0f} s, or more with thousands of leases: leases without keys\n")
    overwriting = ", overwriting the existing file" if is_replaced else ""
    lines.append(f"Snapshot saved at {session.flags.arguments[0]}{overwriting}\n")
    fields = {"file": str(path), "size_bytes": size, "overwritten": is_replaced, "moment": format_time(at_ms)}
    fields |= {"keyspaces": keyspaces, "older": older, "warnings": log_warnings(warnings)}
    fields["omissions"] = [warning for warning in warnings if isinstance(warning, Omission)]
    _show(session, "".join(lines), fields)
