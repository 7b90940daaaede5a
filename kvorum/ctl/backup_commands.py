"""The command `kvorumctl backup` with its flags, some of which `kvorumctl revert` shares."""

from typing import Final

from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import Flag, number, text

FROM_URL: Final = text("from", "Location of a continuous backup: a directory, or s3://BUCKET/PREFIX.")
KEY_FILE: Final = text("encryption-key-file", "File with the backup's encryption keys; the first one encrypts.")
TO_TIME: Final = text(
    "to-time", "Last revision known to precede this time: RFC 3339, '2026-03-01 14:02', 14:02 or '10 minutes ago'."
)
TO_REVISION: Final = number("to-revision", "Revision to go back to.")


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
