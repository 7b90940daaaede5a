"""Starts a program in a process group that is killed when this process exits, even by SIGKILL.

The group's leader is a shell that waits for the end of a pipe. PR_SET_PDEATHSIG would not do: it fires when the
starting *thread* exits.
"""

import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen
from typing import IO, Final
from weakref import WeakSet

from kvorum.base.runtime.platforms import after_fork

TIMEOUT_S: Final = 30.0
POLL_S: Final = 0.005
MAX_POLL_S: Final = 0.025
POLL_SHARE: Final = 0.02
"""Many conditions cost a request, so the interval grows to this share of the time waited so far."""

_WATCHDOG: Final = ("/bin/sh", "-c", "trap '' HUP INT TERM; read line; kill -KILL 0")
_pipes: Final[WeakSet[IO[bytes]]] = WeakSet()


def wait_until(condition: Callable[[], bool], what: str, timeout_s: float = TIMEOUT_S) -> None:
    """Polls until `condition()` is true. Raises a TimeoutError that names `what`."""
    started_at = time.monotonic()
    while not condition():
        waited_s = time.monotonic() - started_at
        if waited_s > timeout_s:
            raise TimeoutError(f"waited {timeout_s} s for: {what}")
        time.sleep(min(max(POLL_S, waited_s * POLL_SHARE), MAX_POLL_S))


class ProcessGroup:
    """A program and its descendants. A terminal's Ctrl-C does not reach them."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], log: IO[bytes]) -> None:
        self._watchdog = Popen(_WATCHDOG, bufsize=0, stdin=PIPE, stdout=DEVNULL, stderr=DEVNULL, process_group=0)
        assert self._watchdog.stdin is not None
        _pipes.add(self._watchdog.stdin)
        try:
            self.root = Popen(
                command, stdin=DEVNULL, stdout=log, stderr=log, env=environment, process_group=self._watchdog.pid
            )
        except BaseException:
            self._watchdog.communicate()
            raise

    def kill(self) -> None:
        """Kills all its processes, and waits until they have released their ports and file locks. Call it once."""
        os.killpg(self._watchdog.pid, signal.SIGKILL)
        self.root.wait()
        self._watchdog.communicate()
        wait_until(lambda: not self.pids(), "killed processes to exit")

    def pids(self) -> list[int]:
        """The processes that are still running, without the shell. Without /proc, it finds none."""
        running = []
        for pid in [int(path.name) for path in Path("/proc").glob("[0-9]*")]:
            with suppress(OSError):  # it has just exited, or belongs to another user
                if pid != self._watchdog.pid and os.getpgid(pid) == self._watchdog.pid:
                    # In a container without an init, orphans stay zombies. A zombie's other threads may hold files.
                    status = Path(f"/proc/{pid}/status").read_bytes()
                    if b"State:\tZ" not in status or b"Threads:\t1\n" not in status:
                        running.append(pid)
        return running


def _close_pipes() -> None:
    """A forked child must not keep its parent's servers alive."""
    for pipe in _pipes:
        pipe.close()


after_fork(_close_pipes)
