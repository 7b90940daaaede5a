"""The table of member flags: name, type, default, group, support level and help.

Names, types and defaults match etcd's. The environment variable and configuration file key derive from the name.
"""

from enum import Enum
from typing import Final, NamedTuple

from kvorum.base.protocol.limits import DEFAULT_MAX_REQUEST_BYTES
from kvorum.base.runtime.memory import FLAG_HELP
from kvorum.node.flags.values import ValueKind

S, B, INT, U, U32, D, URLS, LIST = (
    ValueKind.STRING,
    ValueKind.BOOL,
    ValueKind.INT,
    ValueKind.UINT,
    ValueKind.UINT32,
    ValueKind.DURATION,
    ValueKind.URLS,
    ValueKind.STRINGS,
)


class Support(Enum):
    SUPPORTED = "supported"
    NO_EFFECT = "no meaning"
    """Configures an etcd internal that kvorum lacks; accepted with a warning."""


NO_EFFECT: Final = Support.NO_EFFECT


class Flag(NamedTuple):
    """One flag. `default` is written as a user would write it; `choices` empty means any value."""

    name: str
    kind: ValueKind
    default: str
    help: str
    support: Support = Support.SUPPORTED
    choices: tuple[str, ...] = ()

    @property
    def env_variable(self) -> str:
        return "ETCD_" + self.name.upper().replace("-", "_")


MEMBER: Final = (
    Flag("name", S, "default", "Human-readable member name, unique within the cluster."),
    Flag("data-dir", S, "", "Data directory. If empty, <name>.kvorum in the working directory."),
    Flag(
        "wal-dir",
        S,
        "",
        "Separate directory for the write-ahead log (WAL). If empty, the WAL is in the data directory.",
    ),
    Flag("listen-peer-urls", URLS, "http://localhost:2380", "URLs that accept connections from peers."),
    Flag("listen-client-urls", URLS, "http://localhost:2379", "URLs that accept gRPC and HTTP clients."),
    Flag(
        "listen-client-http-urls", URLS, "", "URLs for HTTP clients only; --listen-client-urls then serves only gRPC."
    ),
    Flag("listen-metrics-urls", URLS, "", "Additional URLs that serve /metrics and the health endpoints."),
    Flag("front-workers", U, "1", "Number of front processes, which serve client connections (kvorum only)."),
    Flag(
        "link-transport",
        S,
        "auto",
        "Transport between the member's processes: auto prefers datagrams and shared memory to ZeroMQ, and zeromq "
        "uses only that (kvorum only).",
        choices=("auto", "zeromq"),
    ),
    Flag("memory-limit", S, "", FLAG_HELP.removesuffix(".") + " (kvorum only)."),
    Flag("max-wals", U, "5", "WAL segment files retained after Raft log compaction; 0 retains all."),
    Flag("max-snapshots", U, "5", "Deprecated. Number of Raft snapshot files that etcd retains.", NO_EFFECT),
    Flag("snapshot-count", U, "10000", "Applied entries between Raft snapshots, which compact the Raft log."),
    Flag("heartbeat-interval", U, "100", "Interval between the leader's Raft heartbeats, in milliseconds."),
    Flag("election-timeout", U, "1000", "Milliseconds without a heartbeat before a follower starts an election."),
    Flag("initial-election-tick-advance", B, "true", "Shorten the first election timeout after startup."),
    Flag(
        "quota-backend-bytes",
        INT,
        "0",
        "Storage quota in bytes. When it is reached, the NOSPACE alarm rejects puts and lease grants; deletes still "
        "work. It overrides `kvorumctl cluster update` on this member. 0 means the cluster's quota, or else 2 GiB; a "
        "negative value disables the quota.",
    ),
    Flag("backend-bbolt-freelist-type", S, "", "Freelist type of etcd's bbolt backend.", NO_EFFECT),
    Flag("backend-batch-interval", D, "100ms", "Commit interval of etcd's bbolt backend.", NO_EFFECT),
    Flag("backend-batch-limit", INT, "10000", "Writes per commit of etcd's bbolt backend.", NO_EFFECT),
    Flag("max-txn-ops", U, "128", "Limit on the number of operations in one transaction."),
    Flag("max-request-bytes", U, str(DEFAULT_MAX_REQUEST_BYTES), "Size limit for one client request, in bytes."),
    Flag("max-concurrent-streams", U32, "4294967295", "Limit on open streams per client connection; 0 is unlimited."),
    Flag("grpc-keepalive-min-time", D, "5s", "Shortest allowed interval between a client's keepalive pings."),
    Flag("grpc-keepalive-interval", D, "2h", "Idle time before a client gets a keepalive ping; 0 disables pings."),
    Flag(
        "grpc-keepalive-timeout",
        D,
        "20s",
        "Close a client connection if a keepalive ping is not acknowledged within this time; 0 disables the timeout.",
    ),
    Flag("socket-reuse-port", B, "false", "Set SO_REUSEPORT on listeners, so that processes can share a port."),
    Flag("socket-reuse-address", B, "false", "Set SO_REUSEADDR on listeners (kvorum always does)."),
    Flag("raft-read-timeout", D, "5s", "Read timeout of etcd's peer connections; kvorum uses pings.", NO_EFFECT),
    Flag("raft-write-timeout", D, "5s", "Write timeout of etcd's peer connections; kvorum uses pings.", NO_EFFECT),
    Flag(
        "v2-deprecation",
        S,
        "not-yet",
        "Stage of the v2 API's retirement. not-yet allows --enable-v2; write-only, write-only-skip-check, "
        "write-only-drop-data and gone forbid it. No stage deletes v2 data.",
        choices=("not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"),
    ),
)

