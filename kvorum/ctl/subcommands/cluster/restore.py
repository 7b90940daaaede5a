"""`kvorumctl cluster init --from`: creates a cluster of the waiting members from a snapshot or a continuous backup.

The members create nothing until all have restored the file (`node/join/restoring.py`). The cluster records its source,
so a repeated command either starts again, or finishes the steps after the commit.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from hashlib import sha256
from typing import Any, Final

from kvorum import AsyncClient, EtcdError
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.cli.tables import format_size
from kvorum.base.protocol.bumps import DEFAULT_BUMP, WRONG_CLOCK, clock_revision
from kvorum.base.protocol.restored import as_restored, awaiting_promotion
from kvorum.base.times import format_time
from kvorum.client import api
from kvorum.client.interfaces import Deadline
from kvorum.client.operator_api import RESTORE, UPLOAD
from kvorum.client.retry_loop import WAITING_MEMBER, with_retries
from kvorum.ctl.admin.cluster_settings import requested_name
from kvorum.ctl.context import OperatorContext, operator_command
from kvorum.ctl.session import create_client
from kvorum.ctl.stderr import log
from kvorum.ctl.subcommands.cluster.init import MIN_TIMEOUT_S
from kvorum.ctl.subcommands.cluster.restore_revocations import (
    Outcome,
    release_names,
    revoke_in_cluster,
    revoke_in_keyspace,
)
from kvorum.ctl.subcommands.cluster.restore_settings import EXPECTS_BACKUP, compare_settings
from kvorum.ctl.subcommands.cluster.restore_source import Contents, Snapshot, open_source
from kvorum.ctl.tls_hints import tls_hint
from kvorum.errors import MEMBER_WAITING, Code
from kvorum.pb.join_pb2 import RestorePlan, RestoreRequest, RestoreResponse, UploadRequest
from kvorum.pb.operator_pb2 import CatalogEntry, ClusterSettings, Description, RestoreRecord, SourceRecord
from kvorum.pb.rpc_pb2 import AlarmType, Member, MemberListRequest
from kvorum.tools.replication import recovery
from kvorum.tools.replication.standby import results
from kvorum.tools.replication.standby.switch import CONCURRENCY, Inventory
from kvorum.tools.source.interfaces import TransientError
from kvorum.tools.source.operator_client import OperatorClient

CHUNK_BYTES: Final = 1 << 20
CALL_TIMEOUT_S: Final = 120.0
"""A chunk may have to cross a slow link."""
POLL_S: Final = 0.2

REPEAT: Final = "It is safe to repeat this command."


class ClusterRuns(Exception):
    """The endpoint is not a waiting member that can restore."""


class WaitingMembers:
    """Calls a waiting member, without a login. A temporary failure is retried for --wait."""

    def __init__(self, client: AsyncClient, wait_s: float) -> None:
        self._client = client
        self._wait_s = wait_s

    async def call(self, method: api.Method[Any, RestoreResponse], request: Any) -> RestoreResponse:
        """Returns the member's response. Raises ClusterRuns and CommandFailed."""
        timeout_s = CALL_TIMEOUT_S if method is UPLOAD or request.from_etcd else MIN_TIMEOUT_S
        call = partial(self._client.call, method, request, timeout=timeout_s)
        deadline = Deadline(self._wait_s)
        reported = ""

        def report(error: Exception) -> None:
            nonlocal reported
            if isinstance(error, EtcdError) and error.message != reported:
                reported = error.message
                log.retrying(reported)

        try:
            return await with_retries(call, WAITING_MEMBER, is_expired=lambda: deadline.is_expired, on_retry=report)
        except EtcdError as error:
            if error.code == Code.UNIMPLEMENTED:
                raise ClusterRuns from None
            if not WAITING_MEMBER.is_temporary(error):
                raise CommandFailed(error.message) from None
            raise CommandFailed(error.message, hint=f"{tls_hint(error.message)} {REPEAT}".lstrip()) from None

    async def require_empty(self) -> RestoreResponse:
        """Raises as `call` unless all members wait without data."""
        try:
            return await self.call(RESTORE, RestoreRequest())
        except ClusterRuns:
            log.info("A member has data already, so nothing is restored. Checking whether that is from this source")
            raise

    async def restore(self, snapshot: Snapshot, plan: RestorePlan) -> None:
        """Sends the snapshot to all members, and waits until they have restored it and created the cluster."""
        state = await self.call(RESTORE, RestoreRequest(plan=plan))
        poll = RestoreRequest(plan=plan, cluster_id=state.cluster_id)
        log.info(f"Sending {format_size(plan.size_bytes)} to the members")
        with ProgressBar("sending", plan.size_bytes) as progress:
            while (offset := state.received_bytes) < plan.size_bytes:
                data = snapshot.read(offset, CHUNK_BYTES)
                state = await self.call(UPLOAD, UploadRequest(cluster_id=poll.cluster_id, offset=offset, data=data))
                progress.advance(state.received_bytes - offset)
        log.info("Restoring the snapshot on all members")
        with ProgressBar("restoring", plan.size_bytes) as progress:
            while not state.is_committed:
                await asyncio.sleep(POLL_S)
                restored_bytes = state.restored_bytes
                state = await self.call(RESTORE, poll)
                if state.received_bytes < plan.size_bytes:
                    raise CommandFailed("a member has lost the snapshot in a restart", hint=REPEAT)
                progress.advance(state.restored_bytes - restored_bytes)
        log.info("The cluster has the source's data and users. Waiting for its members to vote")


