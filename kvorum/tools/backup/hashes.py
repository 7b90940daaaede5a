"""Records the source's HashKV in the backup, so that `backup verify` can compare it with the restored data.

It hashes one changed keyspace at a time, at the newest revision that the backup has, and pauses in between to limit the
load on the source. It skips a keyspace that has no keys or no *base* (snapshot) yet, or whose *recorder* (watch) has
not verified that the source continues the backup. A failed hash is tried again later. Nothing is deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, NoReturn

from kvorum import errors
from kvorum.tools.backup.layout import is_restorable
from kvorum.tools.backup.recorder import Recorder
from kvorum.tools.backup.writer import Writer
from kvorum.tools.source.interfaces import ReplicationError

CHECK_S: Final = 0.25
PAUSE_FACTOR: Final = 500
"""HashKV scans the store, so the pause after it is this many times as long."""
MIN_PAUSE_S: Final = 2.0
MAX_PAUSE_S: Final = 3600.0


async def record_hashes(
    recorders: Callable[[], Sequence[Recorder | None]], writer: Writer, on_error: Callable[[ReplicationError], None]
) -> NoReturn:
    """Hashes each changed keyspace of one cluster in turn, until it is cancelled."""
    now = asyncio.get_running_loop().time
    hashed: dict[int, int] = {}
    while True:
        await asyncio.sleep(CHECK_S)
        current = [recorder for recorder in recorders() if recorder is not None]
        hashed = {recorder.timeline.id: hashed.get(recorder.timeline.id, 0) for recorder in current}
        for recorder in current:
            timeline, revision, started_at = recorder.timeline, recorder.timeline.head.revision, now()
            # Without live keys, the hash includes rows that a compaction has yet to delete.
            if (
                recorder.is_checked
                and is_restorable(timeline)
                and timeline.head.keys
                and hashed[timeline.id] < revision
            ):
                pause_s = MIN_PAUSE_S
                try:
                    if await _record_hash(recorder, revision, writer):
                        hashed[timeline.id] = revision
                    pause_s = max(pause_s, PAUSE_FACTOR * (now() - started_at))
                except ReplicationError as error:
                    if error.status not in (errors.COMPACTED, errors.FUTURE_REV):
                        on_error(error)
                await asyncio.sleep(min(MAX_PAUSE_S, pause_s))


async def _record_hash(recorder: Recorder, revision: int, writer: Writer) -> bool:
    """Adds the hash at this revision to the next commit. Returns False if the response cannot be used."""
    # At the compact revision, servers return an error or the hash from before the compaction. 0 is the latest revision.
    requested = revision if revision > recorder.latest.compact_revision else 0
    response = await recorder.copy.source.hash(requested)
    if not recorder.is_checked or not (requested or response.header.revision == revision):
        return False
    hashes = writer.section(recorder.timeline).hashes
    hashes.add(revision=revision, compact_revision=response.compact_revision, hash=response.hash)
    return True
