from kvorum.pb import auth_pb2 as _auth_pb2
from kvorum.pb import mvcc_pb2 as _mvcc_pb2
from kvorum.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ClusterSettings(_message.Message):
    __slots__ = ("quota_bytes", "retention_seconds", "retention_revisions", "version", "name")
    QUOTA_BYTES_FIELD_NUMBER: _ClassVar[int]
    RETENTION_SECONDS_FIELD_NUMBER: _ClassVar[int]
    RETENTION_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    quota_bytes: int
    retention_seconds: int
    retention_revisions: int
    version: int
    name: str
    def __init__(self, quota_bytes: _Optional[int] = ..., retention_seconds: _Optional[int] = ..., retention_revisions: _Optional[int] = ..., version: _Optional[int] = ..., name: _Optional[str] = ...) -> None: ...

class UpdateClusterRequest(_message.Message):
    __slots__ = ("settings", "keep_alarms", "is_initial", "released", "name")
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    KEEP_ALARMS_FIELD_NUMBER: _ClassVar[int]
    IS_INITIAL_FIELD_NUMBER: _ClassVar[int]
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    settings: ClusterSettings
    keep_alarms: bool
    is_initial: bool
    released: EditReleasedNames
    name: str
    def __init__(self, settings: _Optional[_Union[ClusterSettings, _Mapping[str, object]]] = ..., keep_alarms: _Optional[bool] = ..., is_initial: _Optional[bool] = ..., released: _Optional[_Union[EditReleasedNames, _Mapping[str, object]]] = ..., name: _Optional[str] = ...) -> None: ...

class ReleasedName(_message.Message):
    __slots__ = ("name", "keyspace", "version", "is_copied")
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    IS_COPIED_FIELD_NUMBER: _ClassVar[int]
    name: str
    keyspace: str
    version: int
    is_copied: bool
    def __init__(self, name: _Optional[str] = ..., keyspace: _Optional[str] = ..., version: _Optional[int] = ..., is_copied: _Optional[bool] = ...) -> None: ...

class ReleasedNames(_message.Message):
    __slots__ = ("names", "version", "more", "oldest_version")
    NAMES_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    OLDEST_VERSION_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedCompositeFieldContainer[ReleasedName]
    version: int
    more: bool
    oldest_version: int
    def __init__(self, names: _Optional[_Iterable[_Union[ReleasedName, _Mapping[str, object]]]] = ..., version: _Optional[int] = ..., more: _Optional[bool] = ..., oldest_version: _Optional[int] = ...) -> None: ...

class EditReleasedNames(_message.Message):
    __slots__ = ("add", "lift")
    ADD_FIELD_NUMBER: _ClassVar[int]
    LIFT_FIELD_NUMBER: _ClassVar[int]
    add: _containers.RepeatedCompositeFieldContainer[ReleasedName]
    lift: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, add: _Optional[_Iterable[_Union[ReleasedName, _Mapping[str, object]]]] = ..., lift: _Optional[_Iterable[str]] = ...) -> None: ...

