"""Replays the shell sessions of the documentation: a line that starts with `$ ` is typed, the others are its output."""

import os
import re
import shlex
import signal
import stat
import subprocess
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from loadtest.harness.launcher import Server, wait_until
from tests.clients.etcdctl import environment
from tests.kvorum.ctl.side_by_side import KVORUMCTL
from tests.waiting import DEADLINE_S

_STEP = re.compile(r"^\$ ((?:.*\\\n)*.*?(?:<<'END'\n(?:.*\n)*?END)?)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
BACKGROUND = re.compile(r"\s+&(\s+#.*)?$")


class Step(NamedTuple):
    """One command and its expected output."""

    command: str
    output: str
    in_background: bool


def parse_steps(session: str) -> list[Step]:
    found = [Step(BACKGROUND.sub("", line), out, bool(BACKGROUND.search(line))) for line, out in _STEP.findall(session)]
    assert found, session
    return found


def masked(text: str) -> str:
    """Masks the ids and revisions, which differ between runs. An id is printed without leading zeros."""
    return re.sub(r"\b\d+(?= PUT)|(?<=revision )\d+|\b[0-9a-f]{12,16}\b", "#", text)


class Shell:
    """Runs commands with kvorumctl on the PATH and a server as its default endpoint."""

    def __init__(self, server: Server, folder: Path, replacements: Mapping[str, str] | None = None) -> None:
        """`replacements` maps text in the documentation to its value in the test."""
        self._replacements = dict(replacements or {})
        self._variables = {
            **environment(),
            "PATH": f"{folder}:{os.environ['PATH']}",
            "KVORUMCTL_ENDPOINTS": server.address,
            "KVORUMCTL_DIAL_TIMEOUT": f"{DEADLINE_S:.0f}s",
        }
        self._folder = folder
        self.add_program("kvorumctl", f'exec {shlex.join(KVORUMCTL)} "$@"')

    def add_program(self, name: str, text: str) -> None:
        """Puts a shell script with this name on the PATH."""
        path = self._folder / name
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(path.stat().st_mode | stat.S_IXUSR)

    def _popen_args(self, command: str) -> dict[str, Any]:
        for original, replacement in self._replacements.items():
            command = command.replace(original, replacement)
        return {"args": ["bash", "-ec", command], "env": self._variables, "cwd": self._folder}

    def attempt(self, command: str, stdin: str = "", timeout_s: float = DEADLINE_S) -> subprocess.CompletedProcess[str]:
        """Runs a command that may fail."""
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": timeout_s}
        return subprocess.run(**self._popen_args(command), **output, input=stdin, check=False)

    def run(self, command: str, stdin: str = "", timeout_s: float = DEADLINE_S) -> str:
        """Runs a command, asserts that it succeeds, and returns its output."""
        result = self.attempt(command, stdin, timeout_s)
        assert result.returncode == 0, (command, result.stdout)
        return result.stdout

    def start(self, command: str) -> Background:
        """Starts a command in the background."""
        return Background(self._popen_args(command))

    def replay(self, session: str) -> None:
        """Runs a session and asserts that its output matches the documentation."""
        running: list[Background] = []
        try:
            for step in parse_steps(session):
                if step.in_background:
                    running.append(self.start(step.command))
                    running[-1].wait_for(step.output)
                else:
                    self._replay_step(step, running)
        finally:
            for background in running:
                background.interrupt()

    def _replay_step(self, step: Step, running: Sequence[Background]) -> None:
        expected, actual = masked(step.output), masked(self.run(step.command))
        remaining = expected.removeprefix(actual)
        if not remaining:
            assert actual == expected
            return
        assert running, (step.command, actual)
        # The rest comes from the background command. A watch's start is invisible, so repeat until it is seen.
        wait_until(
            lambda: running[-1].has_output(remaining) or not self.run(step.command), f"{remaining!r}", DEADLINE_S
        )


class Background:
    """A background command whose output is collected as it arrives."""

    def __init__(self, popen_args: dict[str, Any]) -> None:
        output = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self._process = subprocess.Popen(**popen_args, **output, start_new_session=True)
        self._out = b""
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        while chunk := os.read(self._process.stdout.fileno(), 65536):
            self._out += chunk

    def has_output(self, text: str) -> bool:
        return masked(self._out.decode()).startswith(masked(text))

    def wait_for(self, text: str) -> None:
        wait_until(lambda: self.has_output(text), f"{text!r}", DEADLINE_S)

    def interrupt(self) -> None:
        """Stops the command as Ctrl-C does."""
        os.killpg(self._process.pid, signal.SIGINT)
        self._process.wait(DEADLINE_S)
        self._reader.join()
        assert self._process.stdout is not None
        self._process.stdout.close()


def sessions(page: Path) -> Sequence[str]:
    """The code blocks of a page that are sessions of kvorum's tools."""
    blocks = re.findall(r"^```\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL)
    return [block for block in blocks if block.startswith("$ kvorum")]
