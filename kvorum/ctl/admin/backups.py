"""Reads the flags of a continuous backup, opens it and exports it: for `backup`, `cluster init` and `revert`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from math import inf
from pathlib import Path
from typing import Final

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, format_os_error
from kvorum.base.cli.flags import ParsedFlags
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.times import parse_period_ms, parse_time_ms
from kvorum.ctl.context import now_ms
from kvorum.ctl.first_signal import on_first_signal
from kvorum.ctl.settings import reject_keyspace, reject_unused_tls
from kvorum.ctl.stderr import log
from kvorum.tools.backup.export import write_snapshot
from kvorum.tools.backup.interfaces import BackupError
from kvorum.tools.backup.reader import Backup, Moment, Target
from kvorum.tools.backup.stores.keys import read_key_file
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.stores.retries import RetryingStore
from kvorum.tools.backup.stores.urls import open_store

MIN_RETENTION_MS: Final = 1000
MIN_VERIFY_MS: Final = 1000
MIN_COMMIT_MS: Final = 100
MAX_COMMIT_MS: Final = 3_600_000


def open_objects(flags: ParsedFlags, flag: str) -> Objects:
    if not flags[flag]:
        raise CommandFailed(f"--{flag} is required", EXIT_BAD_ARGUMENTS)
    if "encryption-key-file" in flags.changed and not flags["encryption-key-file"]:  # such as an unset shell variable
        raise CommandFailed("empty string is passed to --encryption-key-file option", EXIT_BAD_ARGUMENTS)
    keys = read_key_file(flags["encryption-key-file"]) if flags["encryption-key-file"] else None
    store = open_store(flags[flag], create=flag == "to")
    return Objects(store if flag == "to" else RetryingStore(store, log), keys)  # `follow` has its own retries


@asynccontextmanager
async def open_backup(flags: ParsedFlags) -> AsyncIterator[Backup]:
    """Opens the backup at --from. A BackupError within the context becomes CommandFailed."""
    try:
        yield await Backup.open(open_objects(flags, "from"))
    except BackupError as error:
        raise CommandFailed(str(error)) from None


def target_of(flags: ParsedFlags) -> Target:
    """Returns the revision or time that --to-revision or --to-time selects."""
    if {"to-time", "to-revision"} <= set(flags.changed):
        raise CommandFailed("--to-time and --to-revision exclude each other", EXIT_BAD_ARGUMENTS)
    if "to-time" in flags.changed:
        try:
            return Target(time_ms=max(1, parse_time_ms(flags["to-time"], now_ms())))
        except ValueError as error:
            raise CommandFailed(f"--to-time: {error}", EXIT_BAD_ARGUMENTS) from None
    if "to-revision" in flags.changed and flags["to-revision"] <= 0:
        raise CommandFailed("--to-revision must be positive", EXIT_BAD_ARGUMENTS)
    return Target(revision=flags["to-revision"])


def _period_ms(flags: ParsedFlags, flag: str, expected: str, min_ms: int, max_ms: float = inf) -> int:
    with suppress(ValueError):
        if min_ms <= (period_ms := parse_period_ms(flags[flag])) <= max_ms:
            return period_ms
    raise CommandFailed(f'--{flag} must be a period {expected}, not "{flags[flag]}"', EXIT_BAD_ARGUMENTS)


def read_follow_flags(flags: ParsedFlags) -> tuple[int, int]:
    """Checks all flags, and returns the retention and the commit interval in milliseconds. Raises CommandFailed."""
    reject_keyspace(flags, "backup follow covers all keyspaces")
    reject_unused_tls(flags)
    if "instance" in flags.changed and not flags["instance"]:  # an unset shell variable must not fence the writer
        raise CommandFailed("--instance must not be empty", EXIT_BAD_ARGUMENTS)
    verify_interval_ms(flags)
    retention_ms = _period_ms(flags, "retention", "such as 36h or 7d", MIN_RETENTION_MS)
    return retention_ms, _period_ms(flags, "commit-interval", "from 100ms to 1h", MIN_COMMIT_MS, MAX_COMMIT_MS)


def verify_interval_ms(flags: ParsedFlags) -> int:
    """Returns 0 if `backup follow` must not verify. Raises CommandFailed."""
    if flags["verify-interval"] == "0":
        return 0
    return _period_ms(flags, "verify-interval", "such as 24h, or 0", MIN_VERIFY_MS)


def log_warnings(warnings: list[str]) -> list[str]:
    for warning in warnings:
        log.warn(f"Warning: {warning}")
    return warnings


async def write_interruptibly(
    backup: Backup, path: Path, moments: Sequence[Moment], is_cluster: bool, progress: ProgressBar
) -> int:
    """Writes the snapshot in a thread, and returns its size. A signal stops it and removes the partial file."""
    signals: list[None] = []

    def on_progress() -> None:
        if signals:
            raise CommandFailed("interrupted; no file was written")
        progress.advance(0)

    try:
        with on_first_signal(lambda: signals.append(None)):
            tombstones = backup.index.tombstones
            return await asyncio.to_thread(write_snapshot, path, moments, is_cluster, on_progress, tombstones)
    except OSError as error:
        raise CommandFailed(f"could not save the snapshot: {format_os_error(error)}") from None
