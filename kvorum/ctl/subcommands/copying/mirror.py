"""`kvorumctl make-mirror`: copies keys to another cluster, then replicates their changes.

The copy reads both sides and writes only differences, so a restart is cheap. With --resume each transaction also stores
the mirror's revision, and the next run continues exactly there, even after a crash.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext
from enum import Enum, auto
from functools import partial
from hashlib import sha256
from typing import Any, Final, NamedTuple

from kvorum import AsyncClient, Compacted, EtcdError, LeaseNotFound, Timeout, Unavailable
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.cli.terminal import supports_escapes
from kvorum.base.quoting import quoted
from kvorum.client import api
from kvorum.client.exceptions import RolledBack
from kvorum.client.retry_loop import MIRROR, with_retries
from kvorum.client.values import Change, Event, KeyValue
from kvorum.ctl.first_signal import on_first_signal
from kvorum.ctl.long_jobs import map_concurrently
from kvorum.ctl.session import Session, argument_bytes, as_command_errors, client_kwargs, create_client
from kvorum.ctl.settings import EXIT_NO_LOGIN, Tls, parse_user
from kvorum.ctl.subcommands.copying.mirror_leases import MirrorLeases
from kvorum.ctl.subcommands.copying.mirror_recovery import read_bumps
from kvorum.ctl.tls_hints import tls_hint
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest

TXN_BYTES: Final = 1024 * 1024
"""The limit on the keys and values of one transaction; a server accepts 1.5 MiB."""

QUEUED_CHANGES: Final = 1000
"""Revisions that are read ahead while the mirror writes."""

REPORT_INTERVAL_S: Final = 30.0
"""The interval at which the number of changes is printed, as in etcdctl."""

REDRAW_S: Final = 1.0

MAX_LISTED_KEYS: Final = 20

CHECKPOINT_PREFIX: Final = b"kvorumctl/mirror/"
"""The prefix under which a mirror stores its progress in the destination. These keys are never copied."""

_OMITTED: Final = "Not mirrored: revisions, history, users, roles, settings, other keyspaces and v2 keys."
_NO_LEASES: Final = " Without --leases, copied keys have no lease."


class KeyMapping(NamedTuple):
    """Maps source keys to destination keys, preserving their order."""

    prefix: bytes
    dest_prefix: bytes

    def __call__(self, key: bytes) -> bytes:
        return self.dest_prefix + key.removeprefix(self.prefix)

    @property
    def checkpoint_key(self) -> bytes:
        """The hashed text is a stored format: with another, --resume would not find an earlier run's checkpoint."""
        text = f"KeyMapping(prefix={self.prefix!r}, mirrored={self.dest_prefix!r})"
        return CHECKPOINT_PREFIX + sha256(text.encode()).hexdigest()[:16].encode()

    @property
    def can_prune(self) -> bool:
        """False if a prefix is copied to the destination's root, where its keys cannot be told from others."""
        return bool(self.dest_prefix) or not self.prefix


async def differences(
    source: AsyncIterator[KeyValue], mirror: AsyncIterator[KeyValue], mapping: KeyMapping, leases: bool
) -> AsyncIterator[tuple[bytes, KeyValue | None]]:
    """Yields (destination key, source item) for each key that differs; the item is None for a key that the source
    lacks."""
    source_item = await _next_data_key(source)
    mirror_item = await _next_data_key(mirror)
    while source_item is not None or mirror_item is not None:
        name = mapping(source_item.key) if source_item is not None else b""
        if mirror_item is None or (source_item is not None and name < mirror_item.key):
            yield name, source_item
            source_item = await _next_data_key(source)
        elif source_item is None or mirror_item.key < name:
            yield mirror_item.key, None
            mirror_item = await _next_data_key(mirror)
        else:
            if source_item.value != mirror_item.value or (leases and source_item.lease != mirror_item.lease):
                yield name, source_item
            source_item = await _next_data_key(source)
            mirror_item = await _next_data_key(mirror)


async def _next_data_key(items: AsyncIterator[KeyValue]) -> KeyValue | None:
    """The next key that is not a mirror checkpoint."""
    async for item in items:
        if not item.key.startswith(CHECKPOINT_PREFIX):
            return item
    return None


