"""Taking a cluster down to the version below: asked for, begun, called off (MA26 to MA32).

What it means is in `node/membership.py`. The replies name the cluster's version as it was when the request came.
"""

from __future__ import annotations

from kvorum.errors import ApiError
from kvorum.node.membership import Membership, Row
from kvorum.pb.rpc_pb2 import DowngradeRequest, DowngradeResponse


def validate_downgrade(membership: Membership, request: DowngradeRequest) -> bytes:
    """The reply, without its header, to who asks whether the cluster can be taken down. Raises ApiError if not."""
    status = membership.check_downgrade(request.version)
    if status is not None:
        raise ApiError(status)
    return _reply(membership)


def execute_downgrade(membership: Membership, request: DowngradeRequest) -> tuple[bytes, list[Row]]:
    """A downgrade begins, or is called off: the reply, without its header, and the rows that changed. Raises ApiError.

    To call off what is not under way is no error (MA30).
    """
    if request.action == DowngradeRequest.ENABLE:
        return validate_downgrade(membership, request), membership.downgrade(request.version)
    assert request.action == DowngradeRequest.CANCEL, "the front has no other action logged"
    return _reply(membership), membership.downgrade("")


def _reply(membership: Membership) -> bytes:
    version = ".".join(membership.cluster_version.split(".")[:2])
    return DowngradeResponse(version=version).SerializeToString()
