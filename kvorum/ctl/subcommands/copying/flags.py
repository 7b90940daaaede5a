"""The commands `kvorumctl backup`, `replica` and `migrate`, with their flags."""

from typing import Final

from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import INT, REPEATED, Flag, switch, text
from kvorum.ctl.flags import (
    FREEZE_TIMEOUT,
    FROM_URL,
    IMPORT_RATE,
    KEY_FILE,
    SETTINGS,
    SOURCE,
    TO_REVISION,
    TO_TIME,
    YES,
    cluster_flags,
)


def _backup(name: str, help: str, *flags: Flag, arguments: str = "", long_help: str = "") -> Command:
    formats = ("simple",) if name == "follow" else ("simple", "json")
    run = f"kvorum.ctl.subcommands.copying.backup:{'list_periods' if name == 'list' else name}"
    return Command(name, help, run, arguments, (*flags, KEY_FILE), long_help=long_help, formats=formats)


BACKUP: Final = Command(
    "backup",
    "Back up etcd or kvorum continuously, and export any revision or time as a snapshot.",
    commands=(
        _backup(
            "follow",
            "Upload base snapshots and every change of all keyspaces, until stopped.",
            text("to", "Location of the backup: a directory, or s3://BUCKET/PREFIX (required)."),
            text("retention", "Period that stays restorable, such as 36h or 30d.", "7d"),
            text("commit-interval", "Time between uploads of changes; a longer one costs fewer requests.", "400ms"),
            text("verify-interval", "Time between runs of `backup verify --newest`, such as 24h; 0 for none.", "0"),
            text("confirm-source", "Token from the backup's message that accepts a source it could not recognize."),
            text("instance", "Unique name among several processes that share the backup: one writes, the others wait."),
            text("listen-metrics", "HOST:PORT on which to serve Prometheus metrics and /readyz."),
            long_help=(
                "--endpoints names the members, and may include a standby or the target of a move. Exits with 6 if "
                "the source is another cluster or has lost its data. Without --instance, it takes over from any other "
                "writer at once, and also exits with 6 if one takes over from it."
            ),
        ),
        _backup("list", "Print the revisions and times that can be restored, and any gaps.", FROM_URL),
        _backup(
            "verify",
            "Replay the backup, and compare it with the source's recorded hashes.",
            FROM_URL,
            switch("newest", "Verify only the newest base and the later changes."),
            long_help="Exits with 1 if an object is missing or damaged, or a hash differs.",
        ),
        _backup(
            "export",
            "Write a snapshot of the cluster, or of --keyspace, at a time or revision.",
            FROM_URL,
            TO_TIME,
            TO_REVISION,
            arguments="FILE",
            long_help="The default is the newest revision. --keyspace=- exports only the default keyspace.",
        ),
        Command(
            "forget",
            "Stop expecting a continuous backup in the cluster's status and alerts.",
            "kvorum.ctl.subcommands.copying.backup:forget",
            long_help=(
                "A cluster expects a backup from its first report. Run this as root after you have stopped the last "
                "`backup follow` for good. It deletes nothing, and the next report renews the expectation."
            ),
        ),
    ),
    shortest_prefix="ba",
)

SEED: Final = (
    switch("reseed", "Replace the replica of --keyspace, or those of --all-keyspaces that cannot follow."),
    IMPORT_RATE,
    *SETTINGS,
)


def _all_keyspaces(verb: str) -> Flag:
    return switch("all-keyspaces", f"{verb} every named keyspace, and the default keyspace if it is a replica.")


def _replica(name: str, help: str, *flags: Flag, json: bool = False) -> Command:
    formats = ("simple", "json") if json else ("simple",)
    return Command(name, help, f"kvorum.ctl.subcommands.copying.replica:{name}", flags=flags, formats=formats)


REPLICA: Final = Command(
    "replica",
    "Replicate etcd or kvorum to the cluster at --endpoints, and switch over to it.",
    commands=(
        _replica(
            "follow",
            "Copy every revision of the source until stopped or promoted.",
            *SOURCE,
            _all_keyspaces("Follow"),
            text("listen-metrics", "HOST:PORT on which to serve Prometheus metrics."),
            *SEED,
        ),
        _replica(
            "status",
            "Print the state, epoch, revisions, lag and last verified hash.",
            switch("all-keyspaces", "Print a line for every keyspace, and the largest lag."),
            json=True,
        ),
        _replica(
            "cutover",
            "Freeze the source and promote the replica, without losing a write.",
            *SOURCE,
            _all_keyspaces("Cut over"),
            text("stop-source", "Shell command that stops every etcd member for good; the default is to prompt."),
            FREEZE_TIMEOUT,
            switch("leave-behind", "Cut over although v2 keys, or keyspaces without a replica, stay at the source."),
            switch("dry-run", "Run the checks and change nothing."),
            json=True,
        ),
        _replica(
            "abort",
            "Return an interrupted cutover to the source.",
            *SOURCE,
            _all_keyspaces("Abort the cutover of"),
            switch("force", "Thaw the source although the replica is lost. Fence the replica first."),
            YES,
        ),
        _replica(
            "promote",
            "Fail over to a replica whose source is lost, or activate a retired cluster.",
            _all_keyspaces("Promote the replica of"),
            switch(
                "restored", "Promote the keyspaces that a restore or --force-new-cluster has retired, and no others."
            ),
            switch("dry-run", "With --restored, only list those keyspaces."),
            switch("force", "Accept the loss of unreplicated writes (required)."),
            Flag("bump-revision", INT, "", "Add this amount to the revision, instead of deriving it from the clock."),
            switch("keep-leases", "Keep the leases of a retired cluster, although a lock could be held twice."),
            YES,
            json=True,
        ),
        _replica("retire", "Make a cluster reject all clients, such as a source that returns after a failover.", YES),
    ),
)
MIGRATE: Final = Command(
    "migrate",
    "Copy the v2 keys of a running etcd or kvorum to the cluster at --endpoints.",
    "kvorum.ctl.v2.migrate.command:migrate",
    flags=(
        *cluster_flags("source", "source", "client URLs"),
        text("into", "Target API (required): v2 keeps the tree; v3 makes keys with leases.", values=("v2", "v3")),
        text("dest-prefix", "Prefix for the v3 keys, which otherwise are the v2 paths."),
        Flag("hidden", REPEATED, (), "Path of a hidden key or directory to copy too; repeat the flag for several."),
        switch("overwrite", "Replace keys that exist in the target with another value or TTL."),
        switch("allow-replaced", "Copy names and values with U+FFFD, which may stand for invalid UTF-8."),
        switch("dry-run", "Compare with the target and report, but write nothing."),
    ),
    long_help=(
        "Exits with 1 if something was not copied or the source changed. A rerun skips the nodes already present."
    ),
    formats=("simple", "json"),
)