CLUSTERING: Final = (
    Flag(
        "join",
        LIST,
        "",
        "Addresses of the cluster's members, as HOST or HOST:CLIENT_PORT. The member then waits for `kvorumctl cluster "
        "init` or joins the running cluster, and repairs itself if its data is lost or damaged (kvorum only).",
    ),
    Flag(
        "address",
        S,
        "",
        "This member's HOST or HOST:CLIENT_PORT; the peer port is one higher. It supplies the name and the listen and "
        "advertise URLs that are not set. Requires --join (kvorum only).",
    ),
    Flag(
        "cluster-secret",
        S,
        "",
        "With --join, the file of `kvorumctl secret create`. The member issues its own certificates from it, and "
        "requires mTLS on the client and peer ports (kvorum only).",
    ),
    Flag(
        "peer-secret",
        S,
        "",
        "As --cluster-secret, but only for the peer port, so that clients keep their CA. While a running cluster "
        "adopts it, --peer-trusted-ca-file is trusted too, and --peer-cert-file is presented instead (kvorum only).",
    ),
    Flag(
        "certificate-hosts",
        LIST,
        "",
        "With --cluster-secret or --peer-secret, more host names and IP addresses for the member's certificates, such "
        "as a load balancer's (kvorum only).",
    ),
    Flag(
        "repair-interval",
        D,
        "24h",
        "With --join, the shortest time between two repairs in which a member discards damaged data (kvorum only).",
    ),
    Flag(
        "restore-allowed-cn",
        S,
        "",
        "With --join, the common name of a client certificate that may run `kvorumctl cluster init --from=SOURCE`, as "
        "root's may. The installer sets it to that of its --cert (kvorum only).",
    ),
    Flag(
        "initial-advertise-peer-urls",
        URLS,
        "http://localhost:2380",
        "Peer URLs at which other members reach this member.",
    ),
    Flag(
        "advertise-client-urls",
        URLS,
        "http://localhost:2379",
        "URLs at which clients reach this member. Required with --listen-client-urls.",
    ),
    Flag(
        "initial-cluster",
        S,
        "",
        "Members at bootstrap, as NAME=PEER_URL,... If empty, only this member, with its advertised peer URLs.",
    ),
    Flag(
        "initial-cluster-state",
        S,
        "new",
        "Bootstrap a cluster (new) or join a running one (existing).",
        choices=("new", "existing"),
    ),
    Flag(
        "initial-cluster-token",
        S,
        "etcd-cluster",
        "Bootstrap token, which gives clusters with the same peer URLs distinct cluster and member IDs.",
    ),
    Flag("strict-reconfig-check", B, "true", "Reject a membership change if the cluster would lose quorum."),
    Flag("pre-vote", B, "true", "Use Raft pre-vote, so that a rejoining member does not force an election."),
    Flag("max-learners", INT, "1", "Limit on the number of learners (non-voting members) in the cluster."),
    Flag(
        "snapshot-catchup-entries",
        U,
        "5000",
        "WAL entries retained after Raft log compaction, up to a size limit, so that slow followers need no snapshot.",
    ),
    Flag(
        "discovery-endpoints",
        LIST,
        "",
        "Endpoints of the discovery service: another cluster through which the members find each other at bootstrap.",
    ),
    Flag("discovery-token", S, "", "Name of this cluster in the discovery service. Replaces --initial-cluster-token."),
    Flag("discovery-dial-timeout", D, "2s", "Timeout for connecting to the discovery service."),
    Flag("discovery-request-timeout", D, "5s", "Timeout for each request to the discovery service."),
    Flag(
        "discovery-keepalive-time",
        D,
        "2s",
        "Interval between keepalive pings to the discovery service. Values below 10s count as 10s; 0 disables pings.",
    ),
    Flag("discovery-keepalive-timeout", D, "6s", "Timeout for a keepalive ping to the discovery service."),
    Flag(
        "discovery-insecure-transport",
        B,
        "true",
        "Connect to the discovery service without TLS, unless the endpoint is https:// or TLS files are given.",
    ),
    Flag("discovery-insecure-skip-tls-verify", B, "false", "Accept any TLS certificate from the discovery service."),
    Flag("discovery-cert", S, "", "TLS client certificate file for the discovery service (mTLS)."),
    Flag("discovery-key", S, "", "Private key file for --discovery-cert."),
    Flag("discovery-cacert", S, "", "CA bundle that verifies the discovery service's TLS certificate."),
    Flag("discovery-user", S, "", "User name, or user:password, for authentication to the discovery service."),
    Flag("discovery-password", S, "", "Password for authentication to the discovery service."),
    Flag("discovery-srv", S, "", "DNS discovery: the domain whose SRV records list the initial members."),
    Flag("discovery-srv-name", S, "", "DNS discovery: suffix of the service name in the SRV records."),
    Flag(
        "discovery",
        S,
        "",
        "v2 discovery: URL of the directory in a v2 server through which the members find each other at bootstrap.",
    ),
    Flag("discovery-proxy", S, "", "HTTP proxy for requests to the --discovery URL."),
    Flag(
        "discovery-fallback",
        S,
        "exit",
        "Action if the cluster at the --discovery URL is full: exit, or proxy to run as a v2 proxy.",
        choices=("exit", "proxy"),
    ),
)

