"""Sessions at a shell as pages print them: a line that begins with `$ ` is typed, the others are what it prints."""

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
from tests.clients.etcdctl import TIMEOUT_S, environment
from tests.kvorum.ctl.side_by_side import OURS

_STEP = re.compile(r"^\$ (.*?(?:<<'END'\n(?:.*\n)*?END)?)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
BACKGROUND = re.compile(r"\s+&(\s+#.*)?$")


class Step(NamedTuple):
    """One command, and what is printed before the next."""

    command: str
    printed: str
    in_background: bool


def steps(session: str) -> list[Step]:
    found = [Step(BACKGROUND.sub("", line), out, bool(BACKGROUND.search(line))) for line, out in _STEP.findall(session)]
    assert found, session
    return found


def masked(text: str) -> str:
    """Without what another session has otherwise: ids and revisions."""
    return re.sub(r"\b\d+(?= PUT)|(?<=revision )\d+|\b[0-9a-f]{15,16}\b", "#", text)


class Shell:
    """Runs commands with our tool on the path and a server as its default."""

    def __init__(self, server: Server, folder: Path, replaced: Mapping[str, str] | None = None) -> None:
        """`replaced`: what stands on the page, and what is taken for it here."""
        self._replaced = dict(replaced or {})
        self._variables = {
            **environment(),
            "PATH": f"{folder}:{os.environ['PATH']}",
            "KVORUMCTL_ENDPOINTS": server.address,
        }
        self._folder = folder
        self.program("kvorumctl", f'exec {shlex.join(OURS)} "$@"')

    def program(self, name: str, text: str) -> None:
        """Put a program on the path."""
        path = self._folder / name
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(path.stat().st_mode | stat.S_IXUSR)

    def _given(self, command: str) -> dict[str, Any]:
        for there, here in self._replaced.items():
            command = command.replace(there, here)
        return {"args": ["bash", "-ec", command], "env": self._variables, "cwd": self._folder}

    def run(self, command: str, stdin: str = "") -> str:
        """What a command prints. It must end well."""
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": TIMEOUT_S}
        done = subprocess.run(**self._given(command), **output, input=stdin, check=False)
        assert done.returncode == 0, (command, done.stdout)
        return done.stdout

    def start(self, command: str) -> "Background":
        """A command that goes on."""
        return Background(self._given(command))

    def play(self, session: str) -> None:
        """Type a session: everything must be printed as it stands there."""
        running: list[Background] = []
        try:
            for step in steps(session):
                if step.in_background:
                    running.append(self.start(step.command))
                    running[-1].wait_for(step.printed)
                else:
                    self._play(step, running)
        finally:
            for one in running:
                one.end()

    def _play(self, step: Step, running: Sequence["Background"]) -> None:
        expected, said = masked(step.printed), masked(self.run(step.command))
        later = expected.removeprefix(said)
        if not later:
            assert said == expected
            return
        assert running, (step.command, said)
        # The rest is of what runs behind. Nobody sees when a watch has begun, so this is done until it is seen.
        wait_until(lambda: running[-1].has(later) or not self.run(step.command), f"{later!r}", TIMEOUT_S)


class Background:
    """A command that goes on, its output read as it comes."""

    def __init__(self, given: dict[str, Any]) -> None:
        output = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self._process = subprocess.Popen(**given, **output, start_new_session=True)
        self._out = b""
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        while chunk := os.read(self._process.stdout.fileno(), 65536):
            self._out += chunk

    def has(self, text: str) -> bool:
        return masked(self._out.decode()).startswith(masked(text))

    def wait_for(self, text: str) -> None:
        wait_until(lambda: self.has(text), f"{text!r}", TIMEOUT_S)

    def end(self) -> None:
        """As Ctrl-C does."""
        os.killpg(self._process.pid, signal.SIGINT)
        self._process.wait(TIMEOUT_S)
        self._reader.join()
        assert self._process.stdout is not None
        self._process.stdout.close()


def sessions(page: Path) -> Sequence[str]:
    """The blocks of a page that are sessions of our tools."""
    blocks = re.findall(r"^```\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL)
    return [block for block in blocks if block.startswith("$ kvorum")]