class Batch:
    """The changes of one transaction, which may write each key only once."""

    def __init__(self, max_ops: int) -> None:
        self._max_ops = max_ops
        self._ops: list[RequestOp] = []
        self._keys: set[bytes] = set()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._ops)

    def has_capacity_for(self, name: bytes, size_bytes: int) -> bool:
        if not self._ops:
            return True
        return len(self._ops) < self._max_ops and self._bytes + size_bytes <= TXN_BYTES and name not in self._keys

    def add(self, name: bytes, item: KeyValue | None, lease: int) -> None:
        """Adds a put of `item`'s value, or a delete if it is None."""
        if item is None:
            self._ops.append(RequestOp(request_delete_range=DeleteRangeRequest(key=name)))
        else:
            self._ops.append(RequestOp(request_put=PutRequest(key=name, value=item.value, lease=lease)))
            self._bytes += len(item.value)
        self._keys.add(name)
        self._bytes += len(name)

    def take(self) -> list[RequestOp]:
        ops = self._ops
        self._ops = []
        self._keys = set()
        self._bytes = 0
        return ops


class Extra(Enum):
    """The treatment of the keys that only the destination has, during a copy."""

    KEEP = auto()
    DELETE = auto()
    STOP = auto()


class MirrorOptions(NamedTuple):
    mapping: KeyMapping
    revision: int
    """The revision to start following from; 0 copies all keys first."""
    max_ops: int
    resume: bool
    leases: bool
    once: bool
    check: bool
    prune: bool = False


