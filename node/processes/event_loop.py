"""The asyncio main loop of the front and raft processes: runs until stopped, and exits on any unhandled error."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Final, Protocol

from kvorum.base.runtime.collector import Collector
from kvorum.base.runtime.fd_limits import FdMonitor
from kvorum.base.runtime.server_loop import new_server_loop
from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.long_steps import MIN_STEP_S, TickDelay, long_steps
from kvorum.node.links.link_zmq import Links, LoopReader
from kvorum.node.processes.child import ChildContext, Role

TICK_S: Final = 0.5


class Shell(Protocol):
    @property
    def links(self) -> Links:
        """The links whose inboxes the loop reads."""

    def on_control(self, queued: bool, /) -> bool:
        """Reads control frames, from ZeroMQ's queue only if `queued`. Returns whether some remain there."""

    def on_data(self, queued: bool, /) -> bool:
        """As `on_control`, for data frames."""

    def tick(self) -> None:
        """Called each `TICK_S`."""

    async def stop(self) -> None:
        """Shuts down gracefully at the supervisor's request."""


Fail = Callable[[BaseException], None]
"""Terminates the process, and so the generation, with this error."""


def run(child: ChildContext, build: Callable[[Fail], Shell]) -> None:
    """Builds the shell inside a running loop, and runs it until a stop request or a failure."""
    with asyncio.Runner(loop_factory=new_server_loop) as runner:
        runner.run(_run(child, build))


async def _run(child: ChildContext, build: Callable[[Fail], Shell]) -> None:
    loop = asyncio.get_running_loop()
    stopped = asyncio.Event()
    failures: list[BaseException] = []

    def fail(error: BaseException) -> None:
        failures.append(error)
        stopped.set()

    def fatal_on_error(step: Callable[..., bool | None]) -> Callable[..., bool]:
        """Makes a callback's exceptions fatal, which asyncio would only log, and records its duration."""

        def run_step(*arguments: bool) -> bool:
            started = monotonic()
            try:
                has_more = bool(step(*arguments))
            except BaseException as error:
                fail(error)
                return False
            if (took_s := monotonic() - started) > MIN_STEP_S:
                long_steps.record(took_s)
            return has_more

        return run_step

    shell = build(fail)
    tick = fatal_on_error(shell.tick)

    logger = Logger.open(child.config.log)
    fd_monitor = FdMonitor(logger)
    name = f"front{child.index}" if child.role is Role.FRONT else "raft"
    long_steps.log_to(logger, name)
    tick_delay = TickDelay(long_steps, TICK_S)
    collector = Collector()

    def on_tick() -> None:
        now_s = monotonic()
        tick_delay.tick(now_s)
        child.lifeline.heartbeat(now_s)
        fd_monitor.check(now_s)
        collector.tick(now_s)
        tick()
        loop.call_later(TICK_S, on_tick)

    def on_lifeline() -> None:
        if child.lifeline.stop_requested():
            stopped.set()

    def on_unhandled(_loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
        error = context.get("exception")
        fail(error if isinstance(error, BaseException) else RuntimeError(str(context.get("message"))))

    loop.set_exception_handler(on_unhandled)
    LoopReader(shell.links.control_fds, fatal_on_error(shell.on_control), loop.add_reader, loop.call_soon)
    LoopReader(shell.links.data_fds, fatal_on_error(shell.on_data), loop.add_reader, loop.call_soon)
    loop.add_reader(child.lifeline.fileno(), on_lifeline)
    on_tick()
    await stopped.wait()
    if failures:
        raise failures[0]
    await shell.stop()
    shell.links.close()
