"""/v2/members, /v2/machines, /v2/stats and the v2 metrics. Every test holds for both servers."""

import contextlib
from datetime import datetime
from http.client import HTTPConnection

import pytest

from kvorum import Client
from kvorum.base.durations import parse_duration_ns
from kvorum.embed.ports import Port
from loadtest.harness.launcher import Kind, wait_until
from loadtest.harness.secure_cluster import PASSWORD, running_secure_cluster
from tests.member_changes import wait_for_previous_change
from tests.node.front.metrics_table import families
from tests.servers import COMMON_FLAGS, start, start_etcd_cluster, start_kvorum_cluster
from tests.v2 import FLAGS, V2
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

LENIENT = FLAGS | {"strict-reconfig-check": "false"}
JSON = {"Content-Type": "application/json"}
HEADERS = ("Content-Type", "Allow", "X-Content-Type-Options")


@pytest.fixture(scope="module")
def clusters():
    flags = LENIENT
    with start_kvorum_cluster(3, flags | {"front-workers": "2"}) as ours, start_etcd_cluster(3, flags) as etcd:
        yield {Kind.KVORUM: ours, Kind.ETCD: etcd}


@pytest.fixture
def cluster(clusters, kind):
    return clusters[kind]


@pytest.fixture
def peer_urls():
    """Reserved ports, where nothing listens."""
    with Port() as one, Port() as other:
        yield sorted(f"http://127.0.0.1:{port.number}" for port in (one, other))


def call(server, *request, **options):
    if request[0] != "GET" and request[1].startswith("members"):
        wait_for_previous_change(server)
    with V2(server.address) as v2:
        return v2.call(*request, **options)


def get_stats(server, name, tls=None):
    """A member responds with 500 while one of its processes has not run for 2 s, as on a busy machine."""
    responses = []

    def is_served():
        with V2(server.address, tls) as v2:
            responses.append(v2.call("GET", f"stats/{name}"))
        if server.kind is Kind.ETCD and responses[-1][::2] == (200, b""):
            return False  # etcd cannot encode its infinite rate while it has only one recent append.
        return b"a member process does not respond" not in responses[-1].body

    wait_until(is_served, "the statistics")
    return responses[-1]


def members(server):
    return {member["name"]: member for member in call(server, "GET", "members").json["members"]}


def metrics(server):
    with contextlib.closing(HTTPConnection(server.address, timeout=DEADLINE_S)) as connection:
        connection.request("GET", "/metrics")
        found = families(connection.getresponse().read().decode())
    return {
        (name.removeprefix("etcd_debugging_store_"), *sample.labels.values()): sample.value
        for name, family in found.items()
        for sample in family.samples
        if name.startswith("etcd_debugging_store_")
    }


def test_bad_v2_member_and_stats_requests_get_same_response_as_from_etcd(clusters, peer_urls):
    paths = ["machines/", "members/x", "members/leader/", "membersx", "stats", "stats/", "stats/self/"]
    rows = [("GET", path, {}) for path in paths]
    rows += [("PATCH", path, {}) for path in ("machines", "members", "stats/self", "stats/leader", "stats/store")]
    for name in ("", "/", "/zz", "/0", "/1", "/1/2", "/00AB", "/leader", "/-1", "/1_0", "/" + "f" * 17):
        rows += [(method, f"members{name}", {"json": {"peerURLs": peer_urls}}) for method in ("PUT", "DELETE")]
    for method, path in (("POST", "members"), ("PUT", "members/1")):
        rows.append((method, path, {}))
        rows.append((method, path, {"form": {"peerURLs": peer_urls[0]}}))
        rows.append((method, path, {"body": "null", "headers": {"Content-Type": "application/json; charset=utf-8"}}))
        bad_urls = (None, [], ["a"], ["http://127.0.0.1"], [peer_urls[0] + "/a"])
        rows += [(method, path, {"json": {"peerURLs": urls}}) for urls in bad_urls]

    def summarize(cluster, method, path, options):
        response = call(cluster.members[0], method, path, **options)
        headers = [response.headers[name] for name in HEADERS]
        return response.status, headers, "X-Etcd-Cluster-Id" in response.headers, response.body

    for row in rows:
        assert summarize(clusters[Kind.KVORUM], *row) == summarize(clusters[Kind.ETCD], *row), row


@pytest.mark.parametrize("body", ["", "{", "[]", '{"peerURLs": "a"}', '{"peerURLs": [1]}', b"\xff"])
def test_malformed_json_is_rejected(cluster, body):
    response = call(cluster.members[0], "POST", "members", body=body, headers=JSON)
    assert response.status == 400 and response.json["message"]


