"""A leader that applies its decisions for --join to a membership."""

from kvorum import API_VERSION
from kvorum.node.capabilities import THIS_RELEASE, published_version
from kvorum.node.join import rules
from kvorum.node.join.rules import Change, LeaderView
from kvorum.node.links.requests import Op
from kvorum.node.membership import Membership
from kvorum.pb.internal_pb2 import Cause, Founding, MemberChange, Publish
from kvorum.pb.join_pb2 import JoinRequest, JoinResponse
from kvorum.pb.rpc_pb2 import Member

NEW = 99
DAY_S = 86_400


def url(number):
    return f"http://m{number}:2380"


class Leader:
    """Member 1 of `size` voters. It applies the changes that it decides on."""

    def __init__(self, size=3):
        self.membership, self.rows = Membership(), {}
        members = [Member(ID=number, peerURLs=[url(number)]) for number in range(1, size + 1)]
        self.rows.update(self.membership.bootstrap(Founding(members=members).SerializeToString()))
        self.down, self.options = set(), {}
        for member in members:
            self.publish(member.ID)

    def publish(self, member_id, release=THIS_RELEASE):
        request = Publish(member_id=member_id, name=f"m{member_id}", version=published_version(API_VERSION, release))
        self.rows.update(self.membership.publish(request.SerializeToString()))

    def apply(self, op, **fields):
        self._apply(Change(op, MemberChange(**fields)))

    def _apply(self, decision):
        assert self.membership.check_change(*decision) is None
        self.rows.update(self.membership.apply_change(*decision))
        stored = Membership(row for row in self.rows.items() if row[1] is not None)
        assert stored.state() == self.membership.state() == Membership.restore(stored.state()).state()

    def _view(self):
        up = {member.ID for member in self.membership.members()} - self.down
        seen = up | {departure.id for departure in self.membership.join.departures} - self.down
        view = LeaderView(self.membership, up, up, seen, dict.fromkeys(up, 5), 5, 1, 10 * DAY_S, DAY_S, "")
        return view._replace(**self.options)

    def _outcome(self, decision):
        if isinstance(decision, Change):
            self._apply(decision)
            return Cause.Name(decision.change.cause)
        return decision.reason or JoinResponse.Result.Name(decision.result)

    def admit(self, number, member_id=NEW, reached=None, name=None, **fields):
        request = JoinRequest(id=member_id, name=name or f"m{number}", peer_urls=[url(number)], **fields)
        return self._outcome(rules.admit(request, [url(number)] if reached is None else reached, self._view()))

    def discard(self, member_id, damage="bad block", **fields):
        request = JoinRequest(id=member_id, has_data=True, damage=damage, **fields)
        return self._outcome(rules.allow_discard(request, self._view()))

    def complete_repair(self, number, member_id):
        assert [self.admit(number, member_id) for _ in range(2)] == ["JOINED", "START"]
        self.apply(Op.MEMBER_PROMOTE, ID=member_id, cause=Cause.JOINED)
