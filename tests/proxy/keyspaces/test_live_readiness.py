"""A starting proxy whose standby responds before its active cluster."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from kvorum import Client, errors
from kvorum.client.operator_api import PROVISION
from kvorum.pb.operator_pb2 import CreateRequest
from kvorum.pb.rpc_pb2 import AuthenticateRequest, RangeRequest, WatchCreateRequest, WatchRequest
from tests.calls import OK, Api
from tests.servers import start_kvorum, start_proxy
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.timed]


def is_healthy(proxy):
    try:
        urlopen(f"http://{proxy.address}/health", timeout=DEADLINE_S).close()
    except HTTPError as error:
        error.close()
        return False
    return True


@pytest.mark.parametrize(("layout", "workers"), [("clusters", 1), pytest.param("endpoints", 2, marks=pytest.mark.full)])
def test_proxy_is_unhealthy_and_holds_calls_until_it_knows_the_active_cluster(tmp_path, layout, workers):
    with start_kvorum() as active, start_kvorum() as standby, ThreadPoolExecutor() as pool:
        with Client([active.address], timeout=DEADLINE_S) as root:
            root.call(PROVISION, CreateRequest(name="a", nonce=1, lineage=1, settings={"authorities": ["127.0.0.1"]}))
        endpoints = [active.address, standby.address]
        flags = {"serve-keyspaces": "true", "workers": str(workers)}
        if layout == "clusters":
            clusters = [{"name": f"c{index}", "endpoints": [address]} for index, address in enumerate(endpoints)]
            (path := tmp_path / "clusters.yaml").write_text(json.dumps({"clusters": clusters}))
            flags["namespaces-file"] = str(path)
        active.suspend()
        with (
            start_proxy(endpoints[layout == "clusters" :], flags) as proxy,
            Api(proxy.address) as api,
            api.watch() as watch,
        ):
            calls = pool.map(api.status, [RangeRequest(key=b"k"), AuthenticateRequest(name="user")])
            watch.send(WatchRequest(create_request=WatchCreateRequest(key=b"k")))
            time.sleep(0.1)
            was_healthy = is_healthy(proxy)
            active.resume()
            assert (was_healthy, *calls) == (False, OK, errors.AUTH_NOT_ENABLED)
            assert not watch.wait(lambda replies: replies)[0].canceled
            wait_for(lambda: is_healthy(proxy))
