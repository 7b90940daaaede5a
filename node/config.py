"""The member's typed, validated configuration, shared by all its processes.

`kvorum.node.flags.parse` builds a Config. Fields are named after the flags; durations end in `_s` and are in seconds.
"""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from kvorum.base.net.urls import Url
from kvorum.base.runtime.memory import MemoryPlan, member_plan
from kvorum.base.telemetry.log import LogSettings
from kvorum.server.audit.settings import AuditSettings


class ClusterState(StrEnum):
    NEW = "new"
    EXISTING = "existing"


class CompactionMode(StrEnum):
    PERIODIC = "periodic"
    REVISION = "revision"


class MetricsDetail(StrEnum):
    """--metrics: `extensive` adds gRPC latency histograms."""

    BASIC = "basic"
    EXTENSIVE = "extensive"


class ProxyMode(StrEnum):
    """--proxy: run a member, or a v2 proxy that forwards all requests or only GET."""

    OFF = "off"
    ON = "on"
    READONLY = "readonly"


class TlsVersion(StrEnum):
    TLS12 = "TLS1.2"
    TLS13 = "TLS1.3"


@dataclass(frozen=True, slots=True)
class AutoCompaction:
    """Auto-compaction retention: either a period or a number of revisions; the other field is 0."""

    mode: CompactionMode
    retention_s: float
    retention_revisions: int

    @property
    def enabled(self) -> bool:
        return self.retention_s > 0 or self.retention_revisions > 0


@dataclass(frozen=True, slots=True)
class ListenerTls:
    """TLS settings of client, metrics or peer listeners. Files are PEM, "" for none."""

    cert_file: str
    key_file: str
    trusted_ca_file: str
    crl_file: str
    """Certificate revocation list; "" for none."""
    client_cert_auth: bool
    allowed_cns: tuple[str, ...]
    """Allowed common names of client certificates; () allows any."""
    allowed_hostnames: tuple[str, ...]
    """Allowed SANs (host names or IPs); () allows any. Mutually exclusive with `allowed_cns`."""
    min_version: TlsVersion
    max_version: TlsVersion | None
    cipher_suites: tuple[str, ...]
    """OpenSSL names; () means its default."""

    @property
    def requires_client_cert(self) -> bool:
        """As in etcd, a trusted CA file implies mTLS."""
        return self.client_cert_auth or bool(self.trusted_ca_file)


@dataclass(frozen=True, slots=True)
class PeerTls(ListenerTls):
    """Peer TLS settings, for the peer listeners and outgoing https connections.

    https and unixs listeners need `cert_file`. The `client_` files are presented on outgoing connections and default
    to `cert_file` and `key_file`.
    """

    client_cert_file: str
    client_key_file: str
    skip_client_san_verification: bool
    """Do not require a peer's certificate to match its source address."""
    auto: bool
    """Certificates are self-signed (--peer-auto-tls) and not verified."""
    local_host: str = ""
    """Source address of outgoing peer connections, which peers may check against the SANs; "": the OS chooses."""


class TokenKind(StrEnum):
    NONE = ""
    SIMPLE = "simple"
    JWT = "jwt"


@dataclass(frozen=True, slots=True)
class AuthTokens:
    """--auth-token settings. The fields after `ttl_s` are for JWT: the algorithm and key files ("" for none)."""

    kind: TokenKind
    ttl_s: float
    """Counted from the last use for simple tokens, and from issue for JWTs."""
    sign_method: str = ""
    public_key_file: str = ""
    private_key_file: str = ""


@dataclass(frozen=True, slots=True)
class Discovery:
    """Settings of the discovery service, through which new members find each other. Files are PEM, "" for none."""

    token: str
    """Identifies the new cluster in the service and seeds its member IDs."""
    endpoints: tuple[str, ...]
    dial_timeout_s: float
    request_timeout_s: float
    keepalive_time_s: float | None
    keepalive_timeout_s: float
    insecure_transport: bool
    """Endpoints without a scheme use plaintext unless TLS files are given."""
    insecure_skip_tls_verify: bool
    cert_file: str
    key_file: str
    ca_file: str
    user: str
    password: str = field(repr=False)


