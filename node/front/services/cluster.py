"""The front's Cluster service: validates membership changes, assigns new member IDs and submits them to raft."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from kvorum import errors
from kvorum.base.net.urls import Url, parse_url
from kvorum.base.protocol import methods
from kvorum.base.wire.call import ServerCall
from kvorum.errors import ApiError, Code, Status
from kvorum.node.front.member import (
    Caller,
    Member,
    UnaryHandler,
    authorize_unary,
    is_too_large,
    with_admission,
)
from kvorum.node.front.services.kv import parsing
from kvorum.node.links.requests import LINEARIZABLE, Op
from kvorum.node.start.ids import added_member_id
from kvorum.pb.internal_pb2 import Cause, MemberChange
from kvorum.pb.rpc_pb2 import (
    MemberAddRequest,
    MemberListRequest,
    MemberPromoteRequest,
    MemberRemoveRequest,
    MemberUpdateRequest,
)

_NEEDS_JOIN: Final = Status(Code.FAILED_PRECONDITION, "kvorum: a member can rejoin only if all members run with --join")


def unary_handlers(
    member: Member, *, max_learners: int, unix_s: Callable[[], float], has_join: bool = False
) -> dict[str, UnaryHandler]:
    """The unary methods of etcdserverpb.Cluster by path; an added member's id depends on the time `unix_s` (M3)."""

    def change_handler(message_type: Any, op: Op, to_change: Callable[[Any], MemberChange]) -> UnaryHandler:
        def handle(call: ServerCall, caller: Caller, _message: bytes, request: Any) -> None:
            try:
                change = to_change(request)
            except ApiError as error:
                call.fail(*error.status)
                return
            body = change.SerializeToString()
            if is_too_large(member.limits, body):
                call.fail(*errors.REQUEST_TOO_LARGE)
            else:
                authorize_unary(member, caller, Op.IS_ROOT, call, partial(member.calls.send_change, call, op, body))

        return with_admission(member, parsing(message_type, handle))

    def add_change(request: MemberAddRequest) -> MemberChange:
        urls = sorted(parse_peer_urls(request.peerURLs), key=str)
        return MemberChange(
            ID=added_member_id(urls, int(unix_s())),
            peerURLs=map(str, urls),
            isLearner=request.isLearner,
            max_learners=max_learners,
        )

    def update_change(request: MemberUpdateRequest) -> MemberChange:
        try:
            urls = parse_peer_urls(request.peerURLs)
        except ApiError:  # "member not found" takes precedence; with valid URLs, apply checks that
            if request.ID in member.members:
                raise
            raise ApiError(errors.MEMBER_NOT_FOUND) from None
        return MemberChange(ID=request.ID, peerURLs=map(str, urls))

    def change_by_id(request: Any) -> MemberChange:
        return MemberChange(ID=request.ID)

    def remove_change(request: MemberRemoveRequest) -> MemberChange:
        is_recorded = has_join and member.lacking_join <= {request.ID}
        return MemberChange(ID=request.ID, cause=Cause.BARRED if is_recorded else Cause.NO_CAUSE)

    def release_change(request: MemberRemoveRequest) -> MemberChange:
        if not (has_join and member.lacking_join <= {request.ID}):
            raise ApiError(_NEEDS_JOIN)
        return MemberChange(ID=request.ID, cause=Cause.RELEASED)

    handlers = {
        methods.MEMBER_ADD: change_handler(MemberAddRequest, Op.MEMBER_ADD, add_change),
        methods.MEMBER_REMOVE: change_handler(MemberRemoveRequest, Op.MEMBER_REMOVE, remove_change),
        methods.MEMBER_UPDATE: change_handler(MemberUpdateRequest, Op.MEMBER_UPDATE, update_change),
        methods.MEMBER_PROMOTE: change_handler(MemberPromoteRequest, Op.MEMBER_PROMOTE, change_by_id),
        methods.JOIN_RELEASE: change_handler(MemberRemoveRequest, Op.MEMBER_REMOVE, release_change),
    }
    return {**handlers, methods.MEMBER_LIST: member_list_handler(member)}


def member_list_handler(member: Member) -> UnaryHandler:

    def handle(call: ServerCall, caller: Caller, message: bytes, request: MemberListRequest) -> None:
        member.calls.read(call, Op.MEMBER_LIST, message, LINEARIZABLE if request.linearizable else 0, caller.user)

    return with_admission(member, parsing(MemberListRequest, handle))


def parse_peer_urls(texts: Iterable[str]) -> list[Url]:
    """The URLs in the order given. Raises MemberBadURLs, also when there are none (M1, M21)."""
    try:
        urls = [parse_url(text) for text in texts]
    except ValueError as error:
        raise ApiError(errors.MEMBER_BAD_URLS) from error
    if not urls:
        raise ApiError(errors.MEMBER_BAD_URLS)
    return urls
