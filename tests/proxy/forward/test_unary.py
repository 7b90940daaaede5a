"""Unary calls through a proxy get the member's responses and errors."""

import os
import resource

import pytest

from kvorum.base.runtime.fd_limits import fds_in_use
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import (
    DeleteRangeRequest,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    StatusRequest,
    TxnRequest,
)
from loadtest.harness.launcher import Server
from tests.calls import Api
from tests.servers import start_proxy


@pytest.mark.slow
def test_put_range_and_delete_are_forwarded_to_member(api: Api, direct: Api) -> None:
    put = api(PutRequest(key=b"unary/a", value=b"1"))
    assert direct(RangeRequest(key=b"unary/a")).kvs[0].mod_revision == put.header.revision
    assert api(RangeRequest(key=b"unary/a")) == direct(RangeRequest(key=b"unary/a"))
    assert api(DeleteRangeRequest(key=b"unary/a")).deleted == 1
    assert not direct(RangeRequest(key=b"unary/a")).kvs


def test_member_error_code_and_message_are_preserved(api: Api, direct: Api) -> None:
    for request in (PutRequest(), RangeRequest(key=b"a", revision=10**9), TxnRequest(success=[{}])):
        assert api.status(request) == direct.status(request)
        assert api.status(request).code != Code.UNKNOWN


def test_lease_grant_and_status_are_forwarded(api: Api, direct: Api) -> None:
    assert api(LeaseGrantRequest(TTL=100)).TTL == 100
    assert api(StatusRequest()).version == direct(StatusRequest()).version


def test_unknown_method_is_unimplemented(api: Api) -> None:
    status, _ = api.raw("/etcdserverpb.KV/Nothing", b"")
    assert status.code == Code.UNIMPLEMENTED


@pytest.mark.slow
@pytest.mark.live
def test_proxy_raises_fd_soft_limit_to_hard_limit(kvorum_server: Server) -> None:
    soft, hard = resource.prlimit(os.getpid(), resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, fds_in_use() + 256), hard))  # it also limits this process
    try:
        with start_proxy([kvorum_server.address]) as proxy:
            assert resource.prlimit(proxy.pid, resource.RLIMIT_NOFILE) == (hard, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