def test_v2_members_and_machines_list_all_members_and_the_leader(cluster):
    leader = cluster.wait_for_leader()
    for server in cluster.members:
        wait_until(lambda server=server: all(one["clientURLs"] for one in members(server).values()), "all to publish")
        with Client([server.address]) as client:
            ids = {member.name: f"{member.id:x}" for member in client.members()}
        expected = {
            one.name: {
                "id": ids[one.name],
                "name": one.name,
                "peerURLs": [one.peer_url],
                "clientURLs": [f"http://{one.address}"],
            }
            for one in cluster.members
        }
        by_id = sorted(expected.values(), key=lambda member: int(member["id"], 16))
        assert call(server, "GET", "members/").json == {"members": by_id}
        assert call(server, "GET", "members/leader").json == expected[leader.name]
        machines = call(server, "GET", "machines")
        assert machines.body.decode() == ", ".join(sorted(f"http://{address}" for address in cluster.addresses))
        assert machines.headers["Content-Type"] == "text/plain; charset=utf-8"


def test_v2_member_is_added_updated_and_removed(cluster, peer_urls):
    leader = cluster.wait_for_leader()
    server = next(member for member in cluster.members if member is not leader)
    taken = {"peerURLs": [leader.peer_url]}
    conflict = (409, b'{"message":"membership: peerURL exists"}')
    assert call(server, "POST", "members", json=taken)[::2] == conflict
    added = call(server, "POST", "members", json={"peerurls": peer_urls[::-1]})
    member_id = added.json["id"]
    assert (added.status, added.json) == (201, {"id": member_id, "name": "", "peerURLs": peer_urls, "clientURLs": []})
    assert members(server)[""] == added.json
    wait_until(lambda: member_id in get_stats(leader, "leader").json["followers"], "the new follower")
    path = f"members/{member_id}"
    assert call(server, "PUT", path, json=taken)[::2] == conflict
    assert call(server, "PUT", path, json={"peerURLs": peer_urls[:1]})[::2] == (204, b"")
    assert members(server)[""]["peerURLs"] == peer_urls[:1]
    assert call(server, "DELETE", path)[::2] == (204, b"")
    assert "" not in members(server)
    removed_again = call(server, "DELETE", path)
    assert (removed_again.status, removed_again.json) == (410, {"message": f"Member permanently removed: {member_id}"})
    wait_until(lambda: member_id not in get_stats(leader, "leader").json["followers"], "the removal")


def test_v2_self_and_leader_stats_report_state_rates_and_latencies(cluster):
    leader = cluster.wait_for_leader()
    ids = {name: member["id"] for name, member in members(leader).items()}
    before = {server: get_stats(server, "self").json for server in cluster.members}

    def has_rates(server, direction):
        assert call(leader, "PUT", "keys/traffic").status in (200, 201)
        stats = get_stats(server, "self").json
        count = f"{direction}AppendRequestCnt"
        return (
            stats[count] > before[server][count]
            and 0 < stats.get(f"{direction}PkgRate", 0) < stats[f"{direction}BandwidthRate"]
        )

    for server, stats in before.items():
        wait_until(lambda server=server: has_rates(server, "send" if server is leader else "recv"), "append rates")
        assert {name for name in stats if not name.endswith("Rate")} == {
            *("name", "id", "state", "startTime", "leaderInfo", "recvAppendRequestCnt", "sendAppendRequestCnt")
        }
        state = "StateLeader" if server is leader else "StateFollower"
        assert (stats["name"], stats["id"], stats["state"]) == (server.name, ids[server.name], state)
        info, later = stats["leaderInfo"], get_stats(server, "self").json["leaderInfo"]
        assert (info["leader"], info["startTime"]) == (ids[leader.name], later["startTime"])
        assert 0 < parse_duration_ns(info["uptime"]) < parse_duration_ns(later["uptime"])
        assert datetime.fromisoformat(stats["startTime"]) <= datetime.fromisoformat(info["startTime"])
        if server is not leader:
            assert get_stats(server, "leader")[::2] == (403, b'{"message":"not current leader"}')

    def followers():
        return get_stats(leader, "leader").json["followers"]

    wait_until(lambda: all(one["latency"]["current"] for one in followers().values()), "latencies")
    assert get_stats(leader, "leader").json["leader"] == ids.pop(leader.name)
    assert followers().keys() == set(ids.values())
    for follower in followers().values():
        latency = follower["latency"]
        assert latency.keys() == {"current", "average", "standardDeviation", "minimum", "maximum"}
        assert 0 < latency["minimum"] <= latency["average"] <= latency["maximum"] >= latency["standardDeviation"]
        assert follower["counts"].keys() == {"fail", "success"} and follower["counts"]["success"] > 0


