"""The table of operations: one row each, from which the sets and labels of all processes are derived at import.

The number, traits and capability of a logged operation decide how a stored log is replayed, so they never change.
Permissions are not derived: `apply/machine/auth/authorizer.py` lists them.
"""

from __future__ import annotations

import re
from enum import IntEnum
from typing import Any, Final, NamedTuple

from kvorum.base.protocol import methods
from kvorum.base.protocol.request_kinds import is_release

GROWS: Final = 1 << 0  # NOSPACE rejects it, as it does a transaction with a put (MA13)
MODIFIES: Final = 1 << 1  # changes keys or leases, so CORRUPT rejects it (MA16)
ANY_STATE: Final = 1 << 2  # does not require an active keyspace
CHANGES_CHECKS: Final = 1 << 3  # changes which checks later requests need
CHANGES_USERS: Final = 1 << 4  # executed by `AuthStore`; the response is only a header
GROWS_USERS: Final = 1 << 5  # subject to a named keyspace's limit on the size of users and roles
WRITES_V2: Final = 1 << 6  # its cost is charged to the slice after execution
IMPORTED: Final = 1 << 7  # replayed from etcd's WAL
LOGS_BODY: Final = 1 << 8  # the slow apply warning includes the request
FORWARDABLE: Final = 1 << 9  # a read that other members may forward to the leader
CLUSTER_ONLY: Final = 1 << 10  # a read that named keyspaces do not have
MONITORING: Final = 1 << 11  # an operator's read that is not counted as the keyspace's
NO_TIMEOUT: Final = 1 << 12  # exempt from the request timeout: the client's deadline or its own timer bounds it (MA25)
CHANGES_CATALOG: Final = 1 << 13  # creates or deletes a keyspace, or changes its entry
SHARED: Final = 1 << 14  # may change what all keyspaces share; then it is never parked, and the log waits instead

# The parts of a keyspace's state, for `holds` and `waits_for`. `apply/machine/ordering.py` derives from these two
# columns which requests wait for parked ones.
QUEUE: Final = 1 << 0  # everything, such as keys and revisions: each parked request holds it
EVERY_QUEUE: Final = 1 << 1  # the same in all keyspaces
AUTH_MODE: Final = 1 << 2  # whether authentication is enabled
AUTH_REVISION: Final = 1 << 3
ACCOUNT: Final = 1 << 4  # the user that the request names: its existence, its password and whether it has the root role
CALLER: Final = 1 << 5  # the permission check: AUTH_MODE, and the ACCOUNT of the user that sent the request
LOGIN: Final = 1 << 6  # the tokens that one log entry issues
LEASE: Final = 1 << 7  # the leases that the request names
ENTRY: Final = 1 << 8  # the state and version of the catalog entry
REPLICATION: Final = 1 << 9  # replicated changes, which check the entry's version and quota
ALARMS: Final = 1 << 10  # the active alarms


class OpSpec(NamedTuple):
    number: int
    traits: int = 0
    rpc: str = ""
    """The unary RPC that it completes, for the slow request log."""
    etcd_name: str = ""
    """The value of the `op` and `type` labels of metrics. Without it, the operation is not measured."""
    capability: str = ""
    """What every member must have before the operation is logged: a name in `node/capabilities.py`."""
    holds: int = 0
    """The parts besides QUEUE that a parked request will change."""
    waits_for: int = QUEUE
    """The parts that a request depends on. It overtakes the parked requests that hold none of them."""

    @property
    def etcd_field(self) -> str:
        """Its field in etcd's InternalRaftRequest."""
        return re.sub("(?<=.)(?=[A-Z])", "_", self.etcd_name).lower()


def _user_change(number: int, rpc: str, etcd_name: str, traits: int = 0, *, holds: int = 0) -> OpSpec:
    return OpSpec(number, CHANGES_USERS | IMPORTED | traits, rpc, etcd_name, "auth", AUTH_REVISION | holds)


def _identity_change(number: int, rpc: str, traits: int = 0, *, holds: int = 0, needs: str = "identities") -> OpSpec:
    return OpSpec(number, CHANGES_USERS | traits, rpc, "", needs, AUTH_REVISION | holds)


def _member_change(number: int, rpc: str = "", etcd_name: str = "") -> OpSpec:
    return OpSpec(number, ANY_STATE | SHARED, rpc, etcd_name, waits_for=0)


def _catalog_change(number: int, rpc: str, capability: str, waits_for: int, traits: int = 0, holds: int = 0) -> OpSpec:
    return OpSpec(number, ANY_STATE | CHANGES_CATALOG | SHARED | traits, rpc, "", capability, holds, waits_for)


