"""The merge of the members' lists of clients and proxies."""

import pytest

from kvorum.pb.clients_pb2 import ClientInfo, ClientList, ClientQuery, ServerProcess
from kvorum.server.clients.merge import merge, summarize_proxies


def worker(index=0, age_s=0, count=2, **fields):
    return ServerProcess(name="p", address="a:1", index=index, count=count, report_age_s=age_s, connections=5, **fields)


@pytest.mark.parametrize(
    ("workers", "expected"),
    [
        ([worker(0), worker(1)], [("healthy", 10)]),
        ([worker(0, 60), worker(0), worker(1)], [("healthy", 10)]),  # it has moved to another member
        ([worker(0), worker(1, 60)], [("degraded", 5)]),
        ([worker(0), worker(1, problem="draining")], [("draining", 10)]),
        ([worker(0, 60), worker(1, 60)], [("unreachable", None)]),
        ([worker(0, count=1), worker(1, 60)], [("healthy", 5)]),  # restarted with fewer workers
        ([worker(0, 60), worker(0, 9, has_stopped=True), worker(1, 9, has_stopped=True)], []),
    ],
)
def test_health_of_a_proxy_follows_the_newest_report_of_each_worker(workers, expected):
    assert [(proxy["health"], proxy["clients"]) for proxy in summarize_proxies(workers)] == expected


@pytest.mark.parametrize(
    ("order", "field", "values"),
    [
        ("CALLS", "calls_per_second", (9, 5, 0)),
        ("BYTES", "bytes_per_second", (9, 5, 0)),
        ("LAG", "lag", (9, 5, 0)),
        ("LAG", "unanswered_ping_s", (9, 5, 0)),
        ("PING", "unanswered_ping_s", (9, 5, None)),
        ("UNSENT", "unsent_bytes", (9, 5, 0)),
        ("WATCHES", "watches", (9, 5, 0)),
        ("LEASES", "leases", (9, 5, 0)),
        ("EXPIRY", "certificate_expires_s", (5, 9, 0)),
    ],
)
def test_top_clients_of_all_members_are_kept_and_a_failed_member_is_named(order, field, values):
    first, second, third = (ClientInfo(user=str(place), **{field: value}) for place, value in enumerate(values))
    lists = {"m1": ClientList(clients=[third, second]), "m2": ClientList(clients=[first]), "m3": "timeout"}
    result = merge(ClientQuery(order=order, limit=2), lists)
    assert [client["user"] for client in result["clients"]] == ["0", "1"]
    assert result["unreachable"] == [{"server": "member m3", "error": "timeout"}]
