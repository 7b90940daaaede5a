"""CORS and the whitelist of host names (behaviour J28-J30)."""

import pytest

from kvorum.server.http_access import HttpAccess, host_name, one_of
from tests.http_fake import FakeExchange

METHODS = "POST, GET, OPTIONS, PUT, DELETE"
HEADERS = "accept, content-type, authorization"
VARY = {"vary": "Origin"}


def cors(origin: str) -> dict[str, str]:
    return {
        "access-control-allow-headers": HEADERS,
        "access-control-allow-methods": METHODS,
        "access-control-allow-origin": origin,
    }


@pytest.mark.parametrize(
    ("origins", "headers"),
    [((), {}), (("*",), {}), (("*",), {"Origin": "http://x.y"}), (("http://a.b", "*"), {"Origin": "http://x.y"})],
)
def test_j28_wildcard_cors_or_a_client_that_is_no_browser_gets_any_origin(origins, headers) -> None:
    exchange = FakeExchange("GET", "/", {"Host": "localhost", **headers})
    request = HttpAccess(cors=origins).admit(exchange)
    assert request is not None
    request.not_found()
    assert exchange.reply_headers == {
        **cors("*"),
        **({} if origins else VARY),
        "content-type": "text/plain; charset=utf-8",
        "x-content-type-options": "nosniff",
    }


def test_j28_listed_origin_is_echoed_in_cors_header() -> None:
    exchange = FakeExchange("GET", "/", {"Host": "localhost", "Origin": "http://a.b"})
    request = HttpAccess(cors=["http://a.b", "http://c.d"]).admit(exchange)
    assert request is not None
    request.respond(200, (), b"")
    assert exchange.reply_headers == cors("http://a.b") | VARY


@pytest.mark.parametrize("headers", [{}, {"Origin": "http://x.y"}])
def test_j29_get_from_unlisted_origin_is_served_without_cors_headers(headers: dict[str, str]) -> None:
    exchange = FakeExchange("GET", "/", {"Host": "localhost", **headers})
    request = HttpAccess(cors=["http://a.b"]).admit(exchange)
    assert request is not None
    request.respond(200, (), b"x")
    assert (exchange.status, exchange.reply_headers) == (200, VARY)


@pytest.mark.parametrize("path", ["/v3/kv/range", "/nowhere", "*"])
def test_j28_options_request_on_any_path_returns_empty_200(path: str) -> None:
    exchange = FakeExchange("OPTIONS", path)
    assert HttpAccess().admit(exchange) is None
    assert (exchange.status, exchange.reply, exchange.reply_headers) == (200, b"", cors("*") | VARY)


@pytest.mark.parametrize("host", ["evil.com", "evil.com:2379", "", "localhost.evil.com", "[::2]:2379"])
def test_j30_host_not_in_whitelist_gets_421(host: str) -> None:
    exchange = FakeExchange("GET", "/health", {"Host": host, "Origin": "http://x.y"})
    assert HttpAccess(hosts=["localhost", "::1"]).admit(exchange) is None
    assert exchange.status == 421
    assert b"CVE-2018-5702" in exchange.reply
    assert not any(name.startswith("access-control") for name in exchange.reply_headers)


@pytest.mark.parametrize("host", ["localhost", "localhost:2379", "[::1]:2379"])
def test_j30_whitelisted_host_is_admitted(host: str) -> None:
    assert HttpAccess(hosts=["localhost", "::1"]).admit(FakeExchange("GET", "/health", {"Host": host})) is not None


@pytest.mark.parametrize("hosts", [(), ("*",), ("a", "*")])
def test_j30_empty_or_wildcard_whitelist_admits_any_host(hosts: tuple[str, ...]) -> None:
    assert HttpAccess(hosts=hosts).admit(FakeExchange("GET", "/", {"Host": "evil.com"})) is not None


def test_j30_whitelist_rejects_request_without_host_header() -> None:
    assert HttpAccess(hosts=["localhost"]).admit(FakeExchange("GET", "/")) is None


def test_j30_host_whitelist_does_not_apply_to_tls() -> None:
    exchange = FakeExchange("GET", "/", {"Host": "evil.com"})
    assert HttpAccess(hosts=["localhost"], tls=True).admit(exchange) is not None


