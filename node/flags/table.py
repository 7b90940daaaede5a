"""Every flag of a member: its name, type, default, group, what kvorum does with it, and one line of help.

One row per flag. Names, types and defaults are the reference's; the environment variable and the key in the
configuration file follow from the name.
"""

from enum import Enum
from typing import Final, NamedTuple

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
    """What kvorum does with a flag."""

    SUPPORTED = "supported"
    NO_MEANING = "no meaning"
    """Turns something inside the reference server that kvorum has not: accepted with a warning."""


YES, NO_MEANING = Support.SUPPORTED, Support.NO_MEANING


class Flag(NamedTuple):
    """One flag. `default` is written as a user would write it; `choices` empty means any value."""

    name: str
    kind: ValueKind
    default: str
    standing: Support
    help: str
    choices: tuple[str, ...] = ()

    @property
    def variable(self) -> str:
        """Its environment variable."""
        return "ETCD_" + self.name.upper().replace("-", "_")


MEMBER: Final = (
    Flag("name", S, "default", YES, "A name for this member that people can read; unique in the cluster."),
    Flag("data-dir", S, "", YES, "Directory of all data. Empty: <name>.kvorum in the working directory."),
    Flag("wal-dir", S, "", YES, "Directory of the write-ahead log alone. Empty: inside the data directory."),
    Flag("listen-peer-urls", URLS, "http://localhost:2380", YES, "Where to listen for other members."),
    Flag("listen-client-urls", URLS, "http://localhost:2379", YES, "Where to listen for clients: gRPC and HTTP."),
    Flag("listen-client-http-urls", URLS, "", YES, "Where to serve HTTP alone; the client URLs then serve gRPC alone."),
    Flag("listen-metrics-urls", URLS, "", YES, "Further places to serve /metrics and the health checks."),
    Flag("front-workers", U, "1", YES, "kvorum's own: processes that serve client connections."),
    Flag("max-wals", U, "5", YES, "Log files kept when the log is cut; 0 keeps all."),
    Flag("max-snapshots", U, "5", NO_MEANING, "Deprecated: snapshot files kept; kvorum has none to keep."),
    Flag("snapshot-count", U, "10000", YES, "Applied entries after which the log is cut at a snapshot."),
    Flag("heartbeat-interval", U, "100", YES, "Milliseconds between a leader's heartbeats."),
    Flag("election-timeout", U, "1000", YES, "Milliseconds without a leader after which a member campaigns."),
    Flag("initial-election-tick-advance", B, "true", YES, "Shorten the first election's wait after a start."),
    Flag("quota-backend-bytes", INT, "0", YES, "Size of the data above which writes are refused; 0 is 2 GiB."),
    Flag("backend-bbolt-freelist-type", S, "", NO_MEANING, "Storage engine of the reference: kind of free list."),
    Flag("backend-batch-interval", D, "100ms", NO_MEANING, "Storage engine of the reference: time between commits."),
    Flag("backend-batch-limit", INT, "10000", NO_MEANING, "Storage engine of the reference: writes between commits."),
    Flag("max-txn-ops", U, "128", YES, "Operations that one transaction may have."),
    Flag("max-request-bytes", U, "1572864", YES, "Size that one request may have."),
    Flag(
        "max-concurrent-streams",
        U32,
        "4294967295",
        YES,
        "Streams that one client connection may have open; 0: any number.",
    ),
    Flag("grpc-keepalive-min-time", D, "5s", YES, "Least time between two pings of a client."),
    Flag("grpc-keepalive-interval", D, "2h", YES, "Idle time after which the server pings a client; 0: never."),
    Flag(
        "grpc-keepalive-timeout", D, "20s", YES, "Time that a client has to answer a ping before it is cut off; 0: any."
    ),
    Flag("socket-reuse-port", B, "false", YES, "Set SO_REUSEPORT on listeners, so that processes may share a port."),
    Flag("socket-reuse-address", B, "false", YES, "Set SO_REUSEADDR on listeners (kvorum always does)."),
    Flag("raft-read-timeout", D, "5s", NO_MEANING, "Reads from other members; kvorum's members ping each other."),
    Flag("raft-write-timeout", D, "5s", NO_MEANING, "Writes to other members; kvorum's members ping each other."),
    Flag(
        "v2-deprecation",
        S,
        "write-only",
        NO_MEANING,
        "Deprecated: what becomes of data of the API's version 2; kvorum has none.",
        choices=("write-only", "write-only-skip-check", "write-only-drop-data", "gone"),
    ),
)