class Op(IntEnum):
    """Request opcodes. Those below 64 are stored in the WAL."""

    spec: OpSpec

    def __new__(cls, number: int, *fields: Any) -> Op:
        op = int.__new__(cls, number)
        op._value_ = number
        op.spec = OpSpec(number, *fields)
        return op

    PUT = OpSpec(1, GROWS | MODIFIES | IMPORTED, methods.PUT, "Put")
    DELETE_RANGE = OpSpec(2, MODIFIES | IMPORTED | LOGS_BODY, methods.DELETE_RANGE, "DeleteRange")
    TXN = OpSpec(3, MODIFIES | IMPORTED | LOGS_BODY, methods.TXN, "Txn")
    COMPACT = OpSpec(4, MODIFIES | IMPORTED | LOGS_BODY, methods.COMPACT, "Compaction")
    LEASE_GRANT = OpSpec(5, GROWS | MODIFIES | IMPORTED | LOGS_BODY, methods.LEASE_GRANT, "LeaseGrant", holds=LEASE)
    LEASE_REVOKE = OpSpec(6, MODIFIES | IMPORTED | LOGS_BODY, methods.LEASE_REVOKE, "LeaseRevoke", holds=LEASE)
    ALARM = OpSpec(
        7,
        ANY_STATE | CHANGES_CHECKS | IMPORTED | LOGS_BODY | SHARED,
        methods.ALARM,
        "Alarm",
        holds=ALARMS,
        waits_for=EVERY_QUEUE,
    )
    PUBLISH = _member_change(8, etcd_name="ClusterMemberAttrSet")  # a member's name and client URLs
    CLUSTER_VERSION = _member_change(9, etcd_name="ClusterVersionSet")
    MEMBER_ADD = _member_change(10, methods.MEMBER_ADD)  # these four: a MemberChange in a Raft change's context
    MEMBER_REMOVE = _member_change(11, methods.MEMBER_REMOVE)
    MEMBER_UPDATE = _member_change(12, methods.MEMBER_UPDATE)
    MEMBER_PROMOTE = _member_change(13, methods.MEMBER_PROMOTE)
    AUTH_ENABLE = _user_change(14, methods.AUTH_ENABLE, "AuthEnable", CHANGES_CHECKS, holds=AUTH_MODE)
    AUTH_DISABLE = _user_change(15, methods.AUTH_DISABLE, "AuthDisable", CHANGES_CHECKS, holds=AUTH_MODE)
    USER_ADD = _user_change(16, methods.USER_ADD, "AuthUserAdd", GROWS_USERS, holds=ACCOUNT)
    USER_DELETE = _user_change(17, methods.USER_DELETE, "AuthUserDelete", holds=ACCOUNT)
    USER_CHANGE_PASSWORD = _user_change(
        18, methods.USER_CHANGE_PASSWORD, "AuthUserChangePassword", GROWS_USERS, holds=ACCOUNT
    )
    USER_GRANT_ROLE = _user_change(19, methods.USER_GRANT_ROLE, "AuthUserGrantRole", GROWS_USERS, holds=ACCOUNT)
    USER_REVOKE_ROLE = _user_change(20, methods.USER_REVOKE_ROLE, "AuthUserRevokeRole", holds=ACCOUNT)
    ROLE_ADD = _user_change(21, methods.ROLE_ADD, "AuthRoleAdd", GROWS_USERS)
    ROLE_DELETE = _user_change(22, methods.ROLE_DELETE, "AuthRoleDelete")  # with authentication, never the root role
    ROLE_GRANT_PERMISSION = _user_change(23, methods.ROLE_GRANT_PERMISSION, "AuthRoleGrantPermission", GROWS_USERS)
    ROLE_REVOKE_PERMISSION = _user_change(24, methods.ROLE_REVOKE_PERMISSION, "AuthRoleRevokePermission")
    # body: a Login. It stores nothing, so it can overtake parked requests.
    AUTHENTICATE = OpSpec(25, ANY_STATE, "", "Authenticate", "auth", holds=LOGIN, waits_for=AUTH_MODE | ACCOUNT | ENTRY)
    # body: a DowngradeRequest to enable or cancel, its version as MAJOR.MINOR.0
    DOWNGRADE = OpSpec(40, ANY_STATE | SHARED, methods.DOWNGRADE, "DowngradeInfoSet", "downgrade", waits_for=CALLER)
    LEASE_CHECKPOINT = OpSpec(41, IMPORTED, etcd_name="LeaseCheckpoint", capability="lease-checkpoint", holds=LEASE)
    CATALOG_CHANGE = _catalog_change(42, methods.OPERATOR_CHANGE, "replication", QUEUE, CHANGES_CHECKS, holds=ENTRY)
    REPLICATE = OpSpec(  # it may replace all users
        43, ANY_STATE, methods.OPERATOR_REPLICATE, "", "replication", holds=REPLICATION | AUTH_MODE | AUTH_REVISION
    )
    RETIRE_ALL = _catalog_change(44, "", "replication", EVERY_QUEUE, CHANGES_CHECKS)  # logged by --force-new-cluster
    KEYSPACE_CREATE = _catalog_change(45, methods.OPERATOR_CREATE, "keyspaces", CALLER | ENTRY)
    V2_WRITE = OpSpec(46, ANY_STATE | WRITES_V2, capability="v2")  # see `v2.py`; `V2Machine.write` checks the state
    V2_OVERWRITE = OpSpec(47, ANY_STATE | WRITES_V2, capability="v2-overwrite")  # NOSPACE rejects it only if it grows
    # bodies: a CreateRequest with `replaces`; an ADDRESS, then a ChangeRequest with that action
    KEYSPACE_STAGE = _catalog_change(48, methods.OPERATOR_CREATE, "keyspace-restore", CALLER | ENTRY)
    KEYSPACE_REPLACE = _catalog_change(49, methods.OPERATOR_CHANGE, "keyspace-restore", CALLER | QUEUE)
    # with tenant settings; bodies: a CreateRequest; an ADDRESS, then a ChangeRequest with the action UPDATE
    KEYSPACE_PROVISION = _catalog_change(50, methods.OPERATOR_PROVISION, "tenants", CALLER | ENTRY)
    KEYSPACE_CONFIGURE = _catalog_change(51, methods.OPERATOR_CONFIGURE, "tenants", CALLER | ENTRY | REPLICATION)
    USER_ADD_PATTERN = _identity_change(52, methods.USER_ADD_PATTERN, GROWS_USERS, holds=ACCOUNT)
    ROLE_GRANT_PER_USER = _identity_change(53, methods.ROLE_GRANT_PER_USER, GROWS_USERS)
    ROLE_REVOKE_PER_USER = _identity_change(54, methods.ROLE_REVOKE_PER_USER)
    REVOKE_CERTIFICATES = _identity_change(55, methods.OPERATOR_REVOKE)
    ENABLE_IDENTITIES = _identity_change(56, methods.OPERATOR_ENABLE_IDENTITIES, ANY_STATE)
    EDIT_REVOCATIONS = _identity_change(57, methods.OPERATOR_EDIT_REVOCATIONS, needs="revoked-names")
    ENABLE_REVOKED_NAMES = _identity_change(58, methods.OPERATOR_ENABLE_REVOKED_NAMES, ANY_STATE, needs="revoked-names")
    # Logged by --force-new-cluster; body: the amount (8 bytes). Members that join later may lack the capability, so
    # they get a snapshot instead of this entry: see `Retention.tick`.
    BUMP_REVISION = OpSpec(59, ANY_STATE | SHARED, capability="revision-bump", waits_for=EVERY_QUEUE)
    UPDATE_CLUSTER = OpSpec(  # it may disarm the default keyspace's alarms
        60,
        ANY_STATE | CHANGES_CHECKS | SHARED,
        methods.OPERATOR_UPDATE_CLUSTER,
        capability="cluster-settings",
        waits_for=CALLER | QUEUE,
    )
    USER_ADD_WITH_ROLES = _identity_change(
        61, methods.USER_ADD_WITH_ROLES, GROWS_USERS, holds=ACCOUNT, needs="cluster-settings"
    )
    # Like BUMP_REVISION, but to the clock's value, and also logged at a restored cluster's first start.
    RAISE_REVISION = OpSpec(63, ANY_STATE | SHARED, capability="revision-raise", waits_for=EVERY_QUEUE)

    # served by apply, never logged
    RANGE = OpSpec(64, NO_TIMEOUT, methods.RANGE, "Range")
    RANGE_STREAM = OpSpec(65, NO_TIMEOUT)
    TXN_READ = OpSpec(66, rpc=methods.TXN, etcd_name="ReadonlyTxn")
    LEASE_KEEP_ALIVE = OpSpec(67, FORWARDABLE | NO_TIMEOUT, waits_for=LEASE)
    LEASE_TIME_TO_LIVE = OpSpec(68, FORWARDABLE | NO_TIMEOUT, methods.TIME_TO_LIVE)
    LEASE_LEASES = OpSpec(69, rpc=methods.LEASE_LEASES)
    MEMBER_LIST = OpSpec(70, ANY_STATE, methods.MEMBER_LIST, waits_for=CALLER)
    HASH = OpSpec(72, ANY_STATE | CLUSTER_ONLY | NO_TIMEOUT, methods.HASH)
    HASH_KV = OpSpec(73, ANY_STATE | MONITORING | NO_TIMEOUT, methods.HASH_KV)
    DEFRAGMENT = OpSpec(74, ANY_STATE | CLUSTER_ONLY | NO_TIMEOUT, methods.DEFRAGMENT, waits_for=CALLER)
    AUTH_STATUS = OpSpec(75, ANY_STATE, methods.AUTH_STATUS, waits_for=AUTH_REVISION)
    MOVE_LEADER = OpSpec(76, NO_TIMEOUT, methods.MOVE_LEADER)  # executed by raft
    USER_GET = OpSpec(77, rpc=methods.USER_GET)
    USER_LIST = OpSpec(78, rpc=methods.USER_LIST)
    ROLE_GET = OpSpec(79, rpc=methods.ROLE_GET)
    # body: a user name; reply: auth revision (8 bytes), then the hash, if any
    PASSWORD = OpSpec(80, ANY_STATE, waits_for=AUTH_MODE | ACCOUNT)
    TOKEN = OpSpec(81, ANY_STATE, waits_for=LOGIN)  # body: a token; reply: its packed user
    ROLE_LIST = OpSpec(82, rpc=methods.ROLE_LIST)
    # These three are permission checks. Only the first has a body, a RangeRequest. Reply: the access version.
    MAY_READ = OpSpec(83, ANY_STATE)
    IS_ROOT = OpSpec(84, ANY_STATE, waits_for=CALLER)
    IS_USER = OpSpec(85, ANY_STATE, waits_for=CALLER)
    STREAM_CREDIT = OpSpec(89, ANY_STATE, waits_for=0)
    DOWNGRADE_VALIDATE = OpSpec(90, ANY_STATE | CLUSTER_ONLY, methods.DOWNGRADE, waits_for=CALLER)
    DESCRIBE = OpSpec(91, ANY_STATE | MONITORING, methods.OPERATOR_DESCRIBE)
    LEADER_BARRIER = OpSpec(92, ANY_STATE | FORWARDABLE)  # an empty linearizable read that only the leader serves
    KEYSPACE_LIST = OpSpec(93, ANY_STATE | CLUSTER_ONLY, methods.OPERATOR_LIST, waits_for=CALLER)
    ACCESS = OpSpec(94, ANY_STATE, waits_for=CALLER)  # reply: ACCESS, the keyspace's name, its revoked names
    # reply: a JSON list of [hash, previous compact revision, revision], the newest last
    COMPACTION_HASHES = OpSpec(95, ANY_STATE | MONITORING)
    V2_READ = OpSpec(96, ANY_STATE | CLUSTER_ONLY | NO_TIMEOUT)  # `V2Machine.read` checks the state
    SHARE_RATES = OpSpec(100, ANY_STATE | CLUSTER_ONLY | FORWARDABLE, waits_for=CALLER)
    USAGE = OpSpec(101, rpc=methods.USAGE)
    REVISION_EVENTS = OpSpec(102, ANY_STATE | NO_TIMEOUT)  # reply: a header, then a watch's `events` of one revision
    VALUES = OpSpec(103, ANY_STATE | MONITORING, waits_for=0)  # those that a front could not read: `references.py`
    RENEW_PIN = OpSpec(104, ANY_STATE | MONITORING, waits_for=0)  # body: a large revision that a proxy still needs
    CHECK_WATCHES = OpSpec(105, ANY_STATE | MONITORING, waits_for=0)  # see `watch_checks.py`
    ALARM_LIST = OpSpec(106, ANY_STATE, methods.ALARM, waits_for=CALLER | ALARMS)
    REPORT_BACKUP = OpSpec(110, ANY_STATE | CLUSTER_ONLY, methods.OPERATOR_REPORT_BACKUP, waits_for=CALLER)


def is_release_op(op: int, body: bytes) -> bool:
    return is_release(UNARY_RPCS.get(op, ""), body)


def having(traits: int) -> frozenset[Op]:
    """The operations with any of these traits."""
    return frozenset(op for op in Op if op.spec.traits & traits)


WAITS_FOR: Final[dict[int, int]] = {op: op.spec.waits_for for op in Op}
REQUEST_TYPES: Final[dict[int, str]] = {op: op.spec.etcd_name for op in Op if op.spec.etcd_name}
UNARY_RPCS: Final[dict[int, str]] = {op: op.spec.rpc for op in Op if op.spec.rpc}