class CatalogEntry(_message.Message):
    __slots__ = ("id", "lineage", "state", "epoch", "version", "attempt", "replicator", "progress", "name", "settings", "imported_row", "restored")
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        ACTIVE: _ClassVar[CatalogEntry.State]
        REPLICA: _ClassVar[CatalogEntry.State]
        FROZEN: _ClassVar[CatalogEntry.State]
        RETIRED: _ClassVar[CatalogEntry.State]
        IMPORTING: _ClassVar[CatalogEntry.State]
    ACTIVE: CatalogEntry.State
    REPLICA: CatalogEntry.State
    FROZEN: CatalogEntry.State
    RETIRED: CatalogEntry.State
    IMPORTING: CatalogEntry.State
    class Restored(_message.Message):
        __slots__ = ("state", "epoch")
        STATE_FIELD_NUMBER: _ClassVar[int]
        EPOCH_FIELD_NUMBER: _ClassVar[int]
        state: CatalogEntry.State
        epoch: int
        def __init__(self, state: _Optional[_Union[CatalogEntry.State, str]] = ..., epoch: _Optional[int] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    REPLICATOR_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    IMPORTED_ROW_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FIELD_NUMBER: _ClassVar[int]
    id: int
    lineage: int
    state: CatalogEntry.State
    epoch: int
    version: int
    attempt: Attempt
    replicator: str
    progress: Progress
    name: str
    settings: Settings
    imported_row: bytes
    restored: CatalogEntry.Restored
    def __init__(self, id: _Optional[int] = ..., lineage: _Optional[int] = ..., state: _Optional[_Union[CatalogEntry.State, str]] = ..., epoch: _Optional[int] = ..., version: _Optional[int] = ..., attempt: _Optional[_Union[Attempt, _Mapping[str, object]]] = ..., replicator: _Optional[str] = ..., progress: _Optional[_Union[Progress, _Mapping[str, object]]] = ..., name: _Optional[str] = ..., settings: _Optional[_Union[Settings, _Mapping[str, object]]] = ..., imported_row: _Optional[bytes] = ..., restored: _Optional[_Union[CatalogEntry.Restored, _Mapping[str, object]]] = ...) -> None: ...

class Settings(_message.Message):
    __slots__ = ("quota_bytes", "retention_seconds", "retention_revisions", "weight", "common_names", "authorities", "revoked_certificates", "requests_per_second", "write_bytes_per_second", "read_bytes_per_second", "watches", "revoked_names")
    QUOTA_BYTES_FIELD_NUMBER: _ClassVar[int]
    RETENTION_SECONDS_FIELD_NUMBER: _ClassVar[int]
    RETENTION_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    COMMON_NAMES_FIELD_NUMBER: _ClassVar[int]
    AUTHORITIES_FIELD_NUMBER: _ClassVar[int]
    REVOKED_CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    WRITE_BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    READ_BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    WATCHES_FIELD_NUMBER: _ClassVar[int]
    REVOKED_NAMES_FIELD_NUMBER: _ClassVar[int]
    quota_bytes: int
    retention_seconds: int
    retention_revisions: int
    weight: int
    common_names: _containers.RepeatedScalarFieldContainer[str]
    authorities: _containers.RepeatedScalarFieldContainer[str]
    revoked_certificates: _containers.RepeatedCompositeFieldContainer[RevokedCertificate]
    requests_per_second: float
    write_bytes_per_second: int
    read_bytes_per_second: int
    watches: int
    revoked_names: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, quota_bytes: _Optional[int] = ..., retention_seconds: _Optional[int] = ..., retention_revisions: _Optional[int] = ..., weight: _Optional[int] = ..., common_names: _Optional[_Iterable[str]] = ..., authorities: _Optional[_Iterable[str]] = ..., revoked_certificates: _Optional[_Iterable[_Union[RevokedCertificate, _Mapping[str, object]]]] = ..., requests_per_second: _Optional[float] = ..., write_bytes_per_second: _Optional[int] = ..., read_bytes_per_second: _Optional[int] = ..., watches: _Optional[int] = ..., revoked_names: _Optional[_Iterable[str]] = ...) -> None: ...

class RevokedCertificate(_message.Message):
    __slots__ = ("digest", "serial_number", "expires_s", "name")
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    SERIAL_NUMBER_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_S_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    digest: bytes
    serial_number: str
    expires_s: int
    name: str
    def __init__(self, digest: _Optional[bytes] = ..., serial_number: _Optional[str] = ..., expires_s: _Optional[int] = ..., name: _Optional[str] = ...) -> None: ...

class RevokeRequest(_message.Message):
    __slots__ = ("certificates", "now_s")
    CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    NOW_S_FIELD_NUMBER: _ClassVar[int]
    certificates: _containers.RepeatedCompositeFieldContainer[RevokedCertificate]
    now_s: int
    def __init__(self, certificates: _Optional[_Iterable[_Union[RevokedCertificate, _Mapping[str, object]]]] = ..., now_s: _Optional[int] = ...) -> None: ...

class EditRevocationsRequest(_message.Message):
    __slots__ = ("revoke_names", "unrevoke_names", "unrevoke_digests")
    REVOKE_NAMES_FIELD_NUMBER: _ClassVar[int]
    UNREVOKE_NAMES_FIELD_NUMBER: _ClassVar[int]
    UNREVOKE_DIGESTS_FIELD_NUMBER: _ClassVar[int]
    revoke_names: _containers.RepeatedScalarFieldContainer[str]
    unrevoke_names: _containers.RepeatedScalarFieldContainer[str]
    unrevoke_digests: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, revoke_names: _Optional[_Iterable[str]] = ..., unrevoke_names: _Optional[_Iterable[str]] = ..., unrevoke_digests: _Optional[_Iterable[bytes]] = ...) -> None: ...

class EnableIdentitiesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class EnableRevokedNamesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class IdentitiesResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping[str, object]]] = ...) -> None: ...

class Identities(_message.Message):
    __slots__ = ("enabled", "revoked_certificates", "revoked_names")
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    REVOKED_CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    REVOKED_NAMES_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    revoked_certificates: _containers.RepeatedCompositeFieldContainer[RevokedCertificate]
    revoked_names: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, enabled: _Optional[bool] = ..., revoked_certificates: _Optional[_Iterable[_Union[RevokedCertificate, _Mapping[str, object]]]] = ..., revoked_names: _Optional[_Iterable[str]] = ...) -> None: ...

class RateReport(_message.Message):
    __slots__ = ("keyspace_id", "rate", "used", "demand", "rejected_calls", "current_share")
    class Rate(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        REQUESTS: _ClassVar[RateReport.Rate]
        WRITE_BYTES: _ClassVar[RateReport.Rate]
        READ_BYTES: _ClassVar[RateReport.Rate]
        NEW_WATCHES: _ClassVar[RateReport.Rate]
    REQUESTS: RateReport.Rate
    WRITE_BYTES: RateReport.Rate
    READ_BYTES: RateReport.Rate
    NEW_WATCHES: RateReport.Rate
    KEYSPACE_ID_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    USED_FIELD_NUMBER: _ClassVar[int]
    DEMAND_FIELD_NUMBER: _ClassVar[int]
    REJECTED_CALLS_FIELD_NUMBER: _ClassVar[int]
    CURRENT_SHARE_FIELD_NUMBER: _ClassVar[int]
    keyspace_id: int
    rate: RateReport.Rate
    used: int
    demand: float
    rejected_calls: int
    current_share: float
    def __init__(self, keyspace_id: _Optional[int] = ..., rate: _Optional[_Union[RateReport.Rate, str]] = ..., used: _Optional[int] = ..., demand: _Optional[float] = ..., rejected_calls: _Optional[int] = ..., current_share: _Optional[float] = ...) -> None: ...

class ShareRequest(_message.Message):
    __slots__ = ("worker_id", "reports", "keyspace_ids")
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    REPORTS_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_IDS_FIELD_NUMBER: _ClassVar[int]
    worker_id: int
    reports: _containers.RepeatedCompositeFieldContainer[RateReport]
    keyspace_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, worker_id: _Optional[int] = ..., reports: _Optional[_Iterable[_Union[RateReport, _Mapping[str, object]]]] = ..., keyspace_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class RateShare(_message.Message):
    __slots__ = ("per_second", "wait_seconds")
    PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    per_second: float
    wait_seconds: float
    def __init__(self, per_second: _Optional[float] = ..., wait_seconds: _Optional[float] = ...) -> None: ...

class ShareResponse(_message.Message):
    __slots__ = ("workers", "shares", "rejected_calls")
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    SHARES_FIELD_NUMBER: _ClassVar[int]
    REJECTED_CALLS_FIELD_NUMBER: _ClassVar[int]
    workers: int
    shares: _containers.RepeatedCompositeFieldContainer[RateShare]
    rejected_calls: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, workers: _Optional[int] = ..., shares: _Optional[_Iterable[_Union[RateShare, _Mapping[str, object]]]] = ..., rejected_calls: _Optional[_Iterable[int]] = ...) -> None: ...

class ReportBackupRequest(_message.Message):
    __slots__ = ("age_ms", "is_unconfirmed", "certificate_expires_s", "verification")
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    IS_UNCONFIRMED_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_EXPIRES_S_FIELD_NUMBER: _ClassVar[int]
    VERIFICATION_FIELD_NUMBER: _ClassVar[int]
    age_ms: int
    is_unconfirmed: bool
    certificate_expires_s: int
    verification: BackupVerification
    def __init__(self, age_ms: _Optional[int] = ..., is_unconfirmed: _Optional[bool] = ..., certificate_expires_s: _Optional[int] = ..., verification: _Optional[_Union[BackupVerification, _Mapping[str, object]]] = ...) -> None: ...

