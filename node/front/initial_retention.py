"""--initial-retention: stores a new cluster's retention before the member accepts its first client."""

from collections.abc import Callable

from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.call import CallbackCall
from kvorum.errors import Code, Status
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.pb.operator_pb2 import ClusterSettings, DescribeRequest, Description, UpdateClusterRequest


class InitialRetention:
    """Checks that the store is empty, and then proposes the retention. `on_done` runs once.

    The proposal has no effect on a cluster that has a retention, so all fronts of all members may make it at once. A
    cluster with data gets no proposal at all, so that it can still return to a release without the operation.
    """

    def __init__(self, calls: KeyspaceCalls, retention_s: int, logger: Logger, on_done: Callable[[], None]) -> None:
        self._calls = calls
        self._retention_s = retention_s
        self._logger = logger
        self._on_done = on_done
        self._is_due = True

    def advance(self) -> None:
        """Starts an attempt if the last one has failed. Called periodically, because proposals can be lost."""
        if self._is_due:
            self._is_due = False
            request = DescribeRequest(immediate=True).SerializeToString()
            self._calls.read(CallbackCall(self._on_described), Op.DESCRIBE, request, 0, INTERNAL_USER)

    def _on_described(self, result: bytes | Status) -> None:
        if isinstance(result, Status):
            self._is_due = True
            return
        cluster = Description.FromString(result)
        is_new = cluster.header.revision == 1 and not cluster.entry.version and not cluster.origin.ancestors
        if not is_new or cluster.origin.HasField("restore") or cluster.cluster_settings.HasField("retention"):
            self._on_done()
            return
        request = UpdateClusterRequest(settings=ClusterSettings(retention_seconds=self._retention_s), is_initial=True)
        call = CallbackCall(self._on_proposed)
        self._calls.propose(call, Op.UPDATE_CLUSTER, request.SerializeToString(), INTERNAL_USER)

    def _on_proposed(self, result: bytes | Status) -> None:
        if not isinstance(result, Status):
            self._on_done()
        elif result.code == Code.FAILED_PRECONDITION:  # a member runs an earlier release
            self._logger.warn("cannot store --initial-retention; use `kvorumctl cluster update`", error=result.message)
            self._on_done()
        else:
            self._is_due = True
