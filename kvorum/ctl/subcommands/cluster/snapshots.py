"""`kvorumctl snapshot save`: downloads a backup from one member."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path

from kvorum import AsyncClient, EtcdError
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation, format_os_error
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.reader import OWN_PREFIX, BackupDatabase
from kvorum.client import api
from kvorum.client.calls import snapshot
from kvorum.client.values import Snapshot
from kvorum.ctl.flags import DEFAULT_KEYSPACE
from kvorum.ctl.session import Session, create_client, to_command_error
from kvorum.pb.rpc_pb2 import SnapshotRequest, SnapshotResponse

EXIT_NOT_SAVED = 5


def save(invocation: Invocation) -> None:
    (path,) = invocation.require_arguments(1, "snapshot save expects one argument")
    session = Session(invocation, no_default_timeout=True)
    session.check_format()
    if len(session.endpoints) != 1:
        endpoint_list = " ".join(session.endpoints)
        raise CommandFailed(
            f"snapshot must be requested to one selected node, not multiple [{endpoint_list}]",
            EXIT_NOT_SAVED,
            "Begin the line with ETCDCTL_ENDPOINTS=ONE_OF_THEM." if os.environ.get("ETCDCTL_ENDPOINTS") else "",
        )
    is_default_only = session.keyspace == DEFAULT_KEYSPACE
    if is_default_only:
        _check_default_only(session)
    operator_keyspace = None if session.flags["keyspace-user"] or is_default_only else session.keyspace
    is_operator = bool(operator_keyspace) or is_default_only
    # This may prompt for a password, which Ctrl-C could not interrupt within the event loop.
    client = create_client(AsyncClient, session.cluster_client_kwargs if is_operator else session.client_kwargs)
    try:
        if is_default_only:
            saved = _save_default_keyspace(session, client, path)
        else:
            saved = asyncio.run(_save(session, client, operator_keyspace, path))
    except CorruptFile as error:
        raise CommandFailed(f"the snapshot is damaged: {error}", EXIT_NOT_SAVED) from None
    except EtcdError as error:
        failure = to_command_error(error)
        raise CommandFailed(failure.text, EXIT_NOT_SAVED, failure.hint) from None
    except OSError as error:
        raise CommandFailed(f"could not save the snapshot: {format_os_error(error)}", EXIT_NOT_SAVED) from None
    session.write(f"Snapshot saved at {path}\n")
    if saved.version:
        session.write(f"Server version {saved.version}\n")
    if extras := _unserved_by_etcd(path):
        advice = "For etcd, which would store but not serve them, add --keyspace=-"
        print(f"The snapshot also holds {extras}. {advice}", file=sys.stderr)


def _check_default_only(session: Session) -> None:
    if session.flags["keyspace-user"]:
        raise CommandFailed("--keyspace-user needs a named keyspace; use --user", EXIT_BAD_ARGUMENTS)
    if not hasattr(os, "pread"):
        raise CommandFailed("--keyspace=- requires Linux or macOS", EXIT_NOT_SAVED)


def _save_default_keyspace(session: Session, client: AsyncClient, path: str) -> Snapshot:
    """Downloads the cluster's file, and writes etcd's buckets to `path`. That works with members of every release."""
    from tempfile import TemporaryDirectory

    from kvorum.base.etcd_files.checksum import append_checksum
    from kvorum.base.etcd_files.writer import write_database
    from kvorum.base.runtime.durable_files import durable_file

    with (
        durable_file(Path(path), follow_links=True, suffix=".part") as file,
        TemporaryDirectory(".part", f"{Path(path).name}.", Path(path).resolve().parent) as directory,
    ):
        whole = Path(directory, "cluster.db")
        saved = asyncio.run(_save(session, client, None, str(whole)))
        extras = _unserved_by_etcd(str(whole))
        with whole.open("rb") as opened:
            source = BackupDatabase(opened.fileno())
            write_database(
                file, ((name, source.rows(name)) for name in source.buckets if not name.startswith(OWN_PREFIX))
            )
        append_checksum(file)
    if extras:
        print(f"The snapshot leaves out {extras}", file=sys.stderr)
    return saved


def _has_only_etcd_buckets(path: str) -> bool:
    try:
        with Path(path).open("rb") as opened:
            buckets = BackupDatabase(opened.fileno()).buckets
    except OSError, CorruptFile:  # the caller reads the file again, and reports the error
        return False
    return b"key" in buckets and not any(name.startswith(OWN_PREFIX) for name in buckets)


def _unserved_by_etcd(path: str) -> str:
    if not hasattr(os, "pread") or _has_only_etcd_buckets(path):  # Windows lacks `pread`
        return ""
    # These imports take longer than a small snapshot.
    from kvorum.tools.source.interfaces import ReplicationError
    from kvorum.tools.source.snapshot_file import SnapshotFile, snapshot_errors

    try:
        with snapshot_errors(path), Path(path).open("rb") as opened:
            file = SnapshotFile(opened.fileno())
    except ReplicationError as error:
        print(f"Warning: {error}", file=sys.stderr)
        return ""
    parts = []
    if file.has_named_keyspaces:
        parts.append(f"named keyspaces ({file.listed_keyspaces})")
    if file.has_v2_tree:
        parts.append("v2 data")
    return " and ".join(parts)


def moved(invocation: Invocation) -> None:
    """Fails `snapshot status` and `snapshot restore`, which etcdctl had until 3.5, so that scripts stop."""
    name = invocation.command.name
    raise CommandFailed(f"this command has moved: use `kvorumutl snapshot {name}`, with the same arguments")


async def _save(session: Session, client: AsyncClient, operator_keyspace: str | None, path: str) -> Snapshot:
    async with client:
        await client.log_in(timeout=session.login_timeout_s)
        method = api.SNAPSHOT
        if operator_keyspace:
            from kvorum.ctl.admin.as_operator import snapshot_method

            method = await snapshot_method(client, operator_keyspace, session.login_timeout_s)
        with ProgressBar("saving", 0, enabled=session.is_pretty) as progress:
            replies = client.replies(method, SnapshotRequest(), timeout=session.timeout_s)
            return await snapshot.save(_with_progress(replies, progress), path)


async def _with_progress(replies: AsyncIterator[SnapshotResponse], bar: ProgressBar) -> AsyncIterator[SnapshotResponse]:
    async for reply in replies:
        size_bytes = len(reply.blob)
        bar.total = bar.total or size_bytes + reply.remaining_bytes
        bar.advance(size_bytes)
        yield reply
