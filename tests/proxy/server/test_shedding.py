"""Clients that reconnect as gRPC-Go does, at a proxy that reaches no member."""

import asyncio
from itertools import pairwise
from types import SimpleNamespace

import pytest

from kvorum.base.wire.http2 import frames
from kvorum.base.wire.server import Server
from kvorum.proxy.server.shedding import shed_while_unreachable
from tests import virtual_time
from tests.node.apply.fakes import LogCapture

pytestmark = pytest.mark.slow

SETTINGS = frames.settings({})
DISMISSAL = SETTINGS + frames.goaway(0, frames.ErrorCode.NO_ERROR, b"")


async def dial(listener):
    """The server's first bytes; empty if it closes the connection instead."""
    reader, writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
    try:
        writer.write(frames.PREFACE + SETTINGS)
        return await reader.read(1000)
    except ConnectionError:
        return b""
    finally:
        writer.close()


async def speed_up_clock():
    while True:
        await asyncio.sleep(virtual_time.TICK_S)
        virtual_time.clock.advance(0.025)


@pytest.mark.parametrize("jitter", [0.8, 1.2])
@pytest.mark.parametrize("start_s", [0.5, 3.5])
def test_long_outage_keeps_the_backoff_short_and_still_fails_handshakes(jitter, start_s):
    async def test():
        server = Server(unary={}, streams={})
        async with await asyncio.get_running_loop().create_server(server.protocol_factory, "127.0.0.1", 0) as listener:
            probers = [SimpleNamespace(unreachable_ticks=1000)]
            shedding = asyncio.create_task(shed_while_unreachable(server, lambda: probers, 4, LogCapture().logger))
            clock = asyncio.create_task(speed_up_clock())
            await asyncio.sleep(start_s)
            failures = [0]  # in a row, after each attempt
            for _ in range(20):
                response = await dial(listener)
                assert response in (b"", DISMISSAL)
                failures.append(0 if response else failures[-1] + 1)
                assert failures[-1] <= 2
                if failures[-1]:
                    await asyncio.sleep(1.6 ** (failures[-1] - 1) * jitter)
            failed = [index for index, count in enumerate(failures) if count]
            assert all(later - earlier <= 5 for earlier, later in pairwise([0, *failed, len(failures)]))

            probers[0].unreachable_ticks = 0
            await asyncio.sleep(1)
            assert await dial(listener) not in (b"", DISMISSAL)
            shedding.cancel()
            clock.cancel()
            await server.shutdown(0)

    virtual_time.run(test)