class BackupVerification(_message.Message):
    __slots__ = ("passed_age_ms", "is_damaged", "obstacle", "is_overdue")
    class Obstacle(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        NONE: _ClassVar[BackupVerification.Obstacle]
        NO_SPACE: _ClassVar[BackupVerification.Obstacle]
        ERROR: _ClassVar[BackupVerification.Obstacle]
    NONE: BackupVerification.Obstacle
    NO_SPACE: BackupVerification.Obstacle
    ERROR: BackupVerification.Obstacle
    PASSED_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    IS_DAMAGED_FIELD_NUMBER: _ClassVar[int]
    OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    IS_OVERDUE_FIELD_NUMBER: _ClassVar[int]
    passed_age_ms: int
    is_damaged: bool
    obstacle: BackupVerification.Obstacle
    is_overdue: bool
    def __init__(self, passed_age_ms: _Optional[int] = ..., is_damaged: _Optional[bool] = ..., obstacle: _Optional[_Union[BackupVerification.Obstacle, str]] = ..., is_overdue: _Optional[bool] = ...) -> None: ...

class ReportBackupResponse(_message.Message):
    __slots__ = ("begins_expectation",)
    BEGINS_EXPECTATION_FIELD_NUMBER: _ClassVar[int]
    begins_expectation: bool
    def __init__(self, begins_expectation: _Optional[bool] = ...) -> None: ...

class ForgetBackupRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ForgetBackupResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListRequest(_message.Message):
    __slots__ = ("names", "after_id", "known_digest", "usage", "changes_only", "changed_since", "known_identities", "tombstones", "released_after")
    NAMES_FIELD_NUMBER: _ClassVar[int]
    AFTER_ID_FIELD_NUMBER: _ClassVar[int]
    KNOWN_DIGEST_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    CHANGES_ONLY_FIELD_NUMBER: _ClassVar[int]
    CHANGED_SINCE_FIELD_NUMBER: _ClassVar[int]
    KNOWN_IDENTITIES_FIELD_NUMBER: _ClassVar[int]
    TOMBSTONES_FIELD_NUMBER: _ClassVar[int]
    RELEASED_AFTER_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    after_id: int
    known_digest: int
    usage: bool
    changes_only: bool
    changed_since: int
    known_identities: int
    tombstones: bool
    released_after: int
    def __init__(self, names: _Optional[_Iterable[str]] = ..., after_id: _Optional[int] = ..., known_digest: _Optional[int] = ..., usage: _Optional[bool] = ..., changes_only: _Optional[bool] = ..., changed_since: _Optional[int] = ..., known_identities: _Optional[int] = ..., tombstones: _Optional[bool] = ..., released_after: _Optional[int] = ...) -> None: ...

class Catalog(_message.Message):
    __slots__ = ("header", "digest", "keyspaces", "more", "free_bytes", "changed_names", "index", "partial", "total", "identities", "identities_digest", "released", "released_digest")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    CHANGED_NAMES_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    IDENTITIES_FIELD_NUMBER: _ClassVar[int]
    IDENTITIES_DIGEST_FIELD_NUMBER: _ClassVar[int]
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    RELEASED_DIGEST_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    digest: int
    keyspaces: _containers.RepeatedCompositeFieldContainer[Description]
    more: bool
    free_bytes: int
    changed_names: _containers.RepeatedScalarFieldContainer[str]
    index: int
    partial: bool
    total: int
    identities: Identities
    identities_digest: int
    released: ReleasedNames
    released_digest: int
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping[str, object]]] = ..., digest: _Optional[int] = ..., keyspaces: _Optional[_Iterable[_Union[Description, _Mapping[str, object]]]] = ..., more: _Optional[bool] = ..., free_bytes: _Optional[int] = ..., changed_names: _Optional[_Iterable[str]] = ..., index: _Optional[int] = ..., partial: _Optional[bool] = ..., total: _Optional[int] = ..., identities: _Optional[_Union[Identities, _Mapping[str, object]]] = ..., identities_digest: _Optional[int] = ..., released: _Optional[_Union[ReleasedNames, _Mapping[str, object]]] = ..., released_digest: _Optional[int] = ...) -> None: ...

class CreateRequest(_message.Message):
    __slots__ = ("name", "nonce", "lineage", "settings", "importing", "replaces")
    NAME_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    IMPORTING_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    name: str
    nonce: int
    lineage: int
    settings: Settings
    importing: bool
    replaces: int
    def __init__(self, name: _Optional[str] = ..., nonce: _Optional[int] = ..., lineage: _Optional[int] = ..., settings: _Optional[_Union[Settings, _Mapping[str, object]]] = ..., importing: _Optional[bool] = ..., replaces: _Optional[int] = ...) -> None: ...

