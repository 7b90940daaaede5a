from kvorum.pb import operator_pb2 as _operator_pb2
from kvorum.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Manifest(_message.Message):
    __slots__ = ("format", "backup_id", "writer", "nonce", "index", "heads", "current_ms", "lagging_ms", "next_position", "changes_bytes", "clock_ms", "settings")
    class HeadsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: Head
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[Head, _Mapping[str, object]]] = ...) -> None: ...
    class LaggingMsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    BACKUP_ID_FIELD_NUMBER: _ClassVar[int]
    WRITER_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    HEADS_FIELD_NUMBER: _ClassVar[int]
    CURRENT_MS_FIELD_NUMBER: _ClassVar[int]
    LAGGING_MS_FIELD_NUMBER: _ClassVar[int]
    NEXT_POSITION_FIELD_NUMBER: _ClassVar[int]
    CHANGES_BYTES_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    format: int
    backup_id: int
    writer: int
    nonce: int
    index: str
    heads: _containers.MessageMap[int, Head]
    current_ms: int
    lagging_ms: _containers.ScalarMap[int, int]
    next_position: int
    changes_bytes: int
    clock_ms: int
    settings: WriterSettings
    def __init__(self, format: _Optional[int] = ..., backup_id: _Optional[int] = ..., writer: _Optional[int] = ..., nonce: _Optional[int] = ..., index: _Optional[str] = ..., heads: _Optional[_Mapping[int, Head]] = ..., current_ms: _Optional[int] = ..., lagging_ms: _Optional[_Mapping[int, int]] = ..., next_position: _Optional[int] = ..., changes_bytes: _Optional[int] = ..., clock_ms: _Optional[int] = ..., settings: _Optional[_Union[WriterSettings, _Mapping[str, object]]] = ...) -> None: ...

class WriterSettings(_message.Message):
    __slots__ = ("name", "retention_ms", "commit_ms", "key_id", "verify_ms")
    NAME_FIELD_NUMBER: _ClassVar[int]
    RETENTION_MS_FIELD_NUMBER: _ClassVar[int]
    COMMIT_MS_FIELD_NUMBER: _ClassVar[int]
    KEY_ID_FIELD_NUMBER: _ClassVar[int]
    VERIFY_MS_FIELD_NUMBER: _ClassVar[int]
    name: str
    retention_ms: int
    commit_ms: int
    key_id: bytes
    verify_ms: int
    def __init__(self, name: _Optional[str] = ..., retention_ms: _Optional[int] = ..., commit_ms: _Optional[int] = ..., key_id: _Optional[bytes] = ..., verify_ms: _Optional[int] = ...) -> None: ...

class Receipt(_message.Message):
    __slots__ = ("backup_id", "sequence")
    BACKUP_ID_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    backup_id: int
    sequence: int
    def __init__(self, backup_id: _Optional[int] = ..., sequence: _Optional[int] = ...) -> None: ...

class Index(_message.Message):
    __slots__ = ("backup_id", "timelines", "bases", "runs", "cluster_ids", "last_timeline", "last_base", "expired_ms", "eras", "doubt", "steady_since_ms", "tombstones", "verification")
    BACKUP_ID_FIELD_NUMBER: _ClassVar[int]
    TIMELINES_FIELD_NUMBER: _ClassVar[int]
    BASES_FIELD_NUMBER: _ClassVar[int]
    RUNS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_IDS_FIELD_NUMBER: _ClassVar[int]
    LAST_TIMELINE_FIELD_NUMBER: _ClassVar[int]
    LAST_BASE_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_MS_FIELD_NUMBER: _ClassVar[int]
    ERAS_FIELD_NUMBER: _ClassVar[int]
    DOUBT_FIELD_NUMBER: _ClassVar[int]
    STEADY_SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    TOMBSTONES_FIELD_NUMBER: _ClassVar[int]
    VERIFICATION_FIELD_NUMBER: _ClassVar[int]
    backup_id: int
    timelines: _containers.RepeatedCompositeFieldContainer[Timeline]
    bases: _containers.RepeatedCompositeFieldContainer[Base]
    runs: _containers.RepeatedCompositeFieldContainer[Run]
    cluster_ids: _containers.RepeatedScalarFieldContainer[int]
    last_timeline: int
    last_base: int
    expired_ms: int
    eras: _containers.RepeatedCompositeFieldContainer[Era]
    doubt: Doubt
    steady_since_ms: int
    tombstones: _containers.RepeatedCompositeFieldContainer[_operator_pb2.CatalogEntry]
    verification: Verification
    def __init__(self, backup_id: _Optional[int] = ..., timelines: _Optional[_Iterable[_Union[Timeline, _Mapping[str, object]]]] = ..., bases: _Optional[_Iterable[_Union[Base, _Mapping[str, object]]]] = ..., runs: _Optional[_Iterable[_Union[Run, _Mapping[str, object]]]] = ..., cluster_ids: _Optional[_Iterable[int]] = ..., last_timeline: _Optional[int] = ..., last_base: _Optional[int] = ..., expired_ms: _Optional[int] = ..., eras: _Optional[_Iterable[_Union[Era, _Mapping[str, object]]]] = ..., doubt: _Optional[_Union[Doubt, _Mapping[str, object]]] = ..., steady_since_ms: _Optional[int] = ..., tombstones: _Optional[_Iterable[_Union[_operator_pb2.CatalogEntry, _Mapping[str, object]]]] = ..., verification: _Optional[_Union[Verification, _Mapping[str, object]]] = ...) -> None: ...

