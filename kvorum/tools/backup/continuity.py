"""Checks that a keyspace at the source still has the history that the backup recorded, before a watch resumes.

A *timeline* is a run of consecutive revisions of one keyspace in the backup, and its *head* describes its newest
revision. A *copy* is that keyspace in one cluster. A restored copy may have reached the head's revision again with
other writes, so the revision alone proves nothing.

The check raises `Gap`, which ends the timeline, if the copy's revision or auth revision is below the head's, or if its
last few revisions have other checksums. If those revisions are compacted and the copy is still at the head's revision,
the number of keys must match instead. Nothing is deleted.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Iterable
from contextlib import aclosing
from typing import Final

from kvorum.pb.backup_pb2 import Head
from kvorum.pb.mvcc_pb2 import Event
from kvorum.pb.operator_pb2 import Description, Users
from kvorum.tools.backup.sources import Copy
from kvorum.tools.source.batches import HISTORY_TIMEOUT_S, SourceCompacted
from kvorum.tools.source.etcd import Source
from kvorum.tools.source.interfaces import TransientError
from kvorum.tools.source.operator_client import auth_version

COMPARED_REVISIONS: Final = 8
RESTORED: Final = "the source was restored"


class Gap(Exception):
    """The source no longer has the revisions that would continue the timeline. The text gives the reason."""


def compacted(revision: int) -> str:
    return f"the source was compacted at revision {revision}, past the backup, or restored with a revision bump"


def revision_checksums(events: Iterable[Event]) -> dict[int, int]:
    """Returns the sum of the events' CRC-32 for each revision, which does not depend on their order."""
    checksums: dict[int, int] = {}
    for event in events:
        revision = event.kv.mod_revision
        checksums[revision] = (checksums.get(revision, 0) + zlib.crc32(event.SerializeToString())) & 0xFFFFFFFF
    return checksums


async def check_continuity(copy: Copy, head: Head) -> tuple[Description, list[int]]:
    """Returns the copy's current description, and the checksums to store in the head, which may have none yet.

    Raises Gap if the copy does not continue the head.
    """
    last, known = head.revision, list(head.checksums)
    if head.auth_revision:  # a restore that only undoes a change of users keeps the revision
        recorded = head.auth_revision, head.auth_enabled
        if auth_version(await _users_version(copy.source)) < recorded:
            raise Gap(RESTORED)
    while True:
        position = await copy.source.position()
        if position.header.cluster_id != copy.cluster.id:
            raise TransientError("another cluster responds")
        if position.header.revision < last:
            raise Gap(RESTORED)
        first = max(2, position.compact_revision + 1, last - (len(known) or COMPARED_REVISIONS) + 1)
        if first > last:
            break
        if (checksums := await _read_checksums(copy.source, first, last)) is not None:
            if known and known[-len(checksums) :] != checksums:
                raise Gap(RESTORED)
            return position, checksums
    if position.header.revision == last:
        counted = await copy.source.describe_with_keys()
        if counted.header.revision == last and counted.keys != head.keys:
            raise Gap(RESTORED)
    return position, known


async def _users_version(source: Source) -> Users:
    position = await source.position()  # etcd 3.4 reports the version as a metric, which is not linearizable
    return position.users if source.describes_users else await source.auth_status()


async def _read_checksums(source: Source, first: int, last: int) -> list[int] | None:
    """Returns the checksums of the source's revisions from `first` to `last`, which it reads with a watch.

    Returns None if a compaction has reached these revisions meanwhile, since the watch may then have omitted events.
    """
    checksums: dict[int, int] = {}
    try:
        async with asyncio.timeout(HISTORY_TIMEOUT_S), aclosing(source.watch(first)) as responses:
            async for events in responses:
                checksums |= revision_checksums(events.up_to(last).events)
                if events.last >= last:
                    break
    except SourceCompacted:
        return None
    except TimeoutError:
        raise TransientError(f"the source did not send revision {last} again") from None
    if (await source.position()).compact_revision >= first:
        return None
    return [checksums.get(revision, 0) for revision in range(first, last + 1)]
