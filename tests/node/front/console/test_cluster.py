"""What one member shows of all: whoever asks within two seconds gets the same answers."""

import orjson
import pytest

from kvorum.errors import Code
from kvorum.node.front.console.cluster import (
    CACHE_TTL_S,
    MAX_WAIT_S,
    STALE_AFTER_S,
    ClusterView,
    parse_report_response,
    report,
)
from kvorum.node.links.frames import Process
from kvorum.pb.rpc_pb2 import Member
from tests.fakes import Clock

RAFT = {"leader": 0xA1, "term": 3, "committed": 12, "is_learner": False, "metrics": {}}
BEGINS = "the member has not started yet"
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


class Others:
    def __init__(self):
        self.asked = []
        self.kept = []

    def request_report(self, urls, since, token, on_done):
        self.asked.append((urls[0], since, on_done))

    def close_except(self, keep):
        self.kept = [urls[0] for urls in keep]


class World:
    def __init__(self):
        self.clock = Clock()
        self.others = Others()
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
        self.view.get_page(since, "", lambda page: pages.append(orjson.loads(page)))
        return pages


@pytest.fixture
def world():
    return World()


def test_every_member_is_shown_with_what_it_says_or_why_it_does_not(world):
    pages = world.show()
    assert pages == []
    ((url, since, answer),) = world.others.asked
    assert (url, since) == ("http://b", 0)
    answer("connection refused")
    (page,) = pages
    assert page["self"] == "a1"
    assert [(one["id"], one["error"]) for one in page["members"]] == [
        ("a1", ""),
        ("a2", "connection refused"),
        ("a3", BEGINS),
    ]
    assert page["members"][0]["revision"] == "9"


def test_many_pages_cost_what_one_does(world):
    pages = [world.show() for _ in range(10)]
    world.others.asked[0][2]("away")
    assert world.lists == len(world.others.asked) == 1
    assert all(len(one) == 1 for one in pages)
    assert len(world.show()) == 1
    assert world.lists == 1
    world.clock.advance(CACHE_TTL_S)
    world.show()
    assert world.lists == 2


def test_a_page_does_not_wait_for_a_silent_member(world):
    first = world.show()
    world.clock.advance(MAX_WAIT_S / 2)
    second = world.show()
    world.clock.advance(MAX_WAIT_S / 2)
    assert [[one["error"] for one in page["members"]] for page in first + second] == [["", None, BEGINS]] * 2
    third = world.show()
    assert third == []
    world.others.asked[0][2]("timed out")
    assert [one["error"] for one in third[0]["members"]] == ["", "timed out", BEGINS]
    assert (len(first), len(second), world.lists) == (1, 1, 1)
    world.clock.advance(CACHE_TTL_S)
    world.show()
    world.clock.advance(MAX_WAIT_S)
    assert world.lists == 2


def test_samples_are_asked_for_once_and_kept_while_a_member_is_away(world):
    world.show()
    world.others.asked[0][2]({"samples": [{"at": 5}, {"at": 15}], "id": "a2"})
    world.clock.advance(CACHE_TTL_S)
    pages = world.show(10)
    assert world.others.asked[1][1] == 15
    world.others.asked[1][2]("away")
    assert [[sample["at"] for sample in one["samples"]] for one in pages[0]["members"]] == [[20], [15], []]


def test_what_a_silent_member_said_before_is_not_told_as_its_state(world):
    world.show()
    world.others.asked[0][2]({"id": "a2", "leader": "a2", "term": 2})
    (page,) = world.show()
    assert page["members"][1]["leader"] == "a2"
    world.clock.advance(CACHE_TTL_S)
    pages = world.show()
    world.others.asked[1][2]("away")
    assert "leader" not in pages[0]["members"][1]


def test_what_was_heard_long_ago_says_nothing_of_a_member_that_is_silent_now(world):
    world.show()
    world.others.asked[0][2]({"id": "a2", "leader": "a2", "samples": [{"at": 5}]})
    world.clock.advance(STALE_AFTER_S + 1)
    pages = world.show()
    world.clock.advance(MAX_WAIT_S)
    shown = pages[0]["members"][1]
    assert (shown["error"], shown["samples"], "leader" in shown) == (None, [{"at": 5}], False)


def test_a_member_that_left_is_forgotten(world):
    world.show()
    world.others.asked[0][2]("away")
    del world.members[1]
    world.clock.advance(CACHE_TTL_S)
    (page,) = world.show()
    assert [one["id"] for one in page["members"]] == ["a1", "a3"]
    assert "http://b" not in world.others.kept


def test_a_member_whose_processes_are_silent_says_so():
    assert report(1, "a", {Process.RAFT: RAFT}, []) == "the member's processes are not responding"


@pytest.mark.parametrize(
    ("answer", "meaning"),
    [
        ((0, "", b'{"id": "a"}'), {"id": "a"}),
        ((0, "", b"[]"), "the member's response is malformed"),
        ((0, "", b"\xff"), "the member's response is malformed"),
        ((Code.UNIMPLEMENTED, "unknown service", b""), "the member's release does not report to the console"),
        ((Code.UNAVAILABLE, "refused", b""), "refused"),
        ((Code.DEADLINE_EXCEEDED, "context deadline exceeded", b""), "the member is down or unreachable from here"),
    ],
)
def test_answers_of_other_members(answer, meaning):
    assert parse_report_response(*answer) == meaning
