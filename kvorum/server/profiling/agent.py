"""The profiling thread of each process, which waits on a Unix socket in the run directory.

A connection starts a recording. When the other side shuts down its half, the recording is sent as JSON.
"""

import select
import socket
import sys
import threading
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Final, NotRequired, TypedDict

import orjson

from kvorum.server.profiling.sampler import Frame, Stack, StackSampler
from kvorum.server.profiling.threads import ThreadTimes

MAX_SECONDS: Final = 300
"""Bounds a recording's memory: 30,000 samples per process."""

POLL_S: Final = 0.2
SEND_TIMEOUT_S: Final = 10.0


class Recording(TypedDict):
    frames: list[Frame]
    samples: list[tuple[str, str, list[int], int]]
    """The process, the thread, the stack as indexes into `frames`, and CPU nanoseconds."""
    error: NotRequired[str]


def socket_path(run_dir: str, process: str) -> str:
    return f"{run_dir}/profile-{process}"


def start_agent(run_dir: str, process: str, supervisor_pid: int | None = None) -> None:
    """Call it once, in the main thread; stacks begin below the caller. One agent also accounts for the supervisor."""
    sampler = StackSampler(sys._getframe(1))
    path = socket_path(run_dir, process)
    Path(path).unlink(missing_ok=True)  # left by a proxy worker's predecessor
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    listener.listen()
    arguments = (listener, sampler, process, supervisor_pid)
    threading.Thread(target=_serve, args=arguments, name="profiler", daemon=True).start()


def _serve(listener: socket.socket, sampler: StackSampler, process: str, supervisor_pid: int | None) -> None:
    while True:
        try:
            connection, _ = listener.accept()
        except OSError:  # out of descriptors; the profile reports a process that does not respond
            time.sleep(POLL_S)
            continue
        with connection:
            try:
                recording = _record(connection, sampler, process, supervisor_pid)
            except OSError as error:
                recording = Recording(frames=[], samples=[], error=str(error))
            connection.settimeout(SEND_TIMEOUT_S)
            with suppress(OSError):  # the requester has exited or timed out
                connection.sendall(orjson.dumps(recording))
            del recording


def _record(connection: socket.socket, sampler: StackSampler, process: str, supervisor_pid: int | None) -> Recording:
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    threads = ThreadTimes(process, supervisor_pid)
    deadline_s = time.monotonic() + MAX_SECONDS
    with sampler.sampling() as samples:
        while not poll.poll(POLL_S * 1000) and time.monotonic() < deadline_s:
            threads.poll()
    threads.poll()
    totals: Counter[Stack] = Counter()
    for stack, cpu_ns in samples:
        totals[stack] += cpu_ns
    indexes: dict[Frame, int] = {}
    rows = [
        (process, "main", [indexes.setdefault(frame, len(indexes)) for frame in stack], cpu_ns)
        for stack, cpu_ns in totals.items()
    ]
    rows += [(used.process, used.thread, [], used.cpu_ns) for used in threads.used()]
    return Recording(frames=list(indexes), samples=rows)