PROXY: Final = (
    Flag(
        "proxy",
        S,
        "off",
        "Run a v2 proxy instead of a member: on forwards all HTTP requests to the cluster, readonly only GET.",
        choices=("off", "on", "readonly"),
    ),
    Flag(
        "proxy-as-cert-user",
        B,
        "false",
        "Let the v2 proxy's clients without a password act as the user that the proxy's certificate names (kvorum "
        "only).",
    ),
    Flag("proxy-failure-wait", U, "5000", "Milliseconds for which the v2 proxy skips a member that failed."),
    Flag("proxy-refresh-interval", U, "30000", "Milliseconds between the v2 proxy's reads of the member list."),
    Flag("proxy-dial-timeout", U, "1000", "Milliseconds for the v2 proxy to connect to a member; 0 is unlimited."),
    Flag("proxy-write-timeout", U, "5000", "Milliseconds for the v2 proxy to send a request; 0 is unlimited."),
    Flag(
        "proxy-read-timeout",
        U,
        "0",
        "Milliseconds that the v2 proxy waits for data from a member, also during a watch; 0 is unlimited.",
    ),
)

SECURITY: Final = (
    Flag("cert-file", S, "", "TLS server certificate file for client connections (PEM)."),
    Flag("key-file", S, "", "Private key file for --cert-file (PEM)."),
    Flag("client-cert-auth", B, "false", "Require a client certificate from a CA in --trusted-ca-file (mTLS)."),
    Flag("trusted-ca-file", S, "", "CA bundle for client certificates (PEM). Setting it enforces mTLS."),
    Flag("auto-tls", B, "false", "Generate a self-signed TLS certificate for client connections."),
    Flag("self-signed-cert-validity", U, "1", "Lifetime of generated self-signed certificates, in years."),
    Flag("client-cert-file", S, "", "TLS certificate that a v2 proxy presents to members; default --cert-file."),
    Flag("client-key-file", S, "", "Private key file for --client-cert-file."),
    Flag("client-crl-file", S, "", "Certificate revocation list (CRL) file; rejects revoked client certificates."),
    Flag("client-cert-allowed-hostname", LIST, "", "Accept only client certificates for these host names (SANs)."),
    Flag("cipher-suites", LIST, "", "Allowed TLS 1.2 cipher suites, by IANA name. If empty, library defaults."),
    Flag("tls-min-version", S, "TLS1.2", "Lowest accepted TLS version: TLS1.2 or TLS1.3."),
    Flag("tls-max-version", S, "", "Highest accepted TLS version: TLS1.2 or TLS1.3. If empty, no limit."),
    Flag(
        "cors",
        LIST,
        "",
        "Other origins, as SCHEME://HOST[:PORT], whose web pages may call the HTTP APIs (CORS); * allows all.",
    ),
    Flag(
        "host-whitelist",
        LIST,
        "",
        "Host headers accepted on HTTP requests without TLS, to prevent DNS rebinding; * allows all. If empty, only "
        "browsers are restricted: to IP addresses, localhost and the names in this member's flags.",
    ),
    Flag("peer-cert-file", S, "", "TLS certificate file for peer connections (PEM)."),
    Flag("peer-key-file", S, "", "Private key file for --peer-cert-file (PEM)."),
    Flag("peer-client-cert-file", S, "", "Separate TLS certificate file for outgoing peer connections (PEM)."),
    Flag("peer-client-key-file", S, "", "Private key file for --peer-client-cert-file (PEM)."),
    Flag("peer-client-cert-auth", B, "false", "Require a peer certificate from a CA in --peer-trusted-ca-file (mTLS)."),
    Flag("peer-trusted-ca-file", S, "", "CA bundle that verifies peer certificates (PEM)."),
    Flag("peer-auto-tls", B, "false", "Generate a self-signed TLS certificate for peer connections."),
    Flag("peer-crl-file", S, "", "Certificate revocation list (CRL) file; rejects revoked peer certificates."),
    Flag("peer-cert-allowed-cn", LIST, "", "Accept only peer certificates with one of these common names (CNs)."),
    Flag("peer-cert-allowed-hostname", LIST, "", "Accept only peer certificates for these host names (SANs)."),
    Flag(
        "peer-skip-client-san-verification",
        B,
        "false",
        "Do not check a connecting peer's address against the SANs in its certificate.",
    ),
)

