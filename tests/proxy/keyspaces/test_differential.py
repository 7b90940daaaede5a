"""Two keyspaces run the differential rows at once, through proxies, with the same keys, lease IDs and user names."""

import contextlib
import json

from kvorum.pb.operator_pb2 import CreateRequest
from tests.calls import Api
from tests.differential.behind_proxy import MODULES
from tests.proxy.tenants.test_two_at_once import begin, expect_success
from tests.servers import start_kvorum, start_proxy

HOSTS = ("127.0.0.1", "localhost")


def test_rows_hold_beside_a_neighbour(tmp_path):
    with start_kvorum() as member, Api(member.address) as api, contextlib.ExitStack() as stack:
        ports = []
        for group in ("open", "users"):
            tenants = [{"name": host, "keyspace": f"{group}-{host}", "authorities": [host]} for host in HOSTS]
            for number, tenant in enumerate(tenants, 1 + 2 * len(ports)):
                api(
                    CreateRequest(
                        name=tenant["keyspace"], nonce=number, lineage=number, settings={"quota_bytes": 2 << 30}
                    )
                )
            (tmp_path / group).write_text(json.dumps({"tenants": tenants}))
            proxy = stack.enter_context(start_proxy([member.address], {"namespaces-file": str(tmp_path / group)}))
            ports.append(proxy.address.rpartition(":")[2])
        rows = tuple(sorted(name.partition(".test_")[2] for name in MODULES))
        expect_success(
            *(begin(f"{host}:{ports[0]}", rows, KVORUM_SECOND_KEYSPACE=f"{host}:{ports[1]}") for host in HOSTS)
        )
