"""Byte rates and the lease limit on a cluster with mTLS and authentication."""

import urllib.request

import pytest

from kvorum import EtcdError
from kvorum.client import api
from kvorum.pb.rpc_pb2 import LeaseGrantRequest
from loadtest.harness.launcher import Port, wait_until
from loadtest.harness.secure_cluster import PASSWORD, running_secure_cluster
from tests.servers import COMMON_FLAGS
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

FILE = f"""reader: {{user: counter, password: {PASSWORD}}}
tenants:
  - name: a
    namespace: a/
    users: [a]
    limits: {{write_bytes_per_second: 1KiB, read_bytes_per_second: 1KiB, leases: 1}}
"""


@pytest.mark.rotating
def test_byte_rate_and_lease_limits_are_enforced_and_exported_as_metrics() -> None:
    with running_secure_cluster(COMMON_FLAGS, ["a", "counter"]) as cluster, Port() as port:
        file, url = cluster.directory / "tenants.yaml", f"http://127.0.0.1:{port.number}"
        file.write_text(FILE)

        def metric(name: str) -> float:
            with urllib.request.urlopen(f"{url}/proxy/metrics", timeout=DEADLINE_S) as page:
                return float(page.read().decode().partition(f'proxy_tenant_{name}{{tenant="a"}}')[2].split()[0])

        flags = {"namespaces-file": str(file), "metrics-addr": url}
        with cluster.proxy(flags) as proxy, cluster.client([proxy.address], "a") as client:
            calls = {
                "leases": lambda: client.call(api.LEASE_GRANT, LeaseGrantRequest(TTL=2)),
                "write_bytes_per_second": lambda: client.put("k", bytes(1_000_000)),
                "read_bytes_per_second": lambda: client.get("k"),
            }
            for limit, call in calls.items():
                call()
                with pytest.raises(EtcdError, match=f"over its limit: {limit} is"):
                    call()
            assert [metric("written_bytes_total"), metric("read_bytes_total")] == pytest.approx([1e6, 1e6], abs=100)
            wait_until(lambda: metric("leases") == 0, "the expired lease to stop counting")
            calls["leases"]()
