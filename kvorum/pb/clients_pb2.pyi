from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ClientQuery(_message.Message):
    __slots__ = ("id", "order", "limit", "servers_only", "details", "address", "user", "keyspace", "server", "watched_key", "lease", "expires_before_s", "with_proxies", "more_leases", "console", "proxies", "accepts_redacted", "only_old_ca")
    class Order(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        CALLS: _ClassVar[ClientQuery.Order]
        BYTES: _ClassVar[ClientQuery.Order]
        LAG: _ClassVar[ClientQuery.Order]
        UNSENT: _ClassVar[ClientQuery.Order]
        WATCHES: _ClassVar[ClientQuery.Order]
        LEASES: _ClassVar[ClientQuery.Order]
        EXPIRY: _ClassVar[ClientQuery.Order]
        PING: _ClassVar[ClientQuery.Order]
    CALLS: ClientQuery.Order
    BYTES: ClientQuery.Order
    LAG: ClientQuery.Order
    UNSENT: ClientQuery.Order
    WATCHES: ClientQuery.Order
    LEASES: ClientQuery.Order
    EXPIRY: ClientQuery.Order
    PING: ClientQuery.Order
    ID_FIELD_NUMBER: _ClassVar[int]
    ORDER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    SERVERS_ONLY_FIELD_NUMBER: _ClassVar[int]
    DETAILS_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    SERVER_FIELD_NUMBER: _ClassVar[int]
    WATCHED_KEY_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_BEFORE_S_FIELD_NUMBER: _ClassVar[int]
    WITH_PROXIES_FIELD_NUMBER: _ClassVar[int]
    MORE_LEASES_FIELD_NUMBER: _ClassVar[int]
    CONSOLE_FIELD_NUMBER: _ClassVar[int]
    PROXIES_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_REDACTED_FIELD_NUMBER: _ClassVar[int]
    ONLY_OLD_CA_FIELD_NUMBER: _ClassVar[int]
    id: int
    order: ClientQuery.Order
    limit: int
    servers_only: bool
    details: bool
    address: str
    user: str
    keyspace: str
    server: str
    watched_key: bytes
    lease: int
    expires_before_s: int
    with_proxies: bool
    more_leases: _containers.RepeatedScalarFieldContainer[int]
    console: ConsoleConnections
    proxies: _containers.RepeatedCompositeFieldContainer[ServerProcess]
    accepts_redacted: bool
    only_old_ca: bool
    def __init__(self, id: _Optional[int] = ..., order: _Optional[_Union[ClientQuery.Order, str]] = ..., limit: _Optional[int] = ..., servers_only: _Optional[bool] = ..., details: _Optional[bool] = ..., address: _Optional[str] = ..., user: _Optional[str] = ..., keyspace: _Optional[str] = ..., server: _Optional[str] = ..., watched_key: _Optional[bytes] = ..., lease: _Optional[int] = ..., expires_before_s: _Optional[int] = ..., with_proxies: _Optional[bool] = ..., more_leases: _Optional[_Iterable[int]] = ..., console: _Optional[_Union[ConsoleConnections, _Mapping[str, object]]] = ..., proxies: _Optional[_Iterable[_Union[ServerProcess, _Mapping[str, object]]]] = ..., accepts_redacted: _Optional[bool] = ..., only_old_ca: _Optional[bool] = ...) -> None: ...

class ConsoleConnections(_message.Message):
    __slots__ = ("browser_host", "browser_user_agent", "caller_address")
    BROWSER_HOST_FIELD_NUMBER: _ClassVar[int]
    BROWSER_USER_AGENT_FIELD_NUMBER: _ClassVar[int]
    CALLER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    browser_host: str
    browser_user_agent: str
    caller_address: str
    def __init__(self, browser_host: _Optional[str] = ..., browser_user_agent: _Optional[str] = ..., caller_address: _Optional[str] = ...) -> None: ...

class ClientList(_message.Message):
    __slots__ = ("servers", "clients")
    SERVERS_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    servers: _containers.RepeatedCompositeFieldContainer[ServerProcess]
    clients: _containers.RepeatedCompositeFieldContainer[ClientInfo]
    def __init__(self, servers: _Optional[_Iterable[_Union[ServerProcess, _Mapping[str, object]]]] = ..., clients: _Optional[_Iterable[_Union[ClientInfo, _Mapping[str, object]]]] = ...) -> None: ...

class ServerProcess(_message.Message):
    __slots__ = ("name", "address", "index", "count", "release", "connections", "matches", "certificate_expires_s", "problem", "error", "report_age_s", "has_stopped", "client_url", "lacks_auth", "routing", "expired", "expiring", "reload_error", "expects_proxies", "ignores_catalog", "is_redacted", "aliases", "secret_cas", "untrusted", "outgoing_ca", "certificate_digest", "certificate_ca", "untrusted_proxies", "root_expires_s")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    MATCHES_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_EXPIRES_S_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    REPORT_AGE_S_FIELD_NUMBER: _ClassVar[int]
    HAS_STOPPED_FIELD_NUMBER: _ClassVar[int]
    CLIENT_URL_FIELD_NUMBER: _ClassVar[int]
    LACKS_AUTH_FIELD_NUMBER: _ClassVar[int]
    ROUTING_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    EXPIRING_FIELD_NUMBER: _ClassVar[int]
    RELOAD_ERROR_FIELD_NUMBER: _ClassVar[int]
    EXPECTS_PROXIES_FIELD_NUMBER: _ClassVar[int]
    IGNORES_CATALOG_FIELD_NUMBER: _ClassVar[int]
    IS_REDACTED_FIELD_NUMBER: _ClassVar[int]
    ALIASES_FIELD_NUMBER: _ClassVar[int]
    SECRET_CAS_FIELD_NUMBER: _ClassVar[int]
    UNTRUSTED_FIELD_NUMBER: _ClassVar[int]
    OUTGOING_CA_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_CA_FIELD_NUMBER: _ClassVar[int]
    UNTRUSTED_PROXIES_FIELD_NUMBER: _ClassVar[int]
    ROOT_EXPIRES_S_FIELD_NUMBER: _ClassVar[int]
    name: str
    address: str
    index: int
    count: int
    release: str
    connections: int
    matches: int
    certificate_expires_s: int
    problem: str
    error: str
    report_age_s: float
    has_stopped: bool
    client_url: str
    lacks_auth: bool
    routing: bytes
    expired: ClientSample
    expiring: ClientSample
    reload_error: str
    expects_proxies: bool
    ignores_catalog: bool
    is_redacted: bool
    aliases: _containers.RepeatedScalarFieldContainer[str]
    secret_cas: _containers.RepeatedScalarFieldContainer[str]
    untrusted: ClientSample
    outgoing_ca: ClientSample
    certificate_digest: bytes
    certificate_ca: str
    untrusted_proxies: _containers.RepeatedScalarFieldContainer[bytes]
    root_expires_s: int
    def __init__(self, name: _Optional[str] = ..., address: _Optional[str] = ..., index: _Optional[int] = ..., count: _Optional[int] = ..., release: _Optional[str] = ..., connections: _Optional[int] = ..., matches: _Optional[int] = ..., certificate_expires_s: _Optional[int] = ..., problem: _Optional[str] = ..., error: _Optional[str] = ..., report_age_s: _Optional[float] = ..., has_stopped: _Optional[bool] = ..., client_url: _Optional[str] = ..., lacks_auth: _Optional[bool] = ..., routing: _Optional[bytes] = ..., expired: _Optional[_Union[ClientSample, _Mapping[str, object]]] = ..., expiring: _Optional[_Union[ClientSample, _Mapping[str, object]]] = ..., reload_error: _Optional[str] = ..., expects_proxies: _Optional[bool] = ..., ignores_catalog: _Optional[bool] = ..., is_redacted: _Optional[bool] = ..., aliases: _Optional[_Iterable[str]] = ..., secret_cas: _Optional[_Iterable[str]] = ..., untrusted: _Optional[_Union[ClientSample, _Mapping[str, object]]] = ..., outgoing_ca: _Optional[_Union[ClientSample, _Mapping[str, object]]] = ..., certificate_digest: _Optional[bytes] = ..., certificate_ca: _Optional[str] = ..., untrusted_proxies: _Optional[_Iterable[bytes]] = ..., root_expires_s: _Optional[int] = ...) -> None: ...

class ClientSample(_message.Message):
    __slots__ = ("count", "names")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    count: int
    names: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, count: _Optional[int] = ..., names: _Optional[_Iterable[str]] = ...) -> None: ...

