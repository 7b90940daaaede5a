"""Gateways and proxies prefer a promoted standby to its old source, which is active too."""

import pytest

from kvorum.base.protocol.epochs import SUPERSEDED, Epoch, parse_epoch
from kvorum.base.upstream.endpoints import Endpoint, Endpoints
from kvorum.gateway.clusters import Clusters, Readiness
from kvorum.pb.operator_pb2 import ChangeRequest
from kvorum.pb.rpc_pb2 import RangeRequest
from loadtest.harness.replicas import running_replica
from tests.calls import Api
from tests.keyspaces import change
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_gateway, start_kvorum_cluster, start_proxy
from tests.waiting import wait_for

READY, INACTIVE, FAILING = Readiness.READY, Readiness.INACTIVE, Readiness.FAILING
OLD, NEW = Epoch(7, 0), Epoch(7, 2)
SOURCE, STANDBY = 0, 2


def usable_after(*reports):
    clusters = Clusters(2, 2)
    for report in reports:
        clusters.report(*report)
    return [index for index in range(4) if clusters.is_usable(index)]


CASES = {
    "the source responds first": ([(SOURCE, READY, OLD), (STANDBY, READY, NEW)], [STANDBY]),
    "the standby responds first": ([(STANDBY, READY, NEW), (SOURCE, READY, OLD)], [STANDBY]),
    "the standby has not responded yet": ([(SOURCE, READY, OLD), (3, FAILING)], []),
    "the standby has an election": ([(SOURCE, READY, OLD), (STANDBY, FAILING, NEW), (SOURCE, READY, OLD)], []),
    "the standby is frozen": ([(STANDBY, INACTIVE, NEW), (SOURCE, READY, OLD), (STANDBY, INACTIVE, NEW)], []),
    "the standby is lost": (
        [(SOURCE, READY, OLD), (STANDBY, READY, NEW), (STANDBY, FAILING), (3, FAILING), (SOURCE, READY, OLD)],
        [],
    ),
    "the standby starts late": ([(SOURCE, READY, OLD), (2, FAILING), (3, FAILING), (STANDBY, READY, NEW)], [STANDBY]),
    "the standby is down": ([(SOURCE, READY, OLD), (2, FAILING), (3, FAILING)], [SOURCE]),
    "the standby is a replica": ([(SOURCE, READY, OLD), (STANDBY, INACTIVE)], [SOURCE]),
    "the standby is retired": (
        [(SOURCE, READY, OLD), (STANDBY, READY, NEW), (STANDBY, INACTIVE), (3, INACTIVE), (SOURCE, READY, OLD)],
        [SOURCE],
    ),
    "the source is restored in place of a lost standby": (
        [(0, READY, OLD), (2, READY, Epoch(7, 9)), (2, FAILING), (3, FAILING), (0, INACTIVE), (0, READY, NEW)],
        [SOURCE],
    ),
    "the source has the later epoch": ([(STANDBY, READY, OLD), (SOURCE, READY, NEW)], [SOURCE]),
    "one member of the source lags": ([(0, READY, NEW), (1, READY, OLD), (STANDBY, INACTIVE)], [0, 1]),
    "the lineages differ": ([(SOURCE, READY, OLD), (STANDBY, READY, Epoch(8, 2))], [SOURCE]),
    "the epochs are equal": ([(SOURCE, READY, NEW), (STANDBY, READY, NEW)], [SOURCE]),
    "the source reports none": ([(SOURCE, READY), (STANDBY, READY, NEW)], [SOURCE]),
}


@pytest.mark.parametrize("case", CASES)
def test_gateway_uses_the_later_epoch_of_one_lineage(case):
    reports, expected = CASES[case]
    assert usable_after(*reports) == expected


def test_malformed_header_is_no_epoch():
    assert [parse_epoch(text) for text in (str(NEW), "", "7", "7/-1", "7/" + "9" * 99)] == [NEW, None, None, None, None]


def test_excluded_endpoint_is_not_used_even_if_only_it_serves():
    old, new = Endpoint("old:1", None), Endpoint("new:1", None)
    endpoints = Endpoints([old, new], lambda choices: choices[0])
    assert endpoints.exclude(frozenset({old}))
    assert not (endpoints.on_down(new) or endpoints.on_up(old) or endpoints.use(old))
    endpoints.exclude(frozenset())
    assert endpoints.on_up(old) and endpoints.current == old


@pytest.fixture(scope="module")
def two_active_clusters():
    with start_kvorum_cluster(1) as source:
        with Api(source.members[0].address) as api:
            change(api, ChangeRequest.LINK, new_id=1, lineage=7)
        with running_replica(source) as target:
            old, new = source.members[0], target.members[0]
            assert ctl(new, "replica promote --force --yes").status == 0
            for member, name in ((old, "old"), (new, "new")):
                ctl(member, f"put cluster {name}")
            yield old.address, new.address


def cluster_behind(server):
    with Api(server.address) as api:
        return api(RangeRequest(key=b"cluster")).kvs[0].value


@pytest.mark.live
@pytest.mark.slow
def test_restarted_gateway_serves_the_promoted_standby(two_active_clusters):
    old, new = two_active_clusters
    with start_gateway([old], {"standby-endpoints": new}) as gateway:
        assert cluster_behind(gateway) == b"new"
        wait_for(lambda: gateway.log_records(SUPERSEDED))


@pytest.mark.live
@pytest.mark.slow
def test_restarted_proxy_serves_the_promoted_standby(two_active_clusters):
    old, new = two_active_clusters
    with start_proxy([old, old.replace("127.0.0.1", "localhost"), new]) as proxy:
        wait_for(lambda: len(proxy.log_records(SUPERSEDED)) >= 2)
        assert cluster_behind(proxy) == b"new"
