"""The table of the API's RPCs. Each constant is a gRPC path. This module does not import protobuf."""

from typing import Final

BY_NAME: Final[dict[str, str]] = {}
"""Method name -> gRPC path. `Watch` is the watch on keys, not that of the health service."""
JSON_PATHS: Final[dict[str, str]] = {}
"""HTTP path in the JSON gateway -> gRPC path."""
BY_SERVICE: Final[dict[str, list[str]]] = {}
"""Service name, without its package -> gRPC paths."""
UNARY: Final[list[str]] = []
STREAMING: Final[list[str]] = []
"""These two, and BY_NAME, have only the RPCs that proxies forward."""
IDEMPOTENT: Final[set[str]] = set()
"""Unary RPCs that are safe to retry."""


def _rpc(path: str, *json_paths: str, streaming: bool = False, idempotent: bool = False, forwarded: bool = True) -> str:
    service, _, name = path.rpartition(".")[2].partition("/")
    BY_SERVICE.setdefault(service, []).append(path)
    for json_path in json_paths:
        JSON_PATHS[f"/v3/{json_path}"] = path
    if forwarded:
        BY_NAME.setdefault(name, path)
        (STREAMING if streaming else UNARY).append(path)
    if idempotent:
        IDEMPOTENT.add(path)
    return path


RANGE: Final = _rpc("/etcdserverpb.KV/Range", "kv/range", idempotent=True)
RANGE_STREAM: Final = _rpc("/etcdserverpb.KV/RangeStream", streaming=True)
PUT: Final = _rpc("/etcdserverpb.KV/Put", "kv/put")
DELETE_RANGE: Final = _rpc("/etcdserverpb.KV/DeleteRange", "kv/deleterange")
TXN: Final = _rpc("/etcdserverpb.KV/Txn", "kv/txn")
COMPACT: Final = _rpc("/etcdserverpb.KV/Compact", "kv/compaction")

WATCH: Final = _rpc("/etcdserverpb.Watch/Watch", "watch", streaming=True)

LEASE_GRANT: Final = _rpc("/etcdserverpb.Lease/LeaseGrant", "lease/grant")
LEASE_REVOKE: Final = _rpc("/etcdserverpb.Lease/LeaseRevoke", "lease/revoke", "kv/lease/revoke")
KEEP_ALIVE: Final = _rpc("/etcdserverpb.Lease/LeaseKeepAlive", "lease/keepalive", streaming=True)
TIME_TO_LIVE: Final = _rpc(
    "/etcdserverpb.Lease/LeaseTimeToLive", "lease/timetolive", "kv/lease/timetolive", idempotent=True
)
LEASE_LEASES: Final = _rpc("/etcdserverpb.Lease/LeaseLeases", "lease/leases", "kv/lease/leases", idempotent=True)

MEMBER_ADD: Final = _rpc("/etcdserverpb.Cluster/MemberAdd", "cluster/member/add")
MEMBER_REMOVE: Final = _rpc("/etcdserverpb.Cluster/MemberRemove", "cluster/member/remove")
MEMBER_UPDATE: Final = _rpc("/etcdserverpb.Cluster/MemberUpdate", "cluster/member/update")
MEMBER_LIST: Final = _rpc("/etcdserverpb.Cluster/MemberList", "cluster/member/list", idempotent=True)
MEMBER_PROMOTE: Final = _rpc("/etcdserverpb.Cluster/MemberPromote", "cluster/member/promote")

