"""Runs an operator's check or reload in a shell, with a time limit."""

from __future__ import annotations

import asyncio
import os
import shlex
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.base.runtime.platforms import signal_process_group

PLACEHOLDER: Final = "{}"

EXIT_TIMEOUT_S: Final = 5.0

MAX_OUTPUT_BYTES: Final = 64 << 10
QUOTED_LINES: Final = 3
"""A failure quotes this many of the last lines of output."""


class HookFailed(Exception):
    """The text names the command, and ends with its last output."""


class Hook(NamedTuple):
    command: str
    timeout_s: float

    @property
    def takes_path(self) -> bool:
        return PLACEHOLDER in self.command

    async def run(self, path: Path | None = None) -> None:
        """`path` replaces the placeholder. A timeout or a cancellation kills the command's group. Raises HookFailed."""
        command = self.command if path is None else self.command.replace(PLACEHOLDER, shlex.quote(str(path)))
        name = " ".join(self.command.replace(PLACEHOLDER, "").split())
        try:
            output, process = await _start(command)
        except OSError as error:
            raise HookFailed(f"cannot start {name}: {error.strerror}") from None
        try:
            async with asyncio.timeout(self.timeout_s):
                code = await process.wait()
        except TimeoutError:
            raise HookFailed(f"{name} timed out after {self.timeout_s:g} s{output.quote()}") from None
        finally:
            if process.returncode is None:
                signal_process_group(process.pid)
                with suppress(TimeoutError):  # it may be stuck on a dead mount
                    await asyncio.wait_for(process.wait(), EXIT_TIMEOUT_S)
        if code:
            outcome = f"exited with {code}" if code > 0 else f"was killed by {signal.strsignal(-code)}"
            raise HookFailed(f"{name} {outcome}{output.quote()}")


class _Output:
    """The end of a command's output. It reads on after the command, which may have started a daemon that writes."""

    def __init__(self, pipe: int) -> None:
        self._pipe: int | None = pipe
        self._tail = b""
        os.set_blocking(pipe, False)
        asyncio.get_running_loop().add_reader(pipe, self._read)

    def _read(self) -> None:
        if self._pipe is None:
            return
        try:
            data = os.read(self._pipe, MAX_OUTPUT_BYTES)
        except BlockingIOError:
            return
        self._tail = (self._tail + data)[-MAX_OUTPUT_BYTES:]
        if not data:
            asyncio.get_running_loop().remove_reader(self._pipe)
            os.close(self._pipe)
            self._pipe = None

    def quote(self) -> str:
        self._read()
        lines = [line for line in self._tail.decode(errors="backslashreplace").splitlines() if line.strip()]
        return f": {'; '.join(lines[-QUOTED_LINES:])}" if lines else ""


async def _start(command: str) -> tuple[_Output, asyncio.subprocess.Process]:
    reading, writing = os.pipe()
    output = _Output(reading)
    try:
        process = await asyncio.create_subprocess_shell(
            command, stdin=subprocess.DEVNULL, stdout=writing, stderr=writing, start_new_session=True
        )
    finally:
        os.close(writing)
    return output, process
