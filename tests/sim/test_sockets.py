"""The simulated sockets distinguish a reset from a close, because the product's transport depends on that."""

import asyncio
from unittest.mock import Mock

import pytest

from kvorum.base.wire.transport.sockets import discard_output_on_close
from tests.sim.proxy.world import World


@pytest.mark.parametrize(("resets", "received"), [(False, [b"request"]), (True, [])])
def test_resumed_server_discards_input_only_after_reset(resets, received, tmp_path):
    world, protocol = World(1, tmp_path, traced=False), Mock(asyncio.Protocol, **{"eof_received.return_value": False})
    server, client = world.new_process("server"), world.new_process("client")
    server.run(server.host.listen, "192.0.2.1", lambda: protocol, None)

    async def abandon_request():
        transport, _ = await client.create_connection(asyncio.Protocol, "192.0.2.1", 2379)
        await asyncio.sleep(0.1)
        server.worker.pause(1.0)
        transport.write(b"request")
        await asyncio.sleep(0.1)
        if resets:
            discard_output_on_close(transport)
        transport.abort()

    client.spawn(abandon_request())
    world.scheduler.run_until(2.0)

    assert not world.problems
    assert [call.args[0] for call in protocol.data_received.call_args_list] == received
    assert isinstance(protocol.connection_lost.call_args.args[0], ConnectionResetError) == resets
