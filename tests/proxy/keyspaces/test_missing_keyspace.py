"""A keyspace that no catalog has, while a cluster to which it may have moved is down."""

import json

import pytest

from kvorum.embed.ports import Port
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import PutRequest, RangeRequest
from tests.calls import Api
from tests.keyspaces import create_keyspace
from tests.kvorum.ctl.in_process import ctl
from tests.servers import start_in_process, start_in_process_proxy
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

READ = RangeRequest(key=b"k", serializable=True)


def test_deleted_keyspace_is_not_served_from_the_cache_while_another_cluster_is_down(tmp_path, monkeypatch):
    monkeypatch.setattr("kvorum.proxy.cache.range_cache.NAMED_KEYSPACE_MAX_AGE_S", 3600)
    with start_in_process() as member, Port() as closed:
        create_keyspace(member, "shop")
        addresses = {"east": member.address, "west": f"127.0.0.1:{closed.number}"}
        clusters = [{"name": name, "endpoints": [address]} for name, address in addresses.items()]
        tenants = [{"name": "shop", "keyspace": "shop", "authorities": ["127.0.0.1"]}]
        (path := tmp_path / "tenants.yaml").write_text(json.dumps({"clusters": clusters, "tenants": tenants}))
        with (
            start_in_process_proxy([member.address], {"namespaces-file": str(path)}) as proxy,
            Api(proxy.address) as api,
        ):
            api(PutRequest(key=b"k"))
            assert [api(READ).count for _ in range(3)] == [1, 1, 1]
            assert ctl(member, "keyspace delete shop --yes")[0] == 0
            wait_for(lambda: api.status(READ, timeout_s=0.4).code == Code.UNAVAILABLE)
