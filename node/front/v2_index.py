"""Raises the index of an unused v2 tree in a recovered cluster, before the member accepts its first client.

A recovery raises only an index that its data has. An etcd snapshot has none, nor has a backup from before the first v2
write, although clients may have seen many.
"""

from collections.abc import Callable
from functools import partial

from kvorum.base.protocol.bumps import DEFAULT_BUMP
from kvorum.base.telemetry.log import Logger
from kvorum.base.wire.call import CallbackCall
from kvorum.errors import Status
from kvorum.node.front.keyspaces.calls import KeyspaceCalls
from kvorum.node.links import v2
from kvorum.node.links.requests import INTERNAL_USER, Op
from kvorum.pb.operator_pb2 import CatalogEntry, DescribeRequest, Description


class InitialV2Index:
    """Starts an unused tree at the revision, if that is as high as a recovery leaves it. `on_done` runs once.

    Every release can apply the request, and it never lowers the index. So all fronts may propose it at once.
    """

    def __init__(self, calls: KeyspaceCalls, logger: Logger, on_done: Callable[[], None]) -> None:
        self._calls = calls
        self._logger = logger
        self._on_done = on_done
        self._is_attempt_due = True
        self._logged_error: Status | None = None

    def advance(self) -> None:
        """Starts an attempt if the last one has failed. Called periodically, because proposals can be lost."""
        if self._is_attempt_due:
            self._is_attempt_due = False
            request = DescribeRequest(immediate=True).SerializeToString()
            self._calls.read(self._call(self._on_described), Op.DESCRIBE, request, 0, INTERNAL_USER)

    def _call(self, on_reply: Callable[[bytes], None]) -> CallbackCall:
        """Returns a call whose failure ends the attempt."""

        def on_result(result: bytes | Status) -> None:
            if not isinstance(result, Status):
                on_reply(result)
                return
            self._is_attempt_due = True
            if result != self._logged_error:
                self._logged_error = result
                self._logger.warn("failed to check the v2 index at the start; retrying", error=result.message)

        return CallbackCall(on_result)

    def _on_described(self, reply: bytes) -> None:
        cluster = Description.FromString(reply)
        if cluster.header.revision < DEFAULT_BUMP or cluster.entry.state != CatalogEntry.ACTIVE:
            self._on_done()
            return
        request = v2.pack_request(v2.Request(v2.Action.COUNTS), v2.GUEST)
        self._calls.read(self._call(partial(self._on_index, cluster.header.revision)), Op.V2_READ, request, 0)

    def _on_index(self, revision: int, reply: bytes) -> None:
        _, index, _ = v2.REPLY.unpack_from(reply)
        if index >= v2.FIRST_INDEX:
            self._on_done()
            return
        request = v2.Request(v2.Action.RAISE_INDEX, number=min(revision, v2.MAX_INDEX))
        self._calls.propose(self._call(lambda _reply: self._on_done()), Op.V2_WRITE, v2.pack_request(request, v2.GUEST))
