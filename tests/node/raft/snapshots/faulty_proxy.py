"""A TCP proxy between sender and receiver that a test can use to cut connections or corrupt data."""

import asyncio
from collections.abc import Callable


class FaultyProxy:
    """Listens on its own port and forwards connections to `port`; counts the bytes sent to the receiver."""

    def __init__(self, port: int) -> None:
        self._upstream_port = port
        self.port = 0
        self.forwarded_bytes = 0
        self.connections = 0
        self.cut_at: list[int] = []
        """The totals of forwarded bytes at which connections are cut."""
        self.alter: Callable[[bytes], bytes] = lambda data: data
        """Transforms each read of the sender's bytes."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._writers: set[asyncio.StreamWriter] = set()
        self._server: asyncio.Server | None = None

    async def open(self) -> None:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0, limit=1 << 16)
        self.port = self._server.sockets[0].getsockname()[1]

    async def close(self) -> None:
        assert self._server is not None
        self._server.close()
        self.cut()
        await self._server.wait_closed()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def cut(self) -> None:
        """Aborts all connections."""
        for writer in list(self._writers):
            writer.transport.abort()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        try:
            upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", self._upstream_port)
        except ConnectionRefusedError:
            writer.transport.abort()
            return
        self._writers |= {writer, upstream_writer}
        for source, target, is_to_receiver in ((reader, upstream_writer, True), (upstream_reader, writer, False)):
            task = asyncio.create_task(self._forward(source, target, is_to_receiver))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _forward(self, source: asyncio.StreamReader, target: asyncio.StreamWriter, is_to_receiver: bool) -> None:
        try:
            while data := await source.read(1 << 14):
                if is_to_receiver:
                    data = self.alter(data)
                    self.forwarded_bytes += len(data)
                    if self.cut_at and self.forwarded_bytes > self.cut_at[0]:
                        del self.cut_at[0]
                        self.cut()
                        return
                if target.is_closing():  # cut from the other side: uvloop refuses a write then
                    return
                target.write(data)
                await target.drain()
        except ConnectionError:
            return
        finally:
            self._writers.discard(target)
            target.close()
