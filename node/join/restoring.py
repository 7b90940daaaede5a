"""Coordinates `cluster init --from`, which creates a cluster from a snapshot file. This module is pure.

It is the two-phase commit of `cluster init`, with a longer first phase. The members agree to a *plan*, which changes
the cluster ID. Each then receives the file and *stages* its store (`staging.py`), and the commit follows once all have.
So every member restores the same file, none has to join, and an interrupted attempt leaves only staged files.

The coordinator keeps no state. The client repeats its request until the commit, and sends the file in between.
"""

from collections.abc import Iterable

from kvorum.node.join.waiting import (
    JOIN_UPLOAD,
    Call,
    Steps,
    WaitingMember,
    agree_all,
    commit_all,
    rejection,
    retryable,
)
from kvorum.pb.join_pb2 import JoinStatus, RestoreRequest, RestoreResponse, UploadRequest


def restore(member: WaitingMember, request: RestoreRequest) -> Steps[RestoreResponse]:
    """Has all members agree to the plan, reports the progress of the slowest, and commits once all are ready."""
    candidates = yield from member.query_candidates()
    for status in candidates:
        if not status.can_restore:
            raise rejection(f"{status.name} runs a release without `cluster init --from`: upgrade it")
        if request.cluster_id not in (0, status.agreed_cluster_id):
            raise rejection(f"another `cluster init` has replaced this one at {status.name}")
    if not request.HasField("plan"):
        return RestoreResponse()
    cluster, statuses = yield from agree_all(candidates, request.plan.SerializeToString(deterministic=True))
    response = _progress(cluster.cluster_id, statuses)
    if all(status.staging.is_ready for status in statuses):
        yield from commit_all(cluster)
        response.is_committed = True
    return response


def upload(member: WaitingMember, request: UploadRequest) -> Steps[RestoreResponse]:
    """Forwards a part of the file to all members, including this one."""
    agreed = member.agreed_to(request.cluster_id).agreed
    responses = yield [Call(peer.peer_urls[0], JOIN_UPLOAD, request) for peer in agreed]
    for peer, response in zip(agreed, responses, strict=True):
        if isinstance(response, str):
            raise retryable(f"{peer.name} has not stored the snapshot at {peer.peer_urls[0]}: {response}")
    return _progress(request.cluster_id, responses)


def _progress(cluster_id: int, statuses: Iterable[JoinStatus]) -> RestoreResponse:
    """Raises ApiError if a member has failed."""
    stagings = {status.name: status.staging for status in statuses}
    for name, staging in stagings.items():
        if staging.error:
            raise rejection(f"{name} cannot restore the snapshot: {staging.error}")
    return RestoreResponse(
        cluster_id=cluster_id,
        received_bytes=min(staging.received_bytes for staging in stagings.values()),
        restored_bytes=min(staging.restored_bytes for staging in stagings.values()),
    )