class Mirror:
    def __init__(
        self,
        source: AsyncClient,
        mirror: AsyncClient,
        options: MirrorOptions,
        new_bar: Callable[[str, int], ProgressBar] = ProgressBar,
    ) -> None:
        self._source = source
        self._mirror = mirror
        self._options = options
        self._checkpoint_key = options.mapping.checkpoint_key
        self._source_cluster_id = ""
        self._leases = MirrorLeases(source, mirror, self._wake, self._warn) if options.leases else None
        self._queue: asyncio.Queue[Change] = asyncio.Queue(QUEUED_CHANGES)
        # Reserve one operation for the checkpoint, so that the transaction stays within the limit.
        self._batch = Batch(max(1, options.max_ops - options.resume))
        self._new_bar = new_bar
        self.progress = new_bar("starting", 0)
        self.written = 0
        self.revision = max(0, options.revision - 1)
        """The source revision up to which the mirror is complete."""
        self._copy_revisions: set[int] = set()
        """The destination's revisions at which this run has copied keys."""
        self._copying = False
        self.mismatches: list[str] = []
        """The first keys that `check` found to differ, each with the reason."""

    async def run(self) -> None:
        options = self._options
        has_start_revision = bool(self.revision) or (options.resume and await self._load_checkpoint())
        if options.prune or not has_start_revision:
            await self._copy(Extra.DELETE if options.prune else Extra.KEEP)
        elif options.once:
            await self._catch_up()
        while not options.once:
            try:
                await self._follow()
            except RolledBack:
                if not options.prune:
                    raise self._source_behind_error() from None
                self._warn("The source was rolled back: copying again")
                await self._copy(Extra.DELETE)
            except Compacted:
                if not await self._skip_bump():
                    await self._copy_after_compaction()

    async def _skip_bump(self) -> bool:
        """Continues after a recovery's revision bump if the mirror is exactly at its start. Returns whether it is."""
        bump = next((bump for bump in await read_bumps(self._source) if bump.from_revision == self.revision), None)
        if bump is None or await self._has_writes_after_checkpoint():  # `self.revision` then does not bound the mirror
            return False
        self._warn(f"A recovery has raised the source's revision to {bump.to_revision}: continuing there")
        await self._flush(bump.to_revision)
        return True

    async def _copy_after_compaction(self) -> None:
        self._warn("The source has compacted the changes that the mirror has missed: copying again")
        await self._copy(Extra.DELETE if self._options.prune else Extra.STOP)

    async def _require_nothing_to_undo(self, revision: int) -> None:
        """Raises CommandFailed unless the source at `revision` differs only by puts that the mirror has missed.

        Without the history, a key that only the destination has may be its own, deleted at the source, or lost there
        in a recovery. An older value at the source may be such a loss too. Only the operator can tell.
        """
        count = 0
        listed: list[str] = []
        async for name, item in self._differences("comparing", revision):
            if item is not None and (item.mod_revision > self.revision or (self._options.leases and item.lease)):
                continue  # a missed put, or a key whose lease has expired only in the mirror
            count += 1
            if count <= MAX_LISTED_KEYS:
                reason = "not in the source" if item is None else "changed in the mirror, or rolled back in the source"
                listed.append(f"{quoted(name)}: {reason}")
        if not count:
            return
        text = (
            f"the source has compacted the changes after revision {self.revision}, or was restored and may have lost "
            f"writes, so the mirror cannot tell which side is right for {count} keys"
        )
        restart = "run the command again without --rev" if self._options.revision else "run the command again"
        if self._options.resume:
            restart = f"delete the key {self._checkpoint_key.decode()} in the destination and {restart}"
        choices = f"To keep the keys that only the destination has, and overwrite the others, {restart}."
        if self._options.mapping.can_prune:
            choices += " To make the destination equal to the source, which deletes those keys, add --prune."
        raise CommandFailed(_with_list(text, listed, count), hint=choices)

    async def _has_writes_after_checkpoint(self) -> bool:
        """Returns whether an interrupted run may have written past the revision that it stored."""
        checkpoint = await self._mirror.get(self._checkpoint_key) if self._options.resume else None
        if checkpoint is None:
            return False
        async for item in self._mirror.scan(prefix=self._options.mapping.dest_prefix, keys_only=True):
            if item.mod_revision > checkpoint.mod_revision and not item.key.startswith(CHECKPOINT_PREFIX):
                return True
        return False

    def _source_behind_error(self) -> CommandFailed:
        """The mirror may hold the only copy of the newer data, so it is not overwritten without --prune."""
        text = f"the source is below revision {self.revision}, which the mirror has reached"
        return CommandFailed(f"{text}: if the source was restored, --prune rolls the mirror back too")

    async def _load_checkpoint(self) -> bool:
        """Resumes from an earlier run's checkpoint. Returns whether there is one."""
        checkpoint = await self._mirror.get(self._checkpoint_key)
        if checkpoint is None:
            return False
        cluster, _, revision = checkpoint.text.partition(" ")
        if cluster != await self._get_source_cluster_id():
            raise CommandFailed("the destination mirrors another cluster: empty it, or omit --resume")
        self.revision = int(revision)
        if self._leases is not None:
            await self._leases.resume(self._options.mapping.prefix)
        return True

    async def _get_source_cluster_id(self) -> str:
        if not self._source_cluster_id:
            self._source_cluster_id = f"{(await self._source_header()).cluster_id:x}"
        return self._source_cluster_id

    async def _source_header(self) -> ResponseHeader:
        request = RangeRequest(key=self._options.mapping.prefix or b"\0", count_only=True)
        return (await self._source.call(api.RANGE, request)).header

    async def _catch_up(self) -> None:
        """Write what has changed at the source since `self.revision`, deletions included."""
        mapping = self._options.mapping
        revision = (await self._source_header()).revision
        if revision < self.revision:
            raise self._source_behind_error()
        current_keys, previous_keys = (
            self._source.scan(prefix=mapping.prefix, revision=at) for at in (revision, self.revision)
        )
        try:
            async for key, item in differences(current_keys, previous_keys, KeyMapping(b"", b""), self._options.leases):
                await self._add(mapping(key), item)
        except Compacted:
            if await self._skip_bump():
                await self._catch_up()
            else:
                await self._copy_after_compaction()
            return
        if self._options.revision:
            await self._flush(revision)
        else:  # an interrupted run may have written past the revision that it stored
            await self._copy(Extra.KEEP, revision)

    async def _copy(self, extra: Extra, revision: int = 0) -> None:
        """Write what differs from the source at `revision` (0: the current one). A compaction restarts the comparison,
        but what has been copied is not written again."""
        self._copying = True
        while True:
            await self._flush(0)
            revision = revision or (await self._source_header()).revision
            try:
                if extra is Extra.STOP:
                    await self._require_nothing_to_undo(revision)
                elif extra is Extra.KEEP and self._copy_revisions:
                    await self._delete_outdated_copies(revision)
                async for name, item in self._differences("copying", revision):
                    if item is not None or extra is Extra.DELETE:
                        await self._add(name, item)
                break
            except Compacted:
                self._warn("A compaction interrupted the copy: continuing at the current revision")
                revision = 0
        await self._flush(revision)
        self._copying = False

    async def _delete_outdated_copies(self, revision: int) -> None:
        """Delete the keys that this run has copied and the source has deleted since. No watch will report them."""
        mapping = self._options.mapping
        source = self._source.scan(prefix=mapping.prefix, revision=revision, keys_only=True)
        mirror = self._mirror.scan(prefix=mapping.dest_prefix, keys_only=True)
        copies = (item async for item in mirror if item.mod_revision in self._copy_revisions)
        async for name, item in differences(source, copies, mapping, leases=False):
            if item is None:
                await self._add(name, None)

    async def _differences(self, label: str, revision: int) -> AsyncIterator[tuple[bytes, KeyValue | None]]:
        mapping = self._options.mapping
        self._start_progress(label, await self._source.count(prefix=mapping.prefix, revision=revision))

        async def source_items() -> AsyncIterator[KeyValue]:
            async for item in self._source.scan(prefix=mapping.prefix, revision=revision):
                self.progress.advance(1)
                yield item

        mirror_items = self._mirror.scan(prefix=mapping.dest_prefix)
        async for difference in differences(source_items(), mirror_items, mapping, self._options.leases):
            yield difference

    def _start_progress(self, label: str, total: int = 0) -> None:
        self.progress.close()
        self.progress = self._new_bar(label, total)

    def _warn(self, text: str) -> None:
        self.progress.close()
        sys.stderr.write(text + "\n")

    async def _follow(self) -> None:
        """Replicates changes. The next batch grows while a transaction is in flight."""
        queue = self._queue = asyncio.Queue(QUEUED_CHANGES)

        async def read() -> None:
            changes = self._source.watch(prefix=self._options.mapping.prefix, after=self.revision)
            if self.revision >= self._options.revision:  # --rev may be in the future
                changes.replies.seen = self.revision
            async with changes:
                async for change in changes:
                    await queue.put(change)

        reader = asyncio.ensure_future(read())
        self._start_progress(self._following_label)
        try:
            while True:
                await self._rewrite_expired_lease_keys()
                change = await _next_change(queue, reader)
                writing = asyncio.ensure_future(self._write_changes(change, queue))
                try:
                    await asyncio.shield(writing)
                except asyncio.CancelledError:
                    # The destination may already have these changes, so `check` needs their revision.
                    reader.cancel()
                    await writing
                    raise
        finally:
            reader.cancel()

    async def _write_changes(self, change: Change, queue: asyncio.Queue[Change]) -> None:
        """Writes `change`, and those behind it until the queue is empty."""
        revision = self.revision
        while True:
            for event in change.events:
                await self._add_event(event)
            revision = max(revision, change.revision)
            if queue.empty():
                break
            change = queue.get_nowait()
        await self._flush(revision)
        self.progress.label = self._following_label

    @property
    def _following_label(self) -> str:
        return f"following, {self.written} changes written"

    def _wake(self) -> None:
        """Makes `_follow` check for expired leases, even if no change arrives."""
        if self._queue.empty():
            self._queue.put_nowait(Change(0, ()))

    async def _rewrite_expired_lease_keys(self) -> None:
        """Rewrites the keys of leases that expired only in the mirror. The watch delivers those that have changed since
        `revision`."""
        while self._leases is not None and self._leases.expired:
            lease = self._leases.expired.pop()
            try:
                keys = (await with_retries(partial(self._source.lease_info, lease, keys=True), MIRROR)).keys
            except LeaseNotFound:
                continue  # the watch reports the deletion of its keys
            mirrored_keys = [
                key
                for key in keys
                if key.startswith(self._options.mapping.prefix) and not key.startswith(CHECKPOINT_PREFIX)
            ]
            async for item in map_concurrently(self._get_source_key, mirrored_keys):
                if item is not None and item.lease == lease and item.mod_revision <= self.revision:
                    await self._add(self._options.mapping(item.key), item)
            await self._flush(0)

    async def _get_source_key(self, key: bytes) -> KeyValue | None:
        return await with_retries(partial(self._source.get, key), MIRROR)

    async def _add_event(self, event: Event) -> None:
        if not event.key.startswith(CHECKPOINT_PREFIX):
            await self._add(self._options.mapping(event.key), event.item if event.kind == "put" else None)

    async def _add(self, name: bytes, item: KeyValue | None) -> None:
        if not self._batch.has_capacity_for(name, len(name) + (len(item.value) if item is not None else 0)):
            await self._flush(0)
        self._batch.add(name, item, item.lease if self._leases is not None and item is not None else 0)
        self.written += 1

    async def _flush(self, revision: int) -> None:
        """Writes the batch, which completes the mirror up to `revision` (0 if unknown)."""
        ops = self._batch.take()
        if self._options.resume and revision:
            checkpoint = f"{await self._get_source_cluster_id()} {revision}".encode()
            ops.append(RequestOp(request_put=PutRequest(key=self._checkpoint_key, value=checkpoint)))
        if self._leases is not None:
            await _map_leases(ops, self._leases.mirror_lease)
        while ops:
            try:
                reply = await self._mirror.call(api.TXN, TxnRequest(success=ops))
                if self._copying and any(op.HasField("request_put") for op in ops):
                    self._copy_revisions.add(reply.header.revision)
                break
            except LeaseNotFound:
                if self._leases is None:
                    raise
                await _map_leases(ops, self._leases.regrant_lease)
            except Unavailable, Timeout:  # the transaction is idempotent
                await asyncio.sleep(MIRROR.backoff.first_s)
        self.revision = revision or self.revision

    async def check(self) -> int:
        """Returns the number of keys that differ from the source."""
        while True:
            count = 0
            self.mismatches = []
            try:
                async for name, item in self._differences("comparing", self.revision):
                    count += 1
                    if count <= MAX_LISTED_KEYS:
                        reason = "not in the source" if item is None else "missing or different in the mirror"
                        self.mismatches.append(f"{quoted(name)}: {reason}")
                return count
            except Compacted:
                self._warn("A compaction interrupted the comparison: continuing at the current revision")
                if self._options.once:
                    await self._copy(Extra.DELETE if self._options.prune else Extra.KEEP)
                else:
                    self.revision = (await self._source_header()).revision