class V2Discovery(NamedTuple):
    """Settings of the v2 discovery service (--discovery). Files are PEM, "" for none."""

    url: str
    """As given, because it seeds the member IDs."""
    proxy_url: str
    """The HTTP proxy; "" for none."""
    falls_back_to_proxy: bool
    """Become a v2 proxy if the cluster is full."""
    request_timeout_s: float
    insecure_skip_tls_verify: bool
    cert_file: str
    key_file: str
    ca_file: str

    def __repr__(self) -> str:
        return "V2Discovery(...)"  # the URLs contain secrets


class V2Proxy(NamedTuple):
    """Settings of proxy mode, which the data directory or a full cluster can also select. None disables a timeout."""

    mode: ProxyMode
    failure_wait_s: float
    refresh_interval_s: float
    dial_timeout_s: float | None
    write_timeout_s: float | None
    read_timeout_s: float | None
    tls: PeerTls | None
    """For connections to the members' client URLs; None means the peer settings."""
    as_cert_user: bool = False


@dataclass(frozen=True, slots=True)
class PeerSecret:
    """Settings of --peer-secret. While a running cluster adopts it, the operator's peer files stay in use beside it."""

    file: str
    previous_ca_file: str = ""
    """The --peer-trusted-ca-file, whose CAs the member trusts beside the secret's."""
    supplies_certificate: bool = True
    """False while the member presents its --peer-cert-file."""


@dataclass(frozen=True, slots=True)
class Join:
    """Settings of --join."""

    peer_urls: tuple[str, ...]
    """The peer URLs of the listed members, sorted."""
    secret_file: str
    """The cluster secret from which the member issues the files of `client_tls` and `peer_tls`; "" for none."""
    repair_interval_s: float
    certificate_hosts: tuple[str, ...] = ()
    """Hosts that the certificates from the cluster secret name besides those of the member's URLs."""
    restore_allowed_cn: str = ""
    """The client besides root that may restore a cluster; "" for none. A waiting member has no users to consult."""
    peer_secret: PeerSecret | None = None
    """A secret from which the member issues only the files of `peer_tls`."""

    @property
    def issuing_file(self) -> str:
        """The secret from which the member issues any certificates; "" for none."""
        return self.peer_secret.file if self.peer_secret else self.secret_file


@dataclass(frozen=True, slots=True)
class Tracing:
    address: str
    service_name: str
    instance_id: str
    """Empty if unset."""
    sampling_rate: int
    """Calls sampled per million, among those without a parent trace."""


