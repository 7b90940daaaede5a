"""`kvorumctl make-mirror`: copies keys to another cluster, then replicates their changes.

The copy reads both sides and writes only differences, so a restart is cheap. With --resume each transaction also stores
the mirror's revision, and the next run continues exactly there, even after a crash.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from hashlib import sha256
from typing import Any, Final, NamedTuple

from kvorum import AsyncClient, Compacted, EtcdError, LeaseNotFound, Timeout, Unavailable
from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.cli.progress_bar import ProgressBar
from kvorum.cli.quoting import quoted
from kvorum.cli.terminal import supports_escapes
from kvorum.client import api
from kvorum.client.exceptions import RolledBack
from kvorum.client.values import Change, Event, KeyValue
from kvorum.ctl.session import Session, access, connect, failed, raw
from kvorum.ctl.settings import EXIT_NO_LOGIN, Tls, user_from
from kvorum.ctl.subcommands.mirror_leases import PAUSE_S, MirrorLeases, for_each, patiently
from kvorum.ctl.subcommands.scratch import on_first_signal
from kvorum.ctl.tls_hints import tls_hint
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest

TXN_BYTES: Final = 1024 * 1024
"""Of keys and values in one transaction; a server takes 1.5 MiB."""

QUEUED_CHANGES: Final = 1000
"""Revisions that are read ahead while the mirror writes."""

TELL_S: Final = 30.0
"""Between two numbers of changes, as etcdctl writes them."""

REDRAW_S: Final = 1.0
"""Between two looks at the bar while nothing changes."""

NAMED_KEYS: Final = 20
"""A failed comparison lists at most this many keys."""

PLACES: Final = b"kvorumctl/mirror/"
"""The prefix under which a mirror stores its progress in the destination. These keys are never copied."""

_OMITTED: Final = "Not mirrored: revisions, history, users, roles, settings, other keyspaces and v2 keys."
_NO_LEASES: Final = " Without --leases, copied keys have no lease."


class KeyMapping(NamedTuple):
    """Maps source keys to destination keys, preserving their order."""

    prefix: bytes
    mirrored: bytes

    def __call__(self, key: bytes) -> bytes:
        return self.mirrored + key.removeprefix(self.prefix)

    @property
    def can_prune(self) -> bool:
        """False if a prefix is copied to the destination's root, where its keys cannot be told from others."""
        return bool(self.mirrored) or not self.prefix


async def differences(
    source: AsyncIterator[KeyValue], mirror: AsyncIterator[KeyValue], names: KeyMapping, leases: bool
) -> AsyncIterator[tuple[bytes, KeyValue | None]]:
    """(name, what it should be) of each key of the mirror that is not as in the source; None: it should not exist."""
    theirs, ours = await _next(source), await _next(mirror)
    while theirs is not None or ours is not None:
        name = names(theirs.key) if theirs is not None else b""
        if ours is None or (theirs is not None and name < ours.key):
            yield name, theirs
            theirs = await _next(source)
        elif theirs is None or ours.key < name:
            yield ours.key, None
            ours = await _next(mirror)
        else:
            if theirs.value != ours.value or (leases and theirs.lease != ours.lease):
                yield name, theirs
            theirs, ours = await _next(source), await _next(mirror)


async def _next(items: AsyncIterator[KeyValue]) -> KeyValue | None:
    """The next key that is not a mirror's own."""
    async for item in items:
        if not item.key.startswith(PLACES):
            return item
    return None