LOGGING: Final = (
    Flag("logger", S, "zap", "Logger type; only zap (structured logging) is valid."),
    Flag("log-outputs", LIST, "default", "Log targets: default, stderr, stdout, systemd/journal or file paths."),
    Flag("log-level", S, "info", "Log level: debug, info, warn (or warning), error, panic or fatal."),
    Flag("log-format", S, "json", "Log format: json or console."),
    Flag(
        "audit-log-path",
        S,
        "",
        "File for the audit log: a JSON line for each write, denied call, login and administrative call (kvorum only).",
    ),
    Flag("audit-log-reads", B, "false", "Also write reads and new watches to the audit log (kvorum only)."),
    Flag("enable-log-rotation", B, "false", "Rotate log files and the audit log by size."),
    Flag(
        "log-rotation-config-json",
        S,
        '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}',
        "Log rotation settings as JSON: maxsize (MiB per file), maxage (days) and maxbackups (number of rotated files "
        "to retain; 0 means no limit for both), localtime (local time in file names) and compress (gzip rotated "
        "files).",
    ),
)

AUTH: Final = (
    Flag(
        "auth-token",
        S,
        "simple",
        "Authentication token type: `simple` or `jwt,sign-method=ALG,priv-key=FILE,pub-key=FILE,ttl=DURATION`.",
    ),
    Flag(
        "enable-auth",
        B,
        "false",
        "Enable v3 authentication, if it is disabled, before serving clients. A missing user root is created without "
        "a password, so this requires --client-cert-auth or --cluster-secret. A cluster that `kvorumctl cluster init "
        "--from=SOURCE --disable-auth` has restored keeps it disabled (kvorum only).",
    ),
    Flag("bcrypt-cost", U, "10", "bcrypt cost factor for password hashes, 4 to 31."),
    Flag("auth-token-ttl", U, "300", "Seconds after its last use until a simple authentication token expires."),
)