class Attempt(_message.Message):
    __slots__ = ("id", "phase", "source_cluster_id", "source_id", "source_version", "target_id", "source_endpoints")
    class Phase(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        NONE: _ClassVar[Attempt.Phase]
        OPEN: _ClassVar[Attempt.Phase]
        SEALED: _ClassVar[Attempt.Phase]
        ABORTED: _ClassVar[Attempt.Phase]
        PROMOTED: _ClassVar[Attempt.Phase]
    NONE: Attempt.Phase
    OPEN: Attempt.Phase
    SEALED: Attempt.Phase
    ABORTED: Attempt.Phase
    PROMOTED: Attempt.Phase
    ID_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    SOURCE_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_VERSION_FIELD_NUMBER: _ClassVar[int]
    TARGET_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_ENDPOINTS_FIELD_NUMBER: _ClassVar[int]
    id: int
    phase: Attempt.Phase
    source_cluster_id: int
    source_id: int
    source_version: int
    target_id: int
    source_endpoints: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, id: _Optional[int] = ..., phase: _Optional[_Union[Attempt.Phase, str]] = ..., source_cluster_id: _Optional[int] = ..., source_id: _Optional[int] = ..., source_version: _Optional[int] = ..., target_id: _Optional[int] = ..., source_endpoints: _Optional[_Iterable[str]] = ...) -> None: ...

class Progress(_message.Message):
    __slots__ = ("reported_ms", "source_revision", "caught_up_ms", "verified_ms", "verified_revision", "verified_compact_revision", "verified_hash", "error", "source_cluster_id", "shared_caught_up_ms", "source_id", "source_fingerprint", "source_index", "source_quota_bytes", "source_moved")
    REPORTED_MS_FIELD_NUMBER: _ClassVar[int]
    SOURCE_REVISION_FIELD_NUMBER: _ClassVar[int]
    CAUGHT_UP_MS_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_MS_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_REVISION_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_COMPACT_REVISION_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_HASH_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    SOURCE_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SHARED_CAUGHT_UP_MS_FIELD_NUMBER: _ClassVar[int]
    SOURCE_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    SOURCE_INDEX_FIELD_NUMBER: _ClassVar[int]
    SOURCE_QUOTA_BYTES_FIELD_NUMBER: _ClassVar[int]
    SOURCE_MOVED_FIELD_NUMBER: _ClassVar[int]
    reported_ms: int
    source_revision: int
    caught_up_ms: int
    verified_ms: int
    verified_revision: int
    verified_compact_revision: int
    verified_hash: int
    error: str
    source_cluster_id: int
    shared_caught_up_ms: int
    source_id: int
    source_fingerprint: int
    source_index: int
    source_quota_bytes: int
    source_moved: bool
    def __init__(self, reported_ms: _Optional[int] = ..., source_revision: _Optional[int] = ..., caught_up_ms: _Optional[int] = ..., verified_ms: _Optional[int] = ..., verified_revision: _Optional[int] = ..., verified_compact_revision: _Optional[int] = ..., verified_hash: _Optional[int] = ..., error: _Optional[str] = ..., source_cluster_id: _Optional[int] = ..., shared_caught_up_ms: _Optional[int] = ..., source_id: _Optional[int] = ..., source_fingerprint: _Optional[int] = ..., source_index: _Optional[int] = ..., source_quota_bytes: _Optional[int] = ..., source_moved: _Optional[bool] = ...) -> None: ...

