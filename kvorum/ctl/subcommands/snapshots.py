"""`kvorumctl snapshot save`: downloads a backup from one member."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path

from kvorum import AsyncClient, EtcdError
from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation, reason
from kvorum.cli.progress_bar import ProgressBar
from kvorum.client import api
from kvorum.client.calls.snapshot import save as write
from kvorum.client.values import Snapshot
from kvorum.ctl.session import Session, connect, failed
from kvorum.ctl.subcommands.as_operator import snapshot_method
from kvorum.pb.rpc_pb2 import SnapshotRequest, SnapshotResponse

EXIT_NOT_SAVED = 5


def save(call: Invocation) -> None:
    """Runs `snapshot save`."""
    if len(call.given.arguments) != 1:
        raise CommandFailed("snapshot save expects one argument", EXIT_BAD_ARGUMENTS)
    (path,) = call.given.arguments
    session = Session(call, patient=True)
    session.check_format()
    if len(session.endpoints) != 1:
        several = " ".join(session.endpoints)
        raise CommandFailed(
            f"snapshot must be requested to one selected node, not multiple [{several}]", EXIT_NOT_SAVED
        )
    try:
        saved = asyncio.run(_save(session, path))
    except EtcdError as error:
        problem = failed(error)
        raise CommandFailed(problem.text, EXIT_NOT_SAVED, problem.hint) from None
    except OSError as error:
        raise CommandFailed(f"could not save the snapshot: {reason(error)}", EXIT_NOT_SAVED) from None
    session.write(f"Snapshot saved at {path}\n")
    if saved.version:
        session.write(f"Server version {saved.version}\n")
    if extras := _ignored_by_etcd(path):
        print(f"The snapshot also holds {extras}, which etcd does not restore", file=sys.stderr)


def _ignored_by_etcd(path: str) -> str:
    from kvorum.replication.interfaces import ReplicationError
    from kvorum.replication.snapshot_file import SnapshotFile, reading

    if not hasattr(os, "pread"):  # Windows
        return ""
    try:
        with reading(path), Path(path).open("rb") as opened:
            file = SnapshotFile(opened.fileno())
    except ReplicationError as error:
        print(f"Warning: {error}", file=sys.stderr)
        return ""
    named = [f"named keyspaces ({file.listed_keyspaces})"] * file.has_named_keyspaces
    return " and ".join(named + ["v2 data"] * file.has_v2_tree)


def moved(call: Invocation) -> None:
    """Fails `snapshot status` and `snapshot restore`, which etcdctl had until 3.5, so that scripts stop."""
    name = call.command.name
    raise CommandFailed(f"this command has moved: use `kvorumutl snapshot {name}`, with the same arguments")


async def _save(session: Session, path: str) -> Snapshot:
    as_operator = None if session.given["keyspace-user"] else session.keyspace
    async with connect(AsyncClient, session.cluster_access if as_operator else session.access) as client:
        await client.log_in(timeout=session.login_timeout_s)
        method = await snapshot_method(client, as_operator, session.login_timeout_s) if as_operator else api.SNAPSHOT
        with ProgressBar("saving", 0) as progress:
            replies = client.replies(method, SnapshotRequest(), timeout=session.timeout_s)
            return await write(_counted(replies, progress), path)


async def _counted(replies: AsyncIterator[SnapshotResponse], progress: ProgressBar) -> AsyncIterator[SnapshotResponse]:
    async for reply in replies:
        progress.total = progress.total or len(reply.blob) + reply.remaining_bytes
        progress.advance(len(reply.blob))
        yield reply