SERVICE: Final = (
    Flag("enable-v2", B, "false", "Serve the v2 HTTP API at /v2. It has its own keys, users and roles."),
    Flag(
        "allow-v2-without-auth",
        B,
        "false",
        "Serve v2 keys to every client while only the v3 API has authentication enabled.",
    ),
    Flag("enable-console", B, "true", "Serve the web console at /console. Requires --enable-grpc-gateway."),
    Flag("enable-grpc-gateway", B, "true", "Also serve the API as JSON over HTTP (gRPC gateway)."),
    Flag("auto-compaction-mode", S, "periodic", "Auto-compaction by age (periodic) or by count (revision)."),
    Flag(
        "auto-compaction-retention",
        S,
        "0",
        "History that auto-compaction retains: hours or a duration such as 30m or 7d in periodic mode, a number of"
        " revisions in revision mode; 0 disables auto-compaction. It overrides `kvorumctl cluster update` on this"
        " member.",
    ),
    Flag(
        "initial-retention",
        S,
        "",
        "Auto-compaction period, such as 8h, that the member stores in a new, empty cluster that it creates. It has no "
        "effect on an existing cluster, whose retention `kvorumctl cluster update` sets (kvorum only).",
    ),
    Flag(
        "prefer-cluster-retention",
        B,
        "false",
        "Use --auto-compaction-retention only while the cluster stores no retention. The Helm chart sets this for its "
        "default (kvorum only).",
    ),
    Flag("compaction-batch-limit", INT, "1000", "Revisions deleted per compaction batch."),
    Flag("compaction-sleep-interval", D, "10ms", "Pause between compaction batches."),
    Flag(
        "watch-progress-notify-interval",
        D,
        "10m",
        "Interval between progress notifications to an idle watch; at least 100ms.",
    ),
    Flag("warning-apply-duration", D, "100ms", "Log a slow request warning if applying takes longer than this."),
    Flag("warning-unary-request-duration", D, "300ms", "Log a slow request warning if a unary RPC takes longer."),
    Flag("corrupt-check-time", D, "0s", "Interval between data corruption checks across members; 0 disables them."),
    Flag(
        "compact-hash-check-time",
        D,
        "1m",
        "Interval between corruption checks that compare compaction hashes (feature gate CompactHashCheck).",
    ),
    Flag("downgrade-check-time", D, "5s", "Interval at which etcd checks whether a downgrade has finished.", NO_EFFECT),
    Flag("bootstrap-defrag-threshold-megabytes", U, "0", "Threshold for etcd's defragmentation at startup.", NO_EFFECT),
    Flag("memory-mlock", B, "false", "Locks etcd's memory-mapped bbolt file in RAM.", NO_EFFECT),
    Flag(
        "feature-gates",
        ValueKind.GATES,
        "",
        "Feature gates, as Name=true,Other=false. AllAlpha and AllBeta set all gates of that stage.",
    ),
)

