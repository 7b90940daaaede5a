"""The console's cluster view: requests within two seconds share the same result."""

import orjson
import pytest

from kvorum.errors import Code
from kvorum.node.front.console.certificates import MAX_AGE_S, CertificateExpiries
from kvorum.node.front.console.cluster import report
from kvorum.node.links.frames import Process
from kvorum.pb.rpc_pb2 import Member
from kvorum.server.console.cluster import (
    CACHE_TTL_S,
    MAX_WAIT_S,
    OVERDUE_S,
    STALE_AFTER_S,
    ClusterView,
    parse_report_response,
)
from tests.fakes import Clock

RAFT = {"leader": 0xA1, "term": 3, "committed": 12, "is_learner": False, "metrics": {}}
NOT_STARTED = "the member has not started yet"
APPLY = {
    "applied": 11,
    "revision": 9,
    "db_size": 1,
    "db_size_in_use": 1,
    "quota": 2,
    "alarms": [],
    "cluster_version": "3.7.0",
    "metrics": {},
}


class FakeMemberClients:
    def __init__(self):
        self.requests = []

    def request_report(self, urls, since, token, on_done):
        self.requests.append((urls[0], since, on_done))


class World:
    def __init__(self):
        self.clock = Clock()
        self.others = FakeMemberClients()
        self.members = [
            Member(ID=0xA1, name="a", clientURLs=["http://a"]),
            Member(ID=0xA2, name="b", clientURLs=["http://b"]),
            Member(ID=0xA3, peerURLs=["http://c:2380"]),
        ]
        self.lists = 0
        self.view = ClusterView(0xA1, self.list_members, self.own, self.others, self.clock.time, self.clock.call_later)

    def list_members(self, done):
        self.lists += 1
        done(self.members)

    def own(self, since, done):
        samples = [{"at": at} for at in (10, 20) if at > since]
        done(report(0xA1, "a", {Process.RAFT: RAFT, Process.APPLY: APPLY}, samples))

    def show(self, since=0):
        pages = []
        self.view.get_page(since, "", lambda page: pages.append(orjson.loads(orjson.dumps(page))))
        return pages


@pytest.fixture
def world():
    return World()


def test_cluster_view_shows_each_members_report_or_error(world):
    pages = world.show()
    assert pages == []
    ((url, since, response),) = world.others.requests
    assert (url, since) == ("http://b", 0)
    response("connection refused")
    (page,) = pages
    assert page["self"] == "a1"
    assert [(member["id"], member["error"]) for member in page["members"]] == [
        ("a1", ""),
        ("a2", "connection refused"),
        ("a3", NOT_STARTED),
    ]
    assert page["members"][0]["revision"] == "9"


def test_summary_uses_the_metrics_of_this_release_and_accepts_reports_of_earlier_ones(world):
    del world.members[2]
    metrics = {
        "etcd_disk_wal_fsync_duration_seconds": {"buckets": [], "sum": 0.5, "count": 250},
        "kvorum_repair_needed": 1,
        "kvorum_repairs_in_progress": [[["http://c:2380", "joining"], 1]],
    }
    states = {Process.RAFT: RAFT | {"metrics": metrics}, Process.APPLY: APPLY}
    certificates = {"kvorum_certificate_expiry_timestamp_seconds": [[["server.pem"], 0]]}
    world.view.local_report = lambda _since, done: done(report(0xA1, "a", states, [], certificates))
    pages = world.show()
    world.others.requests[0][2]({"id": "a2", "leader": "a1", "term": 3, "committed": 9, "applied": 9, "alarms": []})
    summary = pages[0]["summary"]
    assert [(each["role"], each["lag_entries"], each["fsync_ms"]) for each in summary["members"]] == [
        ("leader", 1, 2.0),
        ("follower", 3, None),
    ]
    assert [problem["kind"] for problem in summary["problems"]] == ["repair_needed", "repair", "certificate"]


def test_summary_shows_the_storage_error_of_a_report(world):
    states = {Process.RAFT: RAFT, Process.APPLY: APPLY | {"storage_damage": "bad block in 7.sst"}}
    world.view.local_report = lambda _since, done: done(report(0xA1, "a", states, []))
    del world.members[1:]
    assert world.show()[0]["summary"]["problems"][0]["text"] == "a has a failing store: bad block in 7.sst"


def test_certificates_are_read_by_one_job_at_a_time_and_old_results_are_withheld(tmp_path):
    clock, jobs, path = Clock(), [], str(tmp_path / "missing.pem")
    expiries = CertificateExpiries([(path, "")], lambda *job: jobs.append(job), clock.time)
    assert [expiries.latest(), expiries.latest()] == [{}, {}]
    ((work, on_done),) = jobs
    on_done(work())
    assert (expiries.latest(), len(jobs)) == ({"kvorum_certificate_expiry_timestamp_seconds": [[[path], 0]]}, 1)
    clock.advance(MAX_AGE_S + 1)
    assert (expiries.latest(), len(jobs)) == ({}, 2)


