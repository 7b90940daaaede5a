"""Coordinates `cluster init --from`, which creates a cluster from a snapshot file. This module is pure.

It is the two-phase commit of `cluster init`, with a longer first phase. The members agree to a *plan*, which changes
the cluster ID. Each then receives the file and *stages* its store (`staging.py`), and the commit follows once all have.
So every member restores the same file, none has to join, and an interrupted attempt leaves only staged files.

The coordinator keeps no state. The client repeats its request until the commit, and sends the file in between.
With `--from-etcd`, a member has the file (`from_etcd.py`), and each request makes it send the next part.
"""

from collections.abc import Iterable, Sequence

from kvorum.errors import ApiError, Code, Status
from kvorum.node.join import from_etcd
from kvorum.node.join.waiting import (
    JOIN_SEND,
    JOIN_UPLOAD,
    Call,
    Steps,
    WaitingMember,
    agree_all,
    commit_all,
    rejection,
    retryable,
)
from kvorum.pb.join_pb2 import JoinStatus, RestorePlan, RestoreRequest, RestoreResponse, UploadRequest


def authorize(common_name: str | None, allowed_name: str) -> None:
    """Raises ApiError unless the caller's certificate names root, or the member's --restore-allowed-cn."""
    if common_name and common_name in ("root", allowed_name):
        return
    text = (
        "kvorum: a restore requires a client certificate with the common name root, or that of this member's "
        "--restore-allowed-cn. To allow another, run `kvorum install member --restore-allowed-cn=NAME` on its machine"
    )
    raise ApiError(Status(Code.PERMISSION_DENIED, text))


def restore(member: WaitingMember, request: RestoreRequest) -> Steps[RestoreResponse]:
    """Has all members agree to the plan, reports the progress of the slowest, and commits once all are ready."""
    candidates = yield from member.query_candidates(is_from_etcd=request.from_etcd)
    for status in candidates:
        if not status.can_restore:
            raise rejection(f"{status.name} runs a release without `cluster init --from`: upgrade it")
        if request.cluster_id not in (0, status.agreed_cluster_id):
            raise rejection(f"another `cluster init` has replaced this one at {status.name}")
    if not request.HasField("plan"):
        return RestoreResponse(members_enabling_auth=sorted(one.name for one in candidates if one.enables_auth))
    if request.from_etcd:
        return (yield from _restore_etcd(candidates, request.plan))
    return (yield from _advance(candidates, request.plan))


def _restore_etcd(candidates: Sequence[JoinStatus], requested: RestorePlan) -> Steps[RestoreResponse]:
    if obstacle := from_etcd.obstacle(candidates):
        raise rejection(obstacle)
    source = from_etcd.most_recent(candidates)
    response = yield from _advance(candidates, from_etcd.plan_for(source.etcd, requested))
    response.MergeFrom(RestoreResponse(etcd=source.etcd, source_name=source.name))
    if response.received_bytes < source.etcd.size_bytes:
        request = UploadRequest(cluster_id=response.cluster_id, offset=response.received_bytes)
        (result,) = yield [Call(source.peer_urls[0], JOIN_SEND, request)]
        if isinstance(result, str):
            raise retryable(f"{source.name} has not sent etcd's data: {result}")
    return response


def _advance(candidates: Sequence[JoinStatus], plan: RestorePlan) -> Steps[RestoreResponse]:
    cluster, statuses = yield from agree_all(candidates, plan.SerializeToString(deterministic=True))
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
