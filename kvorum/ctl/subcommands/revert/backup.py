"""Reads a revert's past from a backup, after checking that it is the backup of the keys at --endpoints."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from itertools import chain, islice
from typing import NamedTuple

from kvorum import AsyncClient, EtcdError
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix
from kvorum.client import api
from kvorum.client.operator_api import USAGE
from kvorum.ctl.admin.backups import log_warnings, open_backup, target_of
from kvorum.ctl.flags import DEFAULT_KEYSPACE
from kvorum.ctl.long_jobs import call
from kvorum.ctl.session import Session
from kvorum.ctl.subcommands.revert.plan import Past, other_history_error
from kvorum.errors import Code
from kvorum.pb.backup_pb2 import Timeline
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import MemberListRequest, ResponseHeader
from kvorum.pb.usage_pb2 import UsageRequest
from kvorum.tools.backup.layout import keyspace_label
from kvorum.tools.backup.reader import Moment


class Destination(NamedTuple):
    """Where the client's keys are in the cluster."""

    keyspace: str
    lineage: int = 0
    """0 if it is unknown, or the keyspace has none."""
    namespace: bytes = b""


async def _find_destination(session: Session, client: AsyncClient, key: bytes) -> Destination:
    """A proxy's tenant does not know its keyspace, and the default one's keys must never be written into it."""
    flags = session.flags
    if "from-keyspace" in flags.changed and not flags["from-keyspace"]:
        raise CommandFailed("empty string is passed to --from-keyspace option", EXIT_BAD_ARGUMENTS)
    stated = "" if flags["from-keyspace"] == DEFAULT_KEYSPACE else flags["from-keyspace"] or None
    try:
        usage = await call(client, USAGE, UsageRequest(key=key))
        destination = Destination(usage.keyspace, usage.lineage, usage.namespace)
    except EtcdError as error:
        if error.code != Code.UNIMPLEMENTED:
            raise
        if session.keyspace or await _is_member(client):
            destination = Destination(session.keyspace or "")
        elif stated is not None:
            destination = Destination(stated)
        else:
            hint = (
                "Name it with --from-keyspace, which is - for the default keyspace and for etcd. If the proxy adds a "
                "namespace, connect to a member instead, and revert the full keys."
            )
            raise CommandFailed("this proxy or its cluster cannot report the caller's keyspace", hint=hint) from None
    if stated not in (None, destination.keyspace):
        raise CommandFailed(f"--endpoints serves {keyspace_label(destination.keyspace)}, not that of --from-keyspace")
    return destination


async def _is_member(client: AsyncClient) -> bool:
    """A proxy lists proxies, which have no IDs."""
    return any(member.ID for member in (await call(client, api.MEMBER_LIST, MemberListRequest())).members)


def _check_origin(timeline: Timeline, same_name: Sequence[Timeline], lineage: int, cluster_id: int) -> None:
    """The keyspace may have moved after the timeline ended at a gap."""
    related = [other for other in same_name if other.lineage and other.lineage == timeline.lineage]
    if not any(cluster_id in other.cluster_ids for other in (timeline, *related)):
        text = f"the backup is of another cluster: {timeline.cluster_ids[-1]:x}, but --endpoints is {cluster_id:x}"
        raise CommandFailed(text)
    if lineage and timeline.lineage and lineage != timeline.lineage:
        hint = "To bring it back, use `backup export` and `keyspace restore`."
        raise CommandFailed("the backup is of another keyspace, which had the same name", hint=hint)


def _live_keys(moment: Moment, namespace: bytes, key: bytes, range_end: bytes) -> Iterator[KeyValue]:
    end = end_of_prefix(namespace) if range_end == FROM_KEY else namespace + (range_end or key + b"\0")
    for kv in moment.live_keys(namespace + key, None if end == FROM_KEY else end):
        kv.key = kv.key[len(namespace) :]
        yield kv


@asynccontextmanager
async def read_backup(
    session: Session, client: AsyncClient, key: bytes, range_end: bytes, header: ResponseHeader
) -> AsyncIterator[Past]:
    """Every object that it needs has been read and checked when it yields. Raises CommandFailed."""
    target = target_of(session.flags)
    name, lineage, namespace = await _find_destination(session, client, key)
    async with open_backup(session.flags) as backup:
        timeline = backup.find(name, target)
        _check_origin(timeline, backup.timelines(name), lineage, header.cluster_id)
        log_warnings(backup.warnings(target.time_ms))
        # Cluster IDs repeat: they follow from the members' URLs, and survive most restores.
        is_verified = bool(lineage) and lineage == timeline.lineage
        with ProgressBar("reading the backup", 0) as progress:
            backup.on_read = progress.advance
            async with backup.replay([name], target, None) as (moment,):
                if not is_verified and moment.revision > header.revision:
                    raise other_history_error(f"it has not reached revision {moment.revision}")
                keys = _live_keys(moment, namespace, key, range_end)
                first = await asyncio.to_thread(list, islice(keys, 1))  # it sorts the range, which takes long
                progress.close()
                source = f"The backup of {keyspace_label(name)}: {moment.explanation}."
                yield Past(moment.revision, chain(first, keys), source, is_verified, target.time_ms)