async def _map_leases(ops: list[RequestOp], map_lease: Callable[[int], Awaitable[int]]) -> None:
    """Replaces the source's leases in the puts with the mirror's."""
    leases = list({op.request_put.lease for op in ops} - {0})
    mapped = dict(zip(leases, [lease async for lease in map_concurrently(map_lease, leases)], strict=True))
    for op in ops:
        if op.request_put.lease:
            op.request_put.lease = mapped[op.request_put.lease]


async def _next_change(queue: asyncio.Queue[Change], reader: asyncio.Future[None]) -> Change:
    """Raises the reader's error if it fails first."""
    getter = asyncio.ensure_future(queue.get())
    both: list[asyncio.Future[Any]] = [getter, reader]
    await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
    if getter.done():
        return getter.result()
    getter.cancel()
    reader.result()
    raise AssertionError("a watch does not end by itself")


def make(invocation: Invocation) -> int:
    flags = invocation.flags
    if len(flags.arguments) != 1:
        raise CommandFailed("make-mirror takes one destination argument", EXIT_BAD_ARGUMENTS)
    if flags["no-dest-prefix"] and flags["dest-prefix"]:
        raise CommandFailed(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one", EXIT_BAD_ARGUMENTS
        )
    session = Session(invocation, no_default_timeout=True)
    prefix = argument_bytes(flags["prefix"])
    dest_prefix = b"" if flags["no-dest-prefix"] else argument_bytes(flags["dest-prefix"]) or prefix
    options = MirrorOptions(
        mapping=KeyMapping(prefix, dest_prefix),
        revision=flags["rev"],
        max_ops=flags["max-txn-ops"],
        resume=flags["resume"],
        leases=flags["leases"],
        once=flags["once"],
        check=flags["check"] or flags["once"],
        prune=flags["prune"],
    )
    if options.prune and (options.revision or not options.mapping.can_prune):
        raise CommandFailed("--prune cannot be combined with --rev or --no-dest-prefix", EXIT_BAD_ARGUMENTS)
    with as_command_errors():
        return asyncio.run(_make(session, flags.arguments[0], options))