class ClientInfo(_message.Message):
    __slots__ = ("server", "server_address", "address", "user", "keyspace", "user_agent", "proxy", "certificate_expires_s", "calls_per_second", "bytes_per_second", "watches", "leases", "unsent_bytes", "lag", "watch_details", "lease_ids", "unanswered_ping_s", "matched_leases", "has_old_ca")
    SERVER_FIELD_NUMBER: _ClassVar[int]
    SERVER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    USER_AGENT_FIELD_NUMBER: _ClassVar[int]
    PROXY_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_EXPIRES_S_FIELD_NUMBER: _ClassVar[int]
    CALLS_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    WATCHES_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    UNSENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    WATCH_DETAILS_FIELD_NUMBER: _ClassVar[int]
    LEASE_IDS_FIELD_NUMBER: _ClassVar[int]
    UNANSWERED_PING_S_FIELD_NUMBER: _ClassVar[int]
    MATCHED_LEASES_FIELD_NUMBER: _ClassVar[int]
    HAS_OLD_CA_FIELD_NUMBER: _ClassVar[int]
    server: str
    server_address: str
    address: str
    user: str
    keyspace: str
    user_agent: str
    proxy: str
    certificate_expires_s: int
    calls_per_second: float
    bytes_per_second: float
    watches: int
    leases: int
    unsent_bytes: int
    lag: int
    watch_details: _containers.RepeatedCompositeFieldContainer[WatchInfo]
    lease_ids: _containers.RepeatedScalarFieldContainer[int]
    unanswered_ping_s: float
    matched_leases: _containers.RepeatedScalarFieldContainer[int]
    has_old_ca: bool
    def __init__(self, server: _Optional[str] = ..., server_address: _Optional[str] = ..., address: _Optional[str] = ..., user: _Optional[str] = ..., keyspace: _Optional[str] = ..., user_agent: _Optional[str] = ..., proxy: _Optional[str] = ..., certificate_expires_s: _Optional[int] = ..., calls_per_second: _Optional[float] = ..., bytes_per_second: _Optional[float] = ..., watches: _Optional[int] = ..., leases: _Optional[int] = ..., unsent_bytes: _Optional[int] = ..., lag: _Optional[int] = ..., watch_details: _Optional[_Iterable[_Union[WatchInfo, _Mapping[str, object]]]] = ..., lease_ids: _Optional[_Iterable[int]] = ..., unanswered_ping_s: _Optional[float] = ..., matched_leases: _Optional[_Iterable[int]] = ..., has_old_ca: _Optional[bool] = ...) -> None: ...

class WatchInfo(_message.Message):
    __slots__ = ("keyspace", "key", "range_end", "count", "lag")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    RANGE_END_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    range_end: bytes
    count: int
    lag: int
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ..., range_end: _Optional[bytes] = ..., count: _Optional[int] = ..., lag: _Optional[int] = ...) -> None: ...

class ProxyReport(_message.Message):
    __slots__ = ("status", "query_id", "clients", "lists_proxies")
    STATUS_FIELD_NUMBER: _ClassVar[int]
    QUERY_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    LISTS_PROXIES_FIELD_NUMBER: _ClassVar[int]
    status: ServerProcess
    query_id: int
    clients: _containers.RepeatedCompositeFieldContainer[ClientInfo]
    lists_proxies: bool
    def __init__(self, status: _Optional[_Union[ServerProcess, _Mapping[str, object]]] = ..., query_id: _Optional[int] = ..., clients: _Optional[_Iterable[_Union[ClientInfo, _Mapping[str, object]]]] = ..., lists_proxies: _Optional[bool] = ...) -> None: ...
