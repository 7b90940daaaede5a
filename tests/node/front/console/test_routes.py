"""What lies below /console at a member, beside the files."""

import pytest

from kvorum.errors import Code
from kvorum.node.front.console.routes import Console
from kvorum.wire.exchange import Request
from tests.http_fake import FakeExchange


class Cluster:
    def __init__(self):
        self.since = None

    def show(self, since, token, done):
        self.since = since
        done(b"{}")


def admit(token, allowed, refused):
    if token == "of nobody":
        refused(Code.UNAUTHENTICATED, "etcdserver: invalid auth token")
    else:
        allowed()


def got(target, method="GET", headers=None, cluster=None):
    exchange = FakeExchange(method, target, headers)
    Console(cluster or Cluster(), admit, Request.not_found).serve(Request(exchange))
    return exchange


def test_the_files_are_a_member_s():
    assert b'data-served="member"' in got("/console/").reply


def test_no_page_changes_anything():
    assert got("/console/", "POST").status == 405


@pytest.mark.parametrize(("query", "status"), [("", 200), ("?since=12.5", 200), ("?since=x", 400)])
def test_the_cluster(query, status):
    assert got(f"/console/api/cluster{query}").status == status


def test_the_cluster_is_for_users():
    assert got("/console/api/cluster", headers={"Authorization": "of nobody"}).status == 401