@dataclass(frozen=True, slots=True)
class Config:
    """One member's settings. `data_dir` and `wal_dir` are paths; an empty `wal_dir` means inside `data_dir`."""

    name: str
    data_dir: str
    wal_dir: str
    front_workers: int
    zeromq_only: bool

    listen_client_urls: tuple[Url, ...]
    listen_client_http_urls: tuple[Url, ...]
    listen_metrics_urls: tuple[Url, ...]
    listen_peer_urls: tuple[Url, ...]
    advertise_client_urls: tuple[Url, ...]
    initial_advertise_peer_urls: tuple[Url, ...]

    initial_cluster: tuple[tuple[str, tuple[Url, ...]], ...]
    """Peer URLs by name; () when the members are found by `join`, `discovery_srv`, `discovery` or `v2_discovery`."""
    discovery_srv: str
    """The DNS domain whose SRV records list the initial members; "" for none."""
    discovery_srv_name: str
    discovery: Discovery | None
    v2_discovery: V2Discovery | None
    initial_cluster_token: str
    initial_cluster_state: ClusterState
    force_new_cluster: bool
    """Keep the data and drop all other members."""
    strict_reconfig_check: bool
    max_learners: int

    heartbeat_interval_s: float
    election_timeout_s: float
    initial_election_tick_advance: bool
    """Shortens the first election timeout after startup."""
    pre_vote: bool
    snapshot_count: int
    snapshot_catchup_entries: int
    max_wals: int
    """WAL segments retained after log compaction; 0 retains all."""
    unsafe_no_fsync: bool

    quota_backend_bytes: int | None
    """None: no quota. Unless `has_quota_flag`, this is the default, which the cluster's setting overrides."""
    has_quota_flag: bool
    max_txn_ops: int
    max_request_bytes: int
    max_concurrent_streams: int
    grpc_keepalive_min_time_s: float
    grpc_keepalive_interval_s: float
    grpc_keepalive_timeout_s: float
    socket_reuse_port: bool

    client_tls: ListenerTls | None
    """None when no client or metrics listener is https or unixs."""
    peer_tls: PeerTls
    auto_tls: bool
    """The certificate of `client_tls` is self-signed, and generated if its file is missing."""
    self_signed_cert_validity_years: int
    cors: frozenset[str]
    host_whitelist: frozenset[str]
    enable_grpc_gateway: bool
    enable_console: bool
    enable_pprof: bool
    enable_v2: bool
    allow_v2_without_auth: bool
    v2_proxy: V2Proxy

    auth_tokens: AuthTokens
    bcrypt_cost: int

    auto_compaction: AutoCompaction
    has_retention_flag: bool
    initial_retention_s: int
    """The retention that the member stores in a cluster that it creates; 0 for none."""
    compaction_batch_limit: int
    compaction_sleep_interval_s: float
    watch_progress_notify_interval_s: float
    corrupt_check_time_s: float
    """Interval between corruption checks; 0 disables them."""
    compact_hash_check_time_s: float
    """Interval between compaction hash checks (feature gate `CompactHashCheck`)."""
    warning_apply_duration_s: float
    warning_unary_request_duration_s: float
    metrics: MetricsDetail
    tracing: Tracing | None
    feature_gates: frozenset[str]

    log: LogSettings
    audit: AuditSettings | None = None
    join: Join | None = None
    enable_auth: bool = False
    memory_limit_bytes: int | None = None
    """0 means no limit, and None that of the cgroup."""
    prints_greeting: bool = field(default=True, compare=False)
    """A start with etcd's URL flags may have a JSON reader behind its terminal, as under `docker run -t`."""
    started_with_force: bool = False
    """Whether --force-new-cluster is set. The supervisor clears `force_new_cluster` once that is done."""
    forced_revision_bump: int | None = None
    """What --force-new-cluster adds to the revision if it removes other voters; None raises it to the clock's value."""

    @property
    def own_hosts(self) -> list[str]:
        """The host names and URLs in its flags, by which a browser may name this member."""
        client_urls = (*self.advertise_client_urls, *self.listen_client_urls, *self.listen_client_http_urls)
        peer_urls = (*self.initial_advertise_peer_urls, *(url for _, urls in self.initial_cluster for url in urls))
        join_hosts = () if self.join is None else (*self.join.certificate_hosts, *self.join.peer_urls)
        names = () if self.name == "default" else (self.name,)
        return [*names, *map(str, (*client_urls, *peer_urls)), *join_hosts, *self.cors]

    @property
    def request_timeout_s(self) -> float:
        """The server-side request timeout: two election timeouts plus a few seconds of work."""
        return 5 + 2 * self.election_timeout_s

    @property
    def memory_plan(self) -> MemoryPlan:
        return member_plan(self.front_workers, has_audit=self.audit is not None)

    @property
    def wal_path(self) -> str:
        return self.wal_dir or f"{self.data_dir}/member/wal"

    @property
    def snap_path(self) -> str:
        return f"{self.data_dir}/member/snap"

    @property
    def db_path(self) -> str:
        return f"{self.data_dir}/member/db"
