from kvorum.pb import rpc_pb2 as _rpc_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Founding(_message.Message):
    __slots__ = ("members",)
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    def __init__(self, members: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping[str, object]]]] = ...) -> None: ...

class Publish(_message.Message):
    __slots__ = ("member_id", "name", "client_urls", "version")
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CLIENT_URLS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    member_id: int
    name: str
    client_urls: _containers.RepeatedScalarFieldContainer[str]
    version: str
    def __init__(self, member_id: _Optional[int] = ..., name: _Optional[str] = ..., client_urls: _Optional[_Iterable[str]] = ..., version: _Optional[str] = ...) -> None: ...

class ClusterVersion(_message.Message):
    __slots__ = ("version", "downgrade")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DOWNGRADE_FIELD_NUMBER: _ClassVar[int]
    version: str
    downgrade: str
    def __init__(self, version: _Optional[str] = ..., downgrade: _Optional[str] = ...) -> None: ...

class MembershipState(_message.Message):
    __slots__ = ("members", "removed", "cluster_version", "versions", "store_format")
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    STORE_FORMAT_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[_rpc_pb2.Member]
    removed: _containers.RepeatedScalarFieldContainer[int]
    cluster_version: str
    versions: _containers.RepeatedCompositeFieldContainer[Publish]
    store_format: int
    def __init__(self, members: _Optional[_Iterable[_Union[_rpc_pb2.Member, _Mapping[str, object]]]] = ..., removed: _Optional[_Iterable[int]] = ..., cluster_version: _Optional[str] = ..., versions: _Optional[_Iterable[_Union[Publish, _Mapping[str, object]]]] = ..., store_format: _Optional[int] = ...) -> None: ...

class MemberChange(_message.Message):
    __slots__ = ("ID", "name", "peerURLs", "clientURLs", "isLearner", "max_learners")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PEERURLS_FIELD_NUMBER: _ClassVar[int]
    CLIENTURLS_FIELD_NUMBER: _ClassVar[int]
    ISLEARNER_FIELD_NUMBER: _ClassVar[int]
    MAX_LEARNERS_FIELD_NUMBER: _ClassVar[int]
    ID: int
    name: str
    peerURLs: _containers.RepeatedScalarFieldContainer[str]
    clientURLs: _containers.RepeatedScalarFieldContainer[str]
    isLearner: bool
    max_learners: int
    def __init__(self, ID: _Optional[int] = ..., name: _Optional[str] = ..., peerURLs: _Optional[_Iterable[str]] = ..., clientURLs: _Optional[_Iterable[str]] = ..., isLearner: _Optional[bool] = ..., max_learners: _Optional[int] = ...) -> None: ...

class Login(_message.Message):
    __slots__ = ("name", "hash", "prefix")
    NAME_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    name: str
    hash: bytes
    prefix: str
    def __init__(self, name: _Optional[str] = ..., hash: _Optional[bytes] = ..., prefix: _Optional[str] = ...) -> None: ...
