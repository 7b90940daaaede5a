"""Raises the revision of a cluster whose data directories were restored, before the member accepts its first client.

The members have restored separately, so none could use its clock. Each store records that the raise is due instead.
"""

from collections.abc import Callable

from kvorum.base.protocol.bumps import DEFAULT_BUMP, clock_revision
from kvorum.base.wire.call import CallbackCall
from kvorum.errors import Status
from kvorum.node.capabilities import REVISION_RAISE
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.front.runtime import FrontRuntime
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.node.membership import Membership
from kvorum.pb.internal_pb2 import MembershipState
from kvorum.pb.operator_pb2 import DescribeRequest, Description, RaiseRevisionRequest


class RevisionRaise:
    """Checks whether the raise is due, and then proposes it. `on_done` runs once.

    Only the first proposal in the log has an effect, so all fronts of all members may make one at once.
    An earlier release cannot apply it, so members that have not published theirs get `wait_s` to do that.
    """

    def __init__(
        self,
        calls: KeyspaceCalls,
        runtime: FrontRuntime,
        members: Callable[[], MembershipState],
        wait_s: float,
        on_done: Callable[[], None],
    ) -> None:
        self._calls = calls
        self._runtime = runtime
        self._members = members
        self._wait_until = runtime.now() + wait_s
        self._logger = runtime.logger
        self._was_due = False
        self._on_done = on_done
        self._is_attempt_due = True
        self._logged_error: Status | None = None

    def advance(self) -> None:
        """Starts an attempt if one is due. Called periodically, because proposals can be lost."""
        if self._is_attempt_due:
            self._is_attempt_due = False
            request = DescribeRequest(immediate=True).SerializeToString()
            self._calls.read(CallbackCall(self._on_described), Op.DESCRIBE, request, 0, INTERNAL_USER)

    def _on_described(self, result: bytes | Status) -> None:
        if isinstance(result, Status):
            self._is_attempt_due = True
            return
        cluster = Description.FromString(result)
        due = cluster.origin.due_raise
        self._was_due = self._was_due or due.revision == cluster.header.revision
        allows_older_members = due.revision == due.source_revision + DEFAULT_BUMP
        if not (self._was_due and cluster.origin.HasField("due_raise")):
            self._on_done()
        elif allows_older_members and Membership.restore(self._members()).lacking(REVISION_RAISE):
            self._logger.warn(
                "the restore has only added to the revision, because a member runs a release before 0.37.0",
                amount=DEFAULT_BUMP,
                remedy="upgrade all members before you restore the same snapshot again",
            )
            self._on_done()
        elif allows_older_members and self._awaits_members():
            self._is_attempt_due = True
        else:
            due.revision = cluster.header.revision  # A lease may have expired meanwhile.
            clock = clock_revision(self._runtime.unix_ns() // 1_000_000)
            request = RaiseRevisionRequest(clock_revision=clock, due=due)
            call = CallbackCall(self._on_proposed)
            self._calls.propose(call, Op.RAISE_REVISION, request.SerializeToString(), INTERNAL_USER)

    def _awaits_members(self) -> bool:
        """Returns whether to wait for a member that has not started. It has no client URLs until then."""
        have_started = all(member.clientURLs for member in self._members().members)
        return not have_started and self._runtime.now() < self._wait_until

    def _on_proposed(self, result: bytes | Status) -> None:
        self._is_attempt_due = True
        if not isinstance(result, Status):
            self.advance()  # The proposal had no effect if the revision changed before it.
        elif result != self._logged_error:
            self._logged_error = result
            self._logger.warn("failed to raise the revision after a restore; retrying", error=result.message)
