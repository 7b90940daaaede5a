"""The commands `kvorumctl replica`, `kvorumctl keyspace` and `kvorumctl migrate`, with their flags."""

from typing import Final

from kvorum.cli.commands import Command
from kvorum.cli.flags import REPEATED, STRINGS, Flag, duration, number, switch, text


def _cluster(flag: str, role: str, endpoints: str = "gRPC endpoints") -> tuple[Flag, ...]:
    return (
        Flag(flag, STRINGS, (), f"Comma-separated {endpoints} of the {role}'s members."),
        text(f"{flag}-cacert", f"CA bundle for verifying the {role}'s certificates."),
        text(f"{flag}-cert", f"TLS client certificate file for the {role} (mTLS)."),
        text(f"{flag}-key", f"TLS private key file for --{flag}-cert."),
        text(f"{flag}-user", f"User of the {role}, as NAME or NAME:PASSWORD; it needs the root role."),
        text(f"{flag}-password", f"Password for --{flag}-user."),
    )


SOURCE: Final = (*_cluster("source", "source"), text("source-keyspace", "Named keyspace of a kvorum source."))
_TO: Final = _cluster("to", "target")
OTHER_CLUSTER: Final = (*SOURCE, *_TO)
"""Like the global flags, these have environment variables."""

SETTINGS: Final = (
    text("quota", "Storage quota of the keyspace, such as 500MB; 0 means none. A new keyspace gets 2GiB."),
    text("auto-compaction-retention", "History that the keyspace retains: a duration, hours or revisions; 0 is all."),
    text(
        "auto-compaction-mode",
        "Unit of the retention: periodic or revision.",
        "periodic",
        values=("periodic", "revision"),
    ),
)
_RATE: Final = text("import-rate", "Maximum bytes per second for importing a snapshot into a keyspace.", "64MiB")
SEED: Final = (switch("reseed", "Replace the replica of --keyspace from a new snapshot."), _RATE, *SETTINGS)
_FREEZE: Final = duration("freeze-timeout", "Abort if the final copy from a kvorum source takes longer.", 2)
_YES: Final = switch("yes", "Do not ask for confirmation.")


def _replica(name: str, help: str, *flags: Flag, json: bool = False) -> Command:
    formats = ("simple", "json") if json else ("simple",)
    return Command(name, help, f"kvorum.ctl.subcommands.replica:{name}", flags=flags, formats=formats)


REPLICA: Final = Command(
    "replica",
    "Replicate etcd or kvorum to the cluster at --endpoints, and switch over to it.",
    commands=(
        _replica(
            "follow",
            "Copy every revision of the source until stopped or promoted.",
            *SOURCE,
            text("listen-metrics", "HOST:PORT on which to serve Prometheus metrics."),
            *SEED,
        ),
        _replica("status", "Print the state, epoch, revisions, lag and last verified hash.", json=True),
        _replica(
            "cutover",
            "Freeze the source and promote the replica, without losing a write.",
            *SOURCE,
            text("stop-source", "Shell command that stops every etcd member for good; the default is to prompt."),
            _FREEZE,
            switch("dry-run", "Run the checks and change nothing."),
            json=True,
        ),
        _replica(
            "abort",
            "Return an interrupted cutover to the source.",
            *SOURCE,
            switch("force", "Thaw the source although the replica is lost. Fence the replica first."),
            _YES,
        ),
        _replica(
            "promote",
            "Fail over to a replica whose source is lost, or activate a retired cluster.",
            switch("force", "Accept the loss of unreplicated writes (required)."),
            number("bump-revision", "Amount added to the revision; it must exceed the lost revisions.", 1_000_000_000),
            switch("keep-leases", "Keep the leases of a retired cluster, although a lock could be held twice."),
            _YES,
            json=True,
        ),
        _replica("retire", "Make a cluster reject all clients, such as a source that returns after a failover.", _YES),
    ),
)


def _keyspace(
    name: str, help: str, arguments: str, *flags: Flag, formats: tuple[str, ...] = ("simple", "json")
) -> Command:
    function = name + "_" * (name in ("list", "import"))
    return Command(name, help, f"kvorum.ctl.subcommands.keyspaces:{function}", arguments, flags, formats=formats)


KEYSPACE: Final = Command(
    "keyspace",
    "Manage named keyspaces, each with its own revisions, leases, users and quota.",
    commands=(
        _keyspace("create", "Create an empty keyspace.", "NAME", *SETTINGS),
        _keyspace("list", "List the keyspaces with their state and size.", "", formats=("simple", "json", "table")),
        _keyspace("status", "Print a keyspace's state, size and settings.", "NAME"),
        _keyspace("update", "Change a keyspace's quota or auto-compaction.", "NAME", *SETTINGS),
        _keyspace(
            "delete",
            "Delete a keyspace with all its data.",
            "NAME",
            text("id", "ID of the copy to delete, if the name has several."),
            _YES,
            formats=("simple",),
        ),
        _keyspace(
            "import",
            "Create a keyspace from an etcd snapshot file.",
            "NAME FILE",
            *SETTINGS,
            _RATE,
            switch("skip-hash-check", "Accept a file without a checksum, such as a copy from a data directory."),
        ),
        _keyspace(
            "move",
            "Move a keyspace to another cluster while it serves, or finish an interrupted move.",
            "NAME",
            *_TO,
            _RATE,
            _FREEZE,
            switch("keep-source", "Keep the retired copy at the source."),
            switch("abort", "Undo an interrupted move, and delete its copy at the target."),
        ),
    ),
)

MIGRATE: Final = Command(
    "migrate",
    "Copy the v2 keys of a running etcd or kvorum to the cluster at --endpoints.",
    "kvorum.ctl.migrate.command:migrate",
    flags=(
        *_cluster("source", "source", "client URLs"),
        text("into", "Target API (required): v2 keeps the tree; v3 makes keys with leases.", values=("v2", "v3")),
        text("dest-prefix", "Prefix for the v3 keys, which otherwise are the v2 paths."),
        Flag("hidden", REPEATED, (), "Path of a hidden key or directory to copy too; repeat the flag for several."),
        switch("overwrite", "Replace keys that exist in the target with another value or TTL."),
        switch("allow-replaced", "Copy names and values with U+FFFD, which may stand for invalid UTF-8."),
        switch("dry-run", "Compare with the target and report, but write nothing."),
    ),
    more="Exits with 1 if something was not copied or the source changed. A rerun skips the nodes already present.",
    formats=("simple", "json"),
)
