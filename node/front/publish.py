"""Publishes the member's attributes and capabilities through Raft at every start, from the first front.

The member accepts clients once they are applied, the store has caught up and the cluster has a version.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass

from kvorum.base.wire.call import CallbackCall
from kvorum.errors import Status
from kvorum.node.capabilities import JOIN, THIS_RELEASE, Release, published_version
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.member import Member
from kvorum.node.links.requests import Op
from kvorum.node.membership import Membership
from kvorum.pb.internal_pb2 import MembershipState, Publish


@dataclass(eq=False)
class Publisher:
    """Retries until it succeeds; in other fronts `attributes` is None and it only waits. Each callback runs once."""

    member: Member
    calls: KeyspaceCalls
    attributes: Publish | None
    _: KW_ONLY
    release: Release = THIS_RELEASE
    on_published: Callable[[], None]
    on_ready: Callable[[], None]

    def __post_init__(self) -> None:
        self._caught_up = False
        self._published = False
        self._ready = False
        self._publishing = False

    def on_caught_up(self) -> None:
        self._caught_up = True
        self.advance()

    def on_members(self, state: MembershipState) -> None:
        member = self.member
        member.cluster_version = state.cluster_version
        member.members = frozenset([peer.ID for peer in state.members])
        member.voters = frozenset([peer.ID for peer in state.members if not peer.isLearner])
        member.lacking_join = frozenset([peer.ID for peer in Membership.restore(state).lacking(JOIN)])
        for peer in state.members:
            if peer.ID == member.member_id:
                member.is_learner = peer.isLearner
                member.is_joining = peer.isLearner and peer.ID in state.join.joining
                if self.attributes is None:
                    self._published = bool(peer.name)
        self.advance()

    def advance(self) -> None:
        """Takes the next step. Called on every change, and periodically because proposals can be lost."""
        if self._ready or not self._caught_up:
            return
        if self.attributes is not None and not self._published and not self._publishing:
            self._publishing = True
            request = Publish()
            request.CopyFrom(self.attributes)
            request.version = published_version(request.version, self.release)
            self.calls.propose(CallbackCall(self._on_publish), Op.PUBLISH, request.SerializeToString())
        member = self.member
        if self._published and member.cluster_version and member.leader:
            self._ready = True
            self.on_ready()

    def _on_publish(self, result: bytes | Status) -> None:
        self._publishing = False
        if not isinstance(result, Status) and not self._published:
            self._published = True
            self.on_published()
            self.advance()