class Batch:
    """Changes that go into one transaction. A key can be in it once."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._ops: list[RequestOp] = []
        self._names: set[bytes] = set()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._ops)

    def takes(self, name: bytes, size_bytes: int) -> bool:
        """Whether there is room for one more change."""
        if not self._ops:
            return True
        return len(self._ops) < self._most and self._bytes + size_bytes <= TXN_BYTES and name not in self._names

    def add(self, name: bytes, item: KeyValue | None, lease: int) -> None:
        """A key that is to be like `item`, or, without one, to go."""
        if item is None:
            self._ops.append(RequestOp(request_delete_range=DeleteRangeRequest(key=name)))
        else:
            self._ops.append(RequestOp(request_put=PutRequest(key=name, value=item.value, lease=lease)))
            self._bytes += len(item.value)
        self._names.add(name)
        self._bytes += len(name)

    def take(self) -> list[RequestOp]:
        """All of it; the batch is empty then."""
        ops, self._ops, self._names, self._bytes = self._ops, [], set(), 0
        return ops


class MirrorOptions(NamedTuple):
    """The options of `make-mirror`."""

    names: KeyMapping
    revision: int
    """Follow from here on; 0: copy first."""
    most_ops: int
    resume: bool
    leases: bool
    once: bool
    check: bool
    prune: bool = False


class Mirror:
    """One run of `make-mirror`."""

    def __init__(
        self,
        source: AsyncClient,
        mirror: AsyncClient,
        how: MirrorOptions,
        bar: Callable[[str, int], ProgressBar] = ProgressBar,
    ) -> None:
        self._source = source
        self._mirror = mirror
        self._how = how
        self._place = PLACES + sha256(repr(how.names).encode()).hexdigest()[:16].encode()
        self._cluster = ""
        self._leases = MirrorLeases(source, mirror, self._wake, self._warn) if how.leases else None
        self._queue: asyncio.Queue[Change] = asyncio.Queue(QUEUED_CHANGES)
        """What is to be written next."""
        # A place for the transaction's own key, which may not make it larger than is allowed.
        self._batch = Batch(max(1, how.most_ops - how.resume))
        self._bar = bar
        self.progress = bar("starting", 0)
        """Of what is being done."""
        self.written = 0
        """Changes so far."""
        self.revision = max(0, how.revision - 1)
        """The mirror has all up to this one."""
        self._copied_at: set[int] = set()
        """The destination's revisions at which this run has copied keys."""
        self._copying = False
        self.mismatches: list[str] = []
        """The first keys that `check` found to differ, each with the reason."""

    async def run(self) -> None:
        """Copy, then follow until it is cancelled."""
        how = self._how
        known = bool(self.revision) or (how.resume and await self._resumed())
        if how.prune or not known:
            await self._copy(clean=how.prune)
        elif how.once:
            await self._catch_up()
        while not how.once:
            try:
                await self._follow()
            except RolledBack:
                if not how.prune:
                    raise self._source_is_behind() from None
                self._warn("The source was rolled back: copying again")
            except Compacted:
                self._warn("The source has compacted the changes that the mirror has missed: copying again")
            await self._copy(clean=True)

    def _source_is_behind(self) -> CommandFailed:
        """The mirror may hold the only copy of the newer data, so it is not overwritten without --prune."""
        text = f"the source is below revision {self.revision}, which the mirror has reached"
        return CommandFailed(f"{text}: if the source was restored, --prune rolls the mirror back too")

    async def _resumed(self) -> bool:
        """Take up the place that an earlier run has left."""
        place = await self._mirror.get(self._place)
        if place is None:
            return False
        cluster, _, revision = place.text.partition(" ")
        if cluster != await self._source_cluster():
            raise CommandFailed("the destination mirrors another cluster: empty it, or omit --resume")
        self.revision = int(revision)
        if self._leases is not None:
            await self._leases.take_up(self._how.names.prefix)
        return True

    async def _source_cluster(self) -> str:
        if not self._cluster:
            self._cluster = f"{(await self._source_header()).cluster_id:x}"
        return self._cluster

    async def _source_header(self) -> ResponseHeader:
        request = RangeRequest(key=self._how.names.prefix or b"\0", count_only=True)
        return (await self._source.call(api.RANGE, request)).header

    async def _catch_up(self) -> None:
        """Write what has changed at the source since `self.revision`, deletions included."""
        names = self._how.names
        revision = (await self._source_header()).revision
        if revision < self.revision:
            raise self._source_is_behind()
        now, before = (self._source.scan(prefix=names.prefix, revision=at) for at in (revision, self.revision))
        try:
            async for key, item in differences(now, before, KeyMapping(b"", b""), self._how.leases):
                await self._add(names(key), item)
        except Compacted:
            self._warn("The source has compacted the changes that the mirror has missed: copying again")
            await self._copy(clean=False)
            return
        if self._how.revision:
            await self._write(revision)
        else:  # an interrupted run may have written past the revision that it stored
            await self._copy(clean=False, revision=revision)

    async def _copy(self, clean: bool, revision: int = 0) -> None:
        """Write what differs from the source at `revision` (0: the current one). `clean`: also delete the keys that the
        source does not have. A compaction restarts the comparison, but what has been copied is not written again."""
        if clean and not self._how.names.can_prune:
            raise CommandFailed("deleted keys cannot be identified at the destination's root: empty it and start again")
        self._copying = True
        while True:
            await self._write(0)
            revision = revision or (await self._source_header()).revision
            try:
                if self._copied_at and not clean:
                    await self._delete_outdated_copies(revision)
                async for name, item in self._differences("copying", revision):
                    if item is not None or clean:
                        await self._add(name, item)
                break
            except Compacted:
                self._warn("A compaction interrupted the copy: continuing at the current revision")
                revision = 0
        await self._write(revision)
        self._copying = False

    async def _delete_outdated_copies(self, revision: int) -> None:
        """Delete the keys that this run has copied and the source has deleted since. No watch will report them."""
        names = self._how.names
        source = self._source.scan(prefix=names.prefix, revision=revision, keys_only=True)
        mirror = self._mirror.scan(prefix=names.mirrored, keys_only=True)
        copies = (item async for item in mirror if item.mod_revision in self._copied_at)
        async for name, item in differences(source, copies, names, leases=False):
            if item is None:
                await self._add(name, None)

    async def _differences(self, label: str, revision: int) -> AsyncIterator[tuple[bytes, KeyValue | None]]:
        names = self._how.names
        self._begin(label, await self._source.count(prefix=names.prefix, revision=revision))

        async def theirs() -> AsyncIterator[KeyValue]:
            async for item in self._source.scan(prefix=names.prefix, revision=revision):
                self.progress.advance(1)
                yield item

        ours = self._mirror.scan(prefix=names.mirrored)
        async for difference in differences(theirs(), ours, names, self._how.leases):
            yield difference

    def _begin(self, label: str, total: int = 0) -> None:
        self.progress.close()
        self.progress = self._bar(label, total)

    def _warn(self, text: str) -> None:
        self.progress.close()
        sys.stderr.write(text + "\n")

    async def _follow(self) -> None:
        """Write what happens. While one transaction is under way the next one grows."""
        queue = self._queue = asyncio.Queue(QUEUED_CHANGES)

        async def read() -> None:
            changes = self._source.watch(prefix=self._how.names.prefix, after=self.revision)
            if self.revision >= self._how.revision:  # --rev may be in the future
                changes.replies.seen = self.revision
            async with changes:
                async for change in changes:
                    await queue.put(change)

        reading = asyncio.ensure_future(read())
        self._begin(self._following)
        try:
            while True:
                await self._restore()
                change = await _first(queue, reading)
                revision = self.revision
                while True:
                    for event in change.events:
                        await self._take(event)
                    revision = max(revision, change.revision)
                    if queue.empty():
                        break
                    change = queue.get_nowait()
                await self._write(revision)
                self.progress.label = self._following
        finally:
            reading.cancel()

    @property
    def _following(self) -> str:
        return f"following, {self.written} changes written"

    def _wake(self) -> None:
        """Have `_follow` look at the leases now, though nothing may change."""
        if self._queue.empty():
            self._queue.put_nowait(Change(0, ()))

    async def _restore(self) -> None:
        """Write the keys of leases again that had ended in the mirror alone. The watch brings those that have changed
        since `revision`."""
        while self._leases is not None and self._leases.ended:
            lease = self._leases.ended.pop()
            try:
                keys = (await patiently(partial(self._source.lease_info, lease, keys=True))).keys
            except LeaseNotFound:
                continue  # the watch tells what has become of its keys
            mirrored = [key for key in keys if key.startswith(self._how.names.prefix) and not key.startswith(PLACES)]
            async for item in for_each(self._source_key, mirrored):
                if item is not None and item.lease == lease and item.mod_revision <= self.revision:
                    await self._add(self._how.names(item.key), item)
            await self._write(0)

    async def _source_key(self, key: bytes) -> KeyValue | None:
        return await patiently(partial(self._source.get, key))

    async def _take(self, event: Event) -> None:
        if not event.key.startswith(PLACES):
            await self._add(self._how.names(event.key), event.item if event.kind == "put" else None)

    async def _add(self, name: bytes, item: KeyValue | None) -> None:
        if not self._batch.takes(name, len(name) + (len(item.value) if item is not None else 0)):
            await self._write(0)
        self._batch.add(name, item, item.lease if self._leases is not None and item is not None else 0)
        self.written += 1

    async def _write(self, revision: int) -> None:
        """Write the batch; all of the source up to `revision` is mirrored then (0: that is not known)."""
        ops = self._batch.take()
        if self._how.resume and revision:
            place = f"{await self._source_cluster()} {revision}".encode()
            ops.append(RequestOp(request_put=PutRequest(key=self._place, value=place)))
        if self._leases is not None:
            await _give_leases(ops, self._leases.carried)
        while ops:
            try:
                reply = await self._mirror.call(api.TXN, TxnRequest(success=ops))
                if self._copying and any(op.HasField("request_put") for op in ops):
                    self._copied_at.add(reply.header.revision)
                break
            except LeaseNotFound:
                if self._leases is None:
                    raise
                await _give_leases(ops, self._leases.carried_again)
            except (Unavailable, Timeout):  # written twice it is the same
                await asyncio.sleep(PAUSE_S)
        self.revision = revision or self.revision

    async def check(self) -> int:
        """How many keys are not as in the source."""
        while True:
            count, self.mismatches = 0, []
            try:
                async for name, item in self._differences("comparing", self.revision):
                    count += 1
                    if count <= NAMED_KEYS:
                        reason = "not in the source" if item is None else "missing or different in the mirror"
                        self.mismatches.append(f"{quoted(name)}: {reason}")
                return count
            except Compacted:
                self._warn("A compaction interrupted the comparison: continuing at the current revision")
                if self._how.once:
                    await self._copy(clean=self._how.prune)
                else:
                    self.revision = (await self._source_header()).revision