class Verification(_message.Message):
    __slots__ = ("due_ms", "passed_unix_ms", "is_damaged")
    DUE_MS_FIELD_NUMBER: _ClassVar[int]
    PASSED_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    IS_DAMAGED_FIELD_NUMBER: _ClassVar[int]
    due_ms: int
    passed_unix_ms: int
    is_damaged: bool
    def __init__(self, due_ms: _Optional[int] = ..., passed_unix_ms: _Optional[int] = ..., is_damaged: _Optional[bool] = ...) -> None: ...

class Era(_message.Message):
    __slots__ = ("start_ms", "offset_ms", "is_step")
    START_MS_FIELD_NUMBER: _ClassVar[int]
    OFFSET_MS_FIELD_NUMBER: _ClassVar[int]
    IS_STEP_FIELD_NUMBER: _ClassVar[int]
    start_ms: int
    offset_ms: int
    is_step: bool
    def __init__(self, start_ms: _Optional[int] = ..., offset_ms: _Optional[int] = ..., is_step: _Optional[bool] = ...) -> None: ...

class Doubt(_message.Message):
    __slots__ = ("token", "ms")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    MS_FIELD_NUMBER: _ClassVar[int]
    token: str
    ms: int
    def __init__(self, token: _Optional[str] = ..., ms: _Optional[int] = ...) -> None: ...

class Run(_message.Message):
    __slots__ = ("writer", "first_position")
    WRITER_FIELD_NUMBER: _ClassVar[int]
    FIRST_POSITION_FIELD_NUMBER: _ClassVar[int]
    writer: int
    first_position: int
    def __init__(self, writer: _Optional[int] = ..., first_position: _Optional[int] = ...) -> None: ...

class Timeline(_message.Message):
    __slots__ = ("id", "name", "lineage", "epoch", "cluster_ids", "started_ms", "first_base", "first_ms", "first_revision", "first_position", "is_pruned", "head", "current_ms", "ended_ms", "end_reason", "is_removed", "origin")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_IDS_FIELD_NUMBER: _ClassVar[int]
    STARTED_MS_FIELD_NUMBER: _ClassVar[int]
    FIRST_BASE_FIELD_NUMBER: _ClassVar[int]
    FIRST_MS_FIELD_NUMBER: _ClassVar[int]
    FIRST_REVISION_FIELD_NUMBER: _ClassVar[int]
    FIRST_POSITION_FIELD_NUMBER: _ClassVar[int]
    IS_PRUNED_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    CURRENT_MS_FIELD_NUMBER: _ClassVar[int]
    ENDED_MS_FIELD_NUMBER: _ClassVar[int]
    END_REASON_FIELD_NUMBER: _ClassVar[int]
    IS_REMOVED_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: str
    lineage: int
    epoch: int
    cluster_ids: _containers.RepeatedScalarFieldContainer[int]
    started_ms: int
    first_base: int
    first_ms: int
    first_revision: int
    first_position: int
    is_pruned: bool
    head: Head
    current_ms: int
    ended_ms: int
    end_reason: str
    is_removed: bool
    origin: _operator_pb2.Origin
    def __init__(self, id: _Optional[int] = ..., name: _Optional[str] = ..., lineage: _Optional[int] = ..., epoch: _Optional[int] = ..., cluster_ids: _Optional[_Iterable[int]] = ..., started_ms: _Optional[int] = ..., first_base: _Optional[int] = ..., first_ms: _Optional[int] = ..., first_revision: _Optional[int] = ..., first_position: _Optional[int] = ..., is_pruned: _Optional[bool] = ..., head: _Optional[_Union[Head, _Mapping[str, object]]] = ..., current_ms: _Optional[int] = ..., ended_ms: _Optional[int] = ..., end_reason: _Optional[str] = ..., is_removed: _Optional[bool] = ..., origin: _Optional[_Union[_operator_pb2.Origin, _Mapping[str, object]]] = ...) -> None: ...

