"""Loopback relays for peer traffic, which let tests partition a cluster without privileges.

Each member advertises the port of a relay that forwards to its real peer listener. All members dial the same port, so
the relay identifies the dialer from the kernel's socket tables. A blocked direction loses no data: bytes stall, as they
do while TCP retransmits lost packets, and new connections wait.
"""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine, Iterable
from pathlib import Path
from typing import Any

from loadtest.harness import processes

Link = tuple[str, str]
"""(from, to): the names of two members."""


def socket_inode(local_port: int, remote_port: int) -> int | None:
    """The inode of the open loopback TCP socket with these ports, from /proc/net/tcp (proc(5)).

    A socket that its process has closed stays in the table for a while, with the inode 0.
    """
    addresses = f" 0100007F:{local_port:04X} 0100007F:{remote_port:04X} "
    with Path("/proc/net/tcp").open() as table:  # the kernel takes milliseconds to list all of it
        for line in table:
            if addresses in line:
                return int(line.split()[9]) or None
    return None


def holds_socket(pids: Iterable[int], inode: int) -> bool:
    name = f"socket:[{inode}]"
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # it has just exited
            for entry in Path(f"/proc/{pid}/fd").iterdir():
                with contextlib.suppress(FileNotFoundError):
                    if str(entry.readlink()) == name:
                        return True
    return False


async def close_listener(server: asyncio.Server) -> None:
    """Returns once every accepted connection has its protocol. asyncio leaks one whose server closes before that."""
    for listener in server.sockets:
        asyncio.get_running_loop().remove_reader(listener)
    for _ in range(2):  # one iteration creates the transport, and the next calls `connection_made`
        await asyncio.sleep(0)
    server.close()


class _RelayEnd(asyncio.Protocol):
    """One end of a relayed connection; it forwards its input to the other end."""

    def __init__(self, live_ends: set[_RelayEnd], on_connected: Callable[[_RelayEnd], None] | None = None) -> None:
        self.transport: asyncio.Transport | None = None
        self.peer: _RelayEnd | None = None
        self.blocked = False
        self.is_write_paused = False  # the write buffer is above its high-water mark
        self.lost = asyncio.Event()
        self._live_ends = live_ends
        self._on_connected = on_connected

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self._live_ends.add(self)
        if self._on_connected is not None:
            transport.pause_reading()
            self._on_connected(self)

    def data_received(self, data: bytes) -> None:
        assert self.peer is not None and self.peer.transport is not None
        self.peer.transport.write(data)

    def connection_lost(self, error: Exception | None) -> None:
        self.lost.set()
        self._live_ends.discard(self)
        if self.peer is not None and self.peer.transport is not None:
            self.peer.transport.close()

    def pause_writing(self) -> None:
        self.is_write_paused = True
        if self.peer is not None:
            self.peer.update_reading()

    def resume_writing(self) -> None:
        self.is_write_paused = False
        if self.peer is not None:
            self.peer.update_reading()

    def update_reading(self) -> None:
        assert self.transport is not None and self.peer is not None
        if self.transport.is_closing():
            return
        if self.blocked or self.peer.is_write_paused:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()


