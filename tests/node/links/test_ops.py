"""Pins what is derived from the operation table. Numbers and sets decide the results of replaying a stored log."""

import pytest

from kvorum.base.protocol import methods
from kvorum.node.apply import timing
from kvorum.node.apply.machine import keyspace_machine, named, replica, state_machine
from kvorum.node.apply.reads import dispatch, records
from kvorum.node.apply.snapshots import etcd_wal_import
from kvorum.node.capabilities import CAPABILITIES
from kvorum.node.front.dispatch import table
from kvorum.node.links.ops import REQUEST_TYPES, UNARY_RPCS
from kvorum.node.links.requests import Op


def pairs(text):
    return dict(pair.split("=") for pair in text.split())


def names(ops):
    return [Op(op).name for op in sorted(ops)]


SETS = {
    "REJECTED_ON_NOSPACE": (keyspace_machine.REJECTED_ON_NOSPACE, "PUT LEASE_GRANT"),
    "REJECTED_ON_CORRUPT": (
        keyspace_machine.REJECTED_ON_CORRUPT,
        "PUT DELETE_RANGE TXN COMPACT LEASE_GRANT LEASE_REVOKE",
    ),
    "ALLOWED_IN_ANY_STATE": (
        replica.ALLOWED_IN_ANY_STATE,
        """
    ALARM PUBLISH CLUSTER_VERSION MEMBER_ADD MEMBER_REMOVE MEMBER_UPDATE MEMBER_PROMOTE AUTHENTICATE DOWNGRADE
    CATALOG_CHANGE REPLICATE RETIRE_ALL KEYSPACE_CREATE V2_WRITE V2_OVERWRITE KEYSPACE_STAGE KEYSPACE_REPLACE
    KEYSPACE_PROVISION KEYSPACE_CONFIGURE ENABLE_IDENTITIES ENABLE_REVOKED_NAMES BUMP_REVISION UPDATE_CLUSTER
    RAISE_REVISION
    MEMBER_LIST HASH HASH_KV DEFRAGMENT AUTH_STATUS PASSWORD TOKEN MAY_READ IS_ROOT IS_USER STREAM_CREDIT
    DOWNGRADE_VALIDATE DESCRIBE LEADER_BARRIER KEYSPACE_LIST ACCESS COMPACTION_HASHES V2_READ SHARE_RATES
    REVISION_EVENTS VALUES RENEW_PIN CHECK_WATCHES ALARM_LIST REPORT_BACKUP
    """,
    ),
    "GENERAL_OPS": (
        state_machine.GENERAL_OPS,
        """
    COMPACT ALARM PUBLISH AUTH_ENABLE AUTH_DISABLE CATALOG_CHANGE RETIRE_ALL KEYSPACE_CREATE
    KEYSPACE_STAGE KEYSPACE_REPLACE KEYSPACE_PROVISION KEYSPACE_CONFIGURE BUMP_REVISION UPDATE_CLUSTER
    RAISE_REVISION
    """,
    ),
    "FORWARDABLE_OPS": (records.FORWARDABLE_OPS, "LEASE_KEEP_ALIVE LEASE_TIME_TO_LIVE LEADER_BARRIER SHARE_RATES"),
    "CLUSTER_ONLY_OPS": (
        dispatch.CLUSTER_ONLY_OPS,
        "HASH DEFRAGMENT DOWNGRADE_VALIDATE KEYSPACE_LIST V2_READ SHARE_RATES REPORT_BACKUP",
    ),
    "UNCOUNTED_OPS": (dispatch.UNCOUNTED_OPS, "HASH_KV DESCRIBE COMPACTION_HASHES VALUES RENEW_PIN CHECK_WATCHES"),
    "NO_TIMEOUT_OPS": (
        table.NO_TIMEOUT_OPS,
        "RANGE RANGE_STREAM LEASE_KEEP_ALIVE LEASE_TIME_TO_LIVE HASH HASH_KV DEFRAGMENT MOVE_LEADER V2_READ "
        "REVISION_EVENTS",
    ),
}


@pytest.mark.parametrize("name", SETS)
def test_set_of_operations_is_pinned(name):
    ops, expected = SETS[name]
    assert names(ops) == expected.split()