async def _give_leases(ops: list[RequestOp], carried: Callable[[int], Awaitable[int]]) -> None:
    """Put those of the mirror in the place of the source's."""
    leases = list({op.request_put.lease for op in ops} - {0})
    given = dict(zip(leases, [lease async for lease in for_each(carried, leases)], strict=True))
    for op in ops:
        if op.request_put.lease:
            op.request_put.lease = given[op.request_put.lease]


async def _first(queue: asyncio.Queue[Change], reading: asyncio.Future[None]) -> Change:
    """The next change; raises what the reader ends with."""
    getting = asyncio.ensure_future(queue.get())
    both: list[asyncio.Future[Any]] = [getting, reading]
    await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
    if getting.done():
        return getting.result()
    getting.cancel()
    reading.result()
    raise AssertionError("a watch does not end by itself")


def make(call: Invocation) -> int:
    """Runs `make-mirror`."""
    given = call.given
    if len(given.arguments) != 1:
        raise CommandFailed("make-mirror takes one destination argument", EXIT_BAD_ARGUMENTS)
    if given["no-dest-prefix"] and given["dest-prefix"]:
        raise CommandFailed(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one", EXIT_BAD_ARGUMENTS
        )
    session = Session(call, patient=True)
    prefix = raw(given["prefix"])
    mirrored = b"" if given["no-dest-prefix"] else raw(given["dest-prefix"]) or prefix
    how = MirrorOptions(
        names=KeyMapping(prefix, mirrored),
        revision=given["rev"],
        most_ops=given["max-txn-ops"],
        resume=given["resume"],
        leases=given["leases"],
        once=given["once"],
        check=given["check"] or given["once"],
        prune=given["prune"],
    )
    if how.prune and (how.revision or not how.names.can_prune):
        raise CommandFailed("--prune cannot be combined with --rev or --no-dest-prefix", EXIT_BAD_ARGUMENTS)
    try:
        return asyncio.run(_make(session, given.arguments[0], how))
    except EtcdError as error:
        raise failed(error) from None


