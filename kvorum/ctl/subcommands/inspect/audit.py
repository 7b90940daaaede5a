"""`kvorumctl audit`: searches and ranks the audit logs of members and proxies."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, astuple
from heapq import merge
from itertools import chain, islice
from math import inf
from operator import attrgetter
from pathlib import Path
from typing import Any, Final

from kvorum.base import compact_json
from kvorum.base.cli.commands import (
    EXIT_BAD_ARGUMENTS,
    EXIT_BAD_FORMAT,
    EXIT_FAILED,
    CommandFailed,
    Invocation,
    first_positional_index,
    flags_of,
)
from kvorum.base.cli.flags import ParsedFlags, parse
from kvorum.base.cli.tables import format_size
from kvorum.base.escapes import escape, printable, quote, unescape
from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix
from kvorum.base.times import format_time, parse_time_ms
from kvorum.ctl.flags import PRETTY
from kvorum.ctl.session import argument_bytes
from kvorum.ctl.settings import apply_environment
from kvorum.server.audit.query import Selection, client_name, rank, select, who
from kvorum.server.audit.reader import Entry, Line, Unreadable, read_entries

HEADINGS: Final = ("TIME", "KEYSPACE", "REVISION", "USER", "CLIENT", "METHOD", "RESULT", "DETAILS")
TOP_HEADINGS: Final = ("CALLS", "WRITES", "DENIED", "RECEIVED", "SENT")
EMPTY_CELL: Final = "-"
TOP_ROWS: Final = 20
SHOWN_OPS: Final = 3
ALIGNED_ROWS: Final = 1000
MAX_COLUMN_CHARS: Final = 48

_ROTATED_GZIP: Final = re.compile(r"T\d\d-\d\d-\d\d\.\d{3}(\.\w+)?\.gz$")
"""Such a file exists in both forms while it is compressed."""

_DETAILS: Final = ("action", "name", "role", "lease", "member", "peer_urls", "compact_revision", "settings", "path")


def audit(invocation: Invocation) -> int:
    flags = invocation.flags
    # Only these variables: those of --key and --user hold credentials.
    apply_environment(flags, [flags.definitions[name] for name in ("write-out", "keyspace")], os.environ)
    if flags["write-out"] not in (*invocation.command.formats, PRETTY):
        raise CommandFailed(f"{flags['write-out']} not supported as output format", EXIT_BAD_FORMAT)
    credentials = _credential_flags(invocation)
    for name in sorted(credentials):
        sys.stderr.write(f"Warning: ignoring --{name} among the connection flags. To filter, put it after `audit`.\n")
    filters = flags.changed - credentials
    selection = _selection(flags, filters)
    inputs = _Inputs(selection.since_s)
    entries = select(inputs.read(flags.arguments), selection)
    is_json = flags["write-out"] == "json"
    if (first := next(entries, None)) is None:
        sys.stderr.write(f"No line matches. {inputs.explain_no_match(selection)}\n")
        sys.stderr.writelines(f"{hint}\n" for hint in _filter_hints(flags, filters))
        return EXIT_FAILED if inputs.has_failed else 0
    entries = chain([first], entries)
    if flags["top"]:
        _print_top(entries, flags, is_json)
    elif is_json:
        _print_json(entry.line for entry in entries)
    else:
        _print_table(HEADINGS, map(_row, entries))
    return EXIT_FAILED if inputs.has_failed else 0


def _credential_flags(invocation: Invocation) -> set[str]:
    """Which of --key and --user belong to the connection flags before `audit`, as a shell alias sets them."""
    flags = invocation.flags
    words = invocation.words
    index = first_positional_index(invocation.path[:1], words) or 0
    leading = flags.changed - parse(flags_of(invocation.path), words[index + 1 :]).changed
    is_alias = (
        bool(leading & {"endpoints", "cacert", "cert", "password"})
        or ("user" in leading and ":" in flags["user"])
        or ("key" in leading and os.path.isfile(flags["key"]))  # noqa: PTH113  # a key may be too long for a path
    )
    return leading & {"key", "user"} if is_alias else set()


def _filter_hints(flags: ParsedFlags, filters: set[str]) -> Iterator[str]:
    """The likely mistakes in filters that match no line. A wrapper script may append its credentials."""
    if "key" in filters and os.path.isfile(flags["key"]):  # noqa: PTH113  # a key may be too long for a path
        yield "After `audit`, --key selects a key in the cluster, not a TLS key file."
    elif "key" in filters and not flags["prefix"]:
        yield "--key selects one key: add --prefix for all keys that begin with it."
    if "user" in filters and ":" in flags["user"]:
        yield "After `audit`, --user takes a name without a password."


def _selection(flags: ParsedFlags, filters: set[str]) -> Selection:
    def require(condition: object, text: str) -> None:
        if not condition:
            raise CommandFailed(text, EXIT_BAD_ARGUMENTS)

    def time_ms(name: str, default: float) -> float:
        try:
            return parse_time_ms(flags[name], now_ms) if flags[name] else default
        except ValueError as error:
            raise CommandFailed(f"--{name}: {error}", EXIT_BAD_ARGUMENTS) from None

    has_key = "key" in filters
    now_ms = time.time_ns() // 10**6
    require(flags.arguments or not sys.stdin.isatty(), "audit needs the audit log files, or - for standard input")
    require(has_key or not flags["prefix"], "--prefix needs --key")
    require(flags["key"] or flags["prefix"] or not has_key, "--key must not be empty without --prefix")
    require(flags["top"] in ("", "user", "client", "prefix"), "--top must be user, client or prefix")
    require(flags["top"] == "prefix" or "depth" not in flags.changed, "--depth needs --top=prefix")
    require(flags["depth"] >= 1, "--depth must be at least 1")
    since_ms = time_ms("since", -inf)
    until_ms = time_ms("until", inf)
    require(since_ms <= now_ms, f"--since is in the future: it is now {format_time(now_ms)}. Check the time zone")
    if until_ms < since_ms:
        text = f"--until ({format_time(int(until_ms))}) is before --since ({format_time(int(since_ms))})"
        raise CommandFailed(text, EXIT_BAD_ARGUMENTS)
    keys = {argument_bytes(flags["key"]), unescape(flags["key"])}  # as typed, or as copied from the output
    keyspace, user = ("" if flags[name] == EMPTY_CELL else flags[name] for name in ("keyspace", "user"))
    return Selection(
        keyspace=keyspace if "keyspace" in filters else None,
        ranges=[(key, end_of_prefix(key) if flags["prefix"] else b"") for key in keys] if has_key else None,
        user=escape(argument_bytes(user)) if "user" in filters and flags["user"] else None,
        since_s=since_ms / 1000,
        until_s=(until_ms + 1) / 1000,  # the table prints milliseconds, and such a time includes its line
        includes_reads=flags["reads"] or bool(flags["top"]),
    )


class _Inputs:
    """Reads the files side by side, in order of time, and reports their gaps and damage."""

    def __init__(self, since_s: float) -> None:
        self._since_s = since_s
        self.has_failed = False
        self._first_s = inf
        self._last_s = -inf
        self._keyspaces: set[str] = set()

    def explain_no_match(self, selection: Selection) -> str:
        """What the files hold, which shows a wrong time, keyspace or set of files."""
        if not self._keyspaces:
            return "The files have no calls."
        if selection.keyspace is not None and selection.keyspace not in self._keyspaces:
            names = [printable(name) or EMPTY_CELL for name in sorted(self._keyspaces)]
            more = ", …" if len(names) > TOP_ROWS else ""
            return f"The files have only the keyspaces {', '.join(names[:TOP_ROWS])}{more}."
        first, last = (format_time(int(time_s * 1000)) for time_s in (self._first_s, self._last_s))
        return f"The files cover {first} to {last}."

    def read(self, names: Sequence[str]) -> Iterator[Entry]:
        if sys.platform == "linux":  # all files are open at once
            from kvorum.base.runtime.fd_limits import raise_fd_limit

            raise_fd_limit()
        files = {name if name == "-" else os.path.realpath(name): name for name in names or ["-"]}
        names = [name for path, name in files.items() if not (_ROTATED_GZIP.search(path) and path[:-3] in files)]
        return merge(*map(self._read_file, names), key=attrgetter("time_s"))

    def _read_file(self, name: str) -> Iterator[Entry]:
        def warn(text: str) -> None:
            sys.stderr.write(printable(f"Warning: {name}: {text}") + "\n")

        file: Any = sys.stdin.buffer if name == "-" else Path(name).open("rb")  # noqa: SIM115  # closed below
        try:
            with file:
                for entry in read_entries(file, warn):
                    if "dropped" not in entry.line:
                        self._first_s = min(self._first_s, entry.time_s)
                        self._last_s = max(self._last_s, entry.time_s)
                        self._keyspaces.add(entry.line.get("keyspace", ""))
                        yield entry
                    elif entry.time_s >= self._since_s:
                        warn(f"the server dropped {entry.line['dropped']} records before {_time(entry)}")
        except Unreadable as error:
            self.has_failed = True
            sys.stderr.write(printable(f"Error: {name}: {error}") + "\n")


def _time(entry: Entry) -> str:
    return format_time(int(entry.time_s * 1000))


def _row(entry: Entry) -> Sequence[str]:
    line = entry.line
    ops = line.get("ops", ())
    details = [_op_text(op) for op in ops[:SHOWN_OPS]]
    if len(ops) > SHOWN_OPS:
        details.append(f"{len(ops) - SHOWN_OPS} more")
    details += [f"{name.replace('_', ' ')} {line[name]}" for name in _DETAILS if name in line]
    if isinstance(permission := line.get("permission"), dict):
        details.append(_op_text({name: str(permission.get(name, "")) for name in ("op", "key", "range_end")}))
    if "error" in line:
        details.append(line["error"])
    return (
        _time(entry),
        line.get("keyspace", ""),
        str(line.get("revision", "")),
        who(line),
        client_name(line.get("certificate", ""), line.get("client", "")),
        line["method"],
        line.get("result", ""),
        ", ".join(details),
    )


def _op_text(op: Line) -> str:
    key = op["key"]
    end = op.get("range_end", "")
    if not end:
        keys = quote(key)
    elif unescape(end) == FROM_KEY and unescape(key) in (b"", b"\0"):
        keys = "all keys"
    elif unescape(end) == end_of_prefix(unescape(key)):
        keys = f"prefix {quote(key)}"
    else:
        keys = f"from {quote(key)}" if unescape(end) == FROM_KEY else f"from {quote(key)} to {quote(end)}"
    notes = [f"{op['deleted']} deleted"] if "deleted" in op and (end or not op["deleted"]) else []
    notes += [f"lease {op['lease']}"] if "lease" in op else []
    notes += ["truncated"] if op.get("truncated") else []
    return f"{op['op']} {keys}" + (f" ({', '.join(notes)})" if notes else "")


def _print_top(entries: Iterable[Entry], flags: ParsedFlags, is_json: bool) -> None:
    by = flags["top"]
    ranking = rank(entries, by, argument_bytes(flags["key"]) if flags["prefix"] else b"", flags["depth"])
    if is_json:
        _print_json({"keyspace": keyspace, by: name, **asdict(load)} for keyspace, name, load in ranking)
        return
    rows = (
        (
            keyspace,
            name,
            *map(str, astuple(load)[:3]),
            format_size(load.request_bytes),
            format_size(load.response_bytes),
        )
        for keyspace, name, load in ranking[:TOP_ROWS]
    )
    _print_table(("KEYSPACE", by.upper(), *TOP_HEADINGS), rows)
    if len(ranking) > TOP_ROWS:
        sys.stdout.write(f"{len(ranking) - TOP_ROWS} more; -w json prints all\n")


def _print_json(lines: Iterable[Line]) -> None:
    for line in lines:
        text = compact_json.dumps(line).decode()
        if not text.isprintable():  # only in a file that was edited
            import json

            text = json.dumps(line, separators=(",", ":")).replace("\x7f", "\\u007f")
        sys.stdout.write(text + "\n")


def _print_table(headings: Sequence[str], rows: Iterator[Sequence[str]]) -> None:
    """Streams the rows. A column widens when a later block needs it."""
    widths = [0] * len(headings)
    pending = [headings]
    while block := [[printable(cell) or EMPTY_CELL for cell in row] for row in islice(rows, ALIGNED_ROWS)]:
        lines = [*pending, *block]
        pending = []
        for index, column in enumerate(zip(*lines, strict=True)):
            widths[index] = min(max(widths[index], *map(len, column)), MAX_COLUMN_CHARS)
        for cells in lines:
            sys.stdout.write("  ".join(map(str.ljust, cells, widths, strict=True)).rstrip() + "\n")
    if pending:
        sys.stderr.write("No line matches.\n")
