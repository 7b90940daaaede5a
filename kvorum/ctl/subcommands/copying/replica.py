"""`kvorumctl replica`: the flags, prompts and output around `kvorum.tools.replication`."""

from __future__ import annotations

import asyncio
import os
import stat
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NoReturn

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.cli.revision_bump import explicit_bump
from kvorum.base.protocol.restored import has_unknown_cause, state_before_restore
from kvorum.ctl.admin.command_line import command_line
from kvorum.ctl.admin.imports import new_importer
from kvorum.ctl.context import OperatorContext, operator_command, prompt_yes_no, show_status
from kvorum.ctl.settings import reject_unused_tls
from kvorum.ctl.stderr import log
from kvorum.ctl.subcommands.copying import replica_all
from kvorum.ctl.subcommands.copying.flags import SEED
from kvorum.ctl.subcommands.copying.replica_shell import run_stop_command, stop_command_problem
from kvorum.ctl.subcommands.copying.source import connect_source, leftover_checker
from kvorum.ctl.text.replica_status import (
    forced_promotion_warning,
    format_pause,
    format_status,
    retirement_warning,
    status_of,
)
from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest
from kvorum.tools.replication import recovery
from kvorum.tools.replication.claim import Claim
from kvorum.tools.replication.cutover import Cutover, CutoverOptions
from kvorum.tools.replication.follow import Follower
from kvorum.tools.replication.leftovers import Leftover, named_entries
from kvorum.tools.replication.seed import follow_named
from kvorum.tools.replication.standby.follow import ClusterFollower
from kvorum.tools.replication.standby.switch import with_shared_progress
from kvorum.tools.source.etcd import open_source
from kvorum.tools.source.interfaces import RETRY_DELAY_S, Host, ReplicationError, TransientError, WrongRole
from kvorum.tools.source.operator_client import OperatorClient, state_name
from kvorum.tools.tasks import run_with_background


@operator_command
async def status(context: OperatorContext) -> None:
    if replica_all.is_selected(context):
        await replica_all.status(context)
        return
    (described,) = await with_shared_progress(context.keyspaces, [await (await context.target()).peek()])
    fields = status_of(described, context.host.now_ms())
    context.show(format_status(fields), fields)


@operator_command
async def follow(context: OperatorContext) -> None:
    reject_unused_tls(context.flags)
    reject_unused_tls(context.flags, "source", "source-")
    name = context.session.keyspace
    follows_all = replica_all.is_selected(context)
    if not name and not follows_all and (unused := [flag.name for flag in SEED if flag.name in context.flags.changed]):
        raise CommandFailed(f"--{unused[0]} requires --keyspace", EXIT_BAD_ARGUMENTS)
    current: deque[Follower | ClusterFollower] = deque(maxlen=1)  # The metrics show the latest follower.
    if context.flags["listen-metrics"]:
        from kvorum.tools.replication.metrics import serve_metrics

        context.listen_for_metrics(partial(serve_metrics, lambda: current[0] if current else None))

    try:
        await (replica_all.follow if follows_all else _follow_one)(context, current.append)
    except asyncio.CancelledError:
        log.info("Stopped")


async def _follow_one(context: OperatorContext, on_start: Callable[[Follower], None]) -> None:
    """Follows the default keyspace or the one of --keyspace. Each seeding starts a new follower."""
    source = await connect_source(context)
    leftovers = leftover_checker(context, source, consent=True)

    async def drive(follower: Follower) -> None:
        on_start(follower)
        await run_with_background(follower.run(), show_progress(follower, context.host), report_leftovers(follower))

    async def report_leftovers(follower: Follower) -> None:
        while (claim := follower.claim) is None:
            await asyncio.sleep(RETRY_DELAY_S)
        await leftovers.report_if_possible(find_leftovers(claim))
        await asyncio.Future()  # A background task that returned would stop the follower.

    async def find_leftovers(claim: Claim) -> list[Leftover]:
        client = await open_source(source)
        return await leftovers.find(client, await client.position(), await claim.target.describe())

    if name := context.session.keyspace:
        importer = new_importer(context, context.keyspaces, name)
        await follow_named(source, importer, context.settings, drive, reseed=context.flags["reseed"])
    else:
        await drive(Follower(source, await context.target(), context.host))