async def _make(session: Session, destination: str, how: MirrorOptions) -> int:
    given = session.given
    secured = given["dest-cert"] or given["dest-cacert"] or not given["dest-insecure-transport"]
    tls = Tls(given["dest-cacert"], given["dest-cert"], given["dest-key"], verify=True) if secured else None
    user = user_from(given["dest-user"], given["dest-password"], "Destination Password: ")
    keyspace = {"keyspace": given["dest-keyspace"]} if "dest-keyspace" in given.changed else {}
    async with (
        connect(AsyncClient, session.access) as source,
        connect(AsyncClient, access((destination,), tls, user, session.timeout_s, session.limits) | keyspace) as there,
    ):
        for client, prefix in ((source, ""), (there, "dest-")):
            if problem := await _connection_problem(client, session.login_timeout_s or None):
                text = f"{'destination' if prefix else 'source'}: {problem}"
                if how.once:
                    raise CommandFailed(text, EXIT_NO_LOGIN, tls_hint(problem, prefix))
                print(f"Waiting for the {text}. {tls_hint(problem, prefix)}".rstrip(), file=sys.stderr, flush=True)
            await session.log_in(client)
        print(_OMITTED + ("" if how.leases else _NO_LEASES), file=sys.stderr, flush=True)
        mirror = Mirror(source, there, how)
        working = asyncio.ensure_future(mirror.run())
        telling = asyncio.ensure_future(_tell(mirror, session))
        try:
            with on_first_signal(working.cancel) if how.check else nullcontext():
                await asyncio.wait([working])
            if not working.cancelled():
                working.result()
            if not how.check:
                return 0
            different = await mirror.check()
        finally:
            telling.cancel()
            mirror.progress.close()
        if different:
            lines = [f"{different} keys of the mirror differ from the source at revision {mirror.revision}"]
            lines += [f"  {mismatch}" for mismatch in mirror.mismatches]
            if different > NAMED_KEYS:
                lines.append(f"  and {different - NAMED_KEYS} more")
            if how.names.can_prune and not how.prune:
                lines.append("--prune deletes the keys that are not in the source")
            raise CommandFailed("\n".join(lines))
        session.write(f"The mirror is the same as the source at revision {mirror.revision}\n")
        return 0


async def _connection_problem(client: AsyncClient, timeout_s: float | None) -> str:
    """Why no member can be reached. The mirror's own calls have no timeout, and would wait in silence."""
    try:
        await client.call(api.RANGE, RangeRequest(key=PLACES, serializable=True), timeout=timeout_s)
    except EtcdError as error:  # any other error is temporary, or is reported by the mirror's own calls
        if isinstance(error, Unavailable) and not error.endpoint:
            return error.message
    return ""


async def _tell(mirror: Mirror, session: Session) -> None:
    """Keep the bar alive on a terminal. Whoever else reads our output gets a number now and then."""
    if sys.stdout.isatty() and supports_escapes(sys.stderr):
        while True:
            await asyncio.sleep(REDRAW_S)
            mirror.progress.advance(0)
    while True:
        await asyncio.sleep(TELL_S)
        session.write(f"{mirror.written}\n")
        session.flush()