ALARM: Final = _rpc("/etcdserverpb.Maintenance/Alarm", "maintenance/alarm")
STATUS: Final = _rpc("/etcdserverpb.Maintenance/Status", "maintenance/status", idempotent=True)
DEFRAGMENT: Final = _rpc("/etcdserverpb.Maintenance/Defragment", "maintenance/defragment")
HASH: Final = _rpc("/etcdserverpb.Maintenance/Hash", "maintenance/hash", idempotent=True)
HASH_KV: Final = _rpc("/etcdserverpb.Maintenance/HashKV", "maintenance/hashkv", idempotent=True)
SNAPSHOT: Final = _rpc("/etcdserverpb.Maintenance/Snapshot", "maintenance/snapshot", streaming=True)
MOVE_LEADER: Final = _rpc("/etcdserverpb.Maintenance/MoveLeader", "maintenance/transfer-leadership")
DOWNGRADE: Final = _rpc("/etcdserverpb.Maintenance/Downgrade", "maintenance/downgrade")

AUTH_ENABLE: Final = _rpc("/etcdserverpb.Auth/AuthEnable", "auth/enable")
AUTH_DISABLE: Final = _rpc("/etcdserverpb.Auth/AuthDisable", "auth/disable")
AUTH_STATUS: Final = _rpc("/etcdserverpb.Auth/AuthStatus", "auth/status", idempotent=True)
AUTHENTICATE: Final = _rpc("/etcdserverpb.Auth/Authenticate", "auth/authenticate", idempotent=True)
USER_ADD: Final = _rpc("/etcdserverpb.Auth/UserAdd", "auth/user/add")
USER_GET: Final = _rpc("/etcdserverpb.Auth/UserGet", "auth/user/get", idempotent=True)
USER_LIST: Final = _rpc("/etcdserverpb.Auth/UserList", "auth/user/list", idempotent=True)
USER_DELETE: Final = _rpc("/etcdserverpb.Auth/UserDelete", "auth/user/delete")
USER_CHANGE_PASSWORD: Final = _rpc("/etcdserverpb.Auth/UserChangePassword", "auth/user/changepw")
USER_GRANT_ROLE: Final = _rpc("/etcdserverpb.Auth/UserGrantRole", "auth/user/grant")
USER_REVOKE_ROLE: Final = _rpc("/etcdserverpb.Auth/UserRevokeRole", "auth/user/revoke")
ROLE_ADD: Final = _rpc("/etcdserverpb.Auth/RoleAdd", "auth/role/add")
ROLE_GET: Final = _rpc("/etcdserverpb.Auth/RoleGet", "auth/role/get", idempotent=True)
ROLE_LIST: Final = _rpc("/etcdserverpb.Auth/RoleList", "auth/role/list", idempotent=True)
ROLE_DELETE: Final = _rpc("/etcdserverpb.Auth/RoleDelete", "auth/role/delete")
ROLE_GRANT_PERMISSION: Final = _rpc("/etcdserverpb.Auth/RoleGrantPermission", "auth/role/grant")
ROLE_REVOKE_PERMISSION: Final = _rpc("/etcdserverpb.Auth/RoleRevokePermission", "auth/role/revoke")

LOCK: Final = _rpc("/v3lockpb.Lock/Lock", "lock/lock")
UNLOCK: Final = _rpc("/v3lockpb.Lock/Unlock", "lock/unlock")

CAMPAIGN: Final = _rpc("/v3electionpb.Election/Campaign", "election/campaign")
PROCLAIM: Final = _rpc("/v3electionpb.Election/Proclaim", "election/proclaim")
LEADER: Final = _rpc("/v3electionpb.Election/Leader", "election/leader", idempotent=True)
OBSERVE: Final = _rpc("/v3electionpb.Election/Observe", "election/observe", streaming=True)
RESIGN: Final = _rpc("/v3electionpb.Election/Resign", "election/resign")

HEALTH_CHECK: Final = _rpc("/grpc.health.v1.Health/Check", idempotent=True)
HEALTH_WATCH: Final = _rpc("/grpc.health.v1.Health/Watch", streaming=True)

USAGE: Final = _rpc("/kvorum.Storage/Usage", idempotent=True)

