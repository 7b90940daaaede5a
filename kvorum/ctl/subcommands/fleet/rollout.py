"""`kvorumctl rollout status`: shows whether a prefix's current keys have arrived at all reporting agents."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from typing import Final

from kvorum import AsyncClient
from kvorum.base.cli.commands import EXIT_FAILED, CommandFailed, Invocation
from kvorum.base.cli.terminal import supports_escapes
from kvorum.client.interfaces import Deadline
from kvorum.client.recipes.rollout import AGENTS, Progress, Rollout, Summary, digest_of
from kvorum.ctl.session import Session, argument_bytes, as_command_errors
from kvorum.ctl.stderr import CLEAR_LINE, log
from kvorum.ctl.subcommands.fleet.shell import bad_arguments, client_warnings, new_client, seconds_of, until_signal

POLL_S: Final = 0.2
LOG_PROGRESS_S: Final = 5.0
MAX_LINES: Final = 20

_STATES: Final = {Progress.BEHIND: "is behind", Progress.LOST: "has stopped reporting"}


class _Waiting:
    """Follows a rollout until it has arrived, or the time is over."""

    def __init__(self, prefix: bytes, expected: int, wait_s: float) -> None:
        self._prefix = prefix
        self._expected = expected
        self._wait_s = wait_s
        self._shown = ""
        self._show_at = 0.0
        self.summary: Summary | None = None

    async def run(self, client: AsyncClient) -> None:
        deadline = Deadline(self._wait_s)
        rollout = Rollout(self._prefix)
        async with (
            client.live(self._prefix, wait=deadline.remaining_s) as keys,
            client.live(AGENTS, wait=deadline.remaining_s) as reports,
        ):
            while True:
                revisions = keys.revision, reports.revision
                self.summary = rollout.evaluate(digest_of(keys.values()), reports.values())
                if self.summary.has_arrived(self._expected) or deadline.is_expired:
                    return
                while True:
                    self._show_progress(self.summary.headline(self._expected))
                    await asyncio.sleep(min(POLL_S, deadline.remaining_s or 0))
                    if revisions != (keys.revision, reports.revision) or deadline.is_expired:
                        break

    def _show_progress(self, text: str) -> None:
        """Redraws one line on a terminal, and otherwise logs it now and then."""
        if text == self._shown:
            return
        if supports_escapes(sys.stderr):
            print(CLEAR_LINE + text, end="", file=sys.stderr, flush=True)
        elif time.monotonic() >= self._show_at:
            self._show_at = time.monotonic() + LOG_PROGRESS_S
            log.info(text)
        else:
            return
        self._shown = text


def status(invocation: Invocation) -> None:
    (prefix,) = invocation.require_arguments(1, "rollout status takes the PREFIX that the agents render")
    session = Session(invocation)
    expected: int = session.flags["expect"]
    if not prefix or expected < 0:
        raise bad_arguments("the prefix must not be empty, nor --expect negative")
    waiting = _Waiting(argument_bytes(prefix), expected, seconds_of(session, "wait", may_be_zero=True))

    async def wait() -> None:
        async with new_client(session) as client:
            await until_signal(waiting.run(client))

    with client_warnings(), as_command_errors():
        asyncio.run(wait())
    if supports_escapes(sys.stderr):
        print(CLEAR_LINE, end="", file=sys.stderr, flush=True)
    summary = waiting.summary
    if summary is None:
        raise CommandFailed("interrupted")
    is_json = session.format == "json"
    session.write(json.dumps(summary.fields(expected)) + "\n" if is_json else format_summary(summary, expected))
    if not summary.has_arrived(expected):
        raise CommandFailed("", EXIT_FAILED)


def format_summary(summary: Summary, expected: int) -> str:
    pending = [agent for agent in summary.agents if agent.progress is not Progress.CURRENT]
    lines = [summary.headline(expected)]
    for name, progress, error in pending[:MAX_LINES]:
        lines.append(f"  {name}: {error}" if progress is Progress.FAILED else f"  {name} {_STATES[progress]}")
    if len(pending) > MAX_LINES:
        lines.append(f"  {len(pending) - MAX_LINES:,} more are listed by -w json")
    if summary.other_prefixes:
        lines.append(f"  Agents report on {', '.join(summary.other_prefixes)}")
    elif not summary.agents:
        lines.append("  Agents report with `kvorumctl render --report`")
    return "".join(f"{line}\n" for line in lines)
