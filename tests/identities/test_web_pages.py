"""With default flags, a web page can use no HTTP API of a member or proxy (J28 to J30)."""

from contextlib import ExitStack, closing
from http.client import HTTPConnection
from types import SimpleNamespace

import pytest

from kvorum.embed.ports import Port
from tests.servers import start_in_process, start_in_process_proxy, start_kvorum, start_proxy

BROWSER = {"User-Agent": "Mozilla/5.0"}
OTHER_SITE = BROWSER | {"Origin": "http://evil.example", "Content-Type": "text/plain"}
REBOUND = BROWSER | {"Host": "evil.example:2379", "Origin": "http://evil.example:2379"}
WEBSOCKET = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
}
RANGE = '{"key": "AA==", "range_end": "AA=="}'


def request(server, method, path, headers):
    """The status, the allowed origin and the body."""
    with closing(HTTPConnection(server.address, timeout=30)) as connection:
        connection.request(method, path, RANGE if method == "POST" else None, headers)
        response = connection.getresponse()
        body = b"" if response.status == 101 else response.read()
        return response.status, response.headers["Access-Control-Allow-Origin"], body


def start(stack, role, flags=None):
    if role == "member":
        return stack.enter_context(start_in_process({"enable-v2": "true", **(flags or {})}))
    member = stack.enter_context(start_in_process())
    return stack.enter_context(start_in_process_proxy([member.address], flags))


@pytest.fixture(scope="module", params=["member", "proxy"])
def server(request):
    with ExitStack() as stack:
        yield start(stack, request.param)


ROUTES = [
    ("POST", "/v3/kv/range", {}),
    ("POST", "/v3beta/kv/deleterange", {}),
    ("POST", "/console/api/v3/kv/range", {}),
    ("GET", "/v3/watch", WEBSOCKET),
    ("DELETE", "/v2/keys/a", {}),
]


@pytest.mark.parametrize(("method", "path", "headers"), ROUTES)
def test_J29_page_of_another_site_cannot_call_the_api(server, method, path, headers):
    status, origin, body = request(server, method, path, OTHER_SITE | headers)
    assert (status, origin, b"--cors" in body) == (403, None, True)


@pytest.mark.parametrize(("method", "path"), [("GET", "/v2/keys"), ("GET", "/debug/vars"), ("OPTIONS", "/v3/kv/put")])
def test_J28_page_of_another_site_cannot_read_a_response(server, method, path):
    assert request(server, method, path, OTHER_SITE)[1] is None


@pytest.mark.parametrize(("method", "path", "headers"), [*ROUTES, ("GET", "/v2/keys", {}), ("GET", "/console/", {})])
def test_J30_page_that_has_rebound_its_name_is_rejected(server, method, path, headers):
    status, _, body = request(server, method, path, REBOUND | headers)
    assert (status, b"--host-whitelist" in body) == (421, True)


def test_J30_console_other_clients_and_health_are_served(server):
    own_page = BROWSER | {"Origin": f"http://{server.address}"}
    assert request(server, "POST", "/v3/kv/range", own_page)[0] == 200
    assert request(server, "POST", "/v3/kv/range", {"Host": "any.example"})[0] == 200
    assert request(server, "GET", "/health", REBOUND)[0] == 200


@pytest.mark.slow
@pytest.mark.parametrize("role", ["member", "proxy"])
@pytest.mark.parametrize("setting", ["cors", "host-whitelist", "advertised"])
def test_J29_J30_flag_admits_the_page(role, setting):
    advertised = "advertise-client-urls" if role == "member" else "advertise-client-url"
    flags, headers = {
        "cors": ({"cors": "http://evil.example"}, OTHER_SITE),
        "host-whitelist": ({"host-whitelist": "evil.example,127.0.0.1"}, REBOUND),
        "advertised": ({advertised: "http://evil.example:2379"}, REBOUND),
    }[setting]
    with ExitStack() as stack:
        status, origin, _ = request(start(stack, role, flags), "POST", "/v3/kv/range", headers)
    assert (status, origin) == (200, "http://evil.example" if setting == "cors" else None)


@pytest.mark.slow
def test_J30_proxy_admits_a_browser_at_a_tenant_authority(tmp_path):
    (tmp_path / "tenants.yaml").write_text("tenants:\n  - {name: a, namespace: a/, authorities: [a.example]}\n")
    with ExitStack() as stack:
        proxy = start(stack, "proxy", {"namespaces-file": str(tmp_path / "tenants.yaml")})
        for host, status in (("A.example:23790", 200), ("b.example:23790", 421)):
            assert request(proxy, "POST", "/v3/kv/range", BROWSER | {"Host": host})[0] == status


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize("flags", [{}, {"host-whitelist": "127.0.0.1"}], ids=["default", "whitelist"])
@pytest.mark.parametrize("role", ["member", "proxy"])
def test_J30_peer_port_and_metrics_address_reject_only_a_rebound_page(role, flags):
    with ExitStack() as stack:
        if role == "member":
            address = stack.enter_context(start_kvorum(flags)).peer_address
            paths = "/members", "/members/hashkv"
        else:
            address = f"127.0.0.1:{stack.enter_context(Port()).number}"
            paths = "/debug/pprof/", "/debug/pprof/profile"
            profiling = {"metrics-addr": f"http://{address}", "enable-pprof": "true"}
            stack.enter_context(start_proxy([start(stack, "member").address], profiling | flags))
        port = SimpleNamespace(address=address)
        for path in paths:
            assert request(port, "GET", path, REBOUND)[0] == 421
        assert request(port, "GET", paths[0], BROWSER)[0] == 200
        assert request(port, "GET", paths[0], {"Host": "any.example"})[0] == 200
        assert request(port, "GET", "/version", REBOUND)[0] == 200
