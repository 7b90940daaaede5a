"""The JSON API responds alike at a member and at its proxy."""

import json
from urllib.request import urlopen

import pytest

from kvorum.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


def call(server, path, request=None):
    return urlopen(f"http://{server.address}{path}", request and json.dumps(request).encode(), timeout=DEADLINE_S)


def test_version_and_campaign_responses_match(kvorum_server, proxy):
    results = []
    for server, name in ((kvorum_server, "anMx"), (proxy, "anMy")):
        with call(server, "/version") as version, call(server, "/v3/election/campaign", {"name": name}) as campaign:
            results.append((json.load(version), json.load(campaign).keys()))
    assert results[0] == results[1]


@pytest.mark.full
@pytest.mark.parametrize("name", ["kvorum_server", "proxy"])
def test_range_and_watch_responses_of_50_mib_arrive_whole(request, name, direct):
    server, key_range = request.getfixturevalue(name), {"key": "anMv", "range_end": "anMw"}
    for number in range(38):
        direct(PutRequest(key=b"js/%d" % number, value=bytes(1 << 20)))
    with call(server, "/v3/kv/range", key_range) as response:
        assert len(json.load(response)["kvs"]) == 38
    with call(server, "/v3/watch", {"create_request": key_range | {"prev_kv": True}}) as response:
        assert json.loads(response.readline())["result"]["created"]
        direct(DeleteRangeRequest(key=b"js/", range_end=b"js0"))
        direct(PutRequest(key=b"js/0"))
        assert [len(json.loads(response.readline())["result"]["events"]) for _ in range(2)] == [38, 1]