class Head(_message.Message):
    __slots__ = ("revision", "end_position", "keys", "checksums", "auth_revision", "auth_enabled")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    END_POSITION_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    CHECKSUMS_FIELD_NUMBER: _ClassVar[int]
    AUTH_REVISION_FIELD_NUMBER: _ClassVar[int]
    AUTH_ENABLED_FIELD_NUMBER: _ClassVar[int]
    revision: int
    end_position: int
    keys: int
    checksums: _containers.RepeatedScalarFieldContainer[int]
    auth_revision: int
    auth_enabled: bool
    def __init__(self, revision: _Optional[int] = ..., end_position: _Optional[int] = ..., keys: _Optional[int] = ..., checksums: _Optional[_Iterable[int]] = ..., auth_revision: _Optional[int] = ..., auth_enabled: _Optional[bool] = ...) -> None: ...

class Base(_message.Message):
    __slots__ = ("number", "writer", "ms", "position", "changes_bytes", "size_bytes", "cluster_id", "timeline", "is_from_etcd", "started_ms")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    WRITER_FIELD_NUMBER: _ClassVar[int]
    MS_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    CHANGES_BYTES_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    TIMELINE_FIELD_NUMBER: _ClassVar[int]
    IS_FROM_ETCD_FIELD_NUMBER: _ClassVar[int]
    STARTED_MS_FIELD_NUMBER: _ClassVar[int]
    number: int
    writer: int
    ms: int
    position: int
    changes_bytes: int
    size_bytes: int
    cluster_id: int
    timeline: int
    is_from_etcd: bool
    started_ms: int
    def __init__(self, number: _Optional[int] = ..., writer: _Optional[int] = ..., ms: _Optional[int] = ..., position: _Optional[int] = ..., changes_bytes: _Optional[int] = ..., size_bytes: _Optional[int] = ..., cluster_id: _Optional[int] = ..., timeline: _Optional[int] = ..., is_from_etcd: _Optional[bool] = ..., started_ms: _Optional[int] = ...) -> None: ...

class BaseContents(_message.Message):
    __slots__ = ("backup_id", "parts")
    class PartsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: Part
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[Part, _Mapping[str, object]]] = ...) -> None: ...
    BACKUP_ID_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    backup_id: int
    parts: _containers.MessageMap[int, Part]
    def __init__(self, backup_id: _Optional[int] = ..., parts: _Optional[_Mapping[int, Part]] = ...) -> None: ...

class Part(_message.Message):
    __slots__ = ("revision", "first_object", "end_object")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    FIRST_OBJECT_FIELD_NUMBER: _ClassVar[int]
    END_OBJECT_FIELD_NUMBER: _ClassVar[int]
    revision: int
    first_object: int
    end_object: int
    def __init__(self, revision: _Optional[int] = ..., first_object: _Optional[int] = ..., end_object: _Optional[int] = ...) -> None: ...

class Segment(_message.Message):
    __slots__ = ("backup_id", "sections", "sequence")
    BACKUP_ID_FIELD_NUMBER: _ClassVar[int]
    SECTIONS_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    backup_id: int
    sections: _containers.RepeatedCompositeFieldContainer[Section]
    sequence: int
    def __init__(self, backup_id: _Optional[int] = ..., sections: _Optional[_Iterable[_Union[Section, _Mapping[str, object]]]] = ..., sequence: _Optional[int] = ...) -> None: ...

