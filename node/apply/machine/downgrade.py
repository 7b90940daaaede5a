"""Downgrade requests in the state machine: validate, enable and cancel (MA26 to MA32).

The rules are in `node/membership.py`. Responses carry the cluster version from before the request.
"""

from __future__ import annotations

from kvorum.errors import ApiError
from kvorum.node.membership import Membership, Row
from kvorum.pb.rpc_pb2 import DowngradeRequest, DowngradeResponse


def validate_downgrade(membership: Membership, request: DowngradeRequest) -> bytes:
    """Returns the response without its header. Raises ApiError if the cluster cannot be downgraded."""
    status = membership.check_downgrade(request.version)
    if status is not None:
        raise ApiError(status)
    return _reply(membership)


def execute_downgrade(membership: Membership, request: DowngradeRequest) -> tuple[bytes, list[Row]]:
    """Enables or cancels a downgrade; returns the headerless response and the changed rows. Raises ApiError.

    Cancelling when no downgrade is in progress is not an error (MA30).
    """
    if request.action == DowngradeRequest.ENABLE:
        return validate_downgrade(membership, request), membership.downgrade(request.version)
    assert request.action == DowngradeRequest.CANCEL, "the front has no other action logged"
    return _reply(membership), membership.downgrade("")


def _reply(membership: Membership) -> bytes:
    version = ".".join(membership.cluster_version.split(".")[:2])
    return DowngradeResponse(version=version).SerializeToString()
