"""A single member in a thread of the test's process, for tests of API and command logic.

It has the real front, raft, apply and watch, a real WAL and store, and a real client port, so any client, command or
proxy can use it. All four share one event loop, and pass their frames in memory. It has no supervisor and does not sync
its WAL: tests of signals, restarts, durability or process metrics need `start_kvorum`. So do tests that patch
the clock or code that it shares with them.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from kvorum.base.runtime.lifeline import ControlMessage, InheritedFd, Lifeline
from kvorum.base.telemetry.log import Logger
from kvorum.node import datadir
from kvorum.node.__main__ import _remote_lookups
from kvorum.node.apply.builder import ApplyComponents
from kvorum.node.apply.host.host import ProcessHost
from kvorum.node.apply.loop import Apply
from kvorum.node.config import Config
from kvorum.node.flags import Start, parse
from kvorum.node.front.process import FrontProcess
from kvorum.node.identity import encode_bootstrap_entry
from kvorum.node.links.frames import Frame, Process, pack_frame, unpack_frame
from kvorum.node.links.link_zmq import Arrivals, Links
from kvorum.node.processes import listeners
from kvorum.node.processes.child import ChildContext, ListenerKind, Role
from kvorum.node.processes.event_loop import TICK_S, Shell
from kvorum.node.raft.disk_watchdog import DiskWatchdog
from kvorum.node.raft.process import RaftProcess
from kvorum.node.raft.start import METADATA, write_bootstrap_entry
from kvorum.node.raft.wal.activity import DiskActivity
from kvorum.node.raft.wal.disk import DiskDirectory
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.node.start.bootstrap import load_or_create_identity
from kvorum.node.watch.process import Watch
from loadtest.harness.launcher import Kind, Server
from tests.server_thread import ServerThread
from tests.waiting import DEADLINE_S

SEGMENT_BYTES = 1 << 20


class InProcessMember(Server):
    """An exception in any component stops the member, and is raised by `close`."""

    def __init__(self, directory: Path, flags: Mapping[str, str]) -> None:
        super().__init__(Kind.KVORUM, directory, {"front-workers": "1", **flags})

    def start(self, timeout: float = DEADLINE_S) -> None:
        argv = ["kvorum", *(f"--{name}={value}" for name, value in self._all_flags().items())]
        parsed = parse(argv, {}, lambda path: Path(path).read_bytes())
        assert isinstance(parsed, Start), parsed
        config = parsed.config
        log_file = self._resources.enter_context(self.log_path.open("ab", buffering=0))
        logger = Logger((lambda _level, line: log_file.write(line),), config.log.level, config.log.format)
        thread = ServerThread(logger)
        self._resources.callback(thread.stop)
        assert thread.start(Generation(config, logger, thread).serving(), timeout), self.log_tail()


class Generation:
    """Takes the place of the supervisor and of each process's main loop."""

    def __init__(self, config: Config, logger: Logger, thread: ServerThread) -> None:
        self._config = config
        self._logger = logger
        self._thread = thread

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        config, logger = self._config, self._logger
        child = self._bootstrap()
        links = MemoryLinks.connect(Process.RAFT, Process.APPLY, Process.WATCH, Process.FRONT)
        raft_links, apply_links, watch_links, front_links = links
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(driving_core(Watch([Process.FRONT], watch_links, time.monotonic), watch_links))

            host = ProcessHost(config.db_path, config.snap_path, child.lifeline, logger)
            apply = Apply(ApplyComponents(child, apply_links, logger, host))
            stack.callback(apply.close)
            stack.enter_context(driving_core(apply, apply_links))

            watchdog = DiskWatchdog(DiskActivity(), logger, child.lifeline.heartbeat)
            raft = RaftProcess(child, raft_links, _create_wal(child), logger, self._thread.fail, watchdog)
            await stack.enter_async_context(driving_shell(raft))

            bound = listeners.bind(
                [entry for entry in listeners.configured_listeners(config) if entry[1] is not ListenerKind.PEERS], False
            )
            listeners.listen(bound)
            lifeline = MemoryLifeline(partial(self._thread.ready.set_result, None))
            child = replace(child, role=Role.FRONT, listeners=tuple(bound), lifeline=lifeline)
            front = FrontProcess(child, front_links, logger)
            await stack.enter_async_context(driving_shell(front))
            yield

    def _bootstrap(self) -> ChildContext:
        config, logger = self._config, self._logger
        datadir.prepare(config.data_dir, config.wal_dir, logger)
        identity = load_or_create_identity(config, _remote_lookups(config, logger), logger)
        return ChildContext(
            role=Role.APPLY,
            index=0,
            config=config,
            run_dir="",
            incarnation=1,
            parent_pid=os.getpid(),
            member_id=identity.member_id,
            cluster_id=identity.cluster_id,
            listeners=(),
            lifeline=MemoryLifeline(lambda: None),
            lock=InheritedFd(-1),
            bootstrap_entry=encode_bootstrap_entry(identity),
        )


