"""Two keyspaces run the differential rows at once, through proxies, with the same keys, lease IDs and user names."""

import contextlib
import json

import pytest

from kvorum import Client
from kvorum.client.operator_api import CREATE
from kvorum.pb.operator_pb2 import CreateRequest
from loadtest.harness.secure_cluster import PASSWORD, running_secure_cluster
from tests.differential.routes import MODULES
from tests.proxy.differential_runs import expect_success, start_pytest
from tests.servers import COMMON_FLAGS, FAST_ELECTIONS, start_kvorum, start_proxy
from tests.waiting import DEADLINE_S

HOSTS = ("127.0.0.1", "localhost")

pytestmark = [pytest.mark.live, pytest.mark.full]


@pytest.fixture(params=["member", "secure cluster"])
def upstream(request):
    """An operator's client, the endpoints, and the proxy's flags for them."""
    if request.param == "member":
        with start_kvorum() as member, Client(member.address, timeout=DEADLINE_S) as operator:
            yield operator, [member.address], {}
    else:
        flags = COMMON_FLAGS | FAST_ELECTIONS  # The lease tests expect the default minimum TTL.
        with running_secure_cluster(flags) as cluster, cluster.client(cluster.addresses) as operator:
            yield operator, cluster.addresses, cluster.client_flags


@pytest.mark.timed  # some of its rows are timed
def test_differential_suite_passes_in_two_keyspaces_concurrently(upstream, tmp_path):
    operator, endpoints, flags = upstream
    with contextlib.ExitStack() as stack:
        ports = []
        for group in ("open", "users"):
            tenants = [{"name": host, "keyspace": f"{group}-{host}", "authorities": [host]} for host in HOSTS]
            for number, tenant in enumerate(tenants, 1 + 2 * len(ports)):
                settings = {"quota_bytes": 2 << 30}
                operator.call(
                    CREATE, CreateRequest(name=tenant["keyspace"], nonce=number, lineage=number, settings=settings)
                )
            login = {"user": "root", "password": PASSWORD}
            (tmp_path / group).write_text(json.dumps({"tenants": tenants, "operator": login}))
            proxy = stack.enter_context(start_proxy(endpoints, flags | {"namespaces-file": str(tmp_path / group)}))
            ports.append(proxy.address.rpartition(":")[2])
        rows = tuple(sorted(name.partition(".test_")[2] for name in MODULES))
        expect_success(
            *(start_pytest(f"{host}:{ports[0]}", rows, KVORUM_SECOND_KEYSPACE=f"{host}:{ports[1]}") for host in HOSTS)
        )
