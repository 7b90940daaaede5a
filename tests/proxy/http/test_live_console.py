"""The console of a proxy and the API as JSON, over real connections."""

import http.client
import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from kvorum.pb.rpc_pb2 import PutRequest
from loadtest.harness.launcher import Server
from tests.calls import Api
from tests.servers import start_proxy
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

FILE = """
tenants:
  - {name: alpha, namespace: console-alpha/, authorities: [alpha.test], limits: {watches: 10}}
  - {name: beta, namespace: console-beta/, authorities: [beta.test]}
"""
EVERY_KEY = {"key": "AA==", "range_end": "AA=="}


class Browser:
    """Sends requests to the proxy with `host` as the Host header."""

    def __init__(self, proxy: Server, host: str) -> None:
        self.proxy = proxy
        self.host = host

    @contextmanager
    def open(self, path: str, request: object = None) -> Iterator[http.client.HTTPResponse]:
        with closing(http.client.HTTPConnection(self.proxy.address, timeout=DEADLINE_S)) as connection:
            body = None if request is None else json.dumps(request)
            connection.request("GET" if request is None else "POST", path, body, {"Host": self.host})
            with connection.getresponse() as reply:
                yield reply

    def request_json(self, path: str, request: object = None) -> dict[str, object]:
        with self.open(path, request) as reply:
            body: dict[str, object] = json.load(reply)
            assert reply.status == 200, body
            return body


@pytest.fixture(scope="module")
def namespaces_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("console") / "tenants.yaml"
    path.write_text(FILE)
    return path


@pytest.mark.smoke
def test_json_api_and_usage_show_each_tenant_only_its_own_data(
    kvorum_server: Server, namespaces_file: Path, direct: Api
) -> None:
    flags = {"namespaces-file": str(namespaces_file), "workers": "2"}
    with start_proxy([kvorum_server.address], flags) as proxy:
        alpha, beta = Browser(proxy, "alpha.test"), Browser(proxy, "beta.test:1")
        with alpha.open("/v3/watch", {"create_request": EVERY_KEY}) as watched:
            assert json.loads(watched.readline())["result"]["created"]
            direct(PutRequest(key=b"console-beta/a"))
            alpha.request_json("/v3/kv/put", {"key": "Yg==", "value": "MQ=="})
            assert json.loads(watched.readline())["result"]["events"][0]["kv"]["key"] == "Yg=="
            usage = alpha.request_json("/console/api/use")
            assert (usage["tenant"], usage["keys"], usage["watches"]) == ("alpha", 1, 1)
        assert beta.request_json("/v3/kv/range", EVERY_KEY)["count"] == "1"
        assert "alpha" not in json.dumps(beta.request_json("/console/api/use"))
        with Browser(proxy, "elsewhere.test").open("/v3/kv/range", EVERY_KEY) as reply:
            assert reply.status == 403


@pytest.mark.slow
def test_usage_endpoint_reports_proxy_totals_without_tenants(proxy: Server) -> None:
    browser = Browser(proxy, proxy.address)
    before = browser.request_json("/console/api/use")
    browser.request_json("/v3/kv/range", EVERY_KEY)
    after = browser.request_json("/console/api/use")
    assert (after["tenant"], after["workers"]) == (None, 1)
    assert after["requests"] == int(str(before["requests"])) + 1


@pytest.mark.slow
def test_disabling_console_also_disables_json_api(kvorum_server: Server) -> None:
    with start_proxy([kvorum_server.address], {"enable-console": "false"}) as proxy:
        for path in ("/console/", "/console/api/use", "/v3/kv/range"):
            with Browser(proxy, proxy.address).open(path) as reply:
                assert (reply.status, reply.read()) == (404, b"404 page not found\n")
