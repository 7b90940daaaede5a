"""`cluster status`: matching responses to members, and runs against real clusters."""

import json

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.ctl.admin.survey import Responses, combine
from kvorum.errors import MEMBER_WAITING, USER_EMPTY
from kvorum.pb.rpc_pb2 import Member, ResponseHeader, StatusResponse
from kvorum.tools.scrape import parse
from tests.kvorum.ctl.in_process import ctl
from tests.node.join.machines import machines
from tests.servers import start_etcd
from tests.waiting import wait_for

LISTED = [Member(ID=number, name=f"m{number}", clientURLs=[f"http://h{number}:1"]) for number in (1, 2)]
WAITING = f"{MEMBER_WAITING}it has no data"


def responding(url, member_id, members=LISTED, cluster_id=9, applied=5, **fields):
    header = ResponseHeader(member_id=member_id, cluster_id=cluster_id)
    return Responses(url, StatusResponse(header=header, leader=1, raftAppliedIndex=applied), members, **fields)


def failing(url, error, **fields):
    return Responses(url, error, error, error, **fields)


def errors(*endpoints):
    return [(facts.label, facts.error) for facts in combine(endpoints).members]


def test_url_at_which_another_member_responds_does_not_make_its_owner_healthy():
    assert errors(responding("h1:1", 1), responding("h2:1", 1)) == [("m1", ""), ("m2", "member 1 responds at its URL")]


def test_member_is_found_at_a_forwarded_port():
    found = errors(responding("localhost:7", 2), failing("h1:1", "timed out"), failing("h2:1", "timed out"))
    assert found == [("m1", "timed out"), ("m2", "")]


def test_waiting_endpoint_is_shown_once_whether_or_not_it_is_a_member():
    found = errors(responding("h1:1", 1), failing("h2:1", WAITING), failing("h3:1", WAITING))
    assert found == [("m1", ""), ("m2", WAITING), ("h3:1", WAITING)]


def test_members_come_from_a_list_that_a_quorum_has_confirmed():
    stale = responding("h1:1", 1, LISTED[:1], applied=6, read_error="timed out")
    assert errors(stale, responding("h2:1", 2)) == [("m1", ""), ("m2", "")]


def test_metrics_describe_a_member_that_requires_a_login():
    page = 'etcd_server_id{server_id="1"} 1\netcd_server_has_leader 0\netcd_server_proposals_applied_total 7'
    found = combine([failing("h1:1", USER_EMPTY.message, samples=parse(page)), failing("h2:1", "timed out")])
    assert [(facts.id, facts.applied, facts.error) for facts in found.members] == [("1", 7, ""), ("", 0, "timed out")]
    assert found.membership_error == USER_EMPTY.message


def test_missing_metrics_are_named():
    (missing,) = combine([responding("h1:1", 1, LISTED[:1], samples="HTTP Error 404")]).missing
    assert missing.startswith("the metrics of h1:1") and missing.endswith("HTTP Error 404")


@pytest.mark.parametrize(
    ("endpoints", "text"),
    [
        ([responding("p:1", 1, [Member(name="proxy", clientURLs=["p:1"])])], "a proxy hides the members"),
        ([responding("h1:1", 1), responding("x:1", 1, cluster_id=8)], "h1:1 and x:1 belong to different clusters"),
    ],
)
def test_endpoints_that_do_not_describe_one_cluster_are_rejected(endpoints, text):
    with pytest.raises(CommandFailed, match=text):
        combine(endpoints)


@pytest.mark.slow
@pytest.mark.live
def test_status_of_etcd_and_invalid_arguments():
    with start_etcd() as server:
        result = ctl(server, "cluster status -w json")
        (member,) = json.loads(result.out)["members"]
        assert (result.status, member["role"], member["release"][:6]) == (0, "leader", "API 3.")
        assert member["fsync_ms"] is not None and member["quota_bytes"] == 2 << 30
        assert [one["answer"] for one in json.loads(result.out)["readiness"].values()] == ["no", "no", "unknown"]
        for flag, status in (("--can-stop=m1", 1), ("--can-stop=m2", 128), ("--can-stop=", 128), ("--keyspace=a", 128)):
            assert ctl(server, f"cluster status {flag}").status == status


@pytest.mark.smoke
@pytest.mark.live
def test_status_follows_a_secure_cluster_from_waiting_to_healthy_to_a_lost_quorum(tmp_path):
    with machines(tmp_path) as cluster:
        first, second, third = cluster.members

        def status(flags=""):
            return ctl(first, f"{' '.join(cluster.tls_flags)} cluster status {flags}")

        for member in cluster.members:
            member.launch()
        first.wait_until_waiting("cluster init")
        waiting = status()
        assert waiting.status == 1 and "is waiting" in waiting.out and "cluster init" in waiting.out

        cluster.ctl("cluster init --wait=60s", first)
        wait_for(lambda: status().status == 0)
        cluster.client.add_user("root", "secret")
        cluster.client.grant_role("root", "root")
        cluster.client.enable_auth()
        wait_for(lambda: "3 of 3 voters are healthy: 1 more may fail." in status().out)
        wait_for(lambda: status(f"--can-stop={second.name}").status == 0)
        cluster.client.add_user("viewer", "secret")

        def answers(flags):
            return [one["answer"] for one in json.loads(status(f"{flags} -w json").out)["readiness"].values()]

        wait_for(lambda: answers("") == answers("--user=viewer:secret") == ["yes", "yes", "no"])

        third.kill()
        wait_for(lambda: status(f"--can-stop={third.name}").status == 0)
        assert status(f"--can-stop={second.name}").status == 1

        second.kill()
        wait_for(lambda: "\netcd_server_has_leader 0" in first.get("/metrics")[1])

        def problems():
            """Without a quorum, the linearizable read takes the whole timeout."""
            return [each["kind"] for each in json.loads(status("-w json --command-timeout=1s").out)["problems"]]

        wait_for(lambda: problems() == ["no_leader", "unreachable", "unreachable"])