USER_ADD_PATTERN: Final = _rpc("/kvorum.Identity/UserAddPattern")
USER_ADD_WITH_ROLES: Final = _rpc("/kvorum.Identity/UserAddWithRoles")
ROLE_GRANT_PER_USER: Final = _rpc("/kvorum.Identity/RoleGrantPerUser")
ROLE_REVOKE_PER_USER: Final = _rpc("/kvorum.Identity/RoleRevokePerUser")

CHECK_WATCHES: Final = _rpc("/kvorum.Relay/CheckWatches", idempotent=True, forwarded=False)

CLIENTS_LIST: Final = _rpc("/kvorum.Clients/List", idempotent=True, forwarded=False)
CLIENTS_REPORT: Final = _rpc("/kvorum.Clients/Report", streaming=True, forwarded=False)

OPERATOR_DESCRIBE: Final = _rpc("/kvorum.Operator/Describe", forwarded=False)
OPERATOR_CHANGE: Final = _rpc("/kvorum.Operator/Change", forwarded=False)
OPERATOR_REPLICATE: Final = _rpc("/kvorum.Operator/Replicate", forwarded=False)
OPERATOR_WATCH: Final = _rpc("/kvorum.Operator/Watch", streaming=True, forwarded=False)
OPERATOR_HASH_KV: Final = _rpc("/kvorum.Operator/HashKV", forwarded=False)
OPERATOR_SNAPSHOT: Final = _rpc("/kvorum.Operator/Snapshot", streaming=True, forwarded=False)
OPERATOR_LIST: Final = _rpc("/kvorum.Operator/List", idempotent=True, forwarded=False)
OPERATOR_CREATE: Final = _rpc("/kvorum.Operator/Create", forwarded=False)
OPERATOR_PROVISION: Final = _rpc("/kvorum.Operator/Provision", forwarded=False)
OPERATOR_CONFIGURE: Final = _rpc("/kvorum.Operator/Configure", forwarded=False)
OPERATOR_SHARE_RATES: Final = _rpc("/kvorum.Operator/ShareRates", forwarded=False)
OPERATOR_REPORT_BACKUP: Final = _rpc("/kvorum.Operator/ReportBackup", forwarded=False)
OPERATOR_FORGET_BACKUP: Final = _rpc("/kvorum.Operator/ForgetBackup", forwarded=False)
OPERATOR_REVOKE: Final = _rpc("/kvorum.Operator/Revoke", forwarded=False)
OPERATOR_ENABLE_IDENTITIES: Final = _rpc("/kvorum.Operator/EnableIdentities", forwarded=False)
OPERATOR_EDIT_REVOCATIONS: Final = _rpc("/kvorum.Operator/EditRevocations", forwarded=False)
OPERATOR_ENABLE_REVOKED_NAMES: Final = _rpc("/kvorum.Operator/EnableRevokedNames", forwarded=False)
OPERATOR_UPDATE_CLUSTER: Final = _rpc("/kvorum.Operator/UpdateCluster", forwarded=False)

JOIN_INIT: Final = _rpc("/kvorum.Join/Init", forwarded=False)
JOIN_RESTORE: Final = _rpc("/kvorum.Join/Restore", forwarded=False)
JOIN_UPLOAD: Final = _rpc("/kvorum.Join/Upload", forwarded=False)
"""Only a member that waits with --join serves these three."""
JOIN_RELEASE: Final = _rpc("/kvorum.Join/Release", forwarded=False)
"""MemberRemove that lets the member rejoin at its next start. Only a member with --join serves it."""

AT_MOST_ONCE: Final = frozenset(UNARY) - IDEMPOTENT - {LOCK, CAMPAIGN}
"""RPCs that a retry could apply twice. A repeated Lock or Campaign finds its key, and a failed one deletes it."""

PERMISSION_CHANGES: Final = [path for path in (*BY_SERVICE["Auth"], *BY_SERVICE["Identity"]) if path not in IDEMPOTENT]
"""RPCs that can change a user's access to keys."""
