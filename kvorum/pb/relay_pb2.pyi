from kvorum.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class WatchVerdict(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    UNIDENTIFIED: _ClassVar[WatchVerdict]
    ALLOWED: _ClassVar[WatchVerdict]
    DENIED: _ClassVar[WatchVerdict]
UNIDENTIFIED: WatchVerdict
ALLOWED: WatchVerdict
DENIED: WatchVerdict

class RelayedRenewalRequest(_message.Message):
    __slots__ = ("ID", "token", "number", "offers_batches", "batch_ids", "batch_tokens")
    ID_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    OFFERS_BATCHES_FIELD_NUMBER: _ClassVar[int]
    BATCH_IDS_FIELD_NUMBER: _ClassVar[int]
    BATCH_TOKENS_FIELD_NUMBER: _ClassVar[int]
    ID: int
    token: bytes
    number: int
    offers_batches: bool
    batch_ids: _containers.RepeatedScalarFieldContainer[int]
    batch_tokens: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, ID: _Optional[int] = ..., token: _Optional[bytes] = ..., number: _Optional[int] = ..., offers_batches: _Optional[bool] = ..., batch_ids: _Optional[_Iterable[int]] = ..., batch_tokens: _Optional[_Iterable[bytes]] = ...) -> None: ...

class RelayedRenewalResponse(_message.Message):
    __slots__ = ("header", "ID", "TTL", "error_code", "error_message", "number", "accepts_batches", "batch_numbers", "batch_ttls")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    ERROR_CODE_FIELD_NUMBER: _ClassVar[int]
    ERROR_MESSAGE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_BATCHES_FIELD_NUMBER: _ClassVar[int]
    BATCH_NUMBERS_FIELD_NUMBER: _ClassVar[int]
    BATCH_TTLS_FIELD_NUMBER: _ClassVar[int]
    header: _rpc_pb2.ResponseHeader
    ID: int
    TTL: int
    error_code: int
    error_message: str
    number: int
    accepts_batches: bool
    batch_numbers: _containers.RepeatedScalarFieldContainer[int]
    batch_ttls: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, header: _Optional[_Union[_rpc_pb2.ResponseHeader, _Mapping[str, object]]] = ..., ID: _Optional[int] = ..., TTL: _Optional[int] = ..., error_code: _Optional[int] = ..., error_message: _Optional[str] = ..., number: _Optional[int] = ..., accepts_batches: _Optional[bool] = ..., batch_numbers: _Optional[_Iterable[int]] = ..., batch_ttls: _Optional[_Iterable[int]] = ...) -> None: ...

class BatchedRenewals(_message.Message):
    __slots__ = ("ids", "users")
    IDS_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[int]
    users: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, ids: _Optional[_Iterable[int]] = ..., users: _Optional[_Iterable[bytes]] = ...) -> None: ...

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
    __slots__ = ("grant", "skips_start", "awaited_revision", "may_evict", "evicted_at", "access_version", "user", "losses", "identity", "is_final")
    GRANT_FIELD_NUMBER: _ClassVar[int]
    SKIPS_START_FIELD_NUMBER: _ClassVar[int]
    AWAITED_REVISION_FIELD_NUMBER: _ClassVar[int]
    MAY_EVICT_FIELD_NUMBER: _ClassVar[int]
    EVICTED_AT_FIELD_NUMBER: _ClassVar[int]
    ACCESS_VERSION_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    IS_FINAL_FIELD_NUMBER: _ClassVar[int]
    grant: bytes
    skips_start: bool
    awaited_revision: int
    may_evict: bool
    evicted_at: int
    access_version: int
    user: bytes
    losses: bytes
    identity: bytes
    is_final: bool
    def __init__(self, grant: _Optional[bytes] = ..., skips_start: _Optional[bool] = ..., awaited_revision: _Optional[int] = ..., may_evict: _Optional[bool] = ..., evicted_at: _Optional[int] = ..., access_version: _Optional[int] = ..., user: _Optional[bytes] = ..., losses: _Optional[bytes] = ..., identity: _Optional[bytes] = ..., is_final: _Optional[bool] = ...) -> None: ...

class AccessLosses(_message.Message):
    __slots__ = ("version", "losses")
    class Loss(_message.Message):
        __slots__ = ("user", "key", "range_end")
        USER_FIELD_NUMBER: _ClassVar[int]
        KEY_FIELD_NUMBER: _ClassVar[int]
        RANGE_END_FIELD_NUMBER: _ClassVar[int]
        user: bytes
        key: bytes
        range_end: bytes
        def __init__(self, user: _Optional[bytes] = ..., key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ...) -> None: ...
    VERSION_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    version: int
    losses: _containers.RepeatedCompositeFieldContainer[AccessLosses.Loss]
    def __init__(self, version: _Optional[int] = ..., losses: _Optional[_Iterable[_Union[AccessLosses.Loss, _Mapping[str, object]]]] = ...) -> None: ...

class WatchCheck(_message.Message):
    __slots__ = ("key", "range_end", "identity", "token")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    range_end: bytes
    identity: bytes
    token: bytes
    def __init__(self, key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., identity: _Optional[bytes] = ..., token: _Optional[bytes] = ...) -> None: ...

class CheckWatchesRequest(_message.Message):
    __slots__ = ("checks",)
    CHECKS_FIELD_NUMBER: _ClassVar[int]
    checks: _containers.RepeatedCompositeFieldContainer[WatchCheck]
    def __init__(self, checks: _Optional[_Iterable[_Union[WatchCheck, _Mapping[str, object]]]] = ...) -> None: ...

class CheckWatchesResponse(_message.Message):
    __slots__ = ("results",)
    class Result(_message.Message):
        __slots__ = ("verdict", "user", "identity")
        VERDICT_FIELD_NUMBER: _ClassVar[int]
        USER_FIELD_NUMBER: _ClassVar[int]
        IDENTITY_FIELD_NUMBER: _ClassVar[int]
        verdict: WatchVerdict
        user: bytes
        identity: bytes
        def __init__(self, verdict: _Optional[_Union[WatchVerdict, str]] = ..., user: _Optional[bytes] = ..., identity: _Optional[bytes] = ...) -> None: ...
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[CheckWatchesResponse.Result]
    def __init__(self, results: _Optional[_Iterable[_Union[CheckWatchesResponse.Result, _Mapping[str, object]]]] = ...) -> None: ...

class EpochCheckRequest(_message.Message):
    __slots__ = ("service", "reports_epoch")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    REPORTS_EPOCH_FIELD_NUMBER: _ClassVar[int]
    service: str
    reports_epoch: bool
    def __init__(self, service: _Optional[str] = ..., reports_epoch: _Optional[bool] = ...) -> None: ...

class EpochCheckResponse(_message.Message):
    __slots__ = ("status", "lineage", "epoch")
    class Status(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNKNOWN: _ClassVar[EpochCheckResponse.Status]
        SERVING: _ClassVar[EpochCheckResponse.Status]
        NOT_SERVING: _ClassVar[EpochCheckResponse.Status]
    UNKNOWN: EpochCheckResponse.Status
    SERVING: EpochCheckResponse.Status
    NOT_SERVING: EpochCheckResponse.Status
    STATUS_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    status: EpochCheckResponse.Status
    lineage: int
    epoch: int
    def __init__(self, status: _Optional[_Union[EpochCheckResponse.Status, str]] = ..., lineage: _Optional[int] = ..., epoch: _Optional[int] = ...) -> None: ...