def test_operation_numbers_are_pinned():
    found = {op.name: str(op.value) for op in Op}
    assert found == pairs("""
    PUT=1 DELETE_RANGE=2 TXN=3 COMPACT=4 LEASE_GRANT=5 LEASE_REVOKE=6 ALARM=7 PUBLISH=8 CLUSTER_VERSION=9
    MEMBER_ADD=10 MEMBER_REMOVE=11 MEMBER_UPDATE=12 MEMBER_PROMOTE=13 AUTH_ENABLE=14 AUTH_DISABLE=15 USER_ADD=16
    USER_DELETE=17 USER_CHANGE_PASSWORD=18 USER_GRANT_ROLE=19 USER_REVOKE_ROLE=20 ROLE_ADD=21 ROLE_DELETE=22
    ROLE_GRANT_PERMISSION=23 ROLE_REVOKE_PERMISSION=24 AUTHENTICATE=25 DOWNGRADE=40 LEASE_CHECKPOINT=41
    CATALOG_CHANGE=42 REPLICATE=43 RETIRE_ALL=44 KEYSPACE_CREATE=45 V2_WRITE=46 V2_OVERWRITE=47 KEYSPACE_STAGE=48
    KEYSPACE_REPLACE=49 RANGE=64 RANGE_STREAM=65 TXN_READ=66 LEASE_KEEP_ALIVE=67 LEASE_TIME_TO_LIVE=68
    LEASE_LEASES=69 MEMBER_LIST=70 HASH=72 HASH_KV=73 DEFRAGMENT=74 AUTH_STATUS=75 MOVE_LEADER=76 USER_GET=77
    USER_LIST=78 ROLE_GET=79 PASSWORD=80 TOKEN=81 ROLE_LIST=82 MAY_READ=83 IS_ROOT=84 IS_USER=85 STREAM_CREDIT=89
    REVISION_EVENTS=102 VALUES=103 RENEW_PIN=104 CHECK_WATCHES=105 ALARM_LIST=106
    DOWNGRADE_VALIDATE=90 DESCRIBE=91 LEADER_BARRIER=92 KEYSPACE_LIST=93 ACCESS=94 COMPACTION_HASHES=95 V2_READ=96
    KEYSPACE_PROVISION=50 KEYSPACE_CONFIGURE=51 SHARE_RATES=100 USAGE=101 REPORT_BACKUP=110
    USER_ADD_PATTERN=52 ROLE_GRANT_PER_USER=53 ROLE_REVOKE_PER_USER=54 REVOKE_CERTIFICATES=55 ENABLE_IDENTITIES=56
    EDIT_REVOCATIONS=57 ENABLE_REVOKED_NAMES=58 BUMP_REVISION=59 UPDATE_CLUSTER=60 USER_ADD_WITH_ROLES=61
    RAISE_REVISION=63
    """)


def test_capabilities_of_operations_are_pinned():
    found = {Op(op).name: capability.name for capability in CAPABILITIES for op in capability.ops}
    assert found == pairs("""
    AUTH_ENABLE=auth AUTH_DISABLE=auth USER_ADD=auth USER_DELETE=auth USER_CHANGE_PASSWORD=auth USER_GRANT_ROLE=auth
    USER_REVOKE_ROLE=auth ROLE_ADD=auth ROLE_DELETE=auth ROLE_GRANT_PERMISSION=auth ROLE_REVOKE_PERMISSION=auth
    AUTHENTICATE=auth DOWNGRADE=downgrade LEASE_CHECKPOINT=lease-checkpoint CATALOG_CHANGE=replication
    REPLICATE=replication RETIRE_ALL=replication KEYSPACE_CREATE=keyspaces V2_WRITE=v2 V2_OVERWRITE=v2-overwrite
    KEYSPACE_STAGE=keyspace-restore KEYSPACE_REPLACE=keyspace-restore
    KEYSPACE_PROVISION=tenants KEYSPACE_CONFIGURE=tenants USER_ADD_PATTERN=identities ROLE_GRANT_PER_USER=identities
    ROLE_REVOKE_PER_USER=identities REVOKE_CERTIFICATES=identities ENABLE_IDENTITIES=identities
    EDIT_REVOCATIONS=revoked-names ENABLE_REVOKED_NAMES=revoked-names BUMP_REVISION=revision-bump
    UPDATE_CLUSTER=cluster-settings USER_ADD_WITH_ROLES=cluster-settings RAISE_REVISION=revision-raise
    """)