MONITORING: Final = (
    Flag("metrics", S, "basic", "Prometheus metrics: basic, or extensive to add gRPC latency histograms."),
    Flag("enable-pprof", B, "false", "Serve CPU profiles for go tool pprof at /debug/pprof/profile on client URLs."),
    Flag("enable-distributed-tracing", B, "false", "Export request traces to an OpenTelemetry collector."),
    Flag("distributed-tracing-address", S, "localhost:4317", "OpenTelemetry collector address (OTLP over gRPC)."),
    Flag("distributed-tracing-service-name", S, "etcd", "Service name in OpenTelemetry traces."),
    Flag("distributed-tracing-instance-id", S, "", "Instance ID of this member in OpenTelemetry traces."),
    Flag(
        "distributed-tracing-sampling-rate",
        INT,
        "0",
        "Requests traced per million, among those without a parent trace. Requests that the client traces are always "
        "traced.",
    ),
)

UNSAFE: Final = (
    Flag("unsafe-no-fsync", B, "false", "Skip fsync. A power failure or OS crash can lose or corrupt data."),
    Flag("force-new-cluster", B, "false", "Recover from quorum loss: keep the data, remove all other members."),
    Flag(
        "force-new-cluster-bump-revision",
        S,
        "clock",
        "Amount that --force-new-cluster adds to the revision if it removes other voters; clock derives the revision "
        "from the time. Both compact the history. 0 keeps it and the revision, which is safe only if this member has "
        "every write (kvorum only).",
    ),
)

START: Final = (
    Flag(
        "config-file",
        S,
        "",
        "YAML configuration file. Other flags and environment variables are ignored; the start fails if one of them "
        "requests a protection that the file lacks.",
    ),
    Flag("version", B, "false", "Print version information and exit."),
)

GROUPS: Final = {
    "Member": MEMBER,
    "Clustering": CLUSTERING,
    "v2 proxy": PROXY,
    "Security": SECURITY,
    "Logging": LOGGING,
    "Auth": AUTH,
    "Service": SERVICE,
    "Monitoring and tracing": MONITORING,
    "Unsafe": UNSAFE,
    "Start": START,
}

FLAGS: Final = {flag.name: flag for group in GROUPS.values() for flag in group}

FILE_ONLY: Final = (
    Flag("client-cert-allowed-cn", LIST, "", "Accept only client certificates with one of these common names."),
    Flag("client-skip-client-san-verification", B, "false", "Client addresses are never checked against SANs."),
)
"""Settings available only in the configuration file."""

SETTINGS: Final = FLAGS | {setting.name: setting for setting in FILE_ONLY}

SECRETS: Final = frozenset(("discovery", "discovery-password", "discovery-proxy", "discovery-user"))
"""Settings redacted from logs. The user may be given as user:password; the URLs hold a token or a password."""

IGNORED: Final = {
    name: Flag(name, ValueKind.IGNORED, "", "")
    for name in (
        "cluster-active-size",
        "cluster-remove-delay",
        "cluster-sync-interval",
        "config",
        "force",
        "max-result-buffer",
        "max-retry-attempts",
        "peer-heartbeat-interval",
        "peer-election-timeout",
        "retry-interval",
        "snapshot",
        "test.coverprofile",
        "test.outputdir",
        "v",
        "vv",
    )
}
"""Obsolete flags, accepted and ignored (S44). They take no separate argument."""
