"""Rewrites encoded requests and responses for a proxy namespace, by gRPC method.

    request, strip = REWRITES[paths.PUT].apply(namespace, message)  # ApiError if malformed
    reply = strip(namespace, reply) if strip else reply

Each message is parsed and serialized once. `strip` is None if the response cannot contain a key.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError, Message

from kvorum.base.protocol import methods as paths
from kvorum.base.protocol import prefixes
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


class Rewrite(NamedTuple):
    """The namespace rewrite for one gRPC method."""

    request_type: type[Message]
    prefix: Callable[[Namespace, Any], None]
    strip: StripReply | None = None
    may_return_keys: Callable[[Any], bool] = lambda _request: True
    """Whether the response to a request may contain a key."""

    def apply(self, namespace: Namespace, message: bytes) -> tuple[Any, StripReply | None]:
        """Returns the parsed upstream request and the function that strips its response. Raises ApiError."""
        request = parse_request(self.request_type, message)
        self.prefix(namespace, request)
        return request, self.strip_for(request)

    def strip_for(self, request: Any) -> StripReply | None:
        return self.strip if self.strip is not None and self.may_return_keys(request) else None


def _prefix_nothing(_namespace: Namespace, _request: Any) -> None:
    """No-op rewrite for methods that have keys only in the response."""


strip_range: Final = _stripper(RangeResponse, prefixes.strip_range)
_strip_deleted: Final = _stripper(DeleteRangeResponse, prefixes.strip_delete_range)
_strip_leader: Final = _stripper(LeaderResponse, locks.strip_leader)

UNARY: Final[dict[str, Rewrite]] = {
    paths.RANGE: Rewrite(RangeRequest, prefixes.prefix_range, strip_range, lambda range_: not range_.count_only),
    paths.PUT: Rewrite(
        PutRequest, prefixes.prefix_key, _stripper(PutResponse, prefixes.strip_put), lambda put: put.prev_kv
    ),
    paths.DELETE_RANGE: Rewrite(
        DeleteRangeRequest, prefixes.prefix_range, _strip_deleted, lambda delete: delete.prev_kv
    ),
    paths.TXN: Rewrite(TxnRequest, prefixes.prefix_txn, _stripper(TxnResponse, prefixes.strip_txn), kv.may_return_keys),
    paths.USAGE: Rewrite(UsageRequest, kv.prefix_usage, _stripper(UsageResponse, kv.strip_usage)),
    paths.TIME_TO_LIVE: Rewrite(
        LeaseTimeToLiveRequest,
        _prefix_nothing,
        _stripper(LeaseTimeToLiveResponse, lease.strip_time_to_live),
        lambda request: request.keys,
    ),
    paths.ROLE_GRANT_PERMISSION: Rewrite(AuthRoleGrantPermissionRequest, auth.prefix_grant),
    paths.ROLE_REVOKE_PERMISSION: Rewrite(AuthRoleRevokePermissionRequest, prefixes.prefix_range),
    paths.ROLE_GRANT_PER_USER: Rewrite(AuthRoleGrantPermissionRequest, auth.prefix_grant),
    paths.ROLE_REVOKE_PER_USER: Rewrite(AuthRoleRevokePermissionRequest, prefixes.prefix_range),
    paths.ROLE_GET: Rewrite(AuthRoleGetRequest, _prefix_nothing, _stripper(RoleGetResponse, auth.strip_role)),
    paths.LOCK: Rewrite(LockRequest, locks.prefix_name, _stripper(LockResponse, locks.strip_lock)),
    paths.UNLOCK: Rewrite(UnlockRequest, prefixes.prefix_key),
    paths.CAMPAIGN: Rewrite(CampaignRequest, locks.prefix_name, _stripper(CampaignResponse, locks.strip_campaign)),
    paths.PROCLAIM: Rewrite(ProclaimRequest, locks.prefix_leader_key),
    paths.LEADER: Rewrite(LeaderRequest, locks.prefix_name, _strip_leader),
    paths.RESIGN: Rewrite(ResignRequest, locks.prefix_leader_key),
}

REWRITES: Final = UNARY | {
    paths.RANGE_STREAM: Rewrite(
        RangeRequest, prefixes.prefix_range, _stripper(RangeStreamResponse, kv.strip_range_stream)
    ),
    paths.OBSERVE: Rewrite(LeaderRequest, locks.prefix_name, _strip_leader),
}
"""All methods that carry keys, except Watch. Each response of a server stream is stripped."""
