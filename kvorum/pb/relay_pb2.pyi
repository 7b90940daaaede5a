from kvorum.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RelayedRenewalRequest(_message.Message):
    __slots__ = ("ID", "token", "number")
    ID_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    ID: int
    token: bytes
    number: int
    def __init__(self, ID: _Optional[int] = ..., token: _Optional[bytes] = ..., number: _Optional[int] = ...) -> None: ...

class RelayedRenewalResponse(_message.Message):
    __slots__ = ("header", "ID", "TTL", "error_code", "error_message", "number")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    ERROR_CODE_FIELD_NUMBER: _ClassVar[int]
    ERROR_MESSAGE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    ID: int
    TTL: int
    error_code: int
    error_message: str
    number: int
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping[str, object]]] = ..., ID: _Optional[int] = ..., TTL: _Optional[int] = ..., error_code: _Optional[int] = ..., error_message: _Optional[str] = ..., number: _Optional[int] = ...) -> None: ...

class EncodedEvents(_message.Message):
    __slots__ = ("header", "watch_id", "fragment", "events")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    FRAGMENT_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    watch_id: int
    fragment: bool
    events: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping[str, object]]] = ..., watch_id: _Optional[int] = ..., fragment: _Optional[bool] = ..., events: _Optional[_Iterable[bytes]] = ...) -> None: ...

class WatchExtension(_message.Message):
    __slots__ = ("grant", "skips_start", "awaited_revision", "may_evict", "evicted_at")
    GRANT_FIELD_NUMBER: _ClassVar[int]
    SKIPS_START_FIELD_NUMBER: _ClassVar[int]
    AWAITED_REVISION_FIELD_NUMBER: _ClassVar[int]
    MAY_EVICT_FIELD_NUMBER: _ClassVar[int]
    EVICTED_AT_FIELD_NUMBER: _ClassVar[int]
    grant: bytes
    skips_start: bool
    awaited_revision: int
    may_evict: bool
    evicted_at: int
    def __init__(self, grant: _Optional[bytes] = ..., skips_start: _Optional[bool] = ..., awaited_revision: _Optional[int] = ..., may_evict: _Optional[bool] = ..., evicted_at: _Optional[int] = ...) -> None: ...