async def _make(session: Session, destination: str, options: MirrorOptions) -> int:
    flags = session.flags
    destination_kwargs = _destination_kwargs(session, destination)
    async with (
        create_client(AsyncClient, session.client_kwargs) as source,
        create_client(AsyncClient, destination_kwargs) as target,
    ):
        await _connect_both(session, source, target, options)
        print(_OMITTED + ("" if options.leases else _NO_LEASES), file=sys.stderr, flush=True)
        if (options.once or options.prune) and not await source.count(prefix=options.mapping.prefix):
            effect = "--prune deletes all keys under the destination's prefix" if options.prune else "nothing is copied"
            print(f"Warning: the source has no key with the prefix {flags['prefix']!r}, so {effect}.", file=sys.stderr)
        mirror = Mirror(source, target, options, lambda *args: ProgressBar(*args, enabled=session.is_pretty))
        run_task = asyncio.ensure_future(mirror.run())
        report_task = asyncio.ensure_future(_report_progress(mirror, session))
        try:
            with on_first_signal(run_task.cancel) if options.check else nullcontext():
                await asyncio.wait([run_task])
            if not run_task.cancelled():
                run_task.result()
            if not options.check:
                return 0
            mismatch_count = await mirror.check()
        finally:
            report_task.cancel()
            mirror.progress.close()
        if mismatch_count:
            raise CommandFailed(_describe_mismatches(mirror, mismatch_count, options))
        session.write(f"The mirror is the same as the source at revision {mirror.revision}\n")
        return 0


