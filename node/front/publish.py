"""Publishes the member's attributes and capabilities through Raft at every start, from the first front.

The member accepts clients once they are applied, the store has caught up and the cluster has a version.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from kvorum.node.capabilities import published_version
from kvorum.node.front.dispatch.calls import Sink
from kvorum.node.front.member import Member
from kvorum.node.links.requests import Op
from kvorum.pb.internal_pb2 import MembershipState, Publish


class ProposalSender(Protocol):
    def propose(self, sink: Sink, token: int, op: int, body: bytes) -> None: ...


class Publisher:
    """The startup task that retries publishing until it succeeds. In other fronts `attributes` is None and it only
    waits.

    `on_published` and `on_ready` (clients can be served) are each called once.
    """

    def __init__(
        self,
        member: Member,
        calls: ProposalSender,
        attributes: Publish | None,
        *,
        on_published: Callable[[], None],
        on_ready: Callable[[], None],
    ) -> None:
        self._member = member
        self._calls = calls
        self._attributes = attributes
        self._on_published = on_published
        self._on_ready = on_ready
        self._caught_up = False
        self._published = False
        self._ready = False
        self._publishing = False

    def on_caught_up(self) -> None:
        self._caught_up = True
        self.advance()

    def on_members(self, state: MembershipState) -> None:
        member = self._member
        member.cluster_version = state.cluster_version
        member.members = frozenset([peer.ID for peer in state.members])
        for peer in state.members:
            if peer.ID == member.member_id:
                member.is_learner = peer.isLearner
                if self._attributes is None:
                    self._published = bool(peer.name)
        self.advance()

    def advance(self) -> None:
        """Takes the next step. Called on every change, and periodically because proposals can be lost."""
        if self._ready or not self._caught_up:
            return
        if self._attributes is not None and not self._published and not self._publishing:
            self._publishing = True
            request = Publish()
            request.CopyFrom(self._attributes)
            request.version = published_version(request.version)
            self._calls.propose(ResultSink(self._on_publish), 0, Op.PUBLISH, request.SerializeToString())
        member = self._member
        if self._published and member.cluster_version and member.leader:
            self._ready = True
            self._on_ready()

    def _on_publish(self, succeeded: bool) -> None:
        self._publishing = False
        if succeeded and not self._published:
            self._published = True
            self._on_published()
            self.advance()


class ResultSink:
    """A Sink that reports only whether the request succeeded."""

    def __init__(self, on_done: Callable[[bool], None]) -> None:
        self._on_done = on_done

    def reply(self, _token: int, _message: bytes) -> None:
        self._on_done(True)

    def fail(self, _token: int, _code: int, _text: str) -> None:
        self._on_done(False)
