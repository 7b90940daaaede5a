"""Rewrites encoded requests and responses for a proxy namespace, by gRPC method.

    message, strip = UNARY[paths.PUT](namespace, message)  # ApiError if malformed
    reply = strip(namespace, reply) if strip else reply

Each message is parsed and serialized once. `strip` is None if the response cannot contain a key.
"""

from collections.abc import Callable
from typing import Any, Final, Protocol

from google.protobuf.message import DecodeError, Message

from kvorum import methods as paths
from kvorum.errors import ApiError, unmarshal_error
from kvorum.pb.election_pb2 import (
    CampaignRequest,
    CampaignResponse,
    LeaderRequest,
    LeaderResponse,
    ProclaimRequest,
    ResignRequest,
)
from kvorum.pb.lock_pb2 import LockRequest, LockResponse, UnlockRequest
from kvorum.pb.rpc_pb2 import (
    AuthRoleGetRequest,
    AuthRoleGetResponse,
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
from kvorum.proxy.namespaces import auth, kv, lease, locks
from kvorum.proxy.namespaces.namespace import Namespace

StripReply = Callable[[Namespace, bytes], bytes]
"""Strips the namespace from a response. Raises DecodeError or ForeignKeyError."""

Look = Callable[[Any], None]
"""Inspects a request after its keys are prefixed. May raise ApiError."""


class MethodRewrite(Protocol):
    """The namespace rewrite for one gRPC method."""

    def __call__(
        self, namespace: Namespace, message: bytes, look: Look | None = None, /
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


def _stripped(message_type: type[Message], strip: Callable[[Namespace, Any], None]) -> StripReply:
    parse = message_type.FromString

    def strip_reply(namespace: Namespace, reply: bytes) -> bytes:
        message = parse(reply)
        message.DiscardUnknownFields()
        strip(namespace, message)
        return message.SerializeToString()

    return strip_reply


def _call(
    request_type: type[Message],
    prefix: Callable[[Namespace, Any], None],
    strip_reply: StripReply | None = None,
    shows: Callable[[Any], bool] = lambda _request: True,
) -> MethodRewrite:
    """`shows(request)` returns whether the response may contain a key."""

    def outwards(namespace: Namespace, message: bytes, look: Look | None = None, /) -> tuple[bytes, StripReply | None]:
        request = parse_request(request_type, message)
        prefix(namespace, request)
        if look is not None:
            look(request)
        return request.SerializeToString(), strip_reply if strip_reply is not None and shows(request) else None

    return outwards


def _names_no_key(_namespace: Namespace, _request: Any) -> None:
    """No-op rewrite for methods that have keys only in the response."""


strip_range: Final = _stripped(RangeResponse, kv.strip_range)
strip_range_stream: Final = _stripped(RangeStreamResponse, kv.strip_range_stream)
strip_put: Final = _stripped(PutResponse, kv.strip_put)
strip_delete_range: Final = _stripped(DeleteRangeResponse, kv.strip_delete_range)
strip_txn: Final = _stripped(TxnResponse, kv.strip_txn)
_strip_leader: Final = _stripped(LeaderResponse, locks.strip_leader)

UNARY: Final[dict[str, MethodRewrite]] = {
    paths.RANGE: _call(RangeRequest, kv.prefix_range, strip_range, lambda range_: not range_.count_only),
    paths.PUT: _call(PutRequest, kv.prefix_put, strip_put, lambda put: put.prev_kv),
    paths.DELETE_RANGE: _call(
        DeleteRangeRequest, kv.prefix_delete_range, strip_delete_range, lambda delete: delete.prev_kv
    ),
    paths.TXN: _call(TxnRequest, kv.prefix_txn, strip_txn, kv.shows_keys),
    paths.TIME_TO_LIVE: _call(
        LeaseTimeToLiveRequest,
        _names_no_key,
        _stripped(LeaseTimeToLiveResponse, lease.strip_time_to_live),
        lambda ask: ask.keys,
    ),
    paths.ROLE_GRANT_PERMISSION: _call(AuthRoleGrantPermissionRequest, auth.prefix_grant),
    paths.ROLE_REVOKE_PERMISSION: _call(AuthRoleRevokePermissionRequest, auth.prefix_revoke),
    paths.ROLE_GET: _call(AuthRoleGetRequest, _names_no_key, _stripped(AuthRoleGetResponse, auth.strip_role)),
    paths.LOCK: _call(LockRequest, locks.prefix_lock, _stripped(LockResponse, locks.strip_lock)),
    paths.UNLOCK: _call(UnlockRequest, locks.prefix_unlock),
    paths.CAMPAIGN: _call(CampaignRequest, locks.prefix_campaign, _stripped(CampaignResponse, locks.strip_campaign)),
    paths.PROCLAIM: _call(ProclaimRequest, locks.prefix_proclaim),
    paths.LEADER: _call(LeaderRequest, locks.prefix_leader, _strip_leader),
    paths.RESIGN: _call(ResignRequest, locks.prefix_resign),
}
"""The unary methods that carry keys, by path."""

SERVER_STREAMS: Final[dict[str, MethodRewrite]] = {
    paths.RANGE_STREAM: _call(RangeRequest, kv.prefix_range, strip_range_stream),
    paths.OBSERVE: _call(LeaderRequest, locks.prefix_leader, _strip_leader),
}
"""The server-streaming methods that carry keys. Each response is stripped."""