class DescribeRequest(_message.Message):
    __slots__ = ("leases", "users", "v2", "immediate", "lease_ids")
    LEASES_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    V2_FIELD_NUMBER: _ClassVar[int]
    IMMEDIATE_FIELD_NUMBER: _ClassVar[int]
    LEASE_IDS_FIELD_NUMBER: _ClassVar[int]
    leases: bool
    users: bool
    v2: bool
    immediate: bool
    lease_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, leases: _Optional[bool] = ..., users: _Optional[bool] = ..., v2: _Optional[bool] = ..., immediate: _Optional[bool] = ..., lease_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class Description(_message.Message):
    __slots__ = ("header", "entry", "compact_revision", "users", "leases", "used_bytes", "quota_bytes", "max_request_bytes", "keys", "lease_count", "leased_keys", "alarms", "writes", "reads", "v2", "busy_seconds", "parked_requests", "queued_writes", "origin", "cluster_settings", "released_version", "members_enabling_auth", "member_settings")
    class MemberSettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    COMPACT_REVISION_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    QUOTA_BYTES_FIELD_NUMBER: _ClassVar[int]
    MAX_REQUEST_BYTES_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    LEASE_COUNT_FIELD_NUMBER: _ClassVar[int]
    LEASED_KEYS_FIELD_NUMBER: _ClassVar[int]
    ALARMS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    V2_FIELD_NUMBER: _ClassVar[int]
    BUSY_SECONDS_FIELD_NUMBER: _ClassVar[int]
    PARKED_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    QUEUED_WRITES_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    RELEASED_VERSION_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_ENABLING_AUTH_FIELD_NUMBER: _ClassVar[int]
    MEMBER_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    entry: CatalogEntry
    compact_revision: int
    users: Users
    leases: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.LeaseGrantRequest]
    used_bytes: int
    quota_bytes: int
    max_request_bytes: int
    keys: int
    lease_count: int
    leased_keys: int
    alarms: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.AlarmMember]
    writes: int
    reads: int
    v2: V2Summary
    busy_seconds: float
    parked_requests: int
    queued_writes: int
    origin: Origin
    cluster_settings: ClusterSettings
    released_version: int
    members_enabling_auth: _containers.RepeatedScalarFieldContainer[str]
    member_settings: _containers.ScalarMap[str, str]
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping[str, object]]] = ..., entry: _Optional[_Union[CatalogEntry, _Mapping[str, object]]] = ..., compact_revision: _Optional[int] = ..., users: _Optional[_Union[Users, _Mapping[str, object]]] = ..., leases: _Optional[_Iterable[_Union[_rpc_pb2.LeaseGrantRequest, _Mapping[str, object]]]] = ..., used_bytes: _Optional[int] = ..., quota_bytes: _Optional[int] = ..., max_request_bytes: _Optional[int] = ..., keys: _Optional[int] = ..., lease_count: _Optional[int] = ..., leased_keys: _Optional[int] = ..., alarms: _Optional[_Iterable[_Union[_rpc_pb2.AlarmMember, _Mapping[str, object]]]] = ..., writes: _Optional[int] = ..., reads: _Optional[int] = ..., v2: _Optional[_Union[V2Summary, _Mapping[str, object]]] = ..., busy_seconds: _Optional[float] = ..., parked_requests: _Optional[int] = ..., queued_writes: _Optional[int] = ..., origin: _Optional[_Union[Origin, _Mapping[str, object]]] = ..., cluster_settings: _Optional[_Union[ClusterSettings, _Mapping[str, object]]] = ..., released_version: _Optional[int] = ..., members_enabling_auth: _Optional[_Iterable[str]] = ..., member_settings: _Optional[_Mapping[str, str]] = ...) -> None: ...

class SourceRecord(_message.Message):
    __slots__ = ("expects_backup", "member_settings")
    class MemberSettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    EXPECTS_BACKUP_FIELD_NUMBER: _ClassVar[int]
    MEMBER_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    expects_backup: bool
    member_settings: _containers.ScalarMap[str, str]
    def __init__(self, expects_backup: _Optional[bool] = ..., member_settings: _Optional[_Mapping[str, str]] = ...) -> None: ...

class Origin(_message.Message):
    __slots__ = ("id", "ancestors", "began_empty", "bumps", "restore", "due_raise")
    ID_FIELD_NUMBER: _ClassVar[int]
    ANCESTORS_FIELD_NUMBER: _ClassVar[int]
    BEGAN_EMPTY_FIELD_NUMBER: _ClassVar[int]
    BUMPS_FIELD_NUMBER: _ClassVar[int]
    RESTORE_FIELD_NUMBER: _ClassVar[int]
    DUE_RAISE_FIELD_NUMBER: _ClassVar[int]
    id: int
    ancestors: _containers.RepeatedScalarFieldContainer[int]
    began_empty: bool
    bumps: _containers.RepeatedCompositeFieldContainer[RevisionBump]
    restore: RestoreRecord
    due_raise: DueRaise
    def __init__(self, id: _Optional[int] = ..., ancestors: _Optional[_Iterable[int]] = ..., began_empty: _Optional[bool] = ..., bumps: _Optional[_Iterable[_Union[RevisionBump, _Mapping[str, object]]]] = ..., restore: _Optional[_Union[RestoreRecord, _Mapping[str, object]]] = ..., due_raise: _Optional[_Union[DueRaise, _Mapping[str, object]]] = ...) -> None: ...

