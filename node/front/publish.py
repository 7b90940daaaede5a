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
    """The part of `PendingCalls` that sends proposals."""

    def propose(self, sink: Sink, token: int, op: int, body: bytes) -> None:
        """Proposes a request; the sink gets the response."""


class Publisher:
    """The startup task that retries publishing until it succeeds. In other fronts `own` is None and it only waits.

    `on_published` and `on_ready` (clients can be served) are each called once.
    """

    def __init__(
        self,
        member: Member,
        calls: ProposalSender,
        own: Publish | None,
        *,
        on_published: Callable[[], None],
        on_ready: Callable[[], None],
    ) -> None:
        self._member = member
        self._calls = calls
        self._own = own
        self._on_published = on_published
        self._on_ready = on_ready
        self._caught_up = False
        self._published = False
        self._ready = False
        self._publishing = False

    def on_caught_up(self) -> None:
        """The store has applied the log as of startup."""
        self._caught_up = True
        self.go_on()

    def on_members(self, state: MembershipState) -> None:
        """Updates the membership."""
        member = self._member
        member.cluster_version = state.cluster_version
        member.members = frozenset([one.ID for one in state.members])
        for one in state.members:
            if one.ID == member.member_id:
                member.is_learner = one.isLearner
                if self._own is None:
                    self._published = bool(one.name)
        self.go_on()

    def go_on(self) -> None:
        """Takes the next step. Called on every change, and periodically because proposals can be lost."""
        if self._ready or not self._caught_up:
            return
        if self._own is not None and not self._published and not self._publishing:
            self._publishing = True
            request = Publish()
            request.CopyFrom(self._own)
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
            self.go_on()


class ResultSink:
    """A Sink that reports only whether the request succeeded."""

    def __init__(self, done: Callable[[bool], None]) -> None:
        self._done = done

    def reply(self, _token: int, _message: bytes) -> None:
        self._done(True)

    def fail(self, _token: int, _code: int, _text: str) -> None:
        self._done(False)