def _destination_kwargs(session: Session, destination: str) -> dict[str, Any]:
    flags = session.flags
    secured = flags["dest-cert"] or flags["dest-cacert"] or not flags["dest-insecure-transport"]
    tls = Tls(flags["dest-cacert"], flags["dest-cert"], flags["dest-key"], verify=True) if secured else None
    user = parse_user(flags["dest-user"], flags["dest-password"], "Destination Password: ")
    keyspace = {"keyspace": flags["dest-keyspace"]} if "dest-keyspace" in flags.changed else {}
    return client_kwargs((destination,), tls, user, session.timeout_s, session.limits, "dest-") | keyspace


async def _connect_both(session: Session, source: AsyncClient, target: AsyncClient, options: MirrorOptions) -> None:
    """Logs in to both clusters. Only a single pass fails if one is unreachable; a continuous mirror waits."""
    for client, prefix in ((source, ""), (target, "dest-")):
        if problem := await _connection_problem(client, session.login_timeout_s or None):
            text = f"{'destination' if prefix else 'source'}: {problem}"
            if options.once:
                raise CommandFailed(text, EXIT_NO_LOGIN, tls_hint(problem, prefix))
            print(f"Waiting for the {text}. {tls_hint(problem, prefix)}".rstrip(), file=sys.stderr, flush=True)
        await (_log_in_to_destination(session, client) if prefix else session.log_in(client))


def _describe_mismatches(mirror: Mirror, mismatch_count: int, options: MirrorOptions) -> str:
    heading = f"{mismatch_count} keys of the mirror differ from the source at revision {mirror.revision}"
    text = _with_list(heading, mirror.mismatches, mismatch_count)
    if options.mapping.can_prune and not options.prune:
        text += "\n--prune deletes the keys that are not in the source"
    return text


def _with_list(heading: str, listed: list[str], count: int) -> str:
    """Returns the heading, followed by the lines that describe the first of `count` keys."""
    lines = [heading, *(f"  {line}" for line in listed)]
    if count > len(listed):
        lines.append(f"  and {count - len(listed)} more")
    return "\n".join(lines)


async def _log_in_to_destination(session: Session, client: AsyncClient) -> None:
    """The usual error for an unreachable cluster names --endpoints, which is the source."""
    with as_command_errors(EXIT_NO_LOGIN):
        try:
            await client.log_in(timeout=session.login_timeout_s)
        except (Unavailable, Timeout) as error:
            hint = f"Is the destination running, and is its address right? {tls_hint(error.message, 'dest-')}"
            raise CommandFailed(f"destination: {error.message}", EXIT_NO_LOGIN, hint.rstrip()) from None


async def _connection_problem(client: AsyncClient, timeout_s: float | None) -> str:
    """Why no member can be reached. The mirror's own calls have no timeout, and would wait in silence."""
    try:
        await client.call(api.RANGE, RangeRequest(key=CHECKPOINT_PREFIX, serializable=True), timeout=timeout_s)
    except EtcdError as error:  # any other error is temporary, or is reported by the mirror's own calls
        if isinstance(error, Unavailable) and not error.endpoint:
            return error.message
    return ""


async def _report_progress(mirror: Mirror, session: Session) -> None:
    """Redraws the progress bar of the format `pretty`; otherwise prints the number of changes periodically."""
    if session.is_pretty and sys.stdout.isatty() and supports_escapes(sys.stderr):
        while True:
            await asyncio.sleep(REDRAW_S)
            mirror.progress.advance(0)
    while True:
        await asyncio.sleep(REPORT_INTERVAL_S)
        session.write(f"{mirror.written}\n")
        session.flush()
