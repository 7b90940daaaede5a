"""Runs etcdctl and normalizes its output, so that two servers can be compared."""

import os
import re
import signal
import subprocess
import threading
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, Self

from loadtest.harness.launcher import Server, etcd_tool, server_environment, wait_until
from tests.waiting import DEADLINE_S

DIAL_TIMEOUT = f"--dial-timeout={DEADLINE_S:.0f}s"
"""The default of 2 s also limits a login, and can expire on a busy machine."""


class CommandResult(NamedTuple):
    """The exit status, the standard output and the last error line."""

    status: int
    out: str
    error: str


def environment() -> dict[str, str]:
    """The environment without the tools' settings. kvorumctl caches its bytecode, as it does when installed."""
    tools = ("ETCDCTL_", "KVORUMCTL_")
    return {name: value for name, value in server_environment().items() if not name.startswith(tools)}


def command(server: Server, arguments: Sequence[str], program: Sequence[str] = ()) -> list[str]:
    return [*(program or [str(etcd_tool("etcdctl"))]), f"--endpoints={server.address}", DIAL_TIMEOUT, *arguments]


def run(
    server: Server, *arguments: str, stdin: str = "", directory: Path | None = None, timeout_s: float = DEADLINE_S
) -> CommandResult:
    result = subprocess.run(
        command(server, arguments),
        input=stdin,
        capture_output=True,
        encoding="utf-8",
        errors="surrogateescape",  # -w protobuf writes bytes
        timeout=timeout_s,
        env=environment(),
        cwd=directory,
        check=False,
    )
    errors = [line for line in result.stderr.splitlines() if line.startswith("Error:")]
    return CommandResult(result.returncode, result.stdout, errors[-1] if errors else "")


# Values that depend on the server or the time: (pattern, replacement)
_VOLATILE_PATTERNS = [
    (re.compile(r'("(?:cluster_id|member_id|raft_term|raftIndex|raftTerm|raftAppliedIndex|ID|leader)":)\d+'), r"\1#"),
    (re.compile(r'("(?:ClusterID|MemberID|RaftTerm|RaftIndex|RaftAppliedIndex|Leader)" : )\d+'), r"\1#"),
    (re.compile(r'("(?:dbSize|dbSizeInUse|DBSize|DBSizeInUse)"\s*:\s*)\d+'), r"\1#"),
    (re.compile(r'("[Vv]ersion"\s*:\s*)"\d+\.\d+\.\d+"'), r'\1"#"'),
    (re.compile(r"\b[\d.]+(?:µs|us|ms|s)\b"), "#s"),
    (re.compile(r'"took":"#s"'), "#s"),
    (re.compile(r"\b[0-9a-f]{12,16}\b"), "#id"),  # printed without leading zeros
    (re.compile(r"\b\d{17,20}\b"), "#id"),
]


def _sorted_keys(match: re.Match[str]) -> str:
    return f"attached keys([{' '.join(sorted(match[1].split()))}])"  # a set, in any order


def normalize(text: str, server: Server) -> str:
    """`text` without the server's own addresses, ids, times and sizes."""
    text = text.replace(server.address, "CLIENT").replace(server.peer_address, "PEER")
    text = re.sub(r"attached keys\(\[(.*?)\]\)", _sorted_keys, text)
    for pattern, replacement in _VOLATILE_PATTERNS:
        text = pattern.sub(replacement, text)
    return "\n".join(
        re.sub("-+", "-", re.sub(" +", " ", line)) if line[:1] in "|+" else line for line in text.split("\n")
    )


class RunningCommand:
    """A long-running command of etcdctl, or of `program`, whose output is read as it arrives."""

    def __init__(self, server: Server, *arguments: str, program: Sequence[str] = ()) -> None:
        self._server = server
        self._process = subprocess.Popen(
            command(server, arguments, program),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=environment(),
        )
        self._out = bytearray()
        self._errors = bytearray()
        self._readers = [
            threading.Thread(target=self._read, args=(self._process.stdout, self._out)),
            threading.Thread(target=self._read, args=(self._process.stderr, self._errors)),
        ]
        for reader in self._readers:
            reader.start()

    @staticmethod
    def _read(pipe: object, buffer: bytearray) -> None:
        while chunk := os.read(pipe.fileno(), 65536):  # type: ignore[attr-defined]  # a pipe of Popen
            buffer += chunk

    @property
    def out(self) -> str:
        return self._out.decode()

    @property
    def errors(self) -> str:
        return self._errors.decode()

    def write(self, text: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(text.encode())
        self._process.stdin.flush()

    def wait_lines(self, count: int) -> str:
        """The output once it has that many lines."""
        description = f"{count} lines, so far: {self.out!r} {self._errors.decode()!r}"
        wait_until(lambda: self.out.count("\n") >= count, description, DEADLINE_S)
        return self.out

    def interrupt(self) -> int:
        """SIGINT, as a user does; the exit status."""
        self._process.send_signal(signal.SIGINT)
        return self.wait_exited()

    def wait_exited(self) -> int:
        return self._process.wait(DEADLINE_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._process.kill()
        self._process.wait()
        for reader in self._readers:
            reader.join()
        for pipe in (self._process.stdin, self._process.stdout, self._process.stderr):
            assert pipe is not None
            pipe.close()
