"""`kvorumctl tree`: prints keys as a directory tree.

It never reads all keys. A folder's first key names its first child, a count gives that child's size, and the next child
starts at its range end. Each child shown costs two small reads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix
from kvorum.base.quoting import quoted
from kvorum.client import api
from kvorum.client.interfaces import Deadline
from kvorum.client.retry_loop import MANY_READS, with_blocking_retries
from kvorum.ctl.session import Session, argument_bytes, as_command_errors
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse

RangeCall = Callable[[RangeRequest], RangeResponse]

_BRANCHES: Final = (("├── ", "│   "), ("└── ", "    "))


class Child(NamedTuple):
    """A key, or a folder with `keys` keys below it."""

    path: bytes
    keys: int
    """0 for a key."""


def list_children(
    call_range: RangeCall, folder: bytes, separator: bytes, revision: int, max_children: int
) -> tuple[list[Child], int]:
    """The first children of a folder, and the number of remaining keys."""
    end = end_of_prefix(folder) if folder else FROM_KEY
    start = folder or b"\0"
    listed: list[Child] = []
    while True:
        reply = call_range(RangeRequest(key=start, range_end=end, limit=1, keys_only=True, revision=revision))
        if not reply.kvs or len(listed) == max_children:
            return listed, reply.count
        key = reply.kvs[0].key
        index = key.find(separator, len(folder))
        if index < 0:
            listed.append(Child(key, 0))
            start = key + b"\0"
            continue
        child = key[: index + len(separator)]
        child_end = end_of_prefix(child)
        counted = call_range(RangeRequest(key=child, range_end=child_end, count_only=True, revision=revision))
        listed.append(Child(child, counted.count))
        if child_end == FROM_KEY or (end != FROM_KEY and child_end >= end):
            return listed, 0
        start = child_end


def tree_lines(
    call_range: RangeCall,
    folder: bytes,
    separator: bytes,
    revision: int,
    depth: int,
    max_children: int,
    indent: str = "",
) -> Iterator[str]:
    listed, remaining = list_children(call_range, folder, separator, revision, max_children)
    for number, child in enumerate(listed, 1):
        branch, child_indent = _BRANCHES[number == len(listed) and not remaining]
        count = f"  ({child.keys} key{'s' if child.keys > 1 else ''})" if child.keys else ""
        yield f"{indent}{branch}{display_name(child.path[len(folder) :])}{count}"
        if child.keys and depth > 1:
            yield from tree_lines(
                call_range, child.path, separator, revision, depth - 1, max_children, indent + child_indent
            )
    if remaining:
        yield f"{indent}{_BRANCHES[1][0]}… {remaining} more key{'s' if remaining > 1 else ''}"


def display_name(name: bytes) -> str:
    text = name.decode("utf-8", "surrogateescape")
    return text if text.isprintable() and text else quoted(name)


def _call_when_admitted(session: Session, request: RangeRequest) -> RangeResponse:
    """Waits out a rate limit for up to the command's timeout, because the reads of a tree can exceed it themselves."""
    call = partial(session.client.call, api.RANGE, request)
    deadline = Deadline(session.timeout_s)
    with as_command_errors():
        return with_blocking_retries(call, MANY_READS, is_expired=lambda: deadline.is_expired)


def tree(invocation: Invocation) -> None:
    flags = invocation.flags
    if len(flags.arguments) > 1:
        raise CommandFailed("tree takes at most one prefix", EXIT_BAD_ARGUMENTS)
    separator = argument_bytes(flags["separator"])
    if not separator or flags["depth"] < 1 or flags["width"] < 1:
        raise CommandFailed(
            "--separator must not be empty, and --depth and --width must be at least 1", EXIT_BAD_ARGUMENTS
        )
    session = Session(invocation)
    session.check_format()
    call_range = partial(_call_when_admitted, session)
    folder = argument_bytes(flags.arguments[0]) if flags.arguments else b""
    end = end_of_prefix(folder) if folder else FROM_KEY
    first: RangeResponse = call_range(RangeRequest(key=folder or b"\0", range_end=end, count_only=True))
    session.write(
        f"{display_name(folder) if folder else '(all)'}  ({first.count} key{'' if first.count == 1 else 's'})\n"
    )
    revision = first.header.revision
    for line in tree_lines(call_range, folder, separator, revision, flags["depth"], flags["width"]):
        session.write(line + "\n")
        session.flush()
