"""Runs `kvorumctl revert`: reads the past, prints the differences, prompts and writes.

The past keys and the writes are held in temporary files, so no value stays in memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from tempfile import gettempdir
from typing import Final

from kvorum import AsyncClient, Compacted, EtcdError
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation, format_os_error
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.client import api
from kvorum.client.retry_loop import FAIL_FAST
from kvorum.ctl.context import prompt_yes_no
from kvorum.ctl.first_signal import on_first_signal
from kvorum.ctl.long_jobs import call, read_range
from kvorum.ctl.session import Session, create_client, parse_key_range, to_command_error
from kvorum.ctl.stderr import log
from kvorum.ctl.subcommands.revert.plan import (
    TXN_BYTES,
    Batcher,
    Difference,
    DiskList,
    Past,
    TxnLimits,
    Write,
    contradicts,
    difference_of,
    other_history_error,
    pair_keys,
    temporary_list,
)
from kvorum.ctl.subcommands.revert.report import Report, plural, quoted
from kvorum.ctl.subcommands.revert.writer import Skip, Writer, gone_leases, probe_max_ops
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse, ResponseHeader

MAX_TXN_OPS: Final = 100_000

GROUP_KEYS: Final = 1000
GROUP_BYTES: Final = 4 << 20
"""The keys that are compared before their leases are looked up together."""

MAX_CACHED_LEASES: Final = 100_000

_PREFIX_HINT: Final = "To revert the keys that begin with it, add --prefix."


class Revert:
    def __init__(self, session: Session, client: AsyncClient, key: bytes, range_end: bytes) -> None:
        self._session = session
        self._flags = session.flags
        self._client = client
        self._key = key
        self._range_end = range_end
        self._report = Report(session)
        self._limits = TxnLimits(self._flags["max-txn-ops"], self._flags["max-request-bytes"] or TXN_BYTES)
        self._is_lease_gone: dict[int, bool] = {}
        self._target_flag = ""
        self._writer: Writer | None = None
        self._is_shown_as_atomic = False
        self._has_keys = False

    @property
    def progress_text(self) -> str:
        """For the error after a failure."""
        if self._writer is None:
            return "Nothing was changed."
        reverted = f"at least {self._writer.reverted} of {plural(self._report.planned.total(), 'key')}"
        return f"Reverted {reverted}. To continue, run the command again with {self._target_flag}."

    async def run(self) -> None:
        await self._session.log_in(self._client)
        request = RangeRequest(key=self._key, range_end=self._range_end, count_only=True)
        header = (await call(self._client, api.RANGE, request, FAIL_FAST)).header
        self._limits.max_ops = await probe_max_ops(self._client, self._key, self._limits.max_ops)
        with temporary_list() as batches:
            async with self._read_past(header) as past:
                self._target_flag = past.target_flag
                await self._plan(past, batches)
            self._report.plan(past, len(batches))
            if not (self._range_end or self._has_keys):
                log.info(f"The key {quoted(self._key)} exists neither now nor at that revision. {_PREFIX_HINT}")
            if batches and not self._flags["dry-run"]:
                await self._confirm()
                await self._write(batches)

    # The past.

    def _read_past(self, header: ResponseHeader) -> AbstractAsyncContextManager[Past]:
        if "from" not in self._flags.changed:
            return self._read_history(self._flags["to-revision"], header)
        from kvorum.ctl.subcommands.revert.backup import read_backup  # slow to import

        return read_backup(self._session, self._client, self._key, self._range_end, header)

    @asynccontextmanager
    async def _read_history(self, revision: int, header: ResponseHeader) -> AsyncIterator[Past]:
        """Copies it to a file at once, before a compaction can remove it."""
        if revision > header.revision:
            raise CommandFailed(f"revision {revision} is in the future: the current one is {header.revision}")
        with temporary_list() as chunks:
            try:
                with ProgressBar("reading history", 0) as progress:
                    async for chunk in read_range(self._client, self._key, self._range_end, revision):
                        chunks.append(RangeResponse(kvs=chunk).SerializeToString())
                        progress.advance(len(chunk))
            except Compacted as error:
                hint = f"Revision {revision} is no longer in the history. Read it from a backup with --from=URL."
                raise CommandFailed(error.message, hint=hint) from None
            yield Past(revision, (kv for chunk in chunks for kv in RangeResponse.FromString(chunk).kvs))

    # The plan.

    async def _plan(self, past: Past, batches: DiskList[list[Write]]) -> None:
        batcher = Batcher(self._limits)
        async for group in self._differences(past):
            await self._look_up_leases({difference.write.lease for difference in group})
            for difference in group:
                if (write := self._decide(difference)) is not None and (full := batcher.add(write)):
                    batches.append(full)
            await asyncio.sleep(0)  # the past is read without the event loop, which handles signals and pings
        if batcher.writes:
            batches.append(batcher.writes)

    async def _differences(self, past: Past) -> AsyncIterator[Sequence[Difference]]:
        group: list[Difference] = []
        size_bytes = 0
        async for old, new in pair_keys(past.keys, read_range(self._client, self._key, self._range_end)):
            self._has_keys = True
            if not past.is_verified and new is not None and contradicts(old, new, past.revision):
                raise other_history_error(f"{quoted(new.key)} has another history")
            if (difference := difference_of(old, new)) is not None:
                group.append(difference)
                size_bytes += difference.write.size_bytes + len(difference.current_value or b"")
                if len(group) >= GROUP_KEYS or size_bytes >= GROUP_BYTES:
                    yield group
                    group = []
                    size_bytes = 0
        yield group

    async def _look_up_leases(self, leases: set[int]) -> None:
        if len(self._is_lease_gone) > MAX_CACHED_LEASES:
            self._is_lease_gone.clear()
        unknown = [lease for lease in leases if lease not in self._is_lease_gone]
        gone = await gone_leases(self._client, unknown)
        self._is_lease_gone.update((lease, lease in gone) for lease in unknown)

    def _decide(self, difference: Difference) -> Write | None:
        """Prints a difference, and returns its write unless the key is left as it is."""
        write = difference.write
        if self._is_lease_gone[write.lease]:
            if not self._flags["make-permanent"]:
                self._report.skip(write, Skip.LEASE_GONE)
                return None
            if (difference.current_value, difference.current_lease) == (write.value, 0):
                return None
            self._report.made_permanent(write)
            difference = difference._replace(write=write._replace(lease=0))
        self._report.difference(difference)
        return difference.write

    # The writes.

    async def _confirm(self) -> None:
        if not self._flags["yes"] and not await prompt_yes_no('Type "yes" to continue: '):
            raise CommandFailed("not confirmed; nothing was changed")

    async def _on_split(self) -> None:
        if self._is_shown_as_atomic:
            self._is_shown_as_atomic = False
            self._session.flush()
            log.info("The server rejected the single transaction. The revert takes several, so it is not atomic.")
            await self._confirm()

    async def _write(self, batches: DiskList[list[Write]]) -> None:
        self._is_shown_as_atomic = len(batches) == 1
        with ProgressBar("reverting", self._report.planned.total()) as progress:

            def on_skip(write: Write, reason: Skip) -> None:
                progress.close()
                self._report.skip(write, reason)
                self._session.flush()

            writer = self._writer = Writer(self._client, self._limits, on_skip, self._on_split)
            for batch in batches:
                await writer.write(batch)
                progress.advance(len(batch))
        self._report.result(writer.reverted)
        if failed := self._report.skipped.total() - self._report.skipped[Skip.LEASE_GONE]:
            hint = f"Check the skipped keys. Running the command again with {self._target_flag} retries them."
            raise CommandFailed(f"{plural(failed, 'key')} could not be reverted", hint=hint)


async def _run(session: Session, key: bytes, range_end: bytes) -> None:
    async with create_client(AsyncClient, session.client_kwargs) as client:
        job = Revert(session, client, key, range_end)
        task = asyncio.create_task(job.run())
        with on_first_signal(task.cancel):
            await asyncio.wait([task])
        if task.cancelled():
            raise CommandFailed("interrupted", hint=job.progress_text)
        try:
            task.result()
        except EtcdError as error:
            failure = to_command_error(error)
            hint = "" if error.maybe_applied else failure.hint  # a rerun is safe without a check
            raise CommandFailed(failure.text, failure.code, f"{hint}\n{job.progress_text}".lstrip()) from None
        except BrokenPipeError:
            raise
        except OSError as error:
            text = f"cannot write the output, or a temporary file in {gettempdir()}: {format_os_error(error)}"
            raise CommandFailed(text, hint=job.progress_text) from None


def revert(invocation: Invocation) -> None:
    flags = invocation.flags
    key, range_end = parse_key_range(flags, "revert")
    if not key or len(flags.arguments) > 2 or (range_end not in (b"", FROM_KEY) and range_end <= key):
        raise CommandFailed("revert takes a key, a key with --prefix, or a key and a greater end", EXIT_BAD_ARGUMENTS)
    if "from" not in flags.changed and (unused := {"to-time", "encryption-key-file", "from-keyspace"} & flags.changed):
        raise CommandFailed(f"--{min(unused)} needs a backup: add --from=URL", EXIT_BAD_ARGUMENTS)
    if flags["to-revision"] < 1 and "to-time" not in flags.changed:
        raise CommandFailed("revert needs a positive --to-revision, or --to-time with --from", EXIT_BAD_ARGUMENTS)
    if not 1 <= flags["max-txn-ops"] <= MAX_TXN_OPS:
        raise CommandFailed(f"--max-txn-ops must be 1 to {MAX_TXN_OPS}", EXIT_BAD_ARGUMENTS)
    session = Session(invocation)
    session.check_format()
    asyncio.run(_run(session, key, range_end))