@operator_command
async def cutover(context: OperatorContext) -> None:
    if replica_all.is_selected(context):
        await replica_all.cutover(context)
        return
    stop_command = context.flags["stop-source"]
    timeout_s = context.freeze_timeout_s
    can_prompt = sys.stdin.isatty() or not stat.S_ISCHR(os.fstat(sys.stdin.fileno()).st_mode)  # not /dev/null
    stop = partial(run_stop_command, stop_command) if stop_command else _prompt_for_stop if can_prompt else None
    connection = await connect_source(context)
    leftovers = leftover_checker(context, connection, consent=context.flags["leave-behind"])
    options = CutoverOptions(
        timeout_s,
        stop,
        stop_is_required=bool(stop_command),
        stop_problem=stop_command_problem(stop_command) if stop_command else "",
        abort_command=command_line(context, "replica", "abort"),
        leftovers=leftovers,
    )
    cutover_run = Cutover(connection, await context.target(), context.host, options)
    if context.flags["dry-run"]:
        source, replica, verified = await cutover_run.dry_run()
        revision = replica.header.revision
        lag_revisions = source.header.revision - replica.header.revision
        hashes = "HashKV matches" if verified else "HashKV was not compared, since the source has compacted further"
        context.show(
            f"Ready for a cutover at revision {revision}, {lag_revisions} behind. {hashes}. Nothing was changed.\n",
            {
                "revision": revision,
                "lag_revisions": lag_revisions,
                "verified": verified is not None,
                "left_behind": leftovers.reported,
            },
        )
        return
    promoted = await cutover_run.run()
    pause = format_pause(cutover_run.pause_s)
    context.show(
        f"The replica is active at revision {promoted.header.revision}, epoch {promoted.entry.epoch}{pause}\n",
        {
            **status_of(promoted, context.host.now_ms()),
            "pause_seconds": cutover_run.pause_s,
            "left_behind": leftovers.reported,
        },
    )


async def _prompt_for_stop(endpoints: Sequence[str]) -> None:
    log.info(f"etcd now rejects writes. Stop and disable every member: {', '.join(endpoints)}")
    if not await prompt_yes_no('Type "yes" when none of them can start again: '):
        raise ReplicationError("stopping etcd was not confirmed")


@operator_command
async def abort(context: OperatorContext) -> None:
    if replica_all.is_selected(context):
        await replica_all.abort(context)
        return
    connection = await connect_source(context)
    if context.flags["force"]:
        source = await open_source(connection)
        attempts = await source.freezing_attempts()
        if attempts and not await _can_abort_normally(context.target(), [attempt.id for attempt in attempts]):
            await context.confirm(
                "The replica may already be promoted. Two clusters will then accept writes, unless it is stopped or "
                "cut off from all clients. Writes that it has accepted are lost."
            )
            for attempt in attempts:
                await source.thaw(attempt)
            context.session.write("Thawed the source by force\n")
            return
        if not attempts:
            raise CommandFailed("the source is not frozen by a cutover")
    aborted = await recovery.abort(connection, await context.target(), partial(_log_frozen, context))
    context.session.write("The cutover is aborted\n" if aborted else "No cutover is in progress\n")


def _log_frozen(context: OperatorContext) -> None:
    log.info(recovery.frozen_notice(command_line(context, "replica", "abort")))


async def _can_abort_normally(target: Awaitable[OperatorClient], attempt_ids: list[int]) -> bool:
    """Whether the replica is reachable and has the attempt open, so that no force is needed."""
    try:
        entry = (await (await target).describe()).entry
    except (TransientError, WrongRole) as error:
        log.warn(f"The replica is unavailable: {error}")
        return False
    if entry.state == CatalogEntry.ACTIVE or (
        entry.state == CatalogEntry.FROZEN and entry.attempt.id not in attempt_ids
    ):
        raise CommandFailed("cannot abort: the replica was promoted", hint="Retire or stop the source instead.")
    return entry.state == CatalogEntry.REPLICA and entry.attempt.id in attempt_ids