class DueRaise(_message.Message):
    __slots__ = ("revision", "source_revision", "source_v2_index")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    SOURCE_REVISION_FIELD_NUMBER: _ClassVar[int]
    SOURCE_V2_INDEX_FIELD_NUMBER: _ClassVar[int]
    revision: int
    source_revision: int
    source_v2_index: int
    def __init__(self, revision: _Optional[int] = ..., source_revision: _Optional[int] = ..., source_v2_index: _Optional[int] = ...) -> None: ...

class RaiseRevisionRequest(_message.Message):
    __slots__ = ("clock_revision", "due")
    CLOCK_REVISION_FIELD_NUMBER: _ClassVar[int]
    DUE_FIELD_NUMBER: _ClassVar[int]
    clock_revision: int
    due: DueRaise
    def __init__(self, clock_revision: _Optional[int] = ..., due: _Optional[_Union[DueRaise, _Mapping[str, object]]] = ...) -> None: ...

class RestoreRecord(_message.Message):
    __slots__ = ("source_id", "unix_ms", "lacked_auth")
    SOURCE_ID_FIELD_NUMBER: _ClassVar[int]
    UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    LACKED_AUTH_FIELD_NUMBER: _ClassVar[int]
    source_id: bytes
    unix_ms: int
    lacked_auth: bool
    def __init__(self, source_id: _Optional[bytes] = ..., unix_ms: _Optional[int] = ..., lacked_auth: _Optional[bool] = ...) -> None: ...

