"""The commands `kvorumctl cluster`, with their flags."""

from typing import Final

from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import duration, switch, text
from kvorum.ctl.flags import DISABLE_AUTH, KEY_FILE, SETTINGS, TO_REVISION, TO_TIME, YES

RESTORE_FLAGS: Final = (
    TO_TIME,
    TO_REVISION,
    KEY_FILE,
    switch("replica", "Create a standby, which keeps the source's revisions, for `kvorumctl replica follow`."),
    text("name", "Give the restored cluster this name instead of its source's, as for a staging copy; empty for none."),
    switch("keep-revision", "Keep the revision and history; safe only if nothing was written after the source."),
    switch("activate", "Activate the restored keyspaces; otherwise they stay retired.", True),
    switch("keep-leases", "Keep the leases of the activated keyspaces, at the risk that two clients hold one lock."),
    switch("allow-incomplete", "Accept a backup that lacks a keyspace or its newest writes, without a prompt."),
    DISABLE_AUTH,
    switch("skip-hash-check", "Accept a snapshot without a checksum, such as a copy from etcd's data directory."),
)

CLUSTER: Final = Command(
    "cluster",
    "Create a cluster, change its settings, and check its state.",
    commands=(
        Command(
            "init",
            "Create a cluster of the members that wait with --join, either empty or from a backup.",
            "kvorum.ctl.subcommands.cluster.init:init",
            flags=(
                text("from", "Snapshot file of kvorum or etcd, or the directory or URL of a continuous backup."),
                switch("from-etcd", "Take the data of the etcd that `kvorum install member --from-etcd` has stopped."),
                *RESTORE_FLAGS,
                YES,
                duration("wait", "How long to retry while a member is unreachable or the cluster starts.", 30),
            ),
            long_help=(
                "It succeeds only if every member in the --join list runs and has no data. If the cluster exists\n"
                "already, it changes nothing. With mTLS, it requires the certificate of root.\n\n"
                "With --from, the cluster gets the source's keys, users and settings, and its revision rises above\n"
                "that of any earlier restore. It is safe to repeat the command after an interruption."
            ),
            formats=("simple", "json"),
        ),
        Command(
            "apply",
            "Make the cluster's settings, users, roles and keyspaces match a file.",
            "kvorum.ctl.subcommands.declarative.command:apply",
            flags=(
                text("file", "Cluster file in YAML or JSON; - is standard input.", short="f"),
                switch("dry-run", "Print the differences and change nothing."),
                switch("check", "Print the differences, change nothing, and exit with 1 if there are any."),
                switch("prune", "Also remove the users, roles and keyspaces' common names that the file's lists lack."),
                switch("revoke-names", "With --prune, revoke each removed user's name that a pattern would give more."),
                switch("allow-pattern", "With --prune, allow a removed user or pattern to gain a pattern's access."),
                switch("allow-over-quota", "Allow lowering a quota below its use, which makes writes fail."),
                switch("yes", "Do not ask to confirm a prune that removes most users or roles."),
            ),
            long_help=(
                "It validates the whole file, prints the differences, and makes only those changes. Omitted settings\n"
                "and all revocations stay, and no keyspace is deleted. Through a proxy, with --keyspace or at etcd,\n"
                "it applies users and roles. An invalid file exits with 128, and so does one that names another\n"
                "cluster or keyspace."
            ),
            formats=("simple", "json"),
        ),
        Command(
            "export",
            "Print the cluster's settings, users, roles and keyspaces as a file for `cluster apply`.",
            "kvorum.ctl.subcommands.declarative.command:export",
            formats=("simple",),
        ),
        Command(
            "update",
            "Change the cluster's name, or the default keyspace's quota or auto-compaction, without a restart.",
            "kvorum.ctl.subcommands.cluster.update:update",
            flags=(*SETTINGS, text("name", "Name the cluster, so that a cluster file can require it; empty for none.")),
            long_help=(
                "New members, snapshots, backups and standbys get these settings. A higher quota disarms NOSPACE,\n"
                "unless a disk is full. A member's own flag wins on that member, which the command then names."
            ),
            formats=("simple", "json"),
        ),
        Command(
            "status",
            "Show whether all is well, and the next step for each problem.",
            "kvorum.ctl.subcommands.cluster.status:status",
            flags=(text("can-stop", "Only check whether the member with this name or ID may be stopped now."),),
            long_help=(
                "It queries every member at its client URL, and works without a quorum. It exits with 0 only if there\n"
                "is no problem or, with --can-stop, if a quorum of healthy voters remains without that member."
            ),
            formats=("simple", "json"),
        ),
    ),
    shortest_prefix="cl",
)