@operator_command
async def promote(context: OperatorContext) -> None:
    bump = explicit_bump(context.flags)
    keep_leases = context.flags["keep-leases"]
    if context.flags["dry-run"] and not context.flags["restored"]:
        raise CommandFailed("--dry-run requires --restored", EXIT_BAD_ARGUMENTS)
    if not context.flags["force"] and not context.flags["dry-run"]:
        hint = "While the source is available, `replica cutover` loses nothing."
        if context.flags["restored"]:
            hint = "--dry-run lists the keyspaces."
        raise CommandFailed("promote can lose writes, and requires --force", EXIT_BAD_ARGUMENTS, hint)
    if bump is not None and bump <= 0:
        raise CommandFailed("--bump-revision must be positive", EXIT_BAD_ARGUMENTS)
    if context.flags["restored"]:
        await replica_all.promote_restored(context, bump, keep_leases)
        return
    if replica_all.is_selected(context):
        await replica_all.promote(context, bump)
        return
    target = await context.target()
    before = await target.describe(v2=not context.session.keyspace)
    (before,) = await with_shared_progress(context.keyspaces, [before])
    if before.entry.state == CatalogEntry.ACTIVE:
        raise CommandFailed(f"the {_subject(context)} is already active")
    if keep_leases and before.entry.state != CatalogEntry.RETIRED:
        raise CommandFailed("--keep-leases is only for a retired or restored cluster", EXIT_BAD_ARGUMENTS)
    await context.confirm(forced_promotion_warning(before, bump, keep_leases, await _other_keyspaces(context)))
    after = await recovery.force_promotion(target, before.entry, bump, keep_leases, context.host)
    text = f"The {_subject(context)} is active at revision {after.header.revision}, epoch {after.entry.epoch}\n"
    context.show(text, status_of(after, context.host.now_ms()))


@operator_command
async def retire(context: OperatorContext) -> None:
    target = await context.target()
    description = await target.describe(v2=not context.session.keyspace)
    if description.entry.state != CatalogEntry.RETIRED:
        await context.confirm(
            f"The {_subject(context)} at {description.header.cluster_id:x} "
            f"({state_name(description.entry)}, epoch {description.entry.epoch}, "
            f"revision {description.header.revision}) will reject all clients. "
            "Only `replica promote --force` undoes that."
            + retirement_warning(description, await _other_keyspaces(context))
        )
        await recovery.retire(target, description.entry)
    elif _may_be_restored(description.entry):  # from now on, the status and `promote --restored` leave it out
        await target.change(
            description.entry, ChangeRequest.RETIRE, lambda entry: state_before_restore(entry) == CatalogEntry.RETIRED
        )
    context.session.write(f"The {_subject(context)} is retired\n")


def _may_be_restored(entry: CatalogEntry) -> bool:
    return has_unknown_cause(entry) or state_before_restore(entry) not in (None, CatalogEntry.RETIRED)


async def _other_keyspaces(context: OperatorContext) -> list[CatalogEntry]:
    return [] if context.session.keyspace else await named_entries(context.keyspaces)


def _subject(context: OperatorContext) -> str:
    return f'keyspace "{context.session.keyspace}"' if context.session.keyspace else "cluster"


async def show_progress(follower: Follower, host: Host) -> NoReturn:
    def status() -> str:
        if (claim := follower.claim) is None:
            return ""
        text = f"Revision {claim.revision}, {max(0, claim.progress.source_revision - claim.revision)} behind"
        if claim.progress.caught_up_ms:
            text += f", lag {(host.now_ms() - claim.progress.caught_up_ms) / 1000:.1f} s"
        return text

    await show_status(status)
