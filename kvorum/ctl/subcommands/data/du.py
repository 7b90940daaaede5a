"""`kvorumctl du`: the number and size of keys by prefix.

A member sums them without reading values. With a server that lacks the method, the command reads the live keys.
"""

from __future__ import annotations

import asyncio
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from kvorum import AsyncClient, EtcdError, PermissionDenied
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.cli.tables import format_size
from kvorum.base.escapes import escape
from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix
from kvorum.base.protocol.usage import MAX_DEPTH, MAX_SEPARATOR_BYTES, folder_of
from kvorum.client import api
from kvorum.client.operator_api import USAGE
from kvorum.client.retry_loop import FAIL_FAST, LONG_JOB
from kvorum.ctl.admin.as_operator import operator_method
from kvorum.ctl.long_jobs import call, read_range
from kvorum.ctl.session import Session, argument_bytes, as_command_errors, create_client
from kvorum.ctl.subcommands.data.tree import display_name
from kvorum.errors import USER_EMPTY, Code
from kvorum.pb.rpc_pb2 import RangeRequest
from kvorum.pb.usage_pb2 import UsageRequest, UsageResponse

FIELDS: Final = ("keys", "live_bytes", "history_versions", "history_bytes")
HEADINGS: Final = ("keys", "size", "history versions", "history size", "prefix")

NO_HISTORY: Final = "History is not shown: that needs kvorum's member and proxy, not etcd's."
RESTRICTED: Final = "Only the keys that this user may read are counted."

Range = tuple[bytes, bytes]


class Usage:
    """The sums of FIELDS for a prefix and its folders. Each includes the folders below it."""

    def __init__(self, prefix: bytes, separator: bytes, depth: int) -> None:
        self.prefix = prefix
        self.separator = separator
        self.depth = depth
        self.range: Range = prefix or b"\0", end_of_prefix(prefix)
        self.has_history = True
        self.is_restricted = False
        self._sums: defaultdict[bytes, list[int]] = defaultdict(lambda: [0] * len(FIELDS), {prefix: [0] * len(FIELDS)})

    def add(self, key: bytes, *counts: int) -> None:
        """`key` may be a folder."""
        folder = self.prefix
        for _ in range(self.depth + 1):
            sums = self._sums[folder]
            for index, count in enumerate(counts):
                sums[index] += count
            parent = folder
            folder = folder_of(key, len(folder), self.separator, 1)
            if folder == parent:
                return

    def rows(self) -> list[tuple[bytes, list[int]]]:
        """The largest first."""
        return sorted(self._sums.items(), key=lambda row: (-row[1][1] - row[1][3], row[0]))


async def _measure(session: Session, usage: Usage) -> None:
    try:
        await _measure_as_user(session, usage)
    except EtcdError as error:
        if error.message != USER_EMPTY.message or not session.keyspace or session.flags["keyspace-user"]:
            raise
        async with create_client(AsyncClient, session.cluster_client_kwargs) as client:  # the operator needs no login
            await session.log_in(client)
            with ProgressBar("counting", 0) as progress:
                await _query_member(client, usage, progress, await operator_method(client, session.keyspace, USAGE))


async def _measure_as_user(session: Session, usage: Usage) -> None:
    async with create_client(AsyncClient, session.client_kwargs) as client:
        await session.log_in(client)
        with ProgressBar("counting", 0) as progress:
            if not await _query_member(client, usage, progress):
                user = session.client_kwargs["keyspace_user" if session.keyspace else "user"]
                await _read_live_keys(client, user, usage, progress)


async def _query_member(
    client: AsyncClient, usage: Usage, progress: ProgressBar, method: api.Method[UsageRequest, UsageResponse] = USAGE
) -> bool:
    """Returns False if the server lacks the method."""
    key, end = usage.range
    request = UsageRequest(
        key=key, range_end=end, prefix_bytes=len(usage.prefix), depth=usage.depth, separator=usage.separator
    )
    is_first = True
    while request.key:
        try:
            page = await call(client, method, request, FAIL_FAST if is_first else LONG_JOB)
        except EtcdError as error:
            if error.code == Code.UNIMPLEMENTED and is_first:
                return False
            raise
        for item in page.prefixes:
            usage.add(item.prefix, item.keys, item.live_bytes, item.history_versions, item.history_bytes)
        usage.is_restricted |= page.restricted
        request.key = page.next_key
        request.position = page.next_position
        is_first = False
        progress.advance(1)
    return True


async def _read_live_keys(client: AsyncClient, user: str | None, usage: Usage, progress: ProgressBar) -> None:
    usage.has_history = False
    ranges = [usage.range]
    try:
        request = RangeRequest(key=usage.range[0], range_end=usage.range[1], count_only=True)
        progress.total = (await call(client, api.RANGE, request)).count
    except PermissionDenied:
        if user is None:  # no call returns the name behind a certificate or token
            raise
        granted = [item for role in await client.roles_of(user) for item in await client.permissions(role)]
        ranges = list(clip_ranges([(item.key, item.end) for item in granted if item.kind != "write"], usage.range))
        usage.is_restricted = True
    for key, end in ranges:
        async for chunk in read_range(client, key, end):
            for kv in chunk:
                usage.add(kv.key, 1, kv.ByteSize())
            progress.advance(len(chunk))


def clip_ranges(ranges: Iterable[Range], bounds: Range) -> Iterator[Range]:
    """The parts of the ranges within `bounds`, in order and without overlaps."""
    lowest, limit = bounds
    for key, range_end in sorted(ranges):
        start = max(key, lowest)
        end = range_end or key + b"\0"
        if limit != FROM_KEY and (end == FROM_KEY or end > limit):
            end = limit
        if key and (end == FROM_KEY or start < end):
            yield start, end if range_end else b""
            if end == FROM_KEY:
                return
            lowest = end


def _show(session: Session, usage: Usage) -> None:
    rows = usage.rows()
    known = len(FIELDS) if usage.has_history else 2
    if session.format == "json":
        prefixes = [
            {"prefix": escape(prefix), **dict(zip(FIELDS[:known], sums, strict=False))} for prefix, sums in rows
        ]
        session.show(None, str, json={"prefixes": prefixes, "restricted": usage.is_restricted})
    else:
        cells = [
            [
                *(str(keys), format_size(size), str(versions), format_size(history))[:known],
                display_name(prefix) if prefix else "(all)",
            ]
            for prefix, (keys, size, versions, history) in rows
        ]
        headings = [*HEADINGS[:known], HEADINGS[-1]]
        session.show(None, lambda: "".join(", ".join(row) + "\n" for row in cells), table=(headings, cells))
    session.flush()
    if usage.is_restricted:
        print(RESTRICTED, file=sys.stderr)
    if not usage.has_history:
        print(NO_HISTORY, file=sys.stderr)


def du(invocation: Invocation) -> None:
    flags = invocation.flags
    separator = argument_bytes(flags["separator"])
    if len(flags.arguments) > 1:
        raise CommandFailed("du takes at most one prefix", EXIT_BAD_ARGUMENTS)
    if not 0 <= flags["depth"] <= MAX_DEPTH or not 0 < len(separator) <= MAX_SEPARATOR_BYTES:
        text = f"--depth must be 0 to {MAX_DEPTH}, and --separator must have 1 to {MAX_SEPARATOR_BYTES} bytes"
        raise CommandFailed(text, EXIT_BAD_ARGUMENTS)
    session = Session(invocation)
    session.check_format()
    usage = Usage(argument_bytes("".join(flags.arguments)), separator, flags["depth"])
    with as_command_errors():
        asyncio.run(_measure(session, usage))
    _show(session, usage)
