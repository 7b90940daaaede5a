"""The loop of `kvorumctl render`: it waits for changes, renders, installs, reloads and reports."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, NoReturn

from kvorum.base.backoff import Backoff
from kvorum.base.cli.commands import format_os_error
from kvorum.base.quoting import quoted
from kvorum.client.recipes.contents import LiveSnapshot
from kvorum.client.recipes.rollout import Report, Versions, digest_of, printable
from kvorum.ctl.subcommands.fleet.failure import RenderFailed
from kvorum.ctl.subcommands.fleet.hooks import HookFailed
from kvorum.ctl.subcommands.fleet.installation import Installation
from kvorum.ctl.subcommands.fleet.pauses import jittered, wait_for_event, wait_until_quiet
from kvorum.ctl.subcommands.fleet.sources import Source
from kvorum.ctl.subcommands.fleet.targets import Target
from kvorum.ctl.subcommands.fleet.tree import Files
from kvorum.tools.log import Log

RETRY_BACKOFF: Final = Backoff(1.0, 120.0)
MAX_LOGGED_CHARACTERS: Final = 2000

Outputs = Mapping[Target, Callable[[Mapping[bytes, bytes]], Files]]
"""Each target with the function that makes its contents from the values, by key. That raises RenderFailed."""

Snapshots = Mapping[bytes, LiveSnapshot]
"""By prefix."""


class Pace(NamedTuple):
    delay_s: float
    splay_s: float


def render_all(outputs: Outputs, snapshots: Snapshots, *, allows_empty: bool) -> dict[Target, Files]:
    """The contents of each target. Raises RenderFailed."""
    for prefix, snapshot in snapshots.items():
        if not snapshot and not allows_empty:
            raise RenderFailed(f"the prefix {quoted(prefix)} has no keys; --allow-empty accepts that")
    values = {key: item.value for snapshot in snapshots.values() for key, item in snapshot.items()}
    return {target: make(values) for target, make in outputs.items()}


class Renderer:
    def __init__(
        self, sources: Sequence[Source], outputs: Outputs, installation: Installation, log: Log, *, allows_empty: bool
    ) -> None:
        self._sources = sources
        self._outputs = outputs
        self._installation = installation
        self._log = log
        self._allows_empty = allows_empty
        self._attempted: dict[bytes, str] = {}
        self._installed: dict[bytes, str] = {}
        self._applied: dict[bytes, str] = {}
        """By prefix, the digests of the last attempt, of the files, and of the files that the service has read."""
        self.changed = asyncio.Event()

    async def apply(self) -> str:
        """Brings the files and the service up to date. Returns the error, which is empty after a success.

        A reload that is pending for the last good files is also retried while newer keys fail.
        """
        errors = []
        for step in (self._install, self._reload):
            try:
                await step()
            except (RenderFailed, HookFailed) as error:
                errors.append(str(error))
            except OSError as error:
                errors.append(format_os_error(error))
        return printable("; ".join(dict.fromkeys(errors)), MAX_LOGGED_CHARACTERS)

    async def _install(self) -> None:
        self._attempted = {}
        snapshots = {source.prefix: source.snapshot() for source in self._sources}
        if self._is_cache_older_than_files(snapshots):
            self._log.info("The cache is older than the files, which stay")
            return
        self._attempted = {prefix: digest_of(snapshot.values()) for prefix, snapshot in snapshots.items()}
        wanted = await asyncio.to_thread(render_all, self._outputs, snapshots, allows_empty=self._allows_empty)
        revisions = {prefix.hex(): snapshot.revision for prefix, snapshot in snapshots.items()}
        for target in await self._installation.install(wanted, revisions):
            self._applied = {}  # A reload that fails may leave the service with neither version.
            self._log.info(f"Wrote {target.path} at revision {max(revisions.values())}")
        self._installed = self._attempted

    def _is_cache_older_than_files(self, snapshots: Snapshots) -> bool:
        """A cache is written with a delay, so after a crash it could undo the last change."""
        installed = self._installation.journal.revisions
        cached = [source.prefix for source in self._sources if source.is_from_cache]
        return any(snapshots[prefix].revision < installed.get(prefix.hex(), 0) for prefix in cached)

    async def _reload(self) -> None:
        if await self._installation.reload():
            self._log.info("Reloaded")
        self._applied = self._installed

    async def run(self, pace: Pace, on_result: Callable[[Report], None]) -> NoReturn:
        """Applies the keys once all prefixes are open, then after each change, and again after a failure."""
        while any(source.is_opening for source in self._sources):
            await wait_for_event(self.changed, None)
        backoff_s = 0.0
        last_error = ""
        while True:
            self.changed.clear()
            error = await self.apply()
            if error and error != last_error:
                self._log.error(f"Error: {error}")
            elif last_error and not error:
                self._log.info("The files are current again")
            on_result(self._report(error))
            last_error = error
            backoff_s = RETRY_BACKOFF.after(backoff_s) if error else 0.0
            if await wait_for_event(self.changed, jittered(backoff_s) if error else None):
                await wait_until_quiet(self.changed, pace.delay_s)
                await asyncio.sleep(random.uniform(0, pace.splay_s))

    def _report(self, error: str) -> Report:
        prefixes = [source.prefix for source in self._sources]
        versions = {
            prefix: Versions(self._applied.get(prefix, ""), self._attempted.get(prefix, "")) for prefix in prefixes
        }
        return Report(versions, error)
