"""How a member reaches the others for the console."""

import asyncio
import shutil
from types import SimpleNamespace

import pytest

from kvorum.node.front.console.cluster import REPORT
from kvorum.node.front.console.member_clients import MemberClients
from kvorum.node.tls import server_context
from tests.kvorum.base.wire.serving import Serving
from tests.node.raft.peers.certificates import Authority, settings
from tests.virtual_time import run
from tests.waiting import DEADLINE_S


def respond_with_report(call, head, message):
    call.reply(b'{"term": 3}')


@pytest.mark.slow
def test_console_connections_to_members_use_rotated_certificates(tmp_path):
    """Both members get certificates from another CA while they run."""
    before, after = Authority(tmp_path, "before"), Authority(tmp_path, "after")
    own = before.certificate("own")
    others = MemberClients(SimpleNamespace(client_tls=settings(own, before), auto_tls=False))

    async def report_of(port):
        for _ in range(8):  # it waits for a short time only, as a page does
            future = asyncio.get_running_loop().create_future()
            others.request_report([f"https://127.0.0.1:{port}"], 0, "", future.set_result)
            response = await asyncio.wait_for(future, DEADLINE_S)
            if isinstance(response, dict):
                break
        return response

    async def test():
        with Serving(
            unary={REPORT: respond_with_report}, ssl=server_context(settings(before.certificate("other"), before))
        ) as other:
            assert await report_of(other.port) == {"term": 3}
            others.close_except([])
        renewed = after.certificate("own")
        shutil.copy(renewed.certificate, own.certificate)
        shutil.copy(renewed.key, own.key)
        shutil.copy(after.file, before.file)
        with Serving(
            unary={REPORT: respond_with_report}, ssl=server_context(settings(after.certificate("other"), after))
        ) as other:
            assert await report_of(other.port) == {"term": 3}
            others.close_except([])

    run(test)
