"""A server that is out of space, or that hangs."""

import asyncio

import pytest

from kvorum import TLS, AsyncClient, Client, NoSpace, Timeout
from loadtest.harness.launcher import Kind
from tests.kvorum.client.secure import secure_server
from tests.node.raft.peers.certificates import Authority
from tests.servers import start_etcd


def test_nospace_error_is_marked_maybe_applied():
    with start_etcd({"quota-backend-bytes": "1"}) as server, Client(server.address, timeout=30) as db:
        for write in (lambda: db.put("k", "v"), lambda: db.namespace("n/").put("k", "v"), lambda: db.grant_lease(60)):
            with pytest.raises(NoSpace) as raised:
                write()
            assert raised.value.maybe_applied


def test_tls_client_closes_promptly_when_the_server_hangs(tmp_path):
    ca = Authority(tmp_path, "ca")
    files = ca.certificate("both")

    async def main(server):
        db = AsyncClient(server.address, tls=TLS(ca.file, files.certificate, files.key), timeout=30)
        await db.put("k", "v")
        server.suspend()
        with pytest.raises(Timeout):
            await db.get("k", timeout=0.1)
        async with asyncio.timeout(20):  # asyncio itself gives up a TLS shutdown after 30 s
            await db.close()

    with secure_server(Kind.KVORUM, tmp_path, files, ca.file) as server:
        server.start()
        asyncio.run(main(server))