def test_metric_labels_are_pinned():
    found = {Op(op).name: label for op, label in REQUEST_TYPES.items()}
    assert found == pairs("""
    PUT=Put DELETE_RANGE=DeleteRange TXN=Txn COMPACT=Compaction LEASE_GRANT=LeaseGrant LEASE_REVOKE=LeaseRevoke
    ALARM=Alarm PUBLISH=ClusterMemberAttrSet CLUSTER_VERSION=ClusterVersionSet AUTH_ENABLE=AuthEnable
    AUTH_DISABLE=AuthDisable USER_ADD=AuthUserAdd USER_DELETE=AuthUserDelete
    USER_CHANGE_PASSWORD=AuthUserChangePassword USER_GRANT_ROLE=AuthUserGrantRole
    USER_REVOKE_ROLE=AuthUserRevokeRole ROLE_ADD=AuthRoleAdd ROLE_DELETE=AuthRoleDelete
    ROLE_GRANT_PERMISSION=AuthRoleGrantPermission ROLE_REVOKE_PERMISSION=AuthRoleRevokePermission
    AUTHENTICATE=Authenticate DOWNGRADE=DowngradeInfoSet LEASE_CHECKPOINT=LeaseCheckpoint RANGE=Range
    TXN_READ=ReadonlyTxn
    """)


def test_slow_log_methods_are_pinned():
    found = {Op(op).name: path.rpartition(".")[2] for op, path in UNARY_RPCS.items()}
    assert found == pairs("""
    PUT=KV/Put DELETE_RANGE=KV/DeleteRange TXN=KV/Txn COMPACT=KV/Compact LEASE_GRANT=Lease/LeaseGrant
    LEASE_REVOKE=Lease/LeaseRevoke ALARM=Maintenance/Alarm MEMBER_ADD=Cluster/MemberAdd
    MEMBER_REMOVE=Cluster/MemberRemove MEMBER_UPDATE=Cluster/MemberUpdate MEMBER_PROMOTE=Cluster/MemberPromote
    AUTH_ENABLE=Auth/AuthEnable AUTH_DISABLE=Auth/AuthDisable USER_ADD=Auth/UserAdd USER_DELETE=Auth/UserDelete
    USER_CHANGE_PASSWORD=Auth/UserChangePassword USER_GRANT_ROLE=Auth/UserGrantRole
    USER_REVOKE_ROLE=Auth/UserRevokeRole ROLE_ADD=Auth/RoleAdd ROLE_DELETE=Auth/RoleDelete
    ROLE_GRANT_PERMISSION=Auth/RoleGrantPermission ROLE_REVOKE_PERMISSION=Auth/RoleRevokePermission
    DOWNGRADE=Maintenance/Downgrade CATALOG_CHANGE=Operator/Change REPLICATE=Operator/Replicate
    KEYSPACE_CREATE=Operator/Create KEYSPACE_STAGE=Operator/Create KEYSPACE_REPLACE=Operator/Change RANGE=KV/Range
    TXN_READ=KV/Txn LEASE_TIME_TO_LIVE=Lease/LeaseTimeToLive LEASE_LEASES=Lease/LeaseLeases
    MEMBER_LIST=Cluster/MemberList HASH=Maintenance/Hash HASH_KV=Maintenance/HashKV
    DEFRAGMENT=Maintenance/Defragment AUTH_STATUS=Auth/AuthStatus MOVE_LEADER=Maintenance/MoveLeader
    USER_GET=Auth/UserGet USER_LIST=Auth/UserList ROLE_GET=Auth/RoleGet ROLE_LIST=Auth/RoleList
    DOWNGRADE_VALIDATE=Maintenance/Downgrade DESCRIBE=Operator/Describe KEYSPACE_LIST=Operator/List
    KEYSPACE_PROVISION=Operator/Provision KEYSPACE_CONFIGURE=Operator/Configure REPORT_BACKUP=Operator/ReportBackup
    USER_ADD_PATTERN=Identity/UserAddPattern ROLE_GRANT_PER_USER=Identity/RoleGrantPerUser
    ROLE_REVOKE_PER_USER=Identity/RoleRevokePerUser REVOKE_CERTIFICATES=Operator/Revoke
    ENABLE_IDENTITIES=Operator/EnableIdentities UPDATE_CLUSTER=Operator/UpdateCluster
    EDIT_REVOCATIONS=Operator/EditRevocations ENABLE_REVOKED_NAMES=Operator/EnableRevokedNames
    USAGE=Storage/Usage ALARM_LIST=Maintenance/Alarm USER_ADD_WITH_ROLES=Identity/UserAddWithRoles
    """)


