"""Serves /debug/pprof/ (HT18): checks the request, and collects the recordings of all processes in a thread."""

import fcntl
import re
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import orjson

from kvorum.base.runtime.side_thread import SideThread
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.exchange import NO_SNIFF, Request
from kvorum.server.profiling.agent import MAX_SECONDS, Recording, socket_path
from kvorum.server.profiling.encoding import encode_profile

DEFAULT_SECONDS: Final = 30

RESPONSE_TIMEOUT_S: Final = 5.0
"""For all processes together. `go tool pprof` waits half as long again as the profile lasts, and 5 s more."""

GO_ROUTES: Final = ("allocs", "block", "cmdline", "goroutine", "heap", "mutex", "symbol", "threadcreate", "trace")

INDEX: Final = f"""\
/debug/pprof/profile?seconds=N is a CPU profile of all processes, for `go tool pprof`.
N is from 1 to {MAX_SECONDS}, by default {DEFAULT_SECONDS}. One profile runs at a time.

These routes of Go's runtime are not implemented: {", ".join(GO_ROUTES)}.
"""

BUSY: Final = (409, "another profile is in progress")

_HEADERS: Final = (
    (b"Content-Type", b"application/octet-stream"),
    (b"Content-Disposition", b'attachment; filename="profile"'),
    NO_SNIFF,
)

Rejection = tuple[int, str]
"""An HTTP status and its reason."""

Authorize = Callable[[Request, Callable[[Rejection | None], None]], None]
"""Decides whether a client may request a profile, now or later."""


class ProfileRoutes:
    """`processes` name the agents in `run_dir`. A profile occupies `thread` while it lasts."""

    def __init__(self, run_dir: str, processes: Sequence[str], thread: SideThread, logger: Logger) -> None:
        self._run_dir = run_dir
        self._processes = processes
        self._thread = thread
        self._logger = logger
        self._stop: threading.Event | None = None  # of the profile in progress

    def serve(self, request: Request, authorize: Authorize) -> None:
        """Serves /debug/pprof and the paths below it."""
        name = request.path.removeprefix("/debug/pprof").removeprefix("/")
        if name in GO_ROUTES:
            _reject(request, (501, f"{name} is not implemented; kvorum serves only /debug/pprof/profile"))
        elif name not in ("", "profile"):
            request.not_found()
        elif not request.require_method("GET"):
            return
        elif name:
            authorize(request, partial(self._start, request))
        else:
            request.text(200, INDEX)

    def finish_early(self) -> None:
        """The client of a profile in progress gets the part that is recorded."""
        if self._stop is not None:
            self._stop.set()

    def close(self) -> None:
        self.finish_early()
        self._thread.close()

    def _start(self, request: Request, rejection: Rejection | None) -> None:
        text = request.query.get("seconds", [""])[0] or str(DEFAULT_SECONDS)
        seconds = int(text) if re.fullmatch("[0-9]{1,9}", text) else 0
        if rejection is not None:
            _reject(request, rejection)
        elif not 1 <= seconds <= MAX_SECONDS:
            _reject(request, (400, f"seconds must be a whole number from 1 to {MAX_SECONDS}"))
        elif self._stop is not None:
            _reject(request, BUSY)
        elif not request.exchange.ended:
            stop = self._stop = threading.Event()
            request.exchange.on_disconnect = stop.set
            work = partial(self._profile, seconds, stop, request.exchange.peer.address)
            self._thread.run(work, partial(self._respond, request))

    def _respond(self, request: Request, result: bytes | Rejection) -> None:
        self._stop = None
        if isinstance(result, bytes):
            request.respond(200, _HEADERS, result)
        else:
            _reject(request, result)

    def _profile(self, seconds: int, stop: threading.Event, client: str) -> bytes | Rejection:
        try:
            with Path(self._run_dir, "profile.lock").open("wb") as lock:  # several processes serve HTTP
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self._logger.info("recording a CPU profile", seconds=seconds, remote_addr=client)
                return self._collect(seconds, stop)
        except BlockingIOError:
            return BUSY
        except OSError as error:
            return 503, f"cannot record a profile: {error}"

    def _collect(self, seconds: int, stop: threading.Event) -> bytes | Rejection:
        start_ns, start_s = time.time_ns(), time.monotonic()
        recordings: dict[str, Recording] = {}
        with ExitStack() as stack:
            connections: dict[str, socket.socket] = {}
            for process in self._processes:
                connection = stack.enter_context(socket.socket(socket.AF_UNIX))
                connection.setblocking(False)
                try:
                    connection.connect(socket_path(self._run_dir, process))
                    connections[process] = connection
                except OSError as error:
                    recordings[process] = _failed(error)
            stop.wait(seconds)
            for connection in connections.values():
                connection.shutdown(socket.SHUT_WR)
            end_s = time.monotonic()
            for process, connection in connections.items():
                recordings[process] = _receive(connection, end_s + RESPONSE_TIMEOUT_S)
        if all("error" in recording for recording in recordings.values()):
            return 503, f"cannot record a profile: {recordings[self._processes[0]]['error']}"
        return encode_profile(recordings, start_ns, int((end_s - start_s) * 1e9))


def _receive(connection: socket.socket, deadline_s: float) -> Recording:
    # After the deadline, there is still time to read from the processes that have responded.
    connection.settimeout(max(deadline_s - time.monotonic(), RESPONSE_TIMEOUT_S / 10))
    try:
        recording: Recording = orjson.loads(b"".join(iter(partial(connection.recv, 1 << 16), b"")))
    except OSError as error:
        return _failed(error)
    except orjson.JSONDecodeError:
        return _failed("it has exited")
    return recording


def _failed(reason: object) -> Recording:
    return Recording(frames=[], samples=[], error=str(reason))


def _reject(request: Request, rejection: Rejection) -> None:
    """`go tool pprof` prints the reason only if this header is present."""
    request.text(rejection[0], f"{rejection[1]}\n", (b"X-Go-Pprof", b"1"))
