"""Plain connections to a name with several addresses."""

import asyncio
import itertools
import socket

import pytest

from kvorum.base.wire.staggered import connect_any
from tests import virtual_time
from tests.gateway.backends import dropping_syns


@pytest.mark.parametrize("states", list(itertools.product(("drops", "refuses", "accepts"), repeat=2)), ids="-".join)
def test_name_is_reached_if_any_address_accepts(monkeypatch, states):
    async def test():
        with dropping_syns() as dropping, socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            peers = {"drops": ("127.0.0.1", dropping), "refuses": closed.getsockname(), "accepts": server.getsockname()}

            async def resolve(*_, **_options):
                return [(socket.AF_INET, 0, 0, "", peers[state]) for state in states]

            monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", resolve)
            connecting = asyncio.wait_for(connect_any("members", 1), 0.35)
            if "accepts" in states:
                with await connecting as sock:
                    assert sock.getpeername() == peers["accepts"]
            else:
                with pytest.raises(OSError, match="^$" if "drops" in states else "Connect call failed"):
                    await connecting

    virtual_time.run(test)