def test_logged_request_names_are_pinned():
    found = {Op(op).name: f"{name}:{request.__name__}" for op, (name, request) in timing.LOGGED_REQUESTS.items()}
    assert found == pairs("""
    DELETE_RANGE=delete_range:DeleteRangeRequest TXN=txn:TxnRequest COMPACT=compaction:CompactionRequest
    LEASE_GRANT=lease_grant:LeaseGrantRequest LEASE_REVOKE=lease_revoke:LeaseRevokeRequest ALARM=alarm:AlarmRequest
    """)


def test_user_changes_are_pinned():
    found = {Op(op).name: request.__name__ for op, request in keyspace_machine.USER_CHANGES.items()}
    assert found == pairs("""
    AUTH_ENABLE=AuthEnableRequest AUTH_DISABLE=AuthDisableRequest USER_ADD=AuthUserAddRequest
    USER_DELETE=AuthUserDeleteRequest USER_CHANGE_PASSWORD=AuthUserChangePasswordRequest
    USER_GRANT_ROLE=AuthUserGrantRoleRequest USER_REVOKE_ROLE=AuthUserRevokeRoleRequest ROLE_ADD=AuthRoleAddRequest
    ROLE_DELETE=AuthRoleDeleteRequest ROLE_GRANT_PERMISSION=AuthRoleGrantPermissionRequest
    ROLE_REVOKE_PERMISSION=AuthRoleRevokePermissionRequest USER_ADD_PATTERN=AddPatternRequest
    ROLE_GRANT_PER_USER=GrantPerUserRequest ROLE_REVOKE_PER_USER=RevokePerUserRequest
    REVOKE_CERTIFICATES=RevokeRequest ENABLE_IDENTITIES=EnableIdentitiesRequest
    EDIT_REVOCATIONS=EditRevocationsRequest ENABLE_REVOKED_NAMES=EnableRevokedNamesRequest
    USER_ADD_WITH_ROLES=AddWithRolesRequest
    """)


def test_fields_of_etcd_wal_are_pinned():
    found = {op.name: field for field, op in etcd_wal_import._OPS.items()}
    assert found == pairs("""
    PUT=put DELETE_RANGE=delete_range TXN=txn COMPACT=compaction LEASE_GRANT=lease_grant LEASE_REVOKE=lease_revoke
    ALARM=alarm AUTH_ENABLE=auth_enable AUTH_DISABLE=auth_disable USER_ADD=auth_user_add
    USER_DELETE=auth_user_delete USER_CHANGE_PASSWORD=auth_user_change_password USER_GRANT_ROLE=auth_user_grant_role
    USER_REVOKE_ROLE=auth_user_revoke_role ROLE_ADD=auth_role_add ROLE_DELETE=auth_role_delete
    ROLE_GRANT_PERMISSION=auth_role_grant_permission ROLE_REVOKE_PERMISSION=auth_role_revoke_permission
    LEASE_CHECKPOINT=lease_checkpoint
    """)


def test_requests_that_grow_users_are_pinned():
    found = [op for op, request in keyspace_machine.USER_CHANGES.items() if request in named._GROWS_USERS]
    assert " ".join(names(found)) == (
        "USER_ADD USER_CHANGE_PASSWORD USER_GRANT_ROLE ROLE_ADD ROLE_GRANT_PERMISSION "
        "USER_ADD_PATTERN ROLE_GRANT_PER_USER USER_ADD_WITH_ROLES"
    )


def test_operator_rpcs_are_not_forwarded_and_have_no_json_route():
    paths = {*methods.UNARY, *methods.STREAMING, *methods.BY_NAME.values(), *methods.JSON_PATHS.values()}
    assert not [path for path in paths | methods.AT_MOST_ONCE if ".Operator/" in path]
    assert [path for path in methods.IDEMPOTENT if ".Operator/" in path] == [methods.OPERATOR_LIST]


def test_every_operation_has_a_row_with_a_unique_number_and_a_known_capability():
    assert [op.name for op in Op] == list(Op.__members__), "a repeated number would be an alias"
    assert all(op.spec.number == op and Op(int(op)) is op for op in Op)
    assert {op.spec.capability for op in Op} <= {"", *(capability.name for capability in CAPABILITIES)}
