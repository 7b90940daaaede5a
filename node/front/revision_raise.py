"""Raises the revision of a cluster whose data directories were restored, before the member accepts its first client.

The members have restored separately, so none could use its clock. Each store records that the raise is due instead.
"""

from collections.abc import Callable

from kvorum.base.protocol.bumps import DEFAULT_BUMP, clock_revision
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.call import CallbackCall
from kvorum.errors import Status
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.pb.operator_pb2 import DescribeRequest, Description, RaiseRevisionRequest


class RevisionRaise:
    """Checks whether the raise is due, and then proposes it. `on_done` runs once.

    Only the first proposal in the log has an effect, so all fronts of all members may make one at once.
    `has_older_member` reports whether a member has published a release without the operation.
    """

    def __init__(
        self,
        calls: KeyspaceCalls,
        unix_ns: Callable[[], int],
        has_older_member: Callable[[], bool],
        logger: Logger,
        on_done: Callable[[], None],
    ) -> None:
        self._calls = calls
        self._unix_ns = unix_ns
        self._has_older_member = has_older_member
        self._logger = logger
        self._on_done = on_done
        self._is_attempt_due = True
        self._logged_error: Status | None = None

    def advance(self) -> None:
        """Starts an attempt if the last one has failed. Called periodically, because proposals can be lost."""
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
        if due.revision != cluster.header.revision:
            self._on_done()
        elif due.revision == due.source_revision + DEFAULT_BUMP and self._has_older_member():
            self._logger.warn(
                "the restore has only added to the revision, because a member runs a release before 0.37.0",
                amount=DEFAULT_BUMP,
                remedy="upgrade all members before you restore the same snapshot again",
            )
            self._on_done()
        else:
            request = RaiseRevisionRequest(clock_revision=clock_revision(self._unix_ns() // 1_000_000), due=due)
            call = CallbackCall(self._on_proposed)
            self._calls.propose(call, Op.RAISE_REVISION, request.SerializeToString(), INTERNAL_USER)

    def _on_proposed(self, result: bytes | Status) -> None:
        if not isinstance(result, Status):
            self._on_done()
            return
        self._is_attempt_due = True
        if result != self._logged_error:
            self._logged_error = result
            self._logger.warn("failed to raise the revision after a restore; retrying", error=result.message)
