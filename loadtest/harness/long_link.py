"""A loopback TCP relay that adds a round-trip time. It limits neither bandwidth nor the data in flight."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Iterator

READ_BYTES = 1 << 20


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float) -> None:
    """Copies one direction until its end, which is delayed too."""
    in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

    async def receive() -> None:
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(READ_BYTES):
                in_flight.put_nowait((time.monotonic() + delay_s, data))
        in_flight.put_nowait((time.monotonic() + delay_s, b""))

    async def deliver() -> None:
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            while True:
                due_at, data = await in_flight.get()
                await asyncio.sleep(due_at - time.monotonic())
                if not data:
                    return
                writer.write(data)
                await writer.drain()

    await asyncio.gather(receive(), deliver())


@contextlib.contextmanager
def long_link(address: str, round_trip_s: float) -> Iterator[str]:
    """Yields the address of a relay to `address`."""
    host, _, port = address.rpartition(":")

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Cancellation at shutdown is a normal end; asyncio would log it as an error of this callback.
        with contextlib.suppress(ConnectionError, asyncio.CancelledError), contextlib.closing(writer):
            far_reader, far_writer = await asyncio.open_connection(host, port, limit=READ_BYTES)
            with contextlib.closing(far_writer):
                delay_s = round_trip_s / 2
                await asyncio.gather(_forward(reader, far_writer, delay_s), _forward(far_reader, writer, delay_s))

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        server = runner.run(asyncio.start_server(relay, "127.0.0.1", 0, limit=READ_BYTES))
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever, name="long-link", daemon=True)
        thread.start()
        try:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            server.close()
