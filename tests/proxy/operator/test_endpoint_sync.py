"""The member list does not turn off the TLS of a proxy's connections to members."""

import asyncio
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest

from kvorum.base.upstream.endpoints import parse_endpoint
from kvorum.pb.rpc_pb2 import Member, MemberListResponse
from kvorum.proxy.operator.own_calls import sync_endpoints


@pytest.mark.parametrize(
    ("given", "has_tls_flags", "expected"),
    [
        ("https://a:1", False, ["https://b:2"]),
        ("a:1", True, ["https://b:2"]),
        ("a:1", False, ["http://b:1", "https://b:2"]),
        ("http://a:1", True, ["http://b:1", "https://b:2"]),
    ],
)
def test_plain_urls_are_taken_only_by_a_proxy_that_has_one(given, has_tls_flags, expected):
    listed = MemberListResponse(members=[Member(name="b", clientURLs=["http://b:1", "https://b:2"])])
    core = Mock(call=AsyncMock(side_effect=[listed, asyncio.CancelledError]))
    core.upstream.endpoints.all = [parse_endpoint(given)]
    core.upstream.dial_options.tls = Mock() if has_tls_flags else None
    with suppress(asyncio.CancelledError):
        asyncio.run(sync_endpoints(core, 0, Mock()))
    assert core.upstream.search.merge_with_standby.call_args.args[0] == list(map(parse_endpoint, expected))