@pytest.mark.parametrize(
    ("host", "name"),
    [
        ("a", "a"),
        ("a:1", "a"),
        ("a:", "a"),
        (":1", ""),
        ("[::1]:1", "::1"),
        ("[::1]", "[::1]"),
        ("::1", "::1"),
        ("", ""),
    ],
)
def test_host_name_strips_port(host: str, name: str) -> None:
    assert host_name(host) == name


@pytest.mark.parametrize(
    ("method", "kind"), [("POST", {"Content-Type": "text/plain"}), ("GET", {"Upgrade": "websocket"})]
)
@pytest.mark.parametrize(
    ("source", "admitted"),
    [
        ({}, True),
        ({"Origin": "http://a.b", "Sec-Fetch-Site": "cross-site"}, True),
        ({"Origin": "http://member:2379"}, True),  # the console
        ({"Origin": "https://ingress", "Sec-Fetch-Site": "same-origin"}, True),
        ({"Origin": "http://x.y"}, False),
        ({"Origin": "http://member:8080", "Sec-Fetch-Site": "same-site"}, False),
        ({"Origin": "null"}, False),
    ],
)
def test_j29_unlisted_origin_cannot_call_the_api(
    method: str, kind: dict[str, str], source: dict[str, str], admitted: bool
) -> None:
    def status(cors):
        exchange = FakeExchange(method, "/v3/kv/put", {"Host": "member:2379", **kind, **source})
        request = HttpAccess(cors=cors, is_own_host=one_of(["member"])).admit(exchange)
        assert (request is None) == (exchange.status is not None)
        return exchange.status

    is_listed = source.get("Origin") == "http://a.b"
    assert status(["*"]) is None
    assert status(["http://a.b"]) == (None if admitted else 403)
    assert status([]) == (None if admitted and not is_listed else 403)


BROWSERS = [{"Origin": "http://x.y"}, {"Sec-Fetch-Site": "same-origin"}, {"User-Agent": "Mozilla/5.0 (X11)"}]


@pytest.mark.parametrize("browser", BROWSERS)
@pytest.mark.parametrize(
    ("host", "is_admitted"),
    [
        *((host, True) for host in ("localhost", "LocalHost.:2379", "10.0.0.1:2379", "[::1]", "[fd00::1]:2379")),
        *((host, True) for host in ("db.example.com", "DB.example.com.:80", "peer:2379", "ui.example.com")),
        *((host, False) for host in ("evil.com", "localhost.evil.com", "127.0.0.1.evil.com", "example.com", "")),
    ],
)
def test_j30_browser_must_name_the_server(browser, host, is_admitted) -> None:
    is_own_host = one_of(["db.example.com:2379", "http://peer:2380", "https://ui.example.com/", ""])
    exchange = FakeExchange("GET", "/v2/keys", {"Host": host, **browser})
    request = HttpAccess(is_own_host=is_own_host).admit(exchange)
    assert (request is not None) == is_admitted
    if request is None:
        assert (exchange.status, b"--host-whitelist" in exchange.reply) == (421, True)
    else:
        assert request.common_headers == ((b"Vary", b"Origin"),)


@pytest.mark.parametrize("access", [HttpAccess(tls=True), HttpAccess(hosts=["*"]), HttpAccess(hosts=["evil.com"])])
def test_j30_tls_or_a_whitelist_admits_a_browser_by_another_name(access) -> None:
    assert access.admit(FakeExchange("GET", "/v2/keys", {"Host": "evil.com", **BROWSERS[2]})) is not None


@pytest.mark.parametrize(
    ("method", "target", "is_open"),
    [
        *(("GET", path, True) for path in ("/health?serializable=true", "/metrics", "/readyz/data_corruption")),
        *(("GET", path, True) for path in ("/livez", "/version", "/proxy/health", "/proxy/metrics")),
        *(("GET", path, False) for path in ("/debug/vars", "/livez/../v2/keys", "/health/x", "/console/")),
        ("POST", "/health", False),
    ],
)
def test_j30_only_health_and_metrics_stay_open_to_every_page(method, target, is_open) -> None:
    request = HttpAccess().admit(FakeExchange(method, target, {"Host": "evil.com", **BROWSERS[0]}))
    assert (request is not None and bool(request.common_headers)) == is_open
