from kvorum.pb import operator_pb2 as _operator_pb2
from kvorum.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class JoinStatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class JoinStatus(_message.Message):
    __slots__ = ("id", "name", "peer_urls", "listed_urls", "cluster_id", "agreed_cluster_id", "instance", "can_restore", "staging", "replaces_etcd", "etcd", "enables_auth", "leader", "members", "removed", "still_needed", "unstarted", "lacks_second_voter")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PEER_URLS_FIELD_NUMBER: _ClassVar[int]
    LISTED_URLS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    AGREED_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    CAN_RESTORE_FIELD_NUMBER: _ClassVar[int]
    STAGING_FIELD_NUMBER: _ClassVar[int]
    REPLACES_ETCD_FIELD_NUMBER: _ClassVar[int]
    ETCD_FIELD_NUMBER: _ClassVar[int]
    ENABLES_AUTH_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    STILL_NEEDED_FIELD_NUMBER: _ClassVar[int]
    UNSTARTED_FIELD_NUMBER: _ClassVar[int]
    LACKS_SECOND_VOTER_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: str
    peer_urls: _containers.RepeatedScalarFieldContainer[str]
    listed_urls: _containers.RepeatedScalarFieldContainer[str]
    cluster_id: int
    agreed_cluster_id: int
    instance: int
    can_restore: bool
    staging: StagingStatus
    replaces_etcd: bool
    etcd: EtcdCopy
    enables_auth: bool
    leader: int
    members: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    removed: _containers.RepeatedScalarFieldContainer[int]
    still_needed: _containers.RepeatedScalarFieldContainer[int]
    unstarted: _containers.RepeatedScalarFieldContainer[int]
    lacks_second_voter: bool
    def __init__(self, id: _Optional[int] = ..., name: _Optional[str] = ..., peer_urls: _Optional[_Iterable[str]] = ..., listed_urls: _Optional[_Iterable[str]] = ..., cluster_id: _Optional[int] = ..., agreed_cluster_id: _Optional[int] = ..., instance: _Optional[int] = ..., can_restore: _Optional[bool] = ..., staging: _Optional[_Union[StagingStatus, _Mapping[str, object]]] = ..., replaces_etcd: _Optional[bool] = ..., etcd: _Optional[_Union[EtcdCopy, _Mapping[str, object]]] = ..., enables_auth: _Optional[bool] = ..., leader: _Optional[int] = ..., members: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping[str, object]]]] = ..., removed: _Optional[_Iterable[int]] = ..., still_needed: _Optional[_Iterable[int]] = ..., unstarted: _Optional[_Iterable[int]] = ..., lacks_second_voter: _Optional[bool] = ...) -> None: ...

class AgreeRequest(_message.Message):
    __slots__ = ("members", "previous_cluster_id", "restore")
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    RESTORE_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    previous_cluster_id: int
    restore: bytes
    def __init__(self, members: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping[str, object]]]] = ..., previous_cluster_id: _Optional[int] = ..., restore: _Optional[bytes] = ...) -> None: ...

class CommitRequest(_message.Message):
    __slots__ = ("cluster_id",)
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    def __init__(self, cluster_id: _Optional[int] = ...) -> None: ...

class JoinRequest(_message.Message):
    __slots__ = ("cluster_id", "id", "name", "peer_urls", "capabilities", "has_data", "damage", "has_served", "instance", "quota_flag")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PEER_URLS_FIELD_NUMBER: _ClassVar[int]
    CAPABILITIES_FIELD_NUMBER: _ClassVar[int]
    HAS_DATA_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_FIELD_NUMBER: _ClassVar[int]
    HAS_SERVED_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    QUOTA_FLAG_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    id: int
    name: str
    peer_urls: _containers.RepeatedScalarFieldContainer[str]
    capabilities: _containers.RepeatedScalarFieldContainer[str]
    has_data: bool
    damage: str
    has_served: bool
    instance: int
    quota_flag: int
    def __init__(self, cluster_id: _Optional[int] = ..., id: _Optional[int] = ..., name: _Optional[str] = ..., peer_urls: _Optional[_Iterable[str]] = ..., capabilities: _Optional[_Iterable[str]] = ..., has_data: _Optional[bool] = ..., damage: _Optional[str] = ..., has_served: _Optional[bool] = ..., instance: _Optional[int] = ..., quota_flag: _Optional[int] = ...) -> None: ...

class JoinResponse(_message.Message):
    __slots__ = ("result", "reason", "members")
    class Result(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        WAIT: _ClassVar[JoinResponse.Result]
        START: _ClassVar[JoinResponse.Result]
        DISCARD: _ClassVar[JoinResponse.Result]
        NEW_ID: _ClassVar[JoinResponse.Result]
    WAIT: JoinResponse.Result
    START: JoinResponse.Result
    DISCARD: JoinResponse.Result
    NEW_ID: JoinResponse.Result
    RESULT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    result: JoinResponse.Result
    reason: str
    members: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    def __init__(self, result: _Optional[_Union[JoinResponse.Result, str]] = ..., reason: _Optional[str] = ..., members: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping[str, object]]]] = ...) -> None: ...

class InitRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class InitResponse(_message.Message):
    __slots__ = ("cluster_id", "members")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    members: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    def __init__(self, cluster_id: _Optional[int] = ..., members: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping[str, object]]]] = ...) -> None: ...

class RestoreRequest(_message.Message):
    __slots__ = ("plan", "cluster_id", "from_etcd")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    FROM_ETCD_FIELD_NUMBER: _ClassVar[int]
    plan: RestorePlan
    cluster_id: int
    from_etcd: bool
    def __init__(self, plan: _Optional[_Union[RestorePlan, _Mapping[str, object]]] = ..., cluster_id: _Optional[int] = ..., from_etcd: _Optional[bool] = ...) -> None: ...

class RestorePlan(_message.Message):
    __slots__ = ("sha256", "size_bytes", "min_revision", "is_replica", "record", "etcd")
    SHA256_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    MIN_REVISION_FIELD_NUMBER: _ClassVar[int]
    IS_REPLICA_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    ETCD_FIELD_NUMBER: _ClassVar[int]
    sha256: bytes
    size_bytes: int
    min_revision: int
    is_replica: bool
    record: _operator_pb2.RestoreRecord
    etcd: EtcdCopy
    def __init__(self, sha256: _Optional[bytes] = ..., size_bytes: _Optional[int] = ..., min_revision: _Optional[int] = ..., is_replica: _Optional[bool] = ..., record: _Optional[_Union[_operator_pb2.RestoreRecord, _Mapping[str, object]]] = ..., etcd: _Optional[_Union[EtcdCopy, _Mapping[str, object]]] = ...) -> None: ...

class EtcdCopy(_message.Message):
    __slots__ = ("cluster_id", "member_id", "member_ids", "last_term", "last_index", "sha256", "size_bytes", "has_auth", "fence")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    MEMBER_IDS_FIELD_NUMBER: _ClassVar[int]
    LAST_TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    HAS_AUTH_FIELD_NUMBER: _ClassVar[int]
    FENCE_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    member_id: int
    member_ids: _containers.RepeatedScalarFieldContainer[int]
    last_term: int
    last_index: int
    sha256: bytes
    size_bytes: int
    has_auth: bool
    fence: str
    def __init__(self, cluster_id: _Optional[int] = ..., member_id: _Optional[int] = ..., member_ids: _Optional[_Iterable[int]] = ..., last_term: _Optional[int] = ..., last_index: _Optional[int] = ..., sha256: _Optional[bytes] = ..., size_bytes: _Optional[int] = ..., has_auth: _Optional[bool] = ..., fence: _Optional[str] = ...) -> None: ...

class EtcdTail(_message.Message):
    __slots__ = ("applied_index", "cluster_version", "entries")
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    applied_index: int
    cluster_version: str
    entries: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, applied_index: _Optional[int] = ..., cluster_version: _Optional[str] = ..., entries: _Optional[_Iterable[bytes]] = ...) -> None: ...

class UploadRequest(_message.Message):
    __slots__ = ("cluster_id", "offset", "data")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    offset: int
    data: bytes
    def __init__(self, cluster_id: _Optional[int] = ..., offset: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class RestoreResponse(_message.Message):
    __slots__ = ("cluster_id", "received_bytes", "restored_bytes", "is_committed", "etcd", "source_name", "members_enabling_auth")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    RESTORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_COMMITTED_FIELD_NUMBER: _ClassVar[int]
    ETCD_FIELD_NUMBER: _ClassVar[int]
    SOURCE_NAME_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_ENABLING_AUTH_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    received_bytes: int
    restored_bytes: int
    is_committed: bool
    etcd: EtcdCopy
    source_name: str
    members_enabling_auth: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, cluster_id: _Optional[int] = ..., received_bytes: _Optional[int] = ..., restored_bytes: _Optional[int] = ..., is_committed: _Optional[bool] = ..., etcd: _Optional[_Union[EtcdCopy, _Mapping[str, object]]] = ..., source_name: _Optional[str] = ..., members_enabling_auth: _Optional[_Iterable[str]] = ...) -> None: ...

class StagingStatus(_message.Message):
    __slots__ = ("received_bytes", "restored_bytes", "is_ready", "error")
    RECEIVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    RESTORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_READY_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    received_bytes: int
    restored_bytes: int
    is_ready: bool
    error: str
    def __init__(self, received_bytes: _Optional[int] = ..., restored_bytes: _Optional[int] = ..., is_ready: _Optional[bool] = ..., error: _Optional[str] = ...) -> None: ...

class StoreCondition(_message.Message):
    __slots__ = ("auth_enabled", "damage", "corrupt", "applied_index")
    AUTH_ENABLED_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_FIELD_NUMBER: _ClassVar[int]
    CORRUPT_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    auth_enabled: bool
    damage: str
    corrupt: _containers.RepeatedScalarFieldContainer[int]
    applied_index: int
    def __init__(self, auth_enabled: _Optional[bool] = ..., damage: _Optional[str] = ..., corrupt: _Optional[_Iterable[int]] = ..., applied_index: _Optional[int] = ...) -> None: ...