class RevisionBump(_message.Message):
    __slots__ = ("from_revision", "to_revision", "index")
    FROM_REVISION_FIELD_NUMBER: _ClassVar[int]
    TO_REVISION_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    from_revision: int
    to_revision: int
    index: int
    def __init__(self, from_revision: _Optional[int] = ..., to_revision: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...

class V2Summary(_message.Message):
    __slots__ = ("nodes", "more", "accounts", "auth_enabled", "all_members_stop")
    NODES_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    AUTH_ENABLED_FIELD_NUMBER: _ClassVar[int]
    ALL_MEMBERS_STOP_FIELD_NUMBER: _ClassVar[int]
    nodes: int
    more: bool
    accounts: int
    auth_enabled: bool
    all_members_stop: bool
    def __init__(self, nodes: _Optional[int] = ..., more: _Optional[bool] = ..., accounts: _Optional[int] = ..., auth_enabled: _Optional[bool] = ..., all_members_stop: _Optional[bool] = ...) -> None: ...

class Users(_message.Message):
    __slots__ = ("revision", "enabled", "users", "roles", "identities")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    IDENTITIES_FIELD_NUMBER: _ClassVar[int]
    revision: int
    enabled: bool
    users: _containers.RepeatedCompositeFieldContainer[_auth_pb2.User]
    roles: _containers.RepeatedCompositeFieldContainer[_auth_pb2.Role]
    identities: Identities
    def __init__(self, revision: _Optional[int] = ..., enabled: _Optional[bool] = ..., users: _Optional[_Iterable[_Union[_auth_pb2.User, _Mapping[str, object]]]] = ..., roles: _Optional[_Iterable[_Union[_auth_pb2.Role, _Mapping[str, object]]]] = ..., identities: _Optional[_Union[Identities, _Mapping[str, object]]] = ...) -> None: ...

class ChangeRequest(_message.Message):
    __slots__ = ("action", "id", "version", "new_id", "lineage", "epoch", "replicator", "attempt", "revision", "lease_count", "bump_revision", "keep_leases", "settings", "compact_revision", "replaces")
    class Action(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        INVALID: _ClassVar[ChangeRequest.Action]
        LINK: _ClassVar[ChangeRequest.Action]
        CLAIM: _ClassVar[ChangeRequest.Action]
        OPEN: _ClassVar[ChangeRequest.Action]
        SEAL: _ClassVar[ChangeRequest.Action]
        ABORT: _ClassVar[ChangeRequest.Action]
        PROMOTE: _ClassVar[ChangeRequest.Action]
        FREEZE: _ClassVar[ChangeRequest.Action]
        THAW: _ClassVar[ChangeRequest.Action]
        RETIRE: _ClassVar[ChangeRequest.Action]
        FORCE: _ClassVar[ChangeRequest.Action]
        UPDATE: _ClassVar[ChangeRequest.Action]
        DELETE: _ClassVar[ChangeRequest.Action]
        FINISH_IMPORT: _ClassVar[ChangeRequest.Action]
        FINISH_SEED: _ClassVar[ChangeRequest.Action]
        REPLACE: _ClassVar[ChangeRequest.Action]
    INVALID: ChangeRequest.Action
    LINK: ChangeRequest.Action
    CLAIM: ChangeRequest.Action
    OPEN: ChangeRequest.Action
    SEAL: ChangeRequest.Action
    ABORT: ChangeRequest.Action
    PROMOTE: ChangeRequest.Action
    FREEZE: ChangeRequest.Action
    THAW: ChangeRequest.Action
    RETIRE: ChangeRequest.Action
    FORCE: ChangeRequest.Action
    UPDATE: ChangeRequest.Action
    DELETE: ChangeRequest.Action
    FINISH_IMPORT: ChangeRequest.Action
    FINISH_SEED: ChangeRequest.Action
    REPLACE: ChangeRequest.Action
    ACTION_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NEW_ID_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    REPLICATOR_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    LEASE_COUNT_FIELD_NUMBER: _ClassVar[int]
    BUMP_REVISION_FIELD_NUMBER: _ClassVar[int]
    KEEP_LEASES_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    COMPACT_REVISION_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    action: ChangeRequest.Action
    id: int
    version: int
    new_id: int
    lineage: int
    epoch: int
    replicator: str
    attempt: Attempt
    revision: int
    lease_count: int
    bump_revision: int
    keep_leases: bool
    settings: Settings
    compact_revision: int
    replaces: int
    def __init__(self, action: _Optional[_Union[ChangeRequest.Action, str]] = ..., id: _Optional[int] = ..., version: _Optional[int] = ..., new_id: _Optional[int] = ..., lineage: _Optional[int] = ..., epoch: _Optional[int] = ..., replicator: _Optional[str] = ..., attempt: _Optional[_Union[Attempt, _Mapping[str, object]]] = ..., revision: _Optional[int] = ..., lease_count: _Optional[int] = ..., bump_revision: _Optional[int] = ..., keep_leases: _Optional[bool] = ..., settings: _Optional[_Union[Settings, _Mapping[str, object]]] = ..., compact_revision: _Optional[int] = ..., replaces: _Optional[int] = ...) -> None: ...

class ReplicateRequest(_message.Message):
    __slots__ = ("id", "version", "data", "offset", "total_bytes", "checksum")
    ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    id: int
    version: int
    data: bytes
    offset: int
    total_bytes: int
    checksum: int
    def __init__(self, id: _Optional[int] = ..., version: _Optional[int] = ..., data: _Optional[bytes] = ..., offset: _Optional[int] = ..., total_bytes: _Optional[int] = ..., checksum: _Optional[int] = ...) -> None: ...

class Changes(_message.Message):
    __slots__ = ("compact_revision", "leases", "users", "progress", "rows", "after_row", "events")
    COMPACT_REVISION_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    AFTER_ROW_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    compact_revision: int
    leases: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.LeaseGrantRequest]
    users: Users
    progress: Progress
    rows: _containers.RepeatedCompositeFieldContainer[Row]
    after_row: bytes
    events: _containers.RepeatedCompositeFieldContainer[_mvcc_pb2.Event]
    def __init__(self, compact_revision: _Optional[int] = ..., leases: _Optional[_Iterable[_Union[_rpc_pb2.LeaseGrantRequest, _Mapping[str, object]]]] = ..., users: _Optional[_Union[Users, _Mapping[str, object]]] = ..., progress: _Optional[_Union[Progress, _Mapping[str, object]]] = ..., rows: _Optional[_Iterable[_Union[Row, _Mapping[str, object]]]] = ..., after_row: _Optional[bytes] = ..., events: _Optional[_Iterable[_Union[_mvcc_pb2.Event, _Mapping[str, object]]]] = ...) -> None: ...

class Row(_message.Message):
    __slots__ = ("key", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...
