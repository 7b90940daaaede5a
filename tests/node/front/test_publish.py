"""How a member publishes its attributes at startup, and when it starts to accept clients."""

import pytest

from kvorum import errors
from kvorum.base.wire.call import ServerCall
from kvorum.node.capabilities import published_version
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import Limits, Member
from kvorum.node.front.publish import Publisher
from kvorum.node.links.requests import Op
from kvorum.pb.internal_pb2 import MembershipState, Publish
from kvorum.pb.rpc_pb2 import Member as MemberMessage
from tests.node.front.calls import make_calls

ME, OTHER = 7, 8
OWN = Publish(member_id=ME, name="m1", client_urls=["http://127.0.0.1:2379"], version="3.7.0")


class Proposals:
    def __init__(self) -> None:
        self.proposed: list[tuple[ServerCall, int, bytes]] = []

    def propose(self, call, op: int, body: bytes) -> None:
        self.proposed.append((call, op, body))

    def take(self) -> ServerCall:
        ((sink, op, body),) = self.proposed
        self.proposed.clear()
        expected = Publish.FromString(OWN.SerializeToString())
        expected.version = published_version(OWN.version)
        assert (op, Publish.FromString(body)) == (Op.PUBLISH, expected)
        return sink


class PublisherUnderTest:
    def __init__(self, own: Publish | None) -> None:
        calls = make_calls(member=ME)
        self.member = Member(ME, 1, Limits(1, 1, 1, 7.0), KeyspaceCalls(calls), leader=OTHER)
        self.proposals = Proposals()
        self.events: list[str] = []
        self.publisher = Publisher(
            self.member,
            self.proposals,
            own,
            on_published=lambda: self.events.append("published"),
            on_ready=lambda: self.events.append("ready"),
        )

    def members(self, name: str, version: str = "3.7.0", *, learner: bool = False) -> None:
        members = [MemberMessage(ID=ME, name=name, isLearner=learner), MemberMessage(ID=OTHER, name="other")]
        self.publisher.on_members(MembershipState(members=members, cluster_version=version))


@pytest.fixture
def first() -> PublisherUnderTest:
    return PublisherUnderTest(OWN)


def test_first_front_publishes_member_attributes_after_catching_up(first: PublisherUnderTest) -> None:
    first.members("m1")
    first.publisher.advance()
    assert first.proposals.proposed == []
    first.publisher.on_caught_up()
    first.publisher.advance()
    sink = first.proposals.take()
    assert first.events == [], "what an earlier start published does not count"
    sink.reply(b"")
    assert first.events == ["published", "ready"]
    first.publisher.advance()
    first.members("m1")
    assert first.events == ["published", "ready"] and first.proposals.proposed == []


def test_failed_publish_is_retried_until_applied(first: PublisherUnderTest) -> None:
    first.publisher.on_caught_up()
    first.proposals.take().fail(*errors.TIMEOUT)
    assert first.proposals.proposed == []
    first.publisher.advance()
    sink = first.proposals.take()
    first.members("m1")
    sink.reply(b"")
    assert first.events == ["published", "ready"]


def test_M29_member_is_not_ready_without_cluster_version_and_leader(first: PublisherUnderTest) -> None:
    first.member.leader = 0
    first.publisher.on_caught_up()
    first.proposals.take().reply(b"")
    first.members("m1", version="")
    assert first.events == ["published"]
    first.members("m1")
    assert first.events == ["published"]
    first.member.leader = OTHER
    first.publisher.advance()
    assert first.events == ["published", "ready"]
    assert first.member.cluster_version == "3.7.0"


def test_other_fronts_become_ready_when_publish_is_applied() -> None:
    other = PublisherUnderTest(None)
    other.publisher.on_caught_up()
    other.members("")
    assert other.events == []
    other.members("m1")
    assert other.events == ["ready"]
    assert other.proposals.proposed == []


def test_front_clears_learner_flag_after_promotion(first: PublisherUnderTest) -> None:
    first.members("", learner=True)
    assert first.member.is_learner
    first.members("m1")
    assert not first.member.is_learner


def test_front_tracks_member_ids(first: PublisherUnderTest) -> None:
    first.members("m1")
    assert first.member.members == {ME, OTHER}
