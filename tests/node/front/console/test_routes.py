"""A member's routes under /console."""

import pytest

from kvorum.base.wire.exchange import Request
from kvorum.base.wire.peer import Peer
from kvorum.errors import Code
from kvorum.node.front.console.routes import Console
from kvorum.node.links.requests import Op
from kvorum.server.json_api.call import respond_with_error
from tests.http_fake import FakeExchange


class Cluster:
    def __init__(self):
        self.since = None

    def __call__(self, since, token, done):
        self.since = since
        done(b"{}")


def admit(request, op, allowed):
    assert op == Op.IS_USER
    if request.header(b"authorization") == "of nobody":
        respond_with_error(request, Code.UNAUTHENTICATED, "etcdserver: invalid auth token")
    else:
        allowed()


def fetch(target, method="GET", headers=None, cluster=None):
    exchange = FakeExchange(method, target, headers)
    Console(cluster or Cluster(), admit, Request.not_found).serve(Request(exchange))
    return exchange


def test_console_page_is_marked_as_served_by_member():
    assert b'data-served="member"' in fetch("/console/").reply


def test_post_to_console_returns_405():
    assert fetch("/console/", "POST").status == 405


@pytest.mark.parametrize(("query", "status"), [("", 200), ("?since=12.5", 200), ("?since=x", 400)])
def test_cluster_endpoint_validates_since_parameter(query, status):
    assert fetch(f"/console/api/cluster{query}").status == status


def test_cluster_endpoint_rejects_invalid_token():
    assert fetch("/console/api/cluster", headers={"Authorization": "of nobody"}).status == 401


@pytest.mark.parametrize("path", ["/console/api/v3/kv/put", "/console/api/keyspace/v3/kv/put"])
@pytest.mark.parametrize(
    ("origin", "certificate", "is_served"),
    [
        ("https://member:2379", b"certificate", True),
        ("https://other", b"certificate", False),
        ("http://ingress", None, True),  # a reverse proxy has replaced the Host header
    ],
)
def test_api_rejects_another_origin_only_over_a_client_certificate(path, origin, certificate, is_served):
    exchange, served = FakeExchange("POST", path, {"Host": "member:2379", "Origin": origin}), []
    exchange.peer = Peer(exchange.peer.address, None, certificate)
    console = Console(Cluster(), admit, Request.not_found)
    console.json_api = console.keyspace_api = served.append
    console.serve(Request(exchange))
    assert (bool(served), exchange.status == 403) == (is_served, not is_served)