class Section(_message.Message):
    __slots__ = ("timeline", "events", "first_revision", "last_revision", "committed", "current", "observations", "hashes", "rows", "v2_rows")
    TIMELINE_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    FIRST_REVISION_FIELD_NUMBER: _ClassVar[int]
    LAST_REVISION_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    CURRENT_FIELD_NUMBER: _ClassVar[int]
    OBSERVATIONS_FIELD_NUMBER: _ClassVar[int]
    HASHES_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    V2_ROWS_FIELD_NUMBER: _ClassVar[int]
    timeline: int
    events: bytes
    first_revision: int
    last_revision: int
    committed: _containers.RepeatedCompositeFieldContainer[Mark]
    current: _containers.RepeatedCompositeFieldContainer[Mark]
    observations: _containers.RepeatedCompositeFieldContainer[Observation]
    hashes: _containers.RepeatedCompositeFieldContainer[Hash]
    rows: bytes
    v2_rows: bytes
    def __init__(self, timeline: _Optional[int] = ..., events: _Optional[bytes] = ..., first_revision: _Optional[int] = ..., last_revision: _Optional[int] = ..., committed: _Optional[_Iterable[_Union[Mark, _Mapping[str, object]]]] = ..., current: _Optional[_Iterable[_Union[Mark, _Mapping[str, object]]]] = ..., observations: _Optional[_Iterable[_Union[Observation, _Mapping[str, object]]]] = ..., hashes: _Optional[_Iterable[_Union[Hash, _Mapping[str, object]]]] = ..., rows: _Optional[bytes] = ..., v2_rows: _Optional[bytes] = ...) -> None: ...

class Mark(_message.Message):
    __slots__ = ("revision", "ms")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    MS_FIELD_NUMBER: _ClassVar[int]
    revision: int
    ms: int
    def __init__(self, revision: _Optional[int] = ..., ms: _Optional[int] = ...) -> None: ...

class Observation(_message.Message):
    __slots__ = ("revision", "ms", "compact_revision", "raft_term", "entry", "users", "granted", "revoked", "all_leases", "keyspaces_created", "cluster_settings", "released", "member_settings")
    class MemberSettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    REVISION_FIELD_NUMBER: _ClassVar[int]
    MS_FIELD_NUMBER: _ClassVar[int]
    COMPACT_REVISION_FIELD_NUMBER: _ClassVar[int]
    RAFT_TERM_FIELD_NUMBER: _ClassVar[int]
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    REVOKED_FIELD_NUMBER: _ClassVar[int]
    ALL_LEASES_FIELD_NUMBER: _ClassVar[int]
    KEYSPACES_CREATED_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    MEMBER_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    revision: int
    ms: int
    compact_revision: int
    raft_term: int
    entry: _operator_pb2.CatalogEntry
    users: _operator_pb2.Users
    granted: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.LeaseGrantRequest]
    revoked: _containers.RepeatedScalarFieldContainer[int]
    all_leases: bool
    keyspaces_created: int
    cluster_settings: _operator_pb2.ClusterSettings
    released: _operator_pb2.ReleasedNames
    member_settings: _containers.ScalarMap[str, str]
    def __init__(self, revision: _Optional[int] = ..., ms: _Optional[int] = ..., compact_revision: _Optional[int] = ..., raft_term: _Optional[int] = ..., entry: _Optional[_Union[_operator_pb2.CatalogEntry, _Mapping[str, object]]] = ..., users: _Optional[_Union[_operator_pb2.Users, _Mapping[str, object]]] = ..., granted: _Optional[_Iterable[_Union[_rpc_pb2.LeaseGrantRequest, _Mapping[str, object]]]] = ..., revoked: _Optional[_Iterable[int]] = ..., all_leases: _Optional[bool] = ..., keyspaces_created: _Optional[int] = ..., cluster_settings: _Optional[_Union[_operator_pb2.ClusterSettings, _Mapping[str, object]]] = ..., released: _Optional[_Union[_operator_pb2.ReleasedNames, _Mapping[str, object]]] = ..., member_settings: _Optional[_Mapping[str, str]] = ...) -> None: ...

class Hash(_message.Message):
    __slots__ = ("revision", "compact_revision", "hash")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    COMPACT_REVISION_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    revision: int
    compact_revision: int
    hash: int
    def __init__(self, revision: _Optional[int] = ..., compact_revision: _Optional[int] = ..., hash: _Optional[int] = ...) -> None: ...