CLUSTERING: Final = (
    Flag(
        "initial-advertise-peer-urls",
        URLS,
        "http://localhost:2380",
        YES,
        "This member's peer URLs as the others are told them.",
    ),
    Flag(
        "advertise-client-urls",
        URLS,
        "http://localhost:2379",
        YES,
        "This member's client URLs as clients are told them; required beside --listen-client-urls.",
    ),
    Flag(
        "initial-cluster", S, "", YES, "All first members, NAME=URL,…; empty: this one with its advertised peer URLs."
    ),
    Flag(
        "initial-cluster-state",
        S,
        "new",
        YES,
        "Form a cluster (new) or join one (existing).",
        choices=("new", "existing"),
    ),
    Flag("initial-cluster-token", S, "etcd-cluster", YES, "Makes the ids of clusters with the same URLs differ."),
    Flag("strict-reconfig-check", B, "true", YES, "Refuse membership changes that would lose the quorum."),
    Flag("pre-vote", B, "true", YES, "Ask for votes on trial before an election, so that a rejoin disturbs nobody."),
    Flag("max-learners", INT, "1", YES, "Learners that the cluster may have at a time."),
    Flag("snapshot-catchup-entries", U, "5000", YES, "WAL entries retained for slow followers, if they fit."),
    Flag("discovery-endpoints", LIST, "", YES, "Endpoints of another cluster, at which the members of this one meet."),
    Flag("discovery-token", S, "", YES, "Names this cluster there, and takes the place of --initial-cluster-token."),
    Flag("discovery-dial-timeout", D, "2s", YES, "Discovery: time to connect."),
    Flag("discovery-request-timeout", D, "5s", YES, "Discovery: time for a request."),
    Flag("discovery-keepalive-time", D, "2s", YES, "Discovery: time between pings, 10s at least; 0: none."),
    Flag("discovery-keepalive-timeout", D, "6s", YES, "Discovery: time for an answer to a ping."),
    Flag(
        "discovery-insecure-transport",
        B,
        "true",
        YES,
        "Discovery: no TLS to endpoints without https://, unless there are files for it.",
    ),
    Flag("discovery-insecure-skip-tls-verify", B, "false", YES, "Discovery: do not check the server's certificate."),
    Flag("discovery-cert", S, "", YES, "Discovery: file of the client certificate."),
    Flag("discovery-key", S, "", YES, "Discovery: file of its key."),
    Flag("discovery-cacert", S, "", YES, "Discovery: file of the authorities that the server's must come from."),
    Flag("discovery-user", S, "", YES, "Discovery: the user, or user:password."),
    Flag("discovery-password", S, "", YES, "Discovery: the password."),
    Flag("discovery-srv", S, "", YES, "DNS domain whose SRV records name the first members."),
    Flag("discovery-srv-name", S, "", YES, "Suffix of the service's name in those records."),
    Flag("discovery-fallback", S, "exit", YES, "What happens when discovery fails: exit.", choices=("exit",)),
)

SECURITY: Final = (
    Flag("cert-file", S, "", YES, "File of the certificate shown to clients (PEM)."),
    Flag("key-file", S, "", YES, "File of its key (PEM)."),
    Flag("client-cert-auth", B, "false", YES, "Ask clients for a certificate."),
    Flag("trusted-ca-file", S, "", YES, "File of the authorities that client certificates must come from (PEM)."),
    Flag("auto-tls", B, "false", YES, "Serve clients with a certificate that the member makes itself."),
    Flag("self-signed-cert-validity", U, "1", YES, "Years that such a certificate is valid."),
    Flag("client-cert-file", S, "", NO_MEANING, "File of the certificate for a member's own calls; kvorum makes none."),
    Flag("client-key-file", S, "", NO_MEANING, "File of its key."),
    Flag("client-crl-file", S, "", YES, "File of revoked client certificates, which are not let in."),
    Flag("client-cert-allowed-hostname", LIST, "", YES, "Host names that a client certificate may have."),
    Flag("cipher-suites", LIST, "", YES, "TLS 1.2 cipher suites, by their IANA names; empty: the library's choice."),
    Flag("tls-min-version", S, "TLS1.2", YES, "Least TLS version: TLS1.2 or TLS1.3."),
    Flag("tls-max-version", S, "", YES, "Greatest TLS version; empty: no limit."),
    Flag("cors", LIST, "*", YES, "Origins that browsers may call from; * is all."),
    Flag("host-whitelist", LIST, "*", YES, "Host names that plain HTTP requests may carry; * is all."),
    Flag("peer-cert-file", S, "", YES, "File of the certificate shown to other members."),
    Flag("peer-key-file", S, "", YES, "File of its key."),
    Flag("peer-client-cert-file", S, "", YES, "File of a separate certificate for calls to other members."),
    Flag("peer-client-key-file", S, "", YES, "File of its key."),
    Flag("peer-client-cert-auth", B, "false", YES, "Ask other members for a certificate."),
    Flag("peer-trusted-ca-file", S, "", YES, "File of the authorities that members' certificates come from."),
    Flag("peer-auto-tls", B, "false", YES, "Talk to other members with a certificate made by the member itself."),
    Flag("peer-crl-file", S, "", YES, "File of revoked certificates of members, which are not let in."),
    Flag("peer-cert-allowed-cn", LIST, "", YES, "Common names that a member's certificate may have."),
    Flag("peer-cert-allowed-hostname", LIST, "", YES, "Host names that a member's certificate may have."),
    Flag("peer-skip-client-san-verification", B, "false", YES, "Do not compare a member's address and certificate."),
)