@operator_command
async def restore(context: OperatorContext) -> None:
    flags = context.flags
    _check_flags(context)
    name = requested_name(context)
    wait_s = flags["wait"] / 1e9
    client = create_client(AsyncClient, {**context.session.client_kwargs, "user": None, "password": None})
    waiting = WaitingMembers(await context.stack.enter_async_context(client), wait_s)
    async with open_source(flags) as source:
        source_id = sha256(source.identity() + bytes([flags["replica"], flags["keep-revision"]])).digest()
        is_new = False
        recorded = SourceRecord()
        try:
            candidates = await waiting.require_empty()
            async with source.open() as snapshot:
                contents = snapshot.inspect(has_checksum=not flags["skip-hash-check"])
                _require_requested_auth(context, contents, candidates.members_enabling_auth)
                plan = _plan(context, snapshot, contents, source_id)
                # Otherwise the members would also ignore an --enable-auth that an operator adds later.
                is_overriding = flags["disable-auth"] or bool(candidates.members_enabling_auth)
                plan.record.lacked_auth = is_overriding and not contents.has_auth
                await _confirm_omissions(context, snapshot.omissions)
                await _confirm_contents(context, contents)
                is_new = True
                recorded = contents.source
                await waiting.restore(snapshot, plan)
        except ClusterRuns:
            pass  # `_require_source` checks whether this restore has created it
        members = await wait_for_members(context, source_id, wait_s)
        cluster = await OperatorClient(context.keyspaces.connection).peek()
        if name is not None:
            await OperatorClient(context.keyspaces.connection).update_cluster(ClusterSettings(name=name))
        if is_new:
            _warn_of_wrong_clock(cluster.header.revision, plan)
        named = await _restored_keyspaces(context)
        newest = {} if flags["replica"] else await source.later_states(named, cluster.origin.restore)
    # Named keyspaces get their revocations before they serve. The default one accepts them only while it is active.
    revocations = []
    for entry in (entry for entry in named if entry.name in newest):
        revocations += await revoke_in_keyspace(context, entry, newest[entry.name].entry.settings)
    activated = await _activate(context, is_confirmed=is_new)
    cluster = await OperatorClient(context.keyspaces.connection).peek()
    if "" in newest:
        revocations += await release_names(context, newest[""].released)
        revocations += await revoke_in_cluster(context, newest[""].users.identities)
    differences = await compare_settings(context.keyspaces.connection, members, recorded)
    _show(context, cluster, members, activated, revocations, differences, is_new)
    if recorded.expects_backup and not flags["replica"]:
        log.info(EXPECTS_BACKUP)


def _warn_of_wrong_clock(revision: int, plan: RestorePlan) -> None:
    if plan.min_revision and revision >= plan.min_revision + DEFAULT_BUMP:
        log.warn(f"Warning: {WRONG_CLOCK}, which shows {format_time(plan.record.unix_ms)}.")


async def _restored_keyspaces(context: OperatorContext) -> list[CatalogEntry]:
    """Returns the named keyspaces that are active, or await their activation."""
    entries = [copy.entry for copy in (await context.keyspaces.catalog()).keyspaces]
    return [*(entry for entry in entries if entry.state == CatalogEntry.ACTIVE), *awaiting_promotion(entries)]


