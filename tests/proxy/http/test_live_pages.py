"""A proxy's health and metrics endpoints (PX23, PX24), and its shutdown."""

import http.client
import json
import signal

import pytest

from kvorum.pb.rpc_pb2 import PutRequest
from loadtest.harness import processes
from loadtest.harness.launcher import Server, wait_until
from loadtest.harness.proxies import Proxy
from tests.calls import Api
from tests.metrics import parse_metrics
from tests.servers import SUBJECT, start_kvorum, start_proxy
from tests.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.live


def get(address: str, path: str, method: str = "GET") -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(address, timeout=DEADLINE_S)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def wait_until_healthy(address: str, path: str = "/health") -> bytes:
    """Returns the body of the first 200 response. A check fails if the member takes a second."""
    responses = []
    wait_for(lambda: responses.append(get(address, path)) or responses[-1][0] == 200)
    return responses[-1][1]


@pytest.mark.parametrize("path", ["/health", "/proxy/health"])
def test_health_endpoints_report_healthy(proxy: Server, path: str) -> None:
    assert json.loads(wait_until_healthy(proxy.address, path)) == {"health": "true", "reason": ""}


def test_unknown_path_gets_404_and_post_gets_405(proxy: Server) -> None:
    for path in ("/", "/debug/vars"):
        assert get(proxy.address, path) == (404, b"404 page not found\n")
    assert get(proxy.address, "/health", "POST")[0] == 405


@pytest.mark.parametrize("path", ["//metrics", "/proxy//health", "/proxy/../health"])
def test_non_canonical_path_is_redirected(proxy: Server, path: str) -> None:
    assert get(proxy.address, path)[0] == 307


def test_metrics_path_serves_the_members_metrics(proxy: Server) -> None:
    status, page = get(proxy.address, "/metrics")
    assert status == 200
    assert "etcd_server_has_leader" in parse_metrics(page)


def test_proxy_metrics_path_serves_the_proxys_own_metrics(proxy: Server, api: Api) -> None:
    label = '{grpc_code="OK",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}'
    before = parse_metrics(get(proxy.address, "/proxy/metrics")[1]).get(f"grpc_server_handled_total{label}", 0.0)
    api(PutRequest(key=b"pages/a"))
    status, page = get(proxy.address, "/proxy/metrics")
    assert status == 200
    after = parse_metrics(page)
    assert after[f"grpc_server_handled_total{label}"] == before + 1
    assert after["kvorum_grpc_proxy_endpoint_serving"] == 1
    assert after["etcd_grpc_proxy_watchers_coalescing_total"] == 0
    assert after["etcd_grpc_proxy_events_coalescing_total"] >= 0
    assert b"# TYPE etcd_grpc_proxy_events_coalescing_total counter\n" in page
    assert b"# TYPE etcd_grpc_proxy_watchers_coalescing_total gauge\n" in page


@pytest.mark.slow
def test_health_and_member_metrics_fail_when_member_is_down(tmp_path_factory: pytest.TempPathFactory) -> None:
    with start_kvorum() as member:
        metrics = Server(SUBJECT, tmp_path_factory.mktemp("ports"))  # for its ports alone
        try:
            with start_proxy([member.address], {"metrics-addr": f"http://{metrics.address}"}) as proxy:
                for address in (proxy.address, metrics.address):
                    wait_until_healthy(address)
                assert get(metrics.address, "/proxy/metrics")[0] == 200
                member.kill()
                status, body = get(metrics.address, "/health")
                assert status == 503
                assert json.loads(body)["health"] == "false"
                assert json.loads(body)["reason"].startswith("GET ERROR:")
                assert get(metrics.address, "/proxy/health")[0] == 503
                assert get(metrics.address, "/metrics") == (500, b"Internal server error\n")
                assert get(metrics.address, "/proxy/metrics")[0] == 200
        finally:
            metrics.close()


@pytest.mark.slow
def test_sigterm_closes_streams_and_exits_with_the_signal(kvorum_server: Server) -> None:
    with start_proxy([kvorum_server.address]) as proxy, Api(proxy.address) as api:
        api(PutRequest(key=b"pages/b"))
        with api.watch() as stream:
            api(PutRequest(key=b"pages/b"))  # on the same connection, so the proxy has the stream
            assert proxy.stop() == -signal.SIGTERM
            assert stream.wait_closed().message == "etcdserver: server stopped"


@pytest.mark.slow
def test_metrics_sum_over_workers_and_killed_worker_is_restarted(kvorum_server: Server) -> None:
    with start_proxy([kvorum_server.address], {"workers": "2"}) as proxy:
        assert isinstance(proxy, Proxy)

        def puts() -> tuple[float, float]:
            found = parse_metrics(get(proxy.address, "/proxy/metrics")[1])
            done = [value for name, value in found.items() if "handled_total" in name and '"Put"' in name]
            return found["kvorum_grpc_proxy_workers"], sum(done)

        for _ in range(20):  # each on a connection of its own, so that both workers get some
            with Api(proxy.address) as api:
                api(PutRequest(key=b"workers/a"))
        wait_for(lambda: puts() == (2, 20))  # any worker reports the total, but omits a worker that is paused
        first, second = processes.children(proxy.pid)
        processes.send_signal(first, signal.SIGHUP)
        processes.send_signal(proxy.pid, signal.SIGHUP)
        processes.send_signal(second, signal.SIGKILL)

        def restarted() -> bool:
            now = processes.children(proxy.pid)
            return len(now) == 2 and second not in now and puts()[0] == 2

        wait_until(restarted, "the worker to be started again")
        assert first in processes.children(proxy.pid)
        for _ in range(10):
            with Api(proxy.address) as api:
                api(PutRequest(key=b"workers/b"), wait_for_ready=True)
        assert proxy.stop() == -signal.SIGTERM