LOGGING: Final = (
    Flag("logger", S, "zap", YES, "Form of the log; zap (structured lines) is the only one."),
    Flag("log-outputs", LIST, "default", YES, "default, stderr, stdout, systemd/journal, or files."),
    Flag("log-level", S, "info", YES, "debug, info, warn (or warning), error, panic or fatal."),
    Flag("log-format", S, "json", YES, "json or console."),
    Flag("enable-log-rotation", B, "false", YES, "Put the log's files aside when they are large."),
    Flag(
        "log-rotation-config-json",
        S,
        '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}',
        YES,
        "Size of a file in MiB; days and number of those put aside that are kept, 0 keeps all; whether their names say "
        "local time; whether they are compressed.",
    ),
)

AUTH: Final = (
    Flag(
        "auth-token", S, "simple", YES, "simple, or jwt,sign-method=…,priv-key=…,pub-key=…,ttl=…: the kind of tokens."
    ),
    Flag("bcrypt-cost", U, "10", YES, "Cost of password hashes, 4 to 31."),
    Flag("auth-token-ttl", U, "300", YES, "Seconds that a simple token lives after its last use."),
)

SERVICE: Final = (
    Flag("enable-console", B, "true", YES, "Serve the web console at /console; it needs the API as JSON."),
    Flag("enable-grpc-gateway", B, "true", YES, "Serve the API as JSON over HTTP too."),
    Flag("auto-compaction-mode", S, "periodic", YES, "What the retention counts: periodic (time) or revision."),
    Flag("auto-compaction-retention", S, "0", YES, "History kept: hours, a duration, or revisions; 0 keeps all."),
    Flag("compaction-batch-limit", INT, "1000", YES, "Revisions that a compaction deletes at a time."),
    Flag("compaction-sleep-interval", D, "10ms", YES, "Pause between those batches."),
    Flag(
        "watch-progress-notify-interval",
        D,
        "10m",
        YES,
        "Time between progress messages to an idle watch, 100ms at least.",
    ),
    Flag("warning-apply-duration", D, "100ms", YES, "Time to apply a request above which the log says so."),
    Flag("warning-unary-request-duration", D, "300ms", YES, "Time of a call above which the log says so."),
    Flag("corrupt-check-time", D, "0s", YES, "Time between comparisons of the members' data; 0: never."),
    Flag("compact-hash-check-time", D, "1m", YES, "Time between comparisons of the hashes of compactions."),
    Flag(
        "downgrade-check-time",
        D,
        "5s",
        NO_MEANING,
        "Time between looks at whether a downgrade is over; kvorum's log says so.",
    ),
    Flag("bootstrap-defrag-threshold-megabytes", U, "0", NO_MEANING, "Storage engine of the reference: at start."),
    Flag("memory-mlock", B, "false", NO_MEANING, "Storage engine of the reference: keep its mapped file in memory."),
    Flag("feature-gates", ValueKind.GATES, "", YES, "Name=true,…: turn single features."),
)

MONITORING: Final = (
    Flag("metrics", S, "basic", YES, "basic, or extensive: with histograms of gRPC calls."),
    Flag("enable-pprof", B, "false", NO_MEANING, "Profiler of the reference's language runtime."),
    Flag("enable-distributed-tracing", B, "false", YES, "Send traces of calls to a collector of OpenTelemetry."),
    Flag("distributed-tracing-address", S, "localhost:4317", YES, "The collector's address, for OTLP over gRPC."),
    Flag("distributed-tracing-service-name", S, "etcd", YES, "Name of the service in traces."),
    Flag("distributed-tracing-instance-id", S, "", YES, "Name of the member in traces."),
    Flag(
        "distributed-tracing-sampling-rate",
        INT,
        "0",
        YES,
        "How many of a million calls are traced whose callers began no trace. Those of traced callers always are.",
    ),
)

UNSAFE: Final = (
    Flag("unsafe-no-fsync", B, "false", YES, "Do not wait for the disk. Data is lost when the machine stops."),
    Flag("force-new-cluster", B, "false", YES, "Keep the data, drop all other members."),
)

START: Final = (
    Flag("config-file", S, "", YES, "YAML file of all settings; other flags and variables are then ignored."),
    Flag("version", B, "false", YES, "Show the versions and exit."),
)

GROUPS: Final = {
    "Member": MEMBER,
    "Clustering": CLUSTERING,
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
    Flag("client-cert-allowed-cn", LIST, "", YES, "Common names that a client's certificate may have."),
    Flag("client-skip-client-san-verification", B, "false", YES, "A client's address is never compared."),
)
"""What the configuration file can set and no flag can."""

SETTINGS: Final = FLAGS | {setting.name: setting for setting in FILE_ONLY}

SECRETS: Final = frozenset(("discovery-password", "discovery-user"))
"""Settings whose values no log shows; a user may come with a password."""

HIDDEN: Final = "***"

IGNORED: Final = {
    name: Flag(name, ValueKind.IGNORED, "", YES, "")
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
"""Flags of long ago, accepted and ignored (behaviour S44); they take no argument of their own."""
