"""The commands of `kvorumutl`: flags, output and exit codes as those of the reference's tool for files."""

from __future__ import annotations

from typing import Final

from kvorum.cli import commands, completion
from kvorum.cli.commands import Command
from kvorum.cli.flags import DURATION, UINT, Flag, number, switch, text

FORMATS: Final = ("simple", "json", "fields", "table")

_CLUSTER: Final = "http://localhost:2380"

_NEW_MEMBER: Final = (
    text("data-dir", "Where its data goes: a directory that is missing or empty; NAME.kvorum by default."),
    text("wal-dir", "Separate WAL directory of the new member; must be missing or empty."),
    text("name", "The member's name.", "default"),
    text("initial-cluster", "All members of the new cluster: NAME=URL,…", f"default={_CLUSTER}"),
    text("initial-cluster-token", "The new cluster's token.", "etcd-cluster"),
    text("initial-advertise-peer-urls", "The member's own peer URLs, comma separated.", _CLUSTER),
)
"""Who the new member is, and where its data goes."""

_SNAPSHOT: Final = Command(
    "snapshot",
    "Snapshots: `kvorumctl snapshot save FILE` makes one of a running member.",
    commands=(
        Command(
            "status",
            "Tell what a snapshot holds, and whether all of it can be read.",
            "kvorum.utl.reports:status",
            "FILE",
            formats=FORMATS,
        ),
        Command(
            "restore",
            "Make the data directory of a new cluster's member.",
            "kvorum.utl.restore_commands:restore",
            "FILE",
            (
                *_NEW_MEMBER,
                text("from-wal-dir", "WAL directory of the data directory to restore, if it has a separate one."),
                switch("skip-hash-check", "Take a file without a checksum, too: one copied from a data directory."),
                Flag("bump-revision", UINT, 0, "How much to add to the revision, so that no client has seen it yet."),
                switch("mark-compacted", "Compact what lies before the new revision; needed with --bump-revision."),
                Flag("initial-memory-map-size", UINT, 0, "Ignored with a warning: no database is mapped into memory."),
            ),
            more="Each member of the new cluster is made of the same file, under its own name. "
            "FILE may also be the data directory of a stopped kvorum member, or only its store (member/db).",
        ),
    ),
)

ROOT: Final = Command(
    "kvorumutl",
    "Works on files of kvorum and of etcd, without a member.",
    flags=(
        text("write-out", f"Format of the output: {', '.join(FORMATS)}.", "simple", "w", FORMATS),
        Flag("timeout", DURATION, 10_000_000_000, "How long to wait for a file that is in use; 0 is for ever."),
    ),
    commands=(
        _SNAPSHOT,
        Command(
            "hashkv",
            "Tell the hash of the keys and their history in a file, as members answer HashKV.",
            "kvorum.utl.reports:hashkv",
            "FILE",
            (number("rev", "At this revision; 0 is the last."),),
            formats=FORMATS,
        ),
        Command(
            "migrate",
            "Make the data directory of a new cluster's member from that of a stopped etcd.",
            "kvorum.utl.restore_commands:migrate",
            flags=(
                text("from", "The data directory of etcd, which stays as it is."),
                text("from-wal-dir", "Where its log is, if not in there."),
                switch("without-log", "Take its database as it is, if the log is lost: its last writes may be."),
                *_NEW_MEMBER,
            ),
            more="What a crash has left in the log alone is executed from there.",
        ),
        Command(
            "defrag",
            "Give back the space that deleted and overwritten data takes on the disk of a stopped member.",
            "kvorum.utl.defrag:defrag",
            flags=(text("data-dir", "The member's data directory."),),
        ),
        Command(
            "verify",
            "Check the WAL and the store of a stopped member for damage, without changing them.",
            "kvorum.utl.verify:verify",
            "DATA_DIR",
            (text("wal-dir", "The member's WAL directory, if it has a separate one."),),
        ),
        completion.command("kvorumutl"),
        Command("version", "Tell the versions of this tool and of the API.", "kvorum.cli.about:version"),
        Command("options", "List the flags that all commands take.", "kvorum.cli.about:options"),
    ),
)


def main() -> None:
    """Run `kvorumutl` with the process's arguments."""
    commands.main(ROOT)


if __name__ == "__main__":
    main()