def _check_flags(context: OperatorContext) -> None:
    flags = context.flags
    for name in ("keep-revision", "keep-leases", "activate"):
        if flags["replica"] and name in flags.changed:
            text = f"--replica keeps the revisions and activates nothing: remove --{name}"
            raise CommandFailed(text, EXIT_BAD_ARGUMENTS)
    if flags["replica"] and "name" in flags.changed:
        raise CommandFailed("a standby has the name of its source: remove --name", EXIT_BAD_ARGUMENTS)
    if flags["keep-leases"] and not flags["activate"]:
        raise CommandFailed("--keep-leases is only for keyspaces that are activated", EXIT_BAD_ARGUMENTS)


def _require_requested_auth(context: OperatorContext, contents: Contents, members: Sequence[str]) -> None:
    """Raises CommandFailed if these members' --enable-auth would have no effect, unless a flag allows it.

    A replica is exempt, because it follows its source's authentication.
    """
    if members and not (contents.has_auth or context.flags["replica"] or context.flags["disable-auth"]):
        raise CommandFailed(
            f"the source has no authentication, so the cluster would have none, despite --enable-auth of "
            f"{', '.join(members)}",
            hint="Nothing was changed. To accept that, add --disable-auth, and enable it afterwards.",
        )


def _plan(context: OperatorContext, snapshot: Snapshot, contents: Contents, source_id: bytes) -> RestorePlan:
    """Returns how the members must restore the snapshot.

    Raises CommandFailed if the command could not finish after the commit.
    """
    flags = context.flags
    now_ms = context.host.now_ms()
    if contents.has_auth and context.session.user is None and not flags["cert"]:
        raise CommandFailed("the source has authentication: pass --user=root, or root's certificate")
    keeps_revision = flags["replica"] or flags["keep-revision"]
    min_revision = 0 if keeps_revision else clock_revision(now_ms)
    return RestorePlan(
        sha256=snapshot.sha256,
        size_bytes=snapshot.size_bytes,
        min_revision=min_revision,
        is_replica=flags["replica"],
        record=RestoreRecord(source_id=source_id, unix_ms=now_ms),
    )


async def _confirm_omissions(context: OperatorContext, omissions: Sequence[str]) -> None:
    """--yes does not suffice, because a script that has it was written for a complete backup."""
    if not omissions:
        return
    text = "The restored cluster will lack data:\n" + "\n".join(f"- {omission}" for omission in omissions)
    if context.flags["allow-incomplete"]:
        log.info(text)
    elif context.flags["yes"]:
        raise CommandFailed(text, hint="Nothing was changed. To accept that, add --allow-incomplete.")
    else:
        await context.confirm(f"{text}\nIn a script, --allow-incomplete accepts that.")


async def _confirm_contents(context: OperatorContext, contents: Contents) -> None:
    """Reports what the restore leaves out, and asks before it would activate a keyspace."""
    if contents.is_from_etcd:
        log.info("A snapshot of etcd has no v2 keys. `kvorumctl migrate` copies any from a running etcd.")
    if not context.flags["replica"]:
        await _confirm_activation(context, awaiting_promotion([as_restored(entry) for entry in contents.entries]))
        return
    if any(entry.name for entry in contents.entries):
        log.info("The replica gets the named keyspaces from `kvorumctl replica follow --all-keyspaces`.")
    if contents.has_v2:
        log.warn(
            "Warning: a replica has no v2 keys or users. Before a cutover, copy the keys with `kvorumctl migrate`."
        )


async def _confirm_activation(context: OperatorContext, entries: Sequence[CatalogEntry]) -> None:
    if not entries or not context.flags["activate"]:
        return
    if frozen := [entry for entry in entries if entry.restored.state == CatalogEntry.FROZEN]:
        log.warn(f"Warning: these were in a move or cutover, and are probably active elsewhere: {_names(frozen)}")
    leases = "Their leases are revoked, with their keys; --keep-leases keeps them."
    if context.flags["keep-leases"]:
        leases = "Their leases are kept, so two clients may hold one lock."
    await context.confirm(
        f"These keyspaces become active: {_names(entries)}\n"
        f"- {leases}\n"
        "- Their revisions rise and their history is compacted, so watchers must list again.\n"
        "- If one has moved since the backup, two clusters will accept its writes. --activate=false leaves all retired."
    )


def _names(entries: Sequence[CatalogEntry]) -> str:
    return ", ".join(entry.name or results.DEFAULT for entry in entries)


