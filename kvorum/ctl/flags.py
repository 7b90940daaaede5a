"""kvorumctl's global flags, and those that several families of commands share."""

from typing import Final

from kvorum.base.cli.flags import INT, REPEATED, STRINGS, UINT, Flag, duration, number, switch, text

ALL_FORMATS: Final = ("simple", "json", "fields", "table", "protobuf")
PRETTY: Final = "pretty"
"""The format `simple` for people: with aligned columns, and on a terminal with colours, prompts and progress bars."""
DEFAULT_KEYSPACE: Final = "-"
"""The default keyspace's name in a cluster file, and in the commands that would otherwise cover all keyspaces."""
GLOBAL_FLAGS: Final = (
    Flag("endpoints", STRINGS, ("127.0.0.1:2379",), "Comma-separated gRPC endpoints of the cluster."),
    text(
        "write-out",
        "Output format: simple, pretty, json, fields, table or protobuf.",
        "simple",
        "w",
        (*ALL_FORMATS, PRETTY),
    ),
    switch("hex", "Print byte strings in hexadecimal."),
    duration("command-timeout", "Timeout for each request, including the time to connect.", 5),
    duration("dial-timeout", "Timeout for authentication.", 2),
    duration("keepalive-time", "Idle time before a keepalive ping is sent.", 2),
    duration("keepalive-timeout", "Timeout for the response to a keepalive ping.", 6),
    Flag("max-request-bytes", INT, 0, "Maximum request size in bytes; 0 means 2 MiB."),
    Flag("max-recv-bytes", INT, 0, "Maximum response size in bytes; 0 means 2 GiB."),
    text("user", "User for authentication, as NAME or NAME:PASSWORD; prompts for a missing password."),
    text("password", "Password for authentication; --user is then only the name."),
    text("auth-jwt-token", "JWT for authentication, instead of a user and password."),
    text("keyspace", "Named keyspace to use, through the members; --user is then the cluster's operator."),
    text("keyspace-user", "User inside --keyspace, as NAME or NAME:PASSWORD; prompts for a missing password."),
    text("cacert", "CA bundle for verifying server certificates."),
    text("cert", "TLS client certificate file (mTLS)."),
    text("key", "TLS private key file for --cert."),
    switch("insecure-transport", "Connect without TLS unless an endpoint or TLS flag requires it.", default=True),
    switch("insecure-skip-tls-verify", "Do not verify server certificates. For testing only."),
    text("discovery-srv", "Domain for DNS SRV discovery of the endpoints.", short="d"),
    text("discovery-srv-name", "Suffix of the service name for DNS SRV discovery."),
    switch(
        "insecure-discovery",
        "Accept any SRV record, also without TLS. With a login or TLS flags, only if this is set explicitly.",
        default=True,
    ),
    switch("debug", "Print the effective settings to standard error."),
)
"""Global flags. Each has environment variables, such as KVORUMCTL_ENDPOINTS and ETCDCTL_ENDPOINTS."""

YES: Final = switch("yes", "Do not ask for confirmation.")
DISABLE_AUTH: Final = switch("disable-auth", "Allow a restore of data without authentication where it is expected.")


def cluster_flags(flag: str, role: str, endpoints: str = "gRPC endpoints") -> tuple[Flag, ...]:
    """The endpoints, TLS files and login of a second cluster."""
    return (
        Flag(flag, STRINGS, (), f"Comma-separated {endpoints} of the {role}'s members."),
        text(f"{flag}-cacert", f"CA bundle for verifying the {role}'s certificates."),
        text(f"{flag}-cert", f"TLS client certificate file for the {role} (mTLS)."),
        text(f"{flag}-key", f"TLS private key file for --{flag}-cert."),
        text(f"{flag}-user", f"User of the {role}, as NAME or NAME:PASSWORD; it needs the root role."),
        text(f"{flag}-password", f"Password for --{flag}-user."),
    )


TARGET_FLAGS: Final = cluster_flags("to", "target")

SOURCE: Final = (*cluster_flags("source", "source"), text("source-keyspace", "Named keyspace of a kvorum source."))
AGAINST: Final = (
    Flag("against", STRINGS, (), "Compare with the target at these comma-separated endpoints, in alternating rounds."),
    text("against-cacert", "CA bundle for verifying the other target's certificates."),
    text("against-cert", "TLS client certificate file for the other target (mTLS)."),
    text("against-key", "TLS private key file for --against-cert."),
    text("against-user", "User of the other target, as NAME or NAME:PASSWORD."),
    text("against-password", "Password for --against-user."),
    text("against-keyspace", "Named keyspace of the other target."),
)
OTHER_CLUSTER: Final = (*SOURCE, *TARGET_FLAGS, *AGAINST)
"""Like the global flags, these have environment variables."""

SETTINGS: Final = (
    text("quota", "Storage quota of the keyspace, such as 500MB; 0 means none. The default is 2GiB."),
    text("auto-compaction-retention", "History that the keyspace retains: hours, 30m, 7d or revisions; 0 is all."),
    text(
        "auto-compaction-mode",
        "Unit of the retention: periodic or revision.",
        "periodic",
        values=("periodic", "revision"),
    ),
)
TENANT_SETTINGS: Final = (
    text("weight", "Share of a busy cluster's time, relative to other keyspaces: 1 to 1000. A new keyspace gets 1."),
    Flag("common-name", REPEATED, (), "Add a client certificate's common name (CN) to the identities; repeatable."),
    Flag("authority", STRINGS, (), "Add a HOST or HOST:PORT at which clients reach the proxies to the identities."),
    Flag("revoke-certificate", REPEATED, (), "Reject the client certificate in this file at all proxies; repeatable."),
    text("requests-per-second", "Rate limit on calls, for all proxies together; 0 means none."),
    text(
        "write-bytes-per-second", "Rate limit on written bytes, such as 1MiB, for all proxies together; 0 means none."
    ),
    text("read-bytes-per-second", "Rate limit on read bytes, such as 20MiB, for all proxies together; 0 means none."),
    text("watches", "Maximum open watches at each proxy; 0 means no limit."),
)
IMPORT_RATE: Final = text("import-rate", "Maximum bytes per second for importing a snapshot into a keyspace.", "64MiB")
FREEZE_TIMEOUT: Final = duration("freeze-timeout", "Abort if the final copy from a kvorum source takes longer.", 2)

FROM_URL: Final = text("from", "Location of a continuous backup: a directory, or s3://BUCKET/PREFIX.")
KEY_FILE: Final = text("encryption-key-file", "File with the backup's encryption keys; the first one encrypts.")
TO_TIME: Final = text(
    "to-time", "Last revision known to precede this time: RFC 3339, '2026-03-01 14:02', 14:02 or '10 minutes ago'."
)
TO_REVISION: Final = number("to-revision", "Revision to go back to.")

BUMP_FLAGS: Final = (
    Flag(
        "bump-revision",
        UINT,
        "",
        "Add this amount to the revision, instead of deriving it from the clock. 0 keeps the revision and the "
        "history, which is safe only if nothing was written after the snapshot.",
    ),
    switch("mark-compacted", "Compact the history before the new revision, as every revision bump must.", True),
)
