"""Runs one command for many keyspaces, a few at a time, and collects the result of each.

A *step* is the work of a command, such as a cutover or a move, for one keyspace. Steps are independent: one that fails
is recorded as failed, and the others continue. After 16 temporary failures in a row a cluster is probably down, so the
steps that have not started are skipped. This module changes no data itself.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from kvorum.pb.operator_pb2 import Description
from kvorum.tools.log import Kind
from kvorum.tools.source.interfaces import Host, ReplicationError, TransientError
from kvorum.tools.tasks import cancel_and_wait

DEFAULT: Final = "(default)"
"""The name of the default keyspace in output. No named keyspace can have this name."""

FAILED: Final = "failed"
SKIPPED: Final = "skipped"
"""FAILED and SKIPPED are the outcomes after which the command is unfinished."""

MAX_UNAVAILABLE: Final = 16
"""After this many temporary failures in a row, a cluster is probably down."""


class Result(NamedTuple):
    """The outcome for one keyspace. `pause_s` is the length of its freeze, and `reason` explains a lack of success."""

    name: str
    outcome: str
    revision: int | None = None
    epoch: int | None = None
    pause_s: float | None = None
    reason: str = ""

    @classmethod
    def of(cls, copy: Description, outcome: str, pause_s: float | None = None) -> Result:
        return cls(copy.entry.name or DEFAULT, outcome, copy.header.revision, copy.entry.epoch, pause_s)


Step = Callable[[Host], Awaitable[Result]]


class Results:
    """The result of each keyspace so far. `on_result` is called as soon as a keyspace has finished."""

    def __init__(self, host: Host, on_result: Callable[[Result], None] = lambda _: None) -> None:
        self.host = host
        self._on_result = on_result
        self.by_name: dict[str, Result] = {}
        self._unavailable = 0

    @property
    def unfinished(self) -> list[str]:
        return sorted(name for name, result in self.by_name.items() if result.outcome in (FAILED, SKIPPED))

    def add(self, result: Result) -> None:
        self.by_name[result.name] = result
        self._on_result(result)

    async def run(self, steps: Mapping[str, Step], concurrency: int) -> None:
        """Runs the steps, `concurrency` at a time. If it is cancelled, it waits for the running steps to clean up."""
        queue = deque(steps.items())

        async def work() -> None:
            while queue:
                self.add(await self._run_step(*queue.popleft()))

        workers = [asyncio.create_task(work()) for _ in range(concurrency)]
        try:
            for worker in (await asyncio.wait(workers, return_when=asyncio.FIRST_EXCEPTION))[0]:
                worker.result()
        finally:
            queue.clear()
            await cancel_and_wait(workers)

    async def _run_step(self, name: str, step: Step) -> Result:
        """Runs one step and returns its result. The step's log lines are printed only if it does not succeed."""
        if self._unavailable >= MAX_UNAVAILABLE:
            return Result(name, SKIPPED, reason="a cluster is unavailable")
        lines: list[tuple[Kind, str]] = []
        try:
            result = await step(replace(self.host, write=lambda kind, text: lines.append((kind, text))))
        except (ReplicationError, OSError) as error:
            self._unavailable = self._unavailable + 1 if isinstance(error, TransientError) else 0
            return Result(name, FAILED, reason=" ".join(str(error).splitlines()))
        else:
            self._unavailable = 0
            lines.clear()
            return result
        finally:
            for kind, text in lines:
                self.host.prefixed(name).write(kind, text)