async def wait_for_members(context: OperatorContext, source_id: bytes, wait_s: float) -> Sequence[Member]:
    """Waits until every member has started and votes. Raises CommandFailed if the cluster has another source."""
    connection = context.keyspaces.connection
    deadline = time.monotonic() + wait_s
    while True:
        try:
            _require_source(await OperatorClient(connection).peek(), source_id)
            members = (await connection.call(api.MEMBER_LIST, MemberListRequest(linearizable=True))).members
            absent = [
                member.name or f"{member.ID:x}" for member in members if member.isLearner or not member.clientURLs
            ]
            if not absent:
                return members
            reason = f"{', '.join(absent)} must still start"
        except TransientError as error:
            reason = str(error)
        if time.monotonic() >= deadline:
            hint = "A waiting member needs release 0.33.0 for --from." if MEMBER_WAITING in reason else REPEAT
            raise CommandFailed(f"the restored cluster is not complete: {reason}", hint=hint)
        await asyncio.sleep(POLL_S)


def _require_source(cluster: Description, source_id: bytes) -> None:
    if cluster.origin.restore.source_id != source_id:
        raise CommandFailed(
            f"cluster {cluster.header.cluster_id:x} exists already, and was not restored from this source",
            hint="Nothing was changed. A restore needs members without data.",
        )


async def _activate(context: OperatorContext, *, is_confirmed: bool) -> list[CatalogEntry]:
    """Promotes the keyspaces that the restore has retired, and returns them."""
    if context.flags["replica"] or not context.flags["activate"]:
        return []
    inventory = await Inventory.read(context.keyspaces)
    entries = awaiting_promotion([copy.entry for name in inventory.names for copy in inventory.copies(name)])
    if not is_confirmed:
        await _confirm_activation(context, entries)
    bump = 1 if context.flags["keep-revision"] else None
    keep_leases = context.flags["keep-leases"]
    limit = asyncio.Semaphore(CONCURRENCY)

    async def promote(entry: CatalogEntry) -> None:
        async with limit:
            await recovery.force_promotion(inventory.open(entry), entry, bump, keep_leases, context.host)
        progress.advance(1)

    with ProgressBar("activating", len(entries)) as progress:
        await asyncio.gather(*map(promote, entries))
    return entries


def _warnings(cluster: Description) -> list[str]:
    warnings = []
    if cluster.origin.restore.lacked_auth and not cluster.users.enabled:
        warnings.append(
            "the source has no authentication, so it stays disabled, whatever the members' --enable-auth. To enable "
            "it, run `kvorumctl user add root --no-password` and `kvorumctl auth enable`"
        )
    if not cluster.cluster_settings.HasField("retention"):
        warnings.append(
            "the source stores no retention. Unless clients compact or the members have that flag, run "
            "`kvorumctl cluster update --auto-compaction-retention=8h`"
        )
    if 0 < cluster.quota_bytes <= cluster.used_bytes:
        warnings.append(
            f"the data of {format_size(cluster.used_bytes)} exceeds the quota, so writes are rejected. "
            "Run `kvorumctl cluster update --quota=SIZE`"
        )
    elif cluster.alarms:
        alarm = AlarmType.Name(cluster.alarms[0].alarm)
        warnings.append(f"the source had a {alarm} alarm, which stays until you run `kvorumctl alarm disarm`")
    return warnings


def _show(
    context: OperatorContext,
    cluster: Description,
    members: Sequence[Member],
    activated: Sequence[CatalogEntry],
    revocations: Sequence[Outcome],
    differences: Sequence[str],
    is_new: bool,
) -> None:
    names = sorted(member.name for member in members)
    cluster_id = f"{cluster.header.cluster_id:x}"
    kind = "replica" if cluster.entry.state == CatalogEntry.REPLICA else "cluster"
    subject = f"{kind} {cluster_id} of {', '.join(names)}"
    text = f"Restored {subject} at revision {cluster.header.revision}\n"
    if not is_new:
        at = format_time(cluster.origin.restore.unix_ms)
        text = f"The {subject} was already restored from this source at {at}, and keeps its data\n"
    if activated:
        text += f"Activated {len(activated)} of its keyspaces\n"
    text += "".join(f"{outcome}\n" for outcome in revocations if not outcome.error)
    warnings = [*_warnings(cluster), *differences, *(str(outcome) for outcome in revocations if outcome.error)]
    for warning in warnings:
        log.warn(f"Warning: {warning}.")
    fields = {"cluster_id": cluster_id, "members": names, "created": is_new, "revision": cluster.header.revision}
    fields["revocations"] = [outcome._asdict() for outcome in revocations]
    context.show(text, fields | {"activated": [entry.name for entry in activated], "warnings": warnings})
