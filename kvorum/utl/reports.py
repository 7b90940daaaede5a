"""`kvorumutl snapshot status` and `hashkv`: read-only reports on a snapshot file."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from kvorum.base.cli import go_json
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_BAD_FORMAT, CommandFailed, Invocation
from kvorum.base.cli.flags import BadFlag
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.cli.tables import format_size, format_table
from kvorum.base.etcd_files.contents import count_v2_nodes, named_keyspaces
from kvorum.base.etcd_files.hashing import FileHash, NoSuchRevision, hash_kv
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.base.etcd_files.summary import Summary, summarize, summarize_keyspace
from kvorum.pb.operator_pb2 import CatalogEntry
from kvorum.utl.files import file_errors, lock_timeout_s, locked


class _Report(NamedTuple):
    """One keyspace's values: `json_fields` for JSON, `field_names` for `fields`, otherwise `cells`."""

    json_fields: Mapping[str, Any]
    field_names: tuple[str, ...]
    cells: Mapping[str, str]


def _progress_bar(invocation: Invocation, total: int) -> ProgressBar:
    """Behind `kubectl exec -it`, a bar would become part of the output that a script parses."""
    return ProgressBar("reading", total, enabled=invocation.flags["write-out"] == "table")


def status(invocation: Invocation) -> None:
    path = _file_argument(invocation)
    with file_errors("stat"), locked(path, lock_timeout_s(invocation)) as descriptor:
        size_bytes = os.fstat(descriptor).st_size
        if not size_bytes:
            raise CommandFailed(f"{path}: the file is empty")
        with _progress_bar(invocation, size_bytes) as progress:
            file = BackupDatabase(descriptor, progress.advance)
            try:
                result = summarize(file)
                file.rewind(lambda _bytes: None)
                named = [(entry, summarize_keyspace(file, entry.id)) for entry in named_keyspaces(file)]
                nodes = count_v2_nodes(file)
            except CorruptFile as error:
                problems = str(error).splitlines()
                heading = f"snapshot file integrity check failed. {len(problems)} errors found."
                raise CommandFailed("\n".join([heading, *problems])) from None
    _print_reports(invocation, _status_report(result), [(entry, _status_report(item)) for entry, item in named], nodes)


def _status_report(result: Summary) -> _Report:
    return _Report(
        {
            "hash": result.hash,
            "revision": result.revision,
            "totalKey": result.keys,
            "totalSize": result.size_bytes,
            "version": result.version,
        },
        ("Hash", "Revision", "Keys", "Size", "Version"),
        {
            "HASH": f"{result.hash:x}",
            "REVISION": str(result.revision),
            "TOTAL KEYS": str(result.keys),
            "TOTAL SIZE": format_size(result.size_bytes),
            "VERSION": result.version,
        },
    )


def hashkv(invocation: Invocation) -> None:
    count = len(invocation.flags.arguments)
    if count != 1:  # worded differently from the `snapshot` commands, and prints the usage
        raise BadFlag(f"accepts 1 arg(s), received {count}")
    path = _file_argument(invocation)
    with (
        file_errors("stat"),
        locked(path, lock_timeout_s(invocation)) as descriptor,
        _progress_bar(invocation, 2 * os.fstat(descriptor).st_size) as progress,
    ):
        file = BackupDatabase(descriptor, progress.advance)
        name, revision = invocation.flags["keyspace"], invocation.flags["rev"]
        entries, keyspace_id = named_keyspaces(file), 0
        if "keyspace" in invocation.flags.changed:
            if not (keyspace_id := next((entry.id for entry in entries if entry.name == name), 0)):
                raise CommandFailed(f'the snapshot has no keyspace "{name}"')
        elif entries and revision:
            print("--rev applies to the default keyspace; select a named one with --keyspace", file=sys.stderr)
        try:
            result = hash_kv(file, revision, keyspace_id)
        except NoSuchRevision as error:
            raise CommandFailed(str(error)) from None
        named = []
        for entry in () if keyspace_id or revision else entries:
            file.rewind()
            named.append((entry, _hash_report(hash_kv(file, 0, entry.id))))
    _print_reports(invocation, _hash_report(result), named)


def _hash_report(result: FileHash) -> _Report:
    return _Report(
        {"hash": result.hash, "hashRevision": result.revision, "compactRevision": result.compacted_revision},
        ("Hash", "Hash revision", "Compact revision"),
        dict(zip(("HASH", "HASH REVISION", "COMPACT REVISION"), map(str, result), strict=True)),
    )


def _file_argument(invocation: Invocation) -> Path:
    if invocation.flags["write-out"] not in invocation.command.formats:
        raise CommandFailed("unsupported output format", EXIT_BAD_FORMAT)
    if len(invocation.flags.arguments) != 1:
        raise CommandFailed(f"{invocation.name.partition(' ')[2]} requires exactly one argument", EXIT_BAD_ARGUMENTS)
    return Path(invocation.flags.arguments[0])


def _print_reports(
    invocation: Invocation, default: _Report, named: Sequence[tuple[CatalogEntry, _Report]], nodes: int = 0
) -> None:
    """Prints etcdutl's output for the default keyspace, then the named keyspaces and the number of v2 nodes, if any."""
    output_format = invocation.flags["write-out"]
    reports = [_labelled(*item) for item in named]
    if output_format == "json":
        extra = {"keyspaces": [item.json_fields for item in reports], "v2Nodes": nodes}
        text = go_json.dumps({**default.json_fields, **{name: value for name, value in extra.items() if value}}) + "\n"
    elif output_format == "fields":
        pairs = [
            pair
            for item in (default, *reports)
            for pair in zip(item.field_names, item.json_fields.values(), strict=True)
        ]
        v2_pairs = [("V2 nodes", nodes)] if nodes else []
        text = "".join(f'"{name}" : {value}\n' for name, value in pairs + v2_pairs)
    elif output_format == "table":
        groups = [[default], reports] if reports else [[default]]
        text = "".join(
            format_table(tuple(group[0].cells), [tuple(item.cells.values()) for item in group]) for group in groups
        )
    else:
        text = "".join(", ".join(item.cells.values()) + "\n" for item in (default, *reports))
    if nodes > 0 and output_format in ("simple", "table"):
        text += f"v2 nodes: {nodes}\n"
    sys.stdout.write(text)


def _labelled(entry: CatalogEntry, report: _Report) -> _Report:
    state = CatalogEntry.State.Name(entry.state).lower() if entry.state in CatalogEntry.State.values() else "unknown"
    return _Report(
        {"name": entry.name, "state": state, **report.json_fields},
        ("Keyspace", "State", *report.field_names),
        {"KEYSPACE": entry.name, "STATE": state, **report.cells},
    )