def _create_wal(child: ChildContext) -> WriteAheadLog:
    directory, metadata = DiskDirectory(Path(child.config.wal_path)), METADATA.pack(child.member_id, child.cluster_id)
    log = WriteAheadLog.create(directory, metadata, segment_bytes=SEGMENT_BYTES, fsync=False)
    write_bootstrap_entry(log, child.bootstrap_entry)
    return log


class MemoryLifeline(Lifeline):
    def __init__(self, on_ready: Callable[[], None]) -> None:
        self.report_ready = on_ready

    def heartbeat(self, now_s: float) -> None:
        pass

    def _send(self, message: ControlMessage, text: str = "") -> None:
        assert message in (ControlMessage.LONG_BEGIN, ControlMessage.LONG_END), f"needs a supervisor: {text}"


class MemoryInbox:
    has_more_queued = False

    def __init__(self, wake: Callable[[], None]) -> None:
        self.frames: list[Frame] = []
        self._wake = wake

    def sender(self, process: int) -> SimpleNamespace:
        def send(kind: int, start: int, payload: bytes) -> None:
            self.frames.append(unpack_frame(pack_frame(process, kind, start, payload)))
            self._wake()

        return SimpleNamespace(send=send)

    def read(self, *, read_queue: bool) -> list[Frame]:
        frames, self.frames = self.frames, []
        return frames


class MemoryLinks(Links):
    """`Links` without sockets. `on_input` runs in the event loop's next iteration after frames have arrived."""

    def __init__(self, process: int) -> None:
        self.process = process
        self.on_input: Callable[[], None] | None = None
        self._data, self._control = MemoryInbox(self.wake), MemoryInbox(self.wake)
        self._loop = asyncio.get_running_loop()
        self._is_scheduled = False
        self._init_streams()

    @classmethod
    def connect(cls, *processes: int) -> list[MemoryLinks]:
        peers = [cls(process) for process in processes]
        for links in peers:
            links._out = {peer.process: peer._data.sender(links.process) for peer in peers}
            links._out_control = {peer.process: peer._control.sender(links.process) for peer in peers}
        return peers

    @property
    def has_control(self) -> bool:
        return bool(self._control.frames)

    def wake(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._notify)

    def _notify(self) -> None:
        self._is_scheduled = False
        if self.on_input is not None:
            self.on_input()


@contextlib.contextmanager
def driving_core(core: Apply | Watch, links: MemoryLinks) -> Iterator[None]:
    loop = asyncio.get_running_loop()
    timer = loop.call_soon(links.wake)

    def run_once() -> None:
        nonlocal timer
        timer.cancel()
        core.run_once(Arrivals(links.receive_control(), links.receive()))
        timer = loop.call_later(core.poll_timeout_s(), links.wake)

    core.start()
    links.on_input = run_once
    try:
        yield
    finally:
        links.on_input = None


@contextlib.asynccontextmanager
async def driving_shell(shell: Shell) -> AsyncIterator[None]:
    loop, links = asyncio.get_running_loop(), shell.links

    def on_input() -> None:
        if links.has_control:
            shell.on_control(True)
        shell.on_data(True)

    def tick() -> None:
        nonlocal timer
        shell.tick()
        timer = loop.call_later(TICK_S, tick)

    links.on_input, timer = on_input, loop.call_soon(tick)
    try:
        yield
    finally:
        await shell.stop()
        links.on_input = None
        timer.cancel()
