"""Bursts of large reads, at a member and through a proxy with tenants."""

import asyncio
import contextlib
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvorum.base.protocol import methods
from kvorum.base.wire.client import Channel
from kvorum.base.wire.http2 import frames
from kvorum.pb.rpc_pb2 import PutRequest, RangeRequest, RangeStreamResponse, TxnRequest, WatchRequest
from loadtest.harness import processes
from loadtest.harness.launcher import Server
from tests.calls import Api
from tests.kvorum.base.wire.peer import ServerPeer
from tests.metrics import read_metrics
from tests.servers import start_kvorum, start_proxy

pytestmark = [pytest.mark.live, pytest.mark.slow]

KEYS = [b"k%03d" % number for number in range(80)]
VALUE = bytes(range(256)) * 2048
LIST = RangeRequest(key=b"k", range_end=b"l")
LIST_BYTES = len(KEYS) * len(VALUE)
TENANTS = """tenants:
  - {name: noisy, namespace: noisy/, default: true}
  - {name: quiet, namespace: quiet/, authorities: [quiet.test]}
"""


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Server]]:
    file = tmp_path_factory.mktemp("tenants") / "tenants.yaml"
    file.write_text(TENANTS)
    with start_kvorum() as member, start_proxy([member.address], {"namespaces-file": str(file)}) as proxy:
        for server in (member, proxy):
            with Api(server.address) as api:
                for key in KEYS:
                    api(PutRequest(key=key, value=VALUE))
        yield {"member": member, "proxy": proxy}


@pytest.fixture(params=[pytest.param("member", marks=pytest.mark.full), "proxy"])
def server(request: pytest.FixtureRequest, servers: dict[str, Server]) -> Server:
    return servers[request.param]


def list_keys(api: Api, request: RangeRequest | TxnRequest = LIST) -> list[bytes]:
    reply = api(request, timeout_s=120)
    kvs = reply.kvs if isinstance(request, RangeRequest) else reply.responses[0].response_range.kvs
    return [kv.key for kv in kvs if kv.value == VALUE]


@contextlib.contextmanager
def bounded_memory(server: Server) -> Iterator[None]:
    """No process of the server may grow by the size of five lists."""

    def peak_bytes(pid: int) -> int:
        return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024

    before = {}
    for pid in processes.tree(server.pid):
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak, see proc(5)
        before[pid] = peak_bytes(pid)
    yield
    assert max(peak_bytes(pid) - peak for pid, peak in before.items()) < 5 * LIST_BYTES


@pytest.mark.rotating
def test_a_burst_of_lists_has_bounded_memory_and_fails_no_put(server: Server) -> None:
    with (
        bounded_memory(server),
        Api(server.address) as noisy,
        Api(server.address, authority="quiet.test") as quiet,
        ThreadPoolExecutor(10) as threads,
    ):
        lists = [threads.submit(list_keys, noisy) for _ in range(10)]
        while not all(item.done() for item in lists):
            quiet(PutRequest(key=b"other"))
        assert [item.result() for item in lists] == [KEYS] * 10


def test_proxy_with_free_memory_repeats_no_list_of_a_burst(servers: dict[str, Server]) -> None:
    def sent_bytes() -> float:
        return read_metrics(servers["member"].address)["etcd_network_client_grpc_sent_bytes_total"]

    limits, before = range(5, 9), sent_bytes()
    with Api(servers["proxy"].address) as api:
        calls = [api.start_call(RangeRequest(key=b"k", range_end=b"l", limit=limit)) for limit in limits]
        for limit, call in zip(limits, calls, strict=True):
            assert [kv.key for kv in call.outcome().kvs if kv.value == VALUE] == KEYS[:limit]
    assert (sent_bytes() - before) // len(VALUE) == sum(limits)  # the rest is framing and health checks


@pytest.mark.rotating
def test_large_transactions_and_many_large_gets_all_succeed(server: Server) -> None:
    with Api(server.address) as api, ThreadPoolExecutor(3) as threads:
        txns = [threads.submit(list_keys, api, TxnRequest(success=[{"request_range": LIST}])) for _ in range(3)]
        gets = [api.start_call(RangeRequest(key=key), timeout_s=120) for key in KEYS * 2]
        assert [item.result() for item in txns] == [KEYS] * 3
        assert [item.outcome().kvs[0].key for item in gets] == KEYS * 2


def test_stalled_client_does_not_block_other_large_reads(servers: dict[str, Server]) -> None:
    member, peer = servers["member"], ServerPeer()
    requests = [LIST] * 10 + [RangeRequest(key=KEYS[0])] * 600
    calls = [peer.request(2 * n + 1, item.SerializeToString(), methods.RANGE) for n, item in enumerate(requests)]
    host, port = member.address.split(":")
    with bounded_memory(member), socket.create_connection((host, int(port))) as stalled, Api(member.address) as api:
        stalled.sendall(frames.PREFACE + frames.settings({}) + b"".join(calls))
        assert [list_keys(api) for _ in range(3)] == [KEYS] * 3


@pytest.mark.rotating
def test_a_range_stream_waits_for_a_slow_client(server: Server) -> None:
    async def keys() -> list[bytes]:
        channel = Channel(server.address)
        call = channel.stream(methods.RANGE_STREAM)
        await call.send(LIST.SerializeToString())
        call.half_close()
        for _ in range(2):  # time enough to have sent all of the stream
            await channel.unary(methods.RANGE, LIST.SerializeToString())
        found = [kv.key async for item in call for kv in RangeStreamResponse.FromString(item).range_response.kvs]
        await channel.close()
        return found

    assert asyncio.run(keys()) == KEYS


@pytest.mark.full
def test_progress_requests_get_responses_during_large_reads(server: Server) -> None:
    with Api(server.address) as api, api.watch() as watch, ThreadPoolExecutor(10) as threads:
        watch.send(WatchRequest(create_request={"key": b"watched"}))
        watch.wait(len)
        lists = [threads.submit(list_keys, api, RangeRequest(key=b"k", range_end=b"l", limit=10)) for _ in range(40)]
        while not all(item.done() for item in lists):
            revision = api(PutRequest(key=b"watched")).header.revision
            watch.send(WatchRequest(progress_request={}))
            watch.wait(
                lambda replies, revision=revision: (replies[-1].watch_id, replies[-1].header.revision) == (-1, revision)
            )
        assert [item.result() for item in lists] == [KEYS[:10]] * 40
