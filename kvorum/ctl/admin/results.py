"""Prints the results of a command that works on all keyspaces."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from kvorum.base.cli.commands import CommandFailed
from kvorum.ctl.context import OperatorContext
from kvorum.ctl.stderr import log
from kvorum.ctl.text.replica_status import format_pause
from kvorum.tools.replication.leftovers import list_names
from kvorum.tools.replication.standby.results import Result, Results


@asynccontextmanager
async def report_results(
    context: OperatorContext, hint: str, nothing: str, fields: Callable[[], dict[str, Any]] = dict
) -> AsyncIterator[Results]:
    """Prints each result at once, or all as JSON at the end, also after an interruption. Fails if one has failed."""
    is_json = context.session.format == "json"

    def show(result: Result) -> None:
        text = f"{result.name}: {result.outcome}"
        text += "" if result.revision is None else f" at revision {result.revision}, epoch {result.epoch}"
        text += format_pause(result.pause_s)
        context.session.write(f"{text}: {result.reason}\n" if result.reason else f"{text}\n")
        context.session.flush()

    def summarize() -> None:
        found = results.by_name.values()
        counts = Counter(result.outcome for result in found)
        pause_s = max((result.pause_s for result in found if result.pause_s is not None), default=None)
        text = "Keyspaces: " + ", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items()))
        text += "" if pause_s is None else f"; the longest pause was {pause_s:.3f} s"
        keys = ("name", "result", "revision", "epoch", "pause_seconds", "reason")
        rows = [dict(zip(keys, result, strict=True)) for result in sorted(found)]
        context.show(f"{text if counts else nothing}\n", {"keyspaces": rows, "pause_seconds": pause_s, **fields()})

    results = Results(context.host, (lambda _: None) if is_json else show)
    try:
        yield results
    except BaseException:
        if results.by_name:
            summarize()
            log.info(hint)
        raise
    summarize()
    if results.unfinished:
        raise CommandFailed(f"unfinished keyspaces: {list_names(results.unfinished)}", hint=hint)
