"""Downloading a snapshot: errors, and a rejected token."""

import asyncio
import os

import pytest

from kvorum import AsyncClient, Client, EtcdError
from kvorum.base.wire.limits import ClientLimits
from kvorum.client import api
from kvorum.client.calls.snapshot import save
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import SnapshotRequest
from tests.servers import start_in_process, start_kvorum

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.mark.parametrize(
    ("fault", "timeout_s", "code"),
    [
        ("kill", None, Code.UNAVAILABLE),
        pytest.param("suspend", None, Code.UNAVAILABLE, marks=pytest.mark.full),
        pytest.param("suspend", 2.0, Code.DEADLINE_EXCEEDED, marks=pytest.mark.full),
    ],
)
def test_interrupted_download_fails_and_leaves_no_file(fault, timeout_s, code, tmp_path):
    limits = ClientLimits(keepalive_interval_s=None if timeout_s else 0.1, keepalive_timeout_s=0.1)

    async def download(server):
        async with AsyncClient(server.address, limits=limits) as client:
            replies = client.replies(api.SNAPSHOT, SnapshotRequest(), timeout=timeout_s)
            await anext(replies)
            getattr(server, fault)()
            await save(replies, tmp_path / "s.db")

    with start_kvorum() as server:
        with Client(server.address) as writer:
            for number in range(24):  # more than the sockets buffer
                writer.put(f"k{number}", os.urandom(1 << 20))
        with pytest.raises(EtcdError) as caught:
            asyncio.run(download(server))
    assert caught.value.code == code
    assert list(tmp_path.iterdir()) == []


def test_download_logs_in_again_after_a_rejected_token(tmp_path):
    with start_in_process() as server, Client(server.address) as guest:
        guest.add_user("root", "secret")
        guest.grant_role("root", "root")
        guest.enable_auth()
        with pytest.raises(EtcdError, match="user name is empty"):
            guest.snapshot(tmp_path / "s.db")
        with Client(server.address, user="root", password="secret") as root:
            root._settings.credentials.set_token("expired.1")
            saved = root.snapshot(tmp_path / "s.db")
    assert saved.size_bytes == (tmp_path / "s.db").stat().st_size
