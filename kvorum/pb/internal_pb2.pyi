from kvorum.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Cause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NO_CAUSE: _ClassVar[Cause]
    JOINED: _ClassVar[Cause]
    BARRED: _ClassVar[Cause]
    RELEASED: _ClassVar[Cause]
    REPLACED: _ClassVar[Cause]
    DAMAGED: _ClassVar[Cause]
    ABANDONED: _ClassVar[Cause]
    PERMITTED: _ClassVar[Cause]
NO_CAUSE: Cause
JOINED: Cause
BARRED: Cause
RELEASED: Cause
REPLACED: Cause
DAMAGED: Cause
ABANDONED: Cause
PERMITTED: Cause

class Founding(_message.Message):
    __slots__ = ("members",)
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    def __init__(self, members: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping[str, object]]]] = ...) -> None: ...

class Publish(_message.Message):
    __slots__ = ("member_id", "name", "client_urls", "version", "origin_id", "expects_backup")
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CLIENT_URLS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_ID_FIELD_NUMBER: _ClassVar[int]
    EXPECTS_BACKUP_FIELD_NUMBER: _ClassVar[int]
    member_id: int
    name: str
    client_urls: _containers.RepeatedScalarFieldContainer[str]
    version: str
    origin_id: int
    expects_backup: bool
    def __init__(self, member_id: _Optional[int] = ..., name: _Optional[str] = ..., client_urls: _Optional[_Iterable[str]] = ..., version: _Optional[str] = ..., origin_id: _Optional[int] = ..., expects_backup: _Optional[bool] = ...) -> None: ...

class ClusterVersion(_message.Message):
    __slots__ = ("version", "downgrade")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DOWNGRADE_FIELD_NUMBER: _ClassVar[int]
    version: str
    downgrade: str
    def __init__(self, version: _Optional[str] = ..., downgrade: _Optional[str] = ...) -> None: ...

class MembershipState(_message.Message):
    __slots__ = ("members", "removed", "cluster_version", "versions", "store_format", "join", "bump_index")
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    STORE_FORMAT_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    BUMP_INDEX_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    removed: _containers.RepeatedScalarFieldContainer[int]
    cluster_version: str
    versions: _containers.RepeatedCompositeFieldContainer[Publish]
    store_format: int
    join: JoinState
    bump_index: int
    def __init__(self, members: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping[str, object]]]] = ..., removed: _Optional[_Iterable[int]] = ..., cluster_version: _Optional[str] = ..., versions: _Optional[_Iterable[_Union[Publish, _Mapping[str, object]]]] = ..., store_format: _Optional[int] = ..., join: _Optional[_Union[JoinState, _Mapping[str, object]]] = ..., bump_index: _Optional[int] = ...) -> None: ...

class Departure(_message.Message):
    __slots__ = ("id", "peer_urls", "cause", "stays_learner")
    ID_FIELD_NUMBER: _ClassVar[int]
    PEER_URLS_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    STAYS_LEARNER_FIELD_NUMBER: _ClassVar[int]
    id: int
    peer_urls: _containers.RepeatedScalarFieldContainer[str]
    cause: Cause
    stays_learner: bool
    def __init__(self, id: _Optional[int] = ..., peer_urls: _Optional[_Iterable[str]] = ..., cause: _Optional[_Union[Cause, str]] = ..., stays_learner: _Optional[bool] = ...) -> None: ...

class JoinState(_message.Message):
    __slots__ = ("joining", "departures", "last_damage_unix_s", "repaired")
    JOINING_FIELD_NUMBER: _ClassVar[int]
    DEPARTURES_FIELD_NUMBER: _ClassVar[int]
    LAST_DAMAGE_UNIX_S_FIELD_NUMBER: _ClassVar[int]
    REPAIRED_FIELD_NUMBER: _ClassVar[int]
    joining: _containers.RepeatedScalarFieldContainer[int]
    departures: _containers.RepeatedCompositeFieldContainer[Departure]
    last_damage_unix_s: int
    repaired: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, joining: _Optional[_Iterable[int]] = ..., departures: _Optional[_Iterable[_Union[Departure, _Mapping[str, object]]]] = ..., last_damage_unix_s: _Optional[int] = ..., repaired: _Optional[_Iterable[int]] = ...) -> None: ...

class MemberChange(_message.Message):
    __slots__ = ("ID", "name", "peerURLs", "clientURLs", "isLearner", "max_learners", "cause", "unix_s")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PEERURLS_FIELD_NUMBER: _ClassVar[int]
    CLIENTURLS_FIELD_NUMBER: _ClassVar[int]
    ISLEARNER_FIELD_NUMBER: _ClassVar[int]
    MAX_LEARNERS_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    UNIX_S_FIELD_NUMBER: _ClassVar[int]
    ID: int
    name: str
    peerURLs: _containers.RepeatedScalarFieldContainer[str]
    clientURLs: _containers.RepeatedScalarFieldContainer[str]
    isLearner: bool
    max_learners: int
    cause: Cause
    unix_s: int
    def __init__(self, ID: _Optional[int] = ..., name: _Optional[str] = ..., peerURLs: _Optional[_Iterable[str]] = ..., clientURLs: _Optional[_Iterable[str]] = ..., isLearner: _Optional[bool] = ..., max_learners: _Optional[int] = ..., cause: _Optional[_Union[Cause, str]] = ..., unix_s: _Optional[int] = ...) -> None: ...

class Login(_message.Message):
    __slots__ = ("name", "hash", "prefix")
    NAME_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    name: str
    hash: bytes
    prefix: str
    def __init__(self, name: _Optional[str] = ..., hash: _Optional[bytes] = ..., prefix: _Optional[str] = ...) -> None: ...