def test_v2_store_stats_and_metrics_count_each_operation(clusters, cluster):
    server = cluster.members[0]
    with V2(server.address) as v2, contextlib.ExitStack() as watches:

        def store():
            return get_stats(server, "store").json

        assert store().keys() == get_stats(clusters[Kind.ETCD].members[0], "store").json.keys()
        v2.get("/", quorum="true")
        before, metrics_before = store(), metrics(server)
        v2.set("/counted", "a")
        v2.set("/counted/below", "a")
        v2.set("/counted", "b", prevExist="false")
        v2.set("/counted", "b", prevExist="true")
        v2.set("/counted", "c", prevValue="a")
        v2.set("/counted", "c", prevValue="b")
        v2.delete("/counted")
        v2.delete("/counted")
        v2.delete("/counted", prevValue="b")  # of an absent key, because etcd counts a failed comparison as a success
        v2.set("/counted", prevExist="false", ttl=0)
        wait_until(lambda: store()["expireCount"] > before["expireCount"], "the expiry")
        for _ in range(8):  # on both fronts
            watches.enter_context(v2.open("keys/counted"))
        v2.get("/")
        v2.get("/counted")
        changes = {name: count - before[name] for name, count in store().items()}
        assert changes.pop("getsSuccess") >= 1 and changes.pop("getsFail") >= 1  # etcd counts its own reads
        unchanged = {"updateFail": 0, "compareAndDeleteSuccess": 0, "watchers": 8}
        assert changes == dict.fromkeys(changes, 1) | unchanged
        after = metrics(server)
        expected = {("watchers",): 8, ("watch_requests_total",): 8, ("expires_total",): 1}
        expected["writes_total", "compareAndSwap"] = 2
        if cluster.kind is Kind.KVORUM:  # etcd 3.5.1 does not export it
            expected["writes_failed_total", "compareAndSwap"] = 1
        assert {name: after[name] - metrics_before.get(name, 0) for name in expected} == expected
        watches.close()
        wait_until(lambda: store()["watchers"] == 0, "the watches to end")


def test_v2_member_changes_require_the_v2_root_role(kind):
    with start(kind, FLAGS) as server, V2(server.address) as guest:
        for name in ("root", "ann"):
            assert guest.call("PUT", f"auth/users/{name}", json={"user": name, "password": "p"}).status == 201
        assert guest.call("PUT", "auth/enable").status == 200
        path, body = f"members/{members(server)['m1']['id']}", {"peerURLs": [server.peer_url]}
        for auth in (None, ("ann", "p"), ("root", "wrong")):
            with V2(server.address, auth=auth) as v2:
                for request in (("POST", "members"), ("PUT", path), ("DELETE", path)):
                    assert v2.call(*request, json=body)[::2] == (401, b'{"message":"Insufficient credentials"}')
                for public in ("members", "members/leader", "machines", "stats/self", "stats/leader", "stats/store"):
                    assert v2.call("GET", public).status == 200
        with V2(server.address, auth=("root", "p")) as root:
            assert root.call("PUT", path, json=body).status == 204


def test_v2_member_changes_fail_under_v3_auth_and_lost_leader_returns_503(kind, peer_urls):
    with running_secure_cluster(COMMON_FLAGS | LENIENT, kind=kind) as cluster:
        server = cluster.members[0]
        with cluster.client([server.address]) as client:
            client.get("caught up")
        with V2(server.address, cluster.tls, ("root", PASSWORD)) as v2:
            before = v2.call("GET", "members").json["members"]
            path = f"members/{before[0]['id']}"
            for request in (("POST", "members"), ("PUT", path), ("DELETE", path)):
                response = v2.call(*request, json={"peerURLs": peer_urls})
                assert response.status == 500 and response.json["message"].startswith("Internal Server Error")
            for other in cluster.members[1:]:
                other.kill()
            wait_until(lambda: v2.call("GET", "members/leader").status == 503, "the loss of the leader")
            assert v2.call("GET", "members/leader").json == {"message": "During election"}
            after = v2.call("GET", "members").json["members"]
            assert [member["peerURLs"] for member in after] == [member["peerURLs"] for member in before]
            assert [get_stats(server, name, cluster.tls).status for name in ("leader", "store", "self")] == [
                403,
                200,
                200,
            ]
        server.kill()
