"""Replaces a renderer's files: all of them or none, with a check before and a reload after.

A journal beside the first target records the phase, so that the next start completes whatever a crash has interrupted.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

from kvorum.base.runtime.durable_files import durable_file
from kvorum.ctl.subcommands.fleet.hooks import Hook
from kvorum.ctl.subcommands.fleet.targets import Target
from kvorum.ctl.subcommands.fleet.tree import Files


class Phase(StrEnum):
    SETTLED = "settled"
    RELOAD_PENDING = "reload pending"


class Journal(NamedTuple):
    phase: Phase = Phase.SETTLED
    revisions: Mapping[str, int] = {}
    """By prefix, in hexadecimal: the revision from which the installed files were rendered."""
    unconfirmed: Mapping[str, bool] = {}
    """The targets that are being installed or checked, and must be restored: whether each has existed before."""


class Installation:
    """Its methods raise OSError and HookFailed."""

    def __init__(self, targets: Sequence[Target], check: Hook | None, reload: Hook | None) -> None:
        self._targets = sorted(targets, key=lambda target: target.path)
        self._check = check
        self._reload = reload
        self._journal_path = self._targets[0].work_directory / "journal"
        self.journal = Journal()

    def open(self) -> list[Target]:
        """Locks the targets, and restores those that a crash has left unconfirmed. Returns those."""
        for target in self._targets:
            target.read()
            target.lock()
        if self._journal_path.exists():
            try:
                phase, revisions, unconfirmed = json.loads(self._journal_path.read_bytes())
                self.journal = Journal(Phase(phase), dict(revisions), dict(unconfirmed))
            except ValueError, TypeError:
                self.journal = Journal(Phase.RELOAD_PENDING)  # in doubt, the service has not read the files
        restored = [target for target in self._targets if str(target.path) in self.journal.unconfirmed]
        self._roll_back()
        return restored

    def close(self) -> None:
        for target in self._targets:
            target.unlock()

    async def install(self, wanted: Mapping[Target, Files], revisions: Mapping[str, int]) -> list[Target]:
        """Returns the targets that have changed. After an error or a cancellation, none has."""
        self._roll_back()  # an earlier one may have failed
        changed = [target for target, files in wanted.items() if not await asyncio.to_thread(target.has, files)]
        if not changed:
            return []
        try:
            for target in changed:
                await _uninterrupted(asyncio.to_thread(target.stage, wanted[target]))
            await self._check_staged(changed)
            unconfirmed = {str(target.path): target.keep_previous() for target in changed}
            self._record(self.journal._replace(unconfirmed=unconfirmed))
            for target in changed:
                target.install()
            if self._check is not None and not self._check.takes_path:
                await self._check.run()
            self._record(Journal(Phase.SETTLED if self._reload is None else Phase.RELOAD_PENDING, revisions))
        except BaseException:
            self._roll_back()
            raise
        return changed

    async def _check_staged(self, changed: Sequence[Target]) -> None:
        if self._check is not None and self._check.takes_path:
            for target in changed:
                await self._check.run(target.staged)

    async def reload(self) -> bool:
        """Runs the reload if one is pending, and returns whether it has.

        The previous versions are deleted only now, because the service may still have been reading a directory.
        """
        is_pending = self.journal.phase is Phase.RELOAD_PENDING and not self.journal.unconfirmed
        if is_pending and self._reload is not None:
            await self._reload.run()
        if is_pending:
            self._record(self.journal._replace(phase=Phase.SETTLED))
        self._roll_back()
        return is_pending and self._reload is not None

    def _roll_back(self) -> None:
        """Restores the unconfirmed targets, and deletes all versions that are not installed."""
        unconfirmed = self.journal.unconfirmed
        for target in self._targets:
            if (existed := unconfirmed.get(str(target.path))) is not None:
                target.restore(existed=existed)
            target.clean_up()
        if unconfirmed:
            self._record(self.journal._replace(unconfirmed={}))

    def _record(self, journal: Journal) -> None:
        with durable_file(self._journal_path, suffix=".part") as file:
            file.write(json.dumps(journal).encode())
        self.journal = journal


async def _uninterrupted(work: Awaitable[None]) -> None:
    """A cancellation waits for a thread, whose files the clean-up would otherwise miss."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.shield(task)
    finally:
        await asyncio.wait([task])
