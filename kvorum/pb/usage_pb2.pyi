from kvorum.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class UsageRequest(_message.Message):
    __slots__ = ("key", "range_end", "position", "prefix_bytes", "depth", "separator")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    PREFIX_BYTES_FIELD_NUMBER: _ClassVar[int]
    DEPTH_FIELD_NUMBER: _ClassVar[int]
    SEPARATOR_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    position: bytes
    prefix_bytes: int
    depth: int
    separator: bytes
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., position: _Optional[bytes] = ..., prefix_bytes: _Optional[int] = ..., depth: _Optional[int] = ..., separator: _Optional[bytes] = ...) -> None: ...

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
    __slots__ = ("header", "prefixes", "next_key", "next_position", "restricted", "keyspace", "lineage", "namespace")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    NEXT_KEY_FIELD_NUMBER: _ClassVar[int]
    NEXT_POSITION_FIELD_NUMBER: _ClassVar[int]
    RESTRICTED_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    prefixes: _containers.RepeatedCompositeFieldContainer[PrefixUsage]
    next_key: bytes
    next_position: bytes
    restricted: bool
    keyspace: str
    lineage: int
    namespace: bytes
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping[str, object]]] = ..., prefixes: _Optional[_Iterable[_Union[PrefixUsage, _Mapping[str, object]]]] = ..., next_key: _Optional[bytes] = ..., next_position: _Optional[bytes] = ..., restricted: _Optional[bool] = ..., keyspace: _Optional[str] = ..., lineage: _Optional[int] = ..., namespace: _Optional[bytes] = ...) -> None: ...
