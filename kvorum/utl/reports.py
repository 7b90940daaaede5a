"""`kvorumutl snapshot status` and `hashkv`: read-only reports on a snapshot file."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from kvorum.cli import go_json
from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_BAD_FORMAT, CommandFailed, Invocation
from kvorum.cli.flags import BadFlag
from kvorum.cli.progress_bar import ProgressBar
from kvorum.cli.tables import size, table
from kvorum.node.backup.contents import count_v2_nodes, named_keyspaces
from kvorum.node.backup.hashing import FileHash, NoSuchRevision, hash_kv
from kvorum.node.backup.page import CorruptFile
from kvorum.node.backup.reader import BackupDatabase
from kvorum.node.backup.summary import Summary, summarize, summarize_keyspace
from kvorum.pb.operator_pb2 import CatalogEntry
from kvorum.utl.files import file_errors, lock_timeout_s, locked


class _Report(NamedTuple):
    """One keyspace's values: `members` for JSON, `names` for `fields`, otherwise `cells`."""

    members: Mapping[str, Any]
    names: tuple[str, ...]
    cells: Mapping[str, str]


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
                file.rewind(lambda _bytes: None)
                named = [(entry, summarize_keyspace(file, entry.id)) for entry in named_keyspaces(file)]
                nodes = count_v2_nodes(file)
            except CorruptFile as error:
                faults = str(error).splitlines()
                heading = f"snapshot file integrity check failed. {len(faults)} errors found."
                raise CommandFailed("\n".join([heading, *faults])) from None
    _write(call, _status(found), [(entry, _status(one)) for entry, one in named], nodes)


def _status(found: Summary) -> _Report:
    return _Report(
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
        file, name, revision = BackupDatabase(descriptor, progress.advance), call.given["keyspace"], call.given["rev"]
        entries, keyspace_id = named_keyspaces(file), 0
        if "keyspace" in call.given.changed:
            if not (keyspace_id := next((entry.id for entry in entries if entry.name == name), 0)):
                raise CommandFailed(f'the snapshot has no keyspace "{name}"')
        elif entries and revision:
            print("--rev applies to the default keyspace; select a named one with --keyspace", file=sys.stderr)
        try:
            found = hash_kv(file, revision, keyspace_id)
        except NoSuchRevision as error:
            raise CommandFailed(str(error)) from None
        named = []
        for entry in () if keyspace_id or revision else entries:
            file.rewind()
            named.append((entry, _hash(hash_kv(file, 0, entry.id))))
    _write(call, _hash(found), named)


def _hash(found: FileHash) -> _Report:
    return _Report(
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


def _write(call: Invocation, default: _Report, named: Sequence[tuple[CatalogEntry, _Report]], nodes: int = 0) -> None:
    """Prints etcdutl's output for the default keyspace, then the named keyspaces and the number of v2 nodes, if any."""
    form = call.given["write-out"]
    reports = [_labelled(*one) for one in named]
    if form == "json":
        more = {"keyspaces": [one.members for one in reports], "v2Nodes": nodes}
        text = go_json.dumps({**default.members, **{name: value for name, value in more.items() if value}}) + "\n"
    elif form == "fields":
        pairs = [pair for one in (default, *reports) for pair in zip(one.names, one.members.values(), strict=True)]
        text = "".join(f'"{name}" : {value}\n' for name, value in pairs + [("V2 nodes", nodes)] * bool(nodes))
    elif form == "table":
        groups = [[default], reports] if reports else [[default]]
        text = "".join(table(tuple(group[0].cells), [tuple(one.cells.values()) for one in group]) for group in groups)
    else:
        text = "".join(", ".join(one.cells.values()) + "\n" for one in (default, *reports))
    sys.stdout.write(text + f"v2 nodes: {nodes}\n" * (nodes > 0 and form in ("simple", "table")))


def _labelled(entry: CatalogEntry, report: _Report) -> _Report:
    state = CatalogEntry.State.Name(entry.state).lower() if entry.state in CatalogEntry.State.values() else "unknown"
    return _Report(
        {"name": entry.name, "state": state, **report.members},
        ("Keyspace", "State", *report.names),
        {"KEYSPACE": entry.name, "STATE": state, **report.cells},
    )
