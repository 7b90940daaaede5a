"""The entry point and command definitions of `kvorumutl`. Flags, output and exit codes match etcdutl."""

from __future__ import annotations

from typing import Final

from kvorum.base.cli import completion
from kvorum.base.cli.commands import Command
from kvorum.base.cli.flags import DURATION, UINT, Flag, number, switch, text
from kvorum.base.cli.main import main as run
from kvorum.base.runtime.utf8 import use_utf8
from kvorum.ctl.flags import BUMP_FLAGS
from kvorum.tools.short_process import prepare_short_process

FORMATS: Final = ("simple", "json", "fields", "table")

_DEFAULT_PEER_URL: Final = "http://localhost:2380"

_NEW_MEMBER_FLAGS: Final = (
    text("data-dir", "Data directory of the new member; must be missing or empty (default NAME.kvorum)."),
    text("wal-dir", "Separate WAL directory of the new member; must be missing or empty."),
    text("name", "Name of the new member.", "default"),
    text("initial-cluster", "All members of the new cluster: NAME=URL,…", f"default={_DEFAULT_PEER_URL}"),
    text("initial-cluster-token", "Cluster token for bootstrapping the new cluster.", "etcd-cluster"),
    text("initial-advertise-peer-urls", "Comma-separated peer URLs of the new member.", _DEFAULT_PEER_URL),
)

_SNAPSHOT: Final = Command(
    "snapshot",
    "Inspect and restore snapshots taken with `kvorumctl snapshot save`.",
    commands=(
        Command(
            "status",
            "Verify a snapshot and print its hash, revision, key count and size.",
            "kvorum.utl.reports:status",
            "FILE",
            formats=FORMATS,
        ),
        Command(
            "restore",
            "Restore a snapshot into the data directory of a new cluster's member.",
            "kvorum.utl.restore_commands:restore",
            "FILE",
            (
                *_NEW_MEMBER_FLAGS,
                text("from-wal-dir", "WAL directory of the data directory to restore, if it has a separate one."),
                switch("skip-hash-check", "Accept a file without a checksum, such as a copy from a data directory."),
                *BUMP_FLAGS,
                switch("replica", "Seed a replica, which rejects clients and follows the snapshot's source."),
                Flag("initial-memory-map-size", UINT, 0, "Ignored with a warning: no database is mapped into memory."),
            ),
            long_help="Restore every member of the new cluster from the same file, each with its own --name. "
            "FILE may also be the data directory of a stopped kvorum member, or only its store (member/db).",
        ),
    ),
)

ROOT: Final = Command(
    "kvorumutl",
    "Offline tool for snapshots and data directories of kvorum and etcd.",
    flags=(
        text("write-out", f"Output format: {', '.join(FORMATS)}.", "simple", "w", FORMATS),
        Flag("timeout", DURATION, 10_000_000_000, "Timeout for acquiring a file lock; 0 waits indefinitely."),
    ),
    commands=(
        _SNAPSHOT,
        Command(
            "hashkv",
            "Print the hash of the key history in a file, as the HashKV RPC computes it.",
            "kvorum.utl.reports:hashkv",
            "FILE",
            (
                number("rev", "Revision to hash up to; 0 means the latest."),
                text("keyspace", "Hash only this named keyspace of a cluster snapshot."),
            ),
            formats=FORMATS,
        ),
        Command(
            "migrate",
            "Migrate a stopped etcd member's data into the data directory of a new cluster's member.",
            "kvorum.utl.restore_commands:migrate",
            flags=(
                text("from", "etcd data directory to migrate; it is not modified."),
                text("from-wal-dir", "etcd's WAL directory, if it has a separate one."),
                switch("without-log", "Migrate only the database, if the WAL is lost; recent writes may be missing."),
                *_NEW_MEMBER_FLAGS,
            ),
            long_help="Entries that are only in the WAL after a crash are replayed.",
        ),
        Command(
            "defrag",
            "Defragment a stopped member to reclaim the disk space of deleted and overwritten data.",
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
        completion.completion_command("kvorumutl"),
        Command("version", "Print the tool and API versions.", "kvorum.base.cli.about:version"),
        Command("options", "List the global flags.", "kvorum.base.cli.about:options"),
    ),
)


def main() -> None:
    use_utf8()
    prepare_short_process()
    run(ROOT)


if __name__ == "__main__":
    main()
