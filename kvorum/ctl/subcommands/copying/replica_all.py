"""`kvorumctl replica … --all-keyspaces`: flags, prompts and output."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, NoReturn

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.cli.revision_bump import describe_rise
from kvorum.base.protocol.restored import awaiting_promotion
from kvorum.ctl.admin.command_line import command_line
from kvorum.ctl.admin.imports import concurrent_importers
from kvorum.ctl.admin.results import report_results
from kvorum.ctl.context import LOG_PROGRESS_S, OperatorContext
from kvorum.ctl.flags import SETTINGS
from kvorum.ctl.stderr import log
from kvorum.ctl.subcommands.copying.source import leftover_checker
from kvorum.ctl.text.replica_status import cluster_promotion_warning, format_cluster_status, status_of
from kvorum.pb.operator_pb2 import CatalogEntry
from kvorum.tools.replication import recovery
from kvorum.tools.replication.cutover import CutoverOptions
from kvorum.tools.replication.leftovers import list_names
from kvorum.tools.replication.standby import switch
from kvorum.tools.replication.standby.follow import ClusterFollower
from kvorum.tools.replication.standby.keyspace import Activity
from kvorum.tools.replication.standby.results import DEFAULT, Result
from kvorum.tools.replication.standby.switch import Inventory
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.interfaces import RETRY_DELAY_S, Host, TransientError
from kvorum.tools.source.operator_client import OperatorClient
from kvorum.tools.tasks import run_with_background

_CONFLICTING: Final = ("source-keyspace", "stop-source", "keep-leases", *(flag.name for flag in SETTINGS))


def is_selected(context: OperatorContext) -> bool:
    """Whether --all-keyspaces is set. Rejects the flags that apply to one keyspace, or to etcd."""
    if not context.flags["all-keyspaces"]:
        return False
    conflicts = ["keyspace"] if context.session.keyspace else []
    conflicts += [name for name in _CONFLICTING if name in context.flags.changed]
    if conflicts:
        raise CommandFailed(f"--all-keyspaces cannot be combined with --{conflicts[0]}", EXIT_BAD_ARGUMENTS)
    return True


def _source(context: OperatorContext) -> CatalogClient:
    return CatalogClient(context.other_cluster("source", "source"), context.host)


async def status(context: OperatorContext) -> None:
    now_ms = context.host.now_ms()
    inventory = await Inventory.read(context.keyspaces)
    rows = [
        {"name": name, **status_of(copy, now_ms), "source_moved": copy.entry.progress.source_moved}
        for name in (DEFAULT, *inventory.named)
        for copy in inventory.copies(name)
    ]
    replicas = [row for row in rows if row["state"] == "replica" and not row["source_moved"]]
    lags = [row["lag_seconds"] for row in replicas]
    lag_s = max(lags) if lags and None not in lags else None
    fields = {"replicas": len(replicas), "failed": sum(bool(row["error"]) for row in replicas), "lag_seconds": lag_s}
    context.show(format_cluster_status(rows, fields), {**fields, "keyspaces": rows})


async def follow(context: OperatorContext, on_start: Callable[[ClusterFollower], None]) -> None:
    source = _source(context)
    target = context.keyspaces
    reseed = context.flags["reseed"]
    follower = ClusterFollower(source, target, concurrent_importers(context, target), context.host, reseed=reseed)
    on_start(follower)

    async def report() -> NoReturn:
        while follower.summary is None:
            await asyncio.sleep(RETRY_DELAY_S)
        leftovers = leftover_checker(context, source.connection, consent=True)
        await leftovers.report_if_possible(leftovers.v2_leftovers(OperatorClient(source.connection)))
        while True:
            await asyncio.sleep(LOG_PROGRESS_S)
            summary = follower.summary
            counts = ", ".join(f"{summary.activities.get(one, 0)} {one}" for one in Activity if one != Activity.IDLE)
            log.info(f"Keyspaces: {counts}; lag {(context.host.now_ms() - summary.caught_up_ms) / 1000:.1f} s")

    await run_with_background(follower.run(), report())


async def cutover(context: OperatorContext) -> None:
    source = _source(context)
    is_dry_run = context.flags["dry-run"]
    abort_command = command_line(context, "replica", "abort", "--all-keyspaces")
    options = CutoverOptions(context.freeze_timeout_s, None, abort_command=abort_command)
    leftovers = leftover_checker(context, source.connection, consent=context.flags["leave-behind"])
    hint = "Nothing was changed." if is_dry_run else f"Run the command again, or thaw the source with: {abort_command}"
    async with report_results(context, hint, "", lambda: {"left_behind": leftovers.reported}) as results:
        await switch.ClusterCutover(source, context.keyspaces, results, options, leftovers).run(dry_run=is_dry_run)


async def abort(context: OperatorContext) -> None:
    source = _source(context)
    async with report_results(context, "Run the command again.", "No cutover is in progress") as results:
        if not context.flags["force"] or await _is_available(context.keyspaces):
            await switch.abort_all(source, context.keyspaces, results)
            return
        inventory = await Inventory.read(source)
        frozen = [copy for name in inventory.names for copy in inventory.copies(name, CatalogEntry.FROZEN)]
        if not frozen:
            raise CommandFailed("no keyspace of the source is frozen")
        names = list_names([copy.entry.name or DEFAULT for copy in frozen])
        await context.confirm(
            f"These keyspaces are frozen: {names}. Their replicas "
            "may already be promoted. Two clusters will then accept writes, unless the target is stopped or cut off "
            "from all clients. Writes that it has accepted are lost. Keyspaces that are retired stay retired."
        )
        await switch.thaw_all(inventory, frozen, results)


async def _is_available(target: CatalogClient) -> bool:
    try:
        await OperatorClient(target.connection).describe()
    except TransientError as error:
        log.warn(f"The replica is unavailable: {error}")
        return False
    return True


async def promote(context: OperatorContext, bump_revision: int | None) -> None:
    inventory = await Inventory.read(context.keyspaces)
    replicas, others = switch.promotable(inventory)
    if replicas:
        await context.confirm(cluster_promotion_warning(replicas, bump_revision))
    async with report_results(context, "Run the command again.", "") as results:
        for result in others:
            results.add(result)
        await switch.promote_all(inventory, replicas, bump_revision, results)


async def promote_restored(context: OperatorContext, bump_revision: int | None, keep_leases: bool) -> None:
    """Each promotion is conditional on the entry that was listed, so one that has changed since then fails."""
    if context.session.keyspace or context.flags["all-keyspaces"]:
        raise CommandFailed("--restored cannot be combined with --keyspace or --all-keyspaces", EXIT_BAD_ARGUMENTS)
    inventory = await Inventory.read(context.keyspaces)
    is_dry_run = context.flags["dry-run"]
    copies = {(copy.entry.name, copy.entry.id): copy for name in inventory.names for copy in inventory.copies(name)}
    entries = awaiting_promotion([copy.entry for copy in copies.values()])
    chosen = {entry.name or DEFAULT: copies[entry.name, entry.id] for entry in entries}
    if frozen := [name for name, copy in chosen.items() if copy.entry.restored.state == CatalogEntry.FROZEN]:
        log.warn(f"Warning: these were in a move or cutover, and are probably active elsewhere: {', '.join(frozen)}")
    if chosen and not is_dry_run:
        leases = (
            f"All leases are revoked, and their {sum(one.leased_keys for one in chosen.values())} keys are deleted."
        )
        await context.confirm(
            f"These keyspaces become active: {', '.join(chosen)}\n"
            f"- {'Leases are kept, so two clients may hold one lock.' if keep_leases else leases}\n"
            f"- Each revision rises {describe_rise(bump_revision)} and all history is compacted, "
            "so watchers must list again.\n"
            "- If one has moved since the backup, two clusters will accept its writes. `replica retire` excludes it."
        )

    async def step(name: str, host: Host) -> Result:
        if is_dry_run:
            return Result.of(chosen[name], "retired")
        entry = chosen[name].entry
        after = await recovery.force_promotion(inventory.open(entry), entry, bump_revision, keep_leases, host)
        return Result.of(after, "promoted")

    async with report_results(
        context, "Run the command again.", "No keyspace awaits promotion after a restore"
    ) as results:
        await results.run({name: partial(step, name) for name in chosen}, switch.CONCURRENCY)
