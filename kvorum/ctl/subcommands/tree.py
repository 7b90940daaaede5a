"""`kvorumctl tree`: prints keys as a directory tree.

It never reads all keys. A folder's first key names its first child, a count gives that child's size, and the next child
starts at its range end. Each child shown costs two small reads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.cli.quoting import quoted
from kvorum.ctl.session import Session, raw
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvorum.ranges import FROM_KEY, end_of_prefix

Ask = Callable[[RangeRequest], RangeResponse]

_BRANCHES: Final = (("├── ", "│   "), ("└── ", "    "))


class Child(NamedTuple):
    """A key, or a folder with `keys` keys below it."""

    path: bytes
    keys: int
    """0 for a key."""


def children(ask: Ask, folder: bytes, separator: bytes, revision: int, most: int) -> tuple[list[Child], int]:
    """The first children of a folder, and the number of remaining keys."""
    end = end_of_prefix(folder) if folder else FROM_KEY
    start = folder or b"\0"
    found: list[Child] = []
    while True:
        reply = ask(RangeRequest(key=start, range_end=end, limit=1, keys_only=True, revision=revision))
        if not reply.kvs or len(found) == most:
            return found, reply.count
        key = reply.kvs[0].key
        place = key.find(separator, len(folder))
        if place < 0:
            found.append(Child(key, 0))
            start = key + b"\0"
            continue
        child = key[: place + len(separator)]
        below = end_of_prefix(child)
        counted = ask(RangeRequest(key=child, range_end=below, count_only=True, revision=revision))
        found.append(Child(child, counted.count))
        if below == FROM_KEY or (end != FROM_KEY and below >= end):
            return found, 0
        start = below


def drawn(
    ask: Ask, folder: bytes, separator: bytes, revision: int, depth: int, most: int, before: str = ""
) -> Iterator[str]:
    """The output lines of a folder, `depth` levels deep, with up to `most` children per folder."""
    found, left = children(ask, folder, separator, revision, most)
    for number, child in enumerate(found, 1):
        corner, below = _BRANCHES[number == len(found) and not left]
        count = f"  ({child.keys} key{'s' if child.keys > 1 else ''})" if child.keys else ""
        yield f"{before}{corner}{shown(child.path[len(folder) :])}{count}"
        if child.keys and depth > 1:
            yield from drawn(ask, child.path, separator, revision, depth - 1, most, before + below)
    if left:
        yield f"{before}{_BRANCHES[1][0]}… {left} more key{'s' if left > 1 else ''}"


def shown(name: bytes) -> str:
    """A name, quoted if it is not printable."""
    text = name.decode("utf-8", "surrogateescape")
    return text if text.isprintable() and text else quoted(name)


def tree(call: Invocation) -> None:
    """Runs `tree`."""
    given = call.given
    if len(given.arguments) > 1:
        raise CommandFailed("tree takes at most one prefix", EXIT_BAD_ARGUMENTS)
    separator = raw(given["separator"])
    if not separator or given["depth"] < 1 or given["width"] < 1:
        raise CommandFailed(
            "--separator must not be empty, and --depth and --width must be at least 1", EXIT_BAD_ARGUMENTS
        )
    session = Session(call)
    folder = raw(given.arguments[0]) if given.arguments else b""
    end = end_of_prefix(folder) if folder else FROM_KEY
    first: RangeResponse = session.ask(RangeRequest(key=folder or b"\0", range_end=end, count_only=True))
    session.write(f"{shown(folder) if folder else '(all)'}  ({first.count} key{'' if first.count == 1 else 's'})\n")
    revision = first.header.revision
    for line in drawn(session.ask, folder, separator, revision, given["depth"], given["width"]):
        session.write(line + "\n")
        session.flush()
