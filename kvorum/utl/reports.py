"""`kvorumutl snapshot status` and `hashkv`: read-only reports on a snapshot file."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvorum.cli import go_json
from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_BAD_FORMAT, CommandFailed, Invocation
from kvorum.cli.flags import BadFlag
from kvorum.cli.progress_bar import ProgressBar
from kvorum.cli.tables import size, table
from kvorum.node.backup.hashing import NoSuchRevision, hash_kv
from kvorum.node.backup.page import Damaged
from kvorum.node.backup.reader import BackupDatabase
from kvorum.node.backup.summary import summarize
from kvorum.utl.files import file_errors, lock_timeout_s, locked


def status(call: Invocation) -> None:
    """`snapshot status FILE`"""
    path = _only_file(call)
    with file_errors("stat"), locked(path, lock_timeout_s(call)) as descriptor:
        size_bytes = os.fstat(descriptor).st_size
        if not size_bytes:
            raise CommandFailed(f"{path}: the file is empty")
        with ProgressBar("reading", size_bytes) as progress:
            file = BackupDatabase(descriptor, progress.advance)
            try:
                found = summarize(file)
            except Damaged as error:
                faults = str(error).splitlines()
                heading = f"snapshot file integrity check failed. {len(faults)} errors found."
                raise CommandFailed("\n".join([heading, *faults])) from None
    _write(
        call,
        {
            "hash": found.hash,
            "revision": found.revision,
            "totalKey": found.keys,
            "totalSize": found.size_bytes,
            "version": found.version,
        },
        ("Hash", "Revision", "Keys", "Size", "Version"),
        {
            "HASH": f"{found.hash:x}",
            "REVISION": str(found.revision),
            "TOTAL KEYS": str(found.keys),
            "TOTAL SIZE": size(found.size_bytes),
            "VERSION": found.version,
        },
    )


def hashkv(call: Invocation) -> None:
    """`hashkv FILE`. Does not modify the file."""
    count = len(call.given.arguments)
    if count != 1:  # worded differently from the `snapshot` commands, and prints the usage
        raise BadFlag(f"accepts 1 arg(s), received {count}")
    path = _only_file(call)
    with (
        file_errors("stat"),
        locked(path, lock_timeout_s(call)) as descriptor,
        ProgressBar("reading", 2 * os.fstat(descriptor).st_size) as progress,
    ):
        try:
            found = hash_kv(BackupDatabase(descriptor, progress.advance), call.given["rev"])
        except NoSuchRevision as error:
            raise CommandFailed(str(error)) from None
    _write(
        call,
        {"hash": found.hash, "hashRevision": found.revision, "compactRevision": found.compacted_revision},
        ("Hash", "Hash revision", "Compact revision"),
        dict(zip(("HASH", "HASH REVISION", "COMPACT REVISION"), map(str, found), strict=True)),
    )


def _only_file(call: Invocation) -> Path:
    if call.given["write-out"] not in call.command.formats:
        raise CommandFailed("unsupported output format", EXIT_BAD_FORMAT)
    if len(call.given.arguments) != 1:
        raise CommandFailed(f"{call.name.partition(' ')[2]} requires exactly one argument", EXIT_BAD_ARGUMENTS)
    return Path(call.given.arguments[0])


def _write(call: Invocation, members: Mapping[str, Any], names: tuple[str, ...], cells: Mapping[str, str]) -> None:
    """Print values in the selected format: `members` for JSON, `names` for `fields`, otherwise `cells`."""
    form = call.given["write-out"]
    if form == "json":
        text = go_json.dumps(members) + "\n"
    elif form == "fields":
        text = "".join(f'"{name}" : {value}\n' for name, value in zip(names, members.values(), strict=True))
    elif form == "table":
        text = table(tuple(cells), [tuple(cells.values())])
    else:
        text = ", ".join(cells.values()) + "\n"
    sys.stdout.write(text)
