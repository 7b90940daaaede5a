"""kvorum's own methods with their message types, as `api.py` has etcd's. They are internal to kvorum's programs."""

from __future__ import annotations

from typing import Any, Final, cast

from kvorum.base.protocol import methods as paths
from kvorum.base.protocol.keyspaces import ANY_EPOCH, path_prefix
from kvorum.client.api import Method, StreamingMethod
from kvorum.pb import clients_pb2 as clients
from kvorum.pb import identity_pb2 as identity
from kvorum.pb import join_pb2 as join
from kvorum.pb import operator_pb2 as operator
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb import usage_pb2 as usage

LIST: Final = Method(paths.OPERATOR_LIST, operator.ListRequest, operator.Catalog)
CREATE: Final = Method(paths.OPERATOR_CREATE, operator.CreateRequest, operator.Description)
PROVISION: Final = Method(paths.OPERATOR_PROVISION, operator.CreateRequest, operator.Description)
DESCRIBE: Final = Method(paths.OPERATOR_DESCRIBE, operator.DescribeRequest, operator.Description)
CHANGE: Final = Method(paths.OPERATOR_CHANGE, operator.ChangeRequest, operator.Description)
CONFIGURE: Final = Method(paths.OPERATOR_CONFIGURE, operator.ChangeRequest, operator.Description)
REPLICATE: Final = Method(paths.OPERATOR_REPLICATE, operator.ReplicateRequest, operator.Description)
HASH_KV: Final = Method(paths.OPERATOR_HASH_KV, rpc.HashKVRequest, rpc.HashKVResponse)
SNAPSHOT: Final = StreamingMethod(paths.OPERATOR_SNAPSHOT, rpc.SnapshotRequest, rpc.SnapshotResponse)

UPDATE_CLUSTER: Final = Method(paths.OPERATOR_UPDATE_CLUSTER, operator.UpdateClusterRequest, operator.Description)
SHARE_RATES: Final = Method(paths.OPERATOR_SHARE_RATES, operator.ShareRequest, operator.ShareResponse)
REPORT_BACKUP: Final = Method(paths.OPERATOR_REPORT_BACKUP, operator.ReportBackupRequest, operator.ReportBackupResponse)
FORGET_BACKUP: Final = Method(paths.OPERATOR_FORGET_BACKUP, operator.ForgetBackupRequest, operator.ForgetBackupResponse)

REVOKE: Final = Method(paths.OPERATOR_REVOKE, operator.RevokeRequest, operator.IdentitiesResponse)
EDIT_REVOCATIONS: Final = Method(
    paths.OPERATOR_EDIT_REVOCATIONS, operator.EditRevocationsRequest, operator.IdentitiesResponse
)
ENABLE_IDENTITIES: Final = Method(
    paths.OPERATOR_ENABLE_IDENTITIES, operator.EnableIdentitiesRequest, operator.IdentitiesResponse
)
ENABLE_NAMES: Final = Method(
    paths.OPERATOR_ENABLE_REVOKED_NAMES, operator.EnableRevokedNamesRequest, operator.IdentitiesResponse
)

ADD_PATTERN: Final = Method(paths.USER_ADD_PATTERN, identity.AddPatternRequest, rpc.AuthUserAddResponse)
ADD_WITH_ROLES: Final = Method(paths.USER_ADD_WITH_ROLES, identity.AddWithRolesRequest, rpc.AuthUserAddResponse)
GRANT_PER_USER: Final = Method(
    paths.ROLE_GRANT_PER_USER, identity.GrantPerUserRequest, rpc.AuthRoleGrantPermissionResponse
)
REVOKE_PER_USER: Final = Method(
    paths.ROLE_REVOKE_PER_USER, identity.RevokePerUserRequest, rpc.AuthRoleRevokePermissionResponse
)

# Two of etcd's methods, with the fields that kvorum adds to their responses.
USER_GET: Final = Method(paths.USER_GET, rpc.AuthUserGetRequest, identity.UserGetResponse)
ROLE_GET: Final = Method(paths.ROLE_GET, rpc.AuthRoleGetRequest, identity.RoleGetResponse)

USAGE: Final = Method(paths.USAGE, usage.UsageRequest, usage.UsageResponse)
LIST_CLIENTS: Final = Method(paths.CLIENTS_LIST, clients.ClientQuery, clients.ClientList)

INIT: Final = Method(paths.JOIN_INIT, join.InitRequest, join.InitResponse)
RESTORE: Final = Method(paths.JOIN_RESTORE, join.RestoreRequest, join.RestoreResponse)
UPLOAD: Final = Method(paths.JOIN_UPLOAD, join.UploadRequest, join.RestoreResponse)


def in_keyspace[M: Method[Any, Any] | StreamingMethod[Any, Any]](method: M, keyspace_id: int) -> M:
    """Returns the method addressed to one copy of a named keyspace, whatever its epoch."""
    return cast(M, method._replace(path=path_prefix(keyspace_id, ANY_EPOCH) + method.path))
