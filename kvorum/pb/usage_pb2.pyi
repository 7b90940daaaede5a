from kvorum.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class UsageRequest(_message.Message):
    __slots__ = ("key", "range_end", "position", "prefix_bytes", "depth", "separator", "status")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    PREFIX_BYTES_FIELD_NUMBER: _ClassVar[int]
    DEPTH_FIELD_NUMBER: _ClassVar[int]
    SEPARATOR_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    position: bytes
    prefix_bytes: int
    depth: int
    separator: bytes
    status: bool
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., position: _Optional[bytes] = ..., prefix_bytes: _Optional[int] = ..., depth: _Optional[int] = ..., separator: _Optional[bytes] = ..., status: _Optional[bool] = ...) -> None: ...

class PrefixUsage(_message.Message):
    __slots__ = ("prefix", "keys", "live_bytes", "history_versions", "history_bytes")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    LIVE_BYTES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_VERSIONS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    keys: int
    live_bytes: int
    history_versions: int
    history_bytes: int
    def __init__(self, prefix: _Optional[bytes] = ..., keys: _Optional[int] = ..., live_bytes: _Optional[int] = ..., history_versions: _Optional[int] = ..., history_bytes: _Optional[int] = ...) -> None: ...

class UsageResponse(_message.Message):
    __slots__ = ("header", "prefixes", "next_key", "next_position", "restricted", "keyspace", "lineage", "namespace", "status", "cluster_name")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    NEXT_KEY_FIELD_NUMBER: _ClassVar[int]
    NEXT_POSITION_FIELD_NUMBER: _ClassVar[int]
    RESTRICTED_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_NAME_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    prefixes: _containers.RepeatedCompositeFieldContainer[PrefixUsage]
    next_key: bytes
    next_position: bytes
    restricted: bool
    keyspace: str
    lineage: int
    namespace: bytes
    status: TenantStatus
    cluster_name: str
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping[str, object]]] = ..., prefixes: _Optional[_Iterable[_Union[PrefixUsage, _Mapping[str, object]]]] = ..., next_key: _Optional[bytes] = ..., next_position: _Optional[bytes] = ..., restricted: _Optional[bool] = ..., keyspace: _Optional[str] = ..., lineage: _Optional[int] = ..., namespace: _Optional[bytes] = ..., status: _Optional[_Union[TenantStatus, _Mapping[str, object]]] = ..., cluster_name: _Optional[str] = ...) -> None: ...

class TenantStatus(_message.Message):
    __slots__ = ("used_bytes", "quota_bytes", "retention_seconds", "retention_revisions", "alarms", "limits")
    class Limits(_message.Message):
        __slots__ = ("requests_per_second", "write_bytes_per_second", "read_bytes_per_second", "watches")
        REQUESTS_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
        WRITE_BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
        READ_BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
        WATCHES_FIELD_NUMBER: _ClassVar[int]
        requests_per_second: float
        write_bytes_per_second: int
        read_bytes_per_second: int
        watches: int
        def __init__(self, requests_per_second: _Optional[float] = ..., write_bytes_per_second: _Optional[int] = ..., read_bytes_per_second: _Optional[int] = ..., watches: _Optional[int] = ...) -> None: ...
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    QUOTA_BYTES_FIELD_NUMBER: _ClassVar[int]
    RETENTION_SECONDS_FIELD_NUMBER: _ClassVar[int]
    RETENTION_REVISIONS_FIELD_NUMBER: _ClassVar[int]
    ALARMS_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    used_bytes: int
    quota_bytes: int
    retention_seconds: int
    retention_revisions: int
    alarms: _containers.RepeatedScalarFieldContainer[_rpc_pb2.AlarmType]
    limits: TenantStatus.Limits
    def __init__(self, used_bytes: _Optional[int] = ..., quota_bytes: _Optional[int] = ..., retention_seconds: _Optional[int] = ..., retention_revisions: _Optional[int] = ..., alarms: _Optional[_Iterable[_Union[_rpc_pb2.AlarmType, str]]] = ..., limits: _Optional[_Union[TenantStatus.Limits, _Mapping[str, object]]] = ...) -> None: ...