class PeerLinks:
    """All relays of one cluster, on an event loop in its own thread. Methods return once the change is in effect."""

    def __init__(self, root_pid: Callable[[str], int | None]) -> None:
        """`root_pid` returns the root pid of a running member."""
        self._root_pid = root_pid
        self._loop = asyncio.new_event_loop()
        self._servers: dict[str, asyncio.Server] = {}
        self._pids: dict[str, list[int]] = {}  # cached per member
        self._live_ends: set[_RelayEnd] = set()
        self._open: dict[Link, set[_RelayEnd]] = {}  # the dialling ends, by (source, target)
        self._blocked: set[Link] = set()
        self._changed = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._closing = False
        self._thread = threading.Thread(target=self._loop.run_forever, name="peer-links", daemon=True)
        self._thread.start()

    def add(self, name: str, port: int, target_port: int) -> None:
        """Relays 127.0.0.1:`port` to the peer listener of the member `name` on `target_port`."""

        async def serve() -> None:
            def accept() -> _RelayEnd:
                return _RelayEnd(self._live_ends, lambda end: self._spawn(self._relay(end, name, port, target_port)))

            self._servers[name] = await self._loop.create_server(accept, "127.0.0.1", port)

        self._run(serve())

    def block(self, *links: Link) -> None:
        self._run(self._set_blocked(self._blocked | set(links)))

    def isolate(self, name: str) -> None:
        others = [other for other in self._servers if other != name]
        self.block(*((name, other) for other in others), *((other, name) for other in others))

    def heal(self) -> None:
        """Unblocks all directions, which delivers the stalled data."""
        self._run(self._set_blocked(set()))

    def drop_connections(self) -> None:
        """Closes all connections, blocked or not. Members can reconnect immediately."""

        async def drop() -> None:
            for ends in self._open.values():
                for end in ends:
                    assert end.transport is not None
                    end.transport.abort()

        self._run(drop())

    @property
    def connections(self) -> dict[Link, int]:
        return {link: len(ends) for link, ends in self._open.items() if ends}

    def close(self) -> None:
        async def shut_down() -> None:
            self._closing = True
            for server in self._servers.values():
                await close_listener(server)
            for task in self._tasks:
                task.cancel()
            # Includes the loop's own tasks, which may hold accepted sockets that must be closed.
            await asyncio.gather(*(asyncio.all_tasks() - {asyncio.current_task()}), return_exceptions=True)
            for live_end in self._live_ends:
                assert live_end.transport is not None
                live_end.transport.abort()
            while self._live_ends:
                await asyncio.sleep(0)

        self._run(shut_down())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(10)

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _set_blocked(self, blocked: set[Link]) -> None:
        self._blocked = blocked
        self._changed.set()
        self._changed = asyncio.Event()
        for (source, target), ends in self._open.items():
            for end in ends:
                self._apply_blocks(end, source, target)

    def _apply_blocks(self, end: _RelayEnd, source: str, target: str) -> None:
        if end.peer is None:
            return
        end.blocked = (source, target) in self._blocked
        end.peer.blocked = (target, source) in self._blocked
        end.update_reading()
        end.peer.update_reading()

    def _identify_dialer(self, end: _RelayEnd, port: int) -> str | None:
        assert end.transport is not None
        dialer_port = end.transport.get_extra_info("peername")[1]
        # On a busy machine, listing all processes can exceed a member's dial timeout. So the cache is tried first, and
        # a dialer that has given up causes no listing, which would make the dialers behind it give up too.
        for refresh in (False, True):
            if (inode := socket_inode(dialer_port, port)) is None:
                return None
            for name in self._servers:
                if refresh:
                    root = self._root_pid(name)
                    self._pids[name] = [] if root is None else processes.tree(root)
                if holds_socket(self._pids.get(name, ()), inode):
                    return name
        return None

    async def _relay(self, end: _RelayEnd, target: str, port: int, target_port: int) -> None:
        assert end.transport is not None
        # Members redial a stopped peer many times a second, and identifying a dialer takes milliseconds.
        is_refused = self._closing or (not self._blocked and self._root_pid(target) is None)
        source = None if is_refused or end.lost.is_set() else self._identify_dialer(end, port)
        if source is None:  # also if the dialer has disconnected, or is not a member
            end.transport.abort()
            return
        ends = self._open.setdefault((source, target), set())
        ends.add(end)
        try:
            while {(source, target), (target, source)} & self._blocked:  # a handshake takes both directions
                await self._changed.wait()
            peer = _RelayEnd(self._live_ends)
            peer.peer = end
            try:
                await self._loop.create_connection(lambda: peer, "127.0.0.1", target_port)
            except OSError:  # the member does not listen
                end.transport.abort()
                return
            end.peer = peer
            if end.lost.is_set():
                assert peer.transport is not None
                peer.transport.abort()
                return
            self._apply_blocks(end, source, target)
            await end.lost.wait()
        finally:
            ends.discard(end)
