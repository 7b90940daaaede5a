"""How a member reaches the others for the console."""

import asyncio
import shutil
from types import SimpleNamespace

from kvorum.node.front.console.cluster import REPORT
from kvorum.node.front.console.member_clients import MemberClients
from kvorum.node.tls import server_context
from tests.kvorum.wire.serving import DEADLINE_S, Serving
from tests.node.raft.peers.certificates import Authority, settings


def tell(connection, stream_id, head, message):
    connection.reply(stream_id, b'{"term": 3}')


def test_renewed_certificates_are_shown_to_other_members(tmp_path):
    """Both members get certificates of another authority while they run."""
    before, after = Authority(tmp_path, "before"), Authority(tmp_path, "after")
    own = before.certificate("own")
    others = MemberClients(SimpleNamespace(client_tls=settings(own, before), auto_tls=False))

    async def report_of(port):
        for _ in range(8):  # it waits for a short time only, as a page does
            said = asyncio.get_running_loop().create_future()
            others.request_report([f"https://127.0.0.1:{port}"], 0, "", said.set_result)
            answer = await asyncio.wait_for(said, DEADLINE_S)
            if isinstance(answer, dict):
                break
        return answer

    async def test():
        with Serving(unary={REPORT: tell}, ssl=server_context(settings(before.certificate("other"), before))) as other:
            assert await report_of(other.port) == {"term": 3}
            others.close_except([])
        renewed = after.certificate("own")
        shutil.copy(renewed.certificate, own.certificate)
        shutil.copy(renewed.key, own.key)
        shutil.copy(after.file, before.file)
        with Serving(unary={REPORT: tell}, ssl=server_context(settings(after.certificate("other"), after))) as other:
            assert await report_of(other.port) == {"term": 3}
            others.close_except([])

    asyncio.run(test())