def test_concurrent_page_loads_share_one_poll(world):
    pages = [world.show() for _ in range(10)]
    world.others.requests[0][2]("away")
    assert world.lists == len(world.others.requests) == 1
    assert all(len(member) == 1 for member in pages)
    assert len(world.show()) == 1
    assert world.lists == 1
    world.clock.advance(CACHE_TTL_S)
    world.show()
    assert world.lists == 2


def test_page_does_not_wait_for_unresponsive_member(world):
    first = world.show()
    world.clock.advance(MAX_WAIT_S / 2)
    second = world.show()
    world.clock.advance(MAX_WAIT_S / 2)
    assert [[member["error"] for member in page["members"]] for page in first + second] == [["", None, NOT_STARTED]] * 2
    third = world.show()
    assert third == []
    world.others.requests[0][2]("timed out")
    assert [member["error"] for member in third[0]["members"]] == ["", "timed out", NOT_STARTED]
    assert (len(first), len(second), world.lists) == (1, 1, 1)
    world.clock.advance(CACHE_TTL_S)
    world.show()
    world.clock.advance(MAX_WAIT_S)
    assert world.lists == 2


def test_samples_are_fetched_incrementally_and_retained_while_member_is_down(world):
    world.show()
    world.others.requests[0][2]({"samples": [{"at": 5}, {"at": 15}], "id": "a2"})
    world.clock.advance(CACHE_TTL_S)
    pages = world.show(10)
    assert world.others.requests[1][1] == 15
    world.others.requests[1][2]("away")
    assert [[sample["at"] for sample in member["samples"]] for member in pages[0]["members"]] == [[20], [15], []]


def test_unreachable_member_does_not_show_its_previous_state(world):
    world.show()
    world.others.requests[0][2]({"id": "a2", "leader": "a2", "term": 2})
    (page,) = world.show()
    assert page["members"][1]["leader"] == "a2"
    world.clock.advance(CACHE_TTL_S)
    pages = world.show()
    world.others.requests[1][2]("away")
    assert "leader" not in pages[0]["members"][1]


def test_stale_report_is_hidden_while_member_is_unresponsive(world):
    world.show()
    world.others.requests[0][2]({"id": "a2", "leader": "a2", "samples": [{"at": 5}]})
    world.clock.advance(STALE_AFTER_S + 1)
    pages = world.show()
    world.clock.advance(MAX_WAIT_S)
    member_info = pages[0]["members"][1]
    assert (member_info["error"], member_info["samples"], "leader" in member_info) == (None, [{"at": 5}], False)


def test_removed_member_is_dropped_from_view(world):
    world.show()
    world.others.requests[0][2]("away")
    del world.members[1]
    world.clock.advance(CACHE_TTL_S)
    (page,) = world.show()
    assert [member["id"] for member in page["members"]] == ["a1", "a3"]


def test_report_is_error_if_member_processes_do_not_respond():
    assert report(1, "a", {Process.RAFT: RAFT}, []) == "the member's processes are not responding"


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        ((0, "", b'{"id": "a"}'), {"id": "a"}),
        ((0, "", b"[]"), "the member's response is malformed"),
        ((0, "", b"\xff"), "the member's response is malformed"),
        ((Code.UNIMPLEMENTED, "unknown service", b""), "the member's release does not report to the console"),
        ((Code.UNAVAILABLE, "refused", b""), "refused"),
        ((Code.DEADLINE_EXCEEDED, "context deadline exceeded", b""), "the member is down or unreachable from here"),
    ],
)
def test_peer_report_response_maps_to_report_or_error_text(response, expected):
    assert parse_report_response(*response) == expected


def overdue(page):
    return [member["name"] for member in page["members"] if member["is_overdue"]]


def show_healthy(world):
    world.show()
    world.others.requests[0][2]({"id": "a2", "leader": "a1"})
    world.clock.advance(CACHE_TTL_S)


def test_previous_reports_are_marked_while_the_listing_hangs(world):
    show_healthy(world)
    world.view.list_members = lambda _done: None
    pages = world.show()
    world.clock.advance(OVERDUE_S)
    assert (overdue(pages[0]), pages[0]["is_refreshing"]) == (["a", "b"], True)


def test_slow_member_is_marked_only_while_its_report_is_overdue(world):
    show_healthy(world)
    for delay_s, expected in ((MAX_WAIT_S, []), (OVERDUE_S, ["b"])):
        pages = world.show()
        world.clock.advance(delay_s)
        pages = world.show()
        world.clock.advance(MAX_WAIT_S)
        assert overdue(pages[0]) == expected
    world.others.requests[1][2]({"id": "a2", "leader": "a1"})
    (page,) = world.show()
    assert (overdue(page), page["is_refreshing"]) == ([], False)
