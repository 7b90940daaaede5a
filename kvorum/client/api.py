"""The API's methods with their message types, for raw calls: `client.call(api.RANGE, RangeRequest(key=b"a"))`."""

from __future__ import annotations

from typing import Final, NamedTuple

from google.protobuf.message import Message

from kvorum.base.protocol import methods as paths
from kvorum.pb import rpc_pb2 as rpc


class Method[Q: Message, R: Message](NamedTuple):
    """A unary method."""

    path: str
    request: type[Q]
    reply: type[R]


class StreamingMethod[Q: Message, R: Message](NamedTuple):
    """A server-streaming method."""

    path: str
    request: type[Q]
    reply: type[R]


RANGE: Final = Method(paths.RANGE, rpc.RangeRequest, rpc.RangeResponse)
PUT: Final = Method(paths.PUT, rpc.PutRequest, rpc.PutResponse)
DELETE_RANGE: Final = Method(paths.DELETE_RANGE, rpc.DeleteRangeRequest, rpc.DeleteRangeResponse)
TXN: Final = Method(paths.TXN, rpc.TxnRequest, rpc.TxnResponse)
COMPACT: Final = Method(paths.COMPACT, rpc.CompactionRequest, rpc.CompactionResponse)
RANGE_STREAM: Final = StreamingMethod(paths.RANGE_STREAM, rpc.RangeRequest, rpc.RangeStreamResponse)

LEASE_GRANT: Final = Method(paths.LEASE_GRANT, rpc.LeaseGrantRequest, rpc.LeaseGrantResponse)
LEASE_REVOKE: Final = Method(paths.LEASE_REVOKE, rpc.LeaseRevokeRequest, rpc.LeaseRevokeResponse)
TIME_TO_LIVE: Final = Method(paths.TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest, rpc.LeaseTimeToLiveResponse)
LEASE_LEASES: Final = Method(paths.LEASE_LEASES, rpc.LeaseLeasesRequest, rpc.LeaseLeasesResponse)

MEMBER_LIST: Final = Method(paths.MEMBER_LIST, rpc.MemberListRequest, rpc.MemberListResponse)
MEMBER_ADD: Final = Method(paths.MEMBER_ADD, rpc.MemberAddRequest, rpc.MemberAddResponse)
MEMBER_REMOVE: Final = Method(paths.MEMBER_REMOVE, rpc.MemberRemoveRequest, rpc.MemberRemoveResponse)
MEMBER_UPDATE: Final = Method(paths.MEMBER_UPDATE, rpc.MemberUpdateRequest, rpc.MemberUpdateResponse)
MEMBER_PROMOTE: Final = Method(paths.MEMBER_PROMOTE, rpc.MemberPromoteRequest, rpc.MemberPromoteResponse)

ALARM: Final = Method(paths.ALARM, rpc.AlarmRequest, rpc.AlarmResponse)
STATUS: Final = Method(paths.STATUS, rpc.StatusRequest, rpc.StatusResponse)
HASH: Final = Method(paths.HASH, rpc.HashRequest, rpc.HashResponse)
HASH_KV: Final = Method(paths.HASH_KV, rpc.HashKVRequest, rpc.HashKVResponse)
DEFRAGMENT: Final = Method(paths.DEFRAGMENT, rpc.DefragmentRequest, rpc.DefragmentResponse)
MOVE_LEADER: Final = Method(paths.MOVE_LEADER, rpc.MoveLeaderRequest, rpc.MoveLeaderResponse)
DOWNGRADE: Final = Method(paths.DOWNGRADE, rpc.DowngradeRequest, rpc.DowngradeResponse)
SNAPSHOT: Final = StreamingMethod(paths.SNAPSHOT, rpc.SnapshotRequest, rpc.SnapshotResponse)

AUTHENTICATE: Final = Method(paths.AUTHENTICATE, rpc.AuthenticateRequest, rpc.AuthenticateResponse)
AUTH_ENABLE: Final = Method(paths.AUTH_ENABLE, rpc.AuthEnableRequest, rpc.AuthEnableResponse)
AUTH_DISABLE: Final = Method(paths.AUTH_DISABLE, rpc.AuthDisableRequest, rpc.AuthDisableResponse)
AUTH_STATUS: Final = Method(paths.AUTH_STATUS, rpc.AuthStatusRequest, rpc.AuthStatusResponse)
USER_ADD: Final = Method(paths.USER_ADD, rpc.AuthUserAddRequest, rpc.AuthUserAddResponse)
USER_GET: Final = Method(paths.USER_GET, rpc.AuthUserGetRequest, rpc.AuthUserGetResponse)
USER_LIST: Final = Method(paths.USER_LIST, rpc.AuthUserListRequest, rpc.AuthUserListResponse)
USER_DELETE: Final = Method(paths.USER_DELETE, rpc.AuthUserDeleteRequest, rpc.AuthUserDeleteResponse)
USER_CHANGE_PASSWORD: Final = Method(
    paths.USER_CHANGE_PASSWORD, rpc.AuthUserChangePasswordRequest, rpc.AuthUserChangePasswordResponse
)
USER_GRANT_ROLE: Final = Method(paths.USER_GRANT_ROLE, rpc.AuthUserGrantRoleRequest, rpc.AuthUserGrantRoleResponse)
USER_REVOKE_ROLE: Final = Method(paths.USER_REVOKE_ROLE, rpc.AuthUserRevokeRoleRequest, rpc.AuthUserRevokeRoleResponse)
ROLE_ADD: Final = Method(paths.ROLE_ADD, rpc.AuthRoleAddRequest, rpc.AuthRoleAddResponse)
ROLE_GET: Final = Method(paths.ROLE_GET, rpc.AuthRoleGetRequest, rpc.AuthRoleGetResponse)
ROLE_LIST: Final = Method(paths.ROLE_LIST, rpc.AuthRoleListRequest, rpc.AuthRoleListResponse)
ROLE_DELETE: Final = Method(paths.ROLE_DELETE, rpc.AuthRoleDeleteRequest, rpc.AuthRoleDeleteResponse)
ROLE_GRANT_PERMISSION: Final = Method(
    paths.ROLE_GRANT_PERMISSION, rpc.AuthRoleGrantPermissionRequest, rpc.AuthRoleGrantPermissionResponse
)
ROLE_REVOKE_PERMISSION: Final = Method(
    paths.ROLE_REVOKE_PERMISSION, rpc.AuthRoleRevokePermissionRequest, rpc.AuthRoleRevokePermissionResponse
)
