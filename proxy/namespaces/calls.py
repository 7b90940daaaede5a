"""Rewrites encoded requests and responses for a proxy namespace, by gRPC method.

    message, strip = UNARY[paths.PUT](namespace, message)  # ApiError if malformed
    reply = strip(namespace, reply) if strip else reply

Each message is parsed and serialized once. `strip` is None if the response cannot contain a key.
"""

from collections.abc import Callable
from typing import Any, Final, Protocol

from google.protobuf.message import DecodeError, Message

from kvorum.base.protocol import methods as paths
from kvorum.errors import ApiError, unmarshal_error
from kvorum.pb.election_pb2 import (
    CampaignRequest,
    CampaignResponse,
    LeaderRequest,
    LeaderResponse,
    ProclaimRequest,
    ResignRequest,
)
from kvorum.pb.identity_pb2 import RoleGetResponse
from kvorum.pb.lock_pb2 import LockRequest, LockResponse, UnlockRequest
from kvorum.pb.rpc_pb2 import (
    AuthRoleGetRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    TxnRequest,
    TxnResponse,
)
from kvorum.pb.usage_pb2 import UsageRequest, UsageResponse
from kvorum.proxy.namespaces import auth, kv, lease, locks
from kvorum.proxy.namespaces.namespace import Namespace

StripReply = Callable[[Namespace, bytes], bytes]
"""Strips the namespace from a response. Raises DecodeError or ForeignKeyError."""

InspectRequest = Callable[[Any], None]
"""Inspects a request after its keys are prefixed. May raise ApiError."""


class MethodRewrite(Protocol):
    """The namespace rewrite for one gRPC method."""

    def __call__(
        self, namespace: Namespace, message: bytes, inspect: InspectRequest | None = None, /
    ) -> tuple[bytes, StripReply | None]:
        """Returns the upstream request and the function that strips its response. Raises ApiError."""


def parse_request(message_type: Any, message: bytes) -> Any:
    """Parses a request and drops unknown fields, which could carry a key. Raises ApiError (G8)."""
    try:
        request = message_type.FromString(message)
    except DecodeError as error:
        raise ApiError(unmarshal_error(error)) from None
    request.DiscardUnknownFields()
    return request


def _stripper(message_type: type[Message], strip: Callable[[Namespace, Any], None]) -> StripReply:
    parse = message_type.FromString

    def strip_reply(namespace: Namespace, reply: bytes) -> bytes:
        message = parse(reply)
        message.DiscardUnknownFields()
        strip(namespace, message)
        return message.SerializeToString()

    return strip_reply


def _rewriter(
    request_type: type[Message],
    prefix: Callable[[Namespace, Any], None],
    strip_reply: StripReply | None = None,
    may_return_keys: Callable[[Any], bool] = lambda _request: True,
) -> MethodRewrite:
    """`may_return_keys(request)` returns whether the response may contain a key."""

    def rewrite(
        namespace: Namespace, message: bytes, inspect: InspectRequest | None = None, /
    ) -> tuple[bytes, StripReply | None]:
        request = parse_request(request_type, message)
        prefix(namespace, request)
        if inspect is not None:
            inspect(request)
        strip = strip_reply if strip_reply is not None and may_return_keys(request) else None
        return request.SerializeToString(), strip

    return rewrite


def _prefix_nothing(_namespace: Namespace, _request: Any) -> None:
    """No-op rewrite for methods that have keys only in the response."""


strip_range: Final = _stripper(RangeResponse, kv.strip_range)
strip_range_stream: Final = _stripper(RangeStreamResponse, kv.strip_range_stream)
strip_put: Final = _stripper(PutResponse, kv.strip_put)
strip_delete_range: Final = _stripper(DeleteRangeResponse, kv.strip_delete_range)
strip_txn: Final = _stripper(TxnResponse, kv.strip_txn)
_strip_leader: Final = _stripper(LeaderResponse, locks.strip_leader)

UNARY: Final[dict[str, MethodRewrite]] = {
    paths.RANGE: _rewriter(RangeRequest, kv.prefix_range, strip_range, lambda range_: not range_.count_only),
    paths.PUT: _rewriter(PutRequest, kv.prefix_key, strip_put, lambda put: put.prev_kv),
    paths.DELETE_RANGE: _rewriter(
        DeleteRangeRequest, kv.prefix_range, strip_delete_range, lambda delete: delete.prev_kv
    ),
    paths.TXN: _rewriter(TxnRequest, kv.prefix_txn, strip_txn, kv.may_return_keys),
    paths.USAGE: _rewriter(UsageRequest, kv.prefix_usage, _stripper(UsageResponse, kv.strip_usage)),
    paths.TIME_TO_LIVE: _rewriter(
        LeaseTimeToLiveRequest,
        _prefix_nothing,
        _stripper(LeaseTimeToLiveResponse, lease.strip_time_to_live),
        lambda request: request.keys,
    ),
    paths.ROLE_GRANT_PERMISSION: _rewriter(AuthRoleGrantPermissionRequest, auth.prefix_grant),
    paths.ROLE_REVOKE_PERMISSION: _rewriter(AuthRoleRevokePermissionRequest, kv.prefix_range),
    paths.ROLE_GRANT_PER_USER: _rewriter(AuthRoleGrantPermissionRequest, auth.prefix_grant),
    paths.ROLE_REVOKE_PER_USER: _rewriter(AuthRoleRevokePermissionRequest, kv.prefix_range),
    paths.ROLE_GET: _rewriter(AuthRoleGetRequest, _prefix_nothing, _stripper(RoleGetResponse, auth.strip_role)),
    paths.LOCK: _rewriter(LockRequest, locks.prefix_name, _stripper(LockResponse, locks.strip_lock)),
    paths.UNLOCK: _rewriter(UnlockRequest, kv.prefix_key),
    paths.CAMPAIGN: _rewriter(CampaignRequest, locks.prefix_name, _stripper(CampaignResponse, locks.strip_campaign)),
    paths.PROCLAIM: _rewriter(ProclaimRequest, locks.prefix_leader_key),
    paths.LEADER: _rewriter(LeaderRequest, locks.prefix_name, _strip_leader),
    paths.RESIGN: _rewriter(ResignRequest, locks.prefix_leader_key),
}

SERVER_STREAMS: Final[dict[str, MethodRewrite]] = {
    paths.RANGE_STREAM: _rewriter(RangeRequest, kv.prefix_range, strip_range_stream),
    paths.OBSERVE: _rewriter(LeaderRequest, locks.prefix_name, _strip_leader),
}
"""The server-streaming methods that carry keys. Each response is stripped."""
