"""How a member reaches the others for the console."""

import asyncio
import shutil
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from kvorum.base.net.urls import parse_url
from kvorum.base.upstream.endpoints import parse_endpoint
from kvorum.node.front.console import member_clients
from kvorum.node.front.console.cluster import REPORT
from kvorum.node.front.console.member_clients import MAX_AGE_S, MemberClients
from kvorum.node.tls import server_context
from tests.kvorum.base.wire.serving import Serving
from tests.node.raft.peers.certificates import Authority, settings
from tests.virtual_time import clock, run
from tests.waiting import DEADLINE_S


def respond_with_report(call, head, message):
    call.reply(b'{"term": 3}')


def test_connection_to_a_member_is_replaced_at_its_maximum_age_and_closed_later(monkeypatch):
    first, second = Mock(close=AsyncMock()), Mock(close=AsyncMock())
    monkeypatch.setattr(member_clients, "Upstream", Mock(side_effect=[first, second]))
    others = MemberClients(SimpleNamespace(client_tls=None, advertise_client_urls=()))

    async def advance(seconds):
        await asyncio.sleep(0.01)
        clock.advance(seconds)
        await asyncio.sleep(0.01)

    async def test():
        for delay_s in (0, 1, MAX_AGE_S):
            await advance(delay_s)
            others.request_report(["http://127.0.0.1:1"], 0, "", print)
        assert (first.call.call_count, second.call.call_count, first.close.await_count) == (2, 1, 0)
        await advance(MAX_AGE_S)
        await advance(MAX_AGE_S)
        assert first.close.await_count == second.close.await_count == 1

    run(test)


@pytest.mark.slow
def test_console_connections_to_members_use_rotated_certificates(tmp_path):
    """Both members get certificates from another CA while they run."""
    before, after = Authority(tmp_path, "before"), Authority(tmp_path, "after")
    own = before.certificate("own")
    others = MemberClients(SimpleNamespace(client_tls=settings(own, before), auto_tls=False, advertise_client_urls=()))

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
        renewed = after.certificate("own")
        shutil.copy(renewed.certificate, own.certificate)
        shutil.copy(renewed.key, own.key)
        shutil.copy(after.file, before.file)
        with Serving(
            unary={REPORT: respond_with_report}, ssl=server_context(settings(after.certificate("other"), after))
        ) as other:
            assert await report_of(other.port) == {"term": 3}

    run(test)


PLAIN, SECURE = "http://127.0.0.1:1", "https://127.0.0.1:2"


@pytest.mark.parametrize(
    ("own", "listed", "token", "dialed"),
    [
        ([SECURE], [PLAIN, SECURE], "t", [SECURE]),
        ([SECURE], [PLAIN], "t", []),
        ([SECURE], [PLAIN], "", [PLAIN]),
        ([PLAIN, SECURE], [PLAIN, SECURE], "t", [SECURE]),
        ([PLAIN, SECURE], [PLAIN], "t", [PLAIN]),
        ([PLAIN], [PLAIN, SECURE], "t", [PLAIN, SECURE]),
    ],
)
def test_member_with_tls_keeps_a_token_within_tls(monkeypatch, own, listed, token, dialed):
    upstream = Mock(return_value=Mock(close=AsyncMock()))
    monkeypatch.setattr(member_clients, "Upstream", upstream)
    others = MemberClients(SimpleNamespace(client_tls=None, advertise_client_urls=[parse_url(url) for url in own]))
    results = []

    async def test():
        others.request_report(listed, 0, token, results.append)

    run(test)
    endpoints = [endpoint for call in upstream.call_args_list for endpoint in call.args[0].all]
    assert endpoints == [parse_endpoint(url) for url in dialed]
    assert ["no URL with TLS" in result for result in results] == ([] if dialed else [True])
