"""Lets several `backup follow` processes share one backup: one writes, and the others wait for it to fail.

A process with a name is an *instance*. Each manifest describes its writer, so the store is their only channel. An
instance continues its own manifests at once, with any settings. Those of another it continues only after a silence,
and never with a shorter retention or another key, which would delete data or hide it from the other instances. The
clock decides only when it tries: the conditional put of the next manifest fences the previous writer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import Final, NoReturn

from kvorum.base.durations import format_duration
from kvorum.base.quoting import quoted
from kvorum.pb.backup_pb2 import WriterSettings
from kvorum.tools.backup import layout, manifests
from kvorum.tools.backup.follow import ContinuousBackup
from kvorum.tools.backup.interfaces import BackupError, Fenced, MissingObject
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.writer import TakeoverRule
from kvorum.tools.log import Kind

MIN_SILENCE_S: Final = 60.0
SILENT_COMMITS: Final = 3
POLL_S: Final = 10.0


class State(Enum):
    RUNNING = auto()
    """It checks its source and the store, takes over, or writes."""
    WAITING = auto()
    """Another process is the writer."""


def obstacle(own: WriterSettings, active: WriterSettings) -> str:
    """Why this instance must not take over from that writer; otherwise empty. Earlier releases record no settings."""
    if own.retention_ms < active.retention_ms:
        retention = format_duration(active.retention_ms * 10**6)
        return f"its --retention is shorter than {retention}. To shorten it, begin with the active instance"
    if active.retention_ms and own.key_id != active.key_id:
        return "its first encryption key is another one. To rotate the key, begin with the active instance"
    return ""


def silence_s(active: WriterSettings) -> float:
    """The time without a manifest after which this writer counts as failed."""
    return max(MIN_SILENCE_S, SILENT_COMMITS * active.commit_ms / 1000)


class Instance:
    """Runs a backup whenever it is this process's turn. Without a name, it takes over at once and never waits.

    `new_backup` returns a backup that has not run yet. A backup checks the source and the store before it asks the
    rule, so an instance waits only if it could also write.
    """

    def __init__(self, new_backup: Callable[[TakeoverRule], ContinuousBackup], objects: Objects) -> None:
        self._new_backup = new_backup
        self._objects = objects
        self._has_waited = False
        self._silent_sequence = 0
        self._obstacle = ""
        self.state = State.RUNNING
        self.backup = new_backup(self._may_take_over)

    @property
    def problem(self) -> str:
        """As that of a backup. A waiting instance has one only if it could never take over."""
        return self._obstacle if self.state is State.WAITING else self.backup.problem

    async def run(self) -> NoReturn:
        """Raises as `ContinuousBackup.run`."""
        while True:
            try:
                await self.backup.run()
            except Fenced:
                if not self.backup.settings.name:
                    raise
            self.backup = self._new_backup(self._may_take_over)
            self._has_waited = True
            self._silent_sequence = await self._wait_for_silence()
            self.state = State.RUNNING

    def _may_take_over(self, newest: layout.Committed) -> bool:
        """Returns whether this instance may write the manifest after `newest`.

        After a wait, only the silence counts, so that two instances with one name do not keep fencing each other.
        """
        name = self.backup.settings.name
        if not name:
            return True
        if self._has_waited:
            return newest.sequence == self._silent_sequence
        # The writer of an earlier release is most likely this instance, before its upgrade.
        return not newest.manifest.HasField("settings") or newest.manifest.settings.name == name

    async def _wait_for_silence(self) -> int:
        """Returns the sequence of the manifest after which the writer has committed nothing for too long."""
        now = asyncio.get_running_loop().time
        host = self.backup.host
        known_sequence = 0
        known_since = now()
        logged = ""
        while True:
            polled_at = now()
            sequence, active = await self.backup.store_retries(self._read_newest)
            if sequence != known_sequence:
                known_sequence = sequence
                known_since = now()
            writer = f"the instance {quoted(active.name)}" if active.name else "a `backup follow` without --instance"
            reason = obstacle(self.backup.settings, active)
            self._obstacle = reason and f"this instance cannot take over from {writer}: {reason}"
            self.state = State.WAITING
            text = f"Warning: {self._obstacle}" if reason else f"Waiting while {writer} writes the backup"
            if text != logged:
                host.write(Kind.WARNING if reason else Kind.INFO, text)
                logged = text
            if not reason and polled_at - known_since >= silence_s(active):
                host.info(f"Taking over from {writer}, which has committed nothing for {polled_at - known_since:.0f} s")
                return sequence
            await asyncio.sleep(POLL_S)

    async def _read_newest(self) -> tuple[int, WriterSettings]:
        """Returns the newest manifest's sequence, and the settings of its writer.

        Raises BackupError if the backup has vanished, since a new one would hide that.
        """
        sequence = await manifests.newest_sequence(self._objects)
        if sequence:
            with suppress(MissingObject):  # The writer may have deleted it since.
                return sequence, (await layout.read_manifest(self._objects, sequence)).settings
        newest = await layout.load_newest(self._objects)
        if newest is None:
            raise BackupError("the backup has disappeared from its location: check the mount or the bucket")
        return newest.sequence, newest.manifest.settings
