"""`kvorumctl replica`: the flags, prompts and output around `kvorum.replication`."""

from __future__ import annotations

import asyncio
import os
import stat
import sys
from collections.abc import Awaitable, Sequence
from functools import partial

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, reason
from kvorum.ctl.operator_commands import SEED
from kvorum.ctl.subcommands.operator import Run, agrees, log, operator_command, show_progress
from kvorum.ctl.subcommands.replica_shell import command_line, run_stop_command, stop_command_problem
from kvorum.ctl.text.replica_status import lines, losses, retirement, status_of
from kvorum.pb.operator_pb2 import CatalogEntry
from kvorum.replication import recovery
from kvorum.replication.catalog import Keyspaces
from kvorum.replication.cutover import Cutover, Options
from kvorum.replication.etcd import open_source
from kvorum.replication.follow import Follower
from kvorum.replication.interfaces import (
    RETRY_S,
    Connection,
    Interrupted,
    ReplicationError,
    Unsuitable,
    alongside,
)
from kvorum.replication.keyspace import Keyspace, state_name
from kvorum.replication.leftovers import Leftovers, named_entries
from kvorum.replication.seed import follow_named
from kvorum.urls import split_host_port


@operator_command
async def status(run: Run) -> None:
    """Runs `replica status`."""
    fields = status_of(await (await run.target()).describe(), run.host.now_ms())
    run.show(lines(fields), fields)


@operator_command
async def follow(run: Run) -> None:
    """Runs `replica follow`."""
    name, address = run.session.keyspace, run.given["listen-metrics"]
    if not name and (unused := [flag.name for flag in SEED if flag.name in run.given.changed]):
        raise CommandFailed(f"--{unused[0]} requires --keyspace", EXIT_BAD_ARGUMENTS)
    current: list[Follower] = []
    if address:
        from kvorum.replication.metrics import serving

        host, port = split_host_port(address) or ("", "")
        if not host or not port.isdecimal() or not 0 < int(port) < 65536:
            raise CommandFailed(f'--listen-metrics must be HOST:PORT, not "{address}"', EXIT_BAD_ARGUMENTS)
        try:
            run.stack.enter_context(serving(lambda: next(iter(current), None), host, int(port)))
        except OSError as error:
            raise CommandFailed(f"cannot listen on {address}: {reason(error)}") from None

    async def drive(follower: Follower) -> None:
        current[:] = [follower]
        await alongside(follower.run(), show_progress(follower, run.host), report_leftovers(follower))

    async def report_leftovers(follower: Follower) -> None:
        """A standby may be promoted without a cutover, when its source can no longer be inspected."""
        while (claim := follower.claim) is None:
            await asyncio.sleep(RETRY_S)
        try:
            side = await open_source(source)
            leftovers.report(await leftovers.find(side, await side.position(), await claim.target.describe()))
        except ReplicationError as error:
            log(f"Cannot check for data that is not replicated: {error}")
        await asyncio.Future()

    try:
        source = await run.source()
        leftovers = _leftovers(run, source, consent=True)
        if name:
            importer = run.importer(run.keyspaces, name)
            await follow_named(source, importer, run.settings, drive, reseed=run.given["reseed"])
        else:
            await drive(Follower(source, await run.target(), run.host))
    except asyncio.CancelledError:
        log("Stopped")


@operator_command
async def cutover(run: Run) -> None:
    """Runs `replica cutover`."""
    hook, timeout_s = run.given["stop-source"], run.freeze_timeout_s
    can_prompt = sys.stdin.isatty() or not stat.S_ISCHR(os.fstat(sys.stdin.fileno()).st_mode)  # not /dev/null
    stop = partial(run_stop_command, hook) if hook else _prompt_for_stop if can_prompt else None
    connection = await run.source()
    leftovers = _leftovers(run, connection, consent=run.given["leave-behind"])
    options = Options(
        timeout_s,
        stop,
        stop_is_required=bool(hook),
        stop_problem=stop_command_problem(hook) if hook else "",
        abort_command=command_line(run, "replica", "abort"),
        leftovers=leftovers,
    )
    move = Cutover(connection, await run.target(), run.host, options)
    if run.given["dry-run"]:
        source, replica, verified = await move.dry_run()
        revision, behind = replica.header.revision, source.header.revision - replica.header.revision
        hashes = "HashKV matches" if verified else "HashKV was not compared, since the source has compacted further"
        run.show(
            f"Ready for a cutover at revision {revision}, {behind} behind. {hashes}. Nothing was changed.\n",
            {
                "revision": revision,
                "lag_revisions": behind,
                "verified": verified is not None,
                "left_behind": leftovers.reported,
            },
        )
        return
    promoted = await move.run()
    pause = "" if move.pause_s is None else f"; writes paused for {move.pause_s:.3f} s"
    run.show(
        f"The replica is active at revision {promoted.header.revision}, epoch {promoted.entry.epoch}{pause}\n",
        {**status_of(promoted, run.host.now_ms()), "pause_seconds": move.pause_s, "left_behind": leftovers.reported},
    )


def _leftovers(run: Run, source: Connection, *, consent: bool) -> Leftovers:
    return Leftovers(Keyspaces(source, run.host), run.keyspaces, log, consent=consent)


async def _prompt_for_stop(endpoints: Sequence[str]) -> None:
    log(f"etcd now rejects writes. Stop and disable every member: {', '.join(endpoints)}")
    if not await agrees('Type "yes" when none of them can start again: '):
        raise ReplicationError("stopping etcd was not confirmed")


@operator_command
async def abort(run: Run) -> None:
    """Runs `replica abort`."""
    connection = await run.source()
    if run.given["force"]:
        source = await open_source(connection)
        attempts = await recovery.freezing_attempts(source)
        if attempts and not await _can_decide(run.target(), [attempt.id for attempt in attempts]):
            await run.confirm(
                "The replica may already be promoted. Two clusters will then accept writes, unless it is stopped or "
                "cut off from all clients. Writes that it has accepted are lost."
            )
            for attempt in attempts:
                await source.thaw(attempt)
            run.session.write("Thawed the source by force\n")
            return
        if not attempts:
            raise CommandFailed("the source is not frozen by a cutover")
    aborted = await recovery.abort(connection, await run.target(), partial(_log_frozen, run))
    run.session.write("The cutover is aborted\n" if aborted else "No cutover is in progress\n")


def _log_frozen(run: Run) -> None:
    log(recovery.frozen_notice(command_line(run, "replica", "abort")))


async def _can_decide(target: Awaitable[Keyspace], attempt_ids: list[int]) -> bool:
    """Whether the replica is not lost after all, so that a normal abort applies."""
    try:
        entry = (await (await target).describe()).entry
    except (Interrupted, Unsuitable) as error:
        log(f"The replica is unavailable: {error}")
        return False
    if entry.state == CatalogEntry.ACTIVE or (
        entry.state == CatalogEntry.FROZEN and entry.attempt.id not in attempt_ids
    ):
        raise CommandFailed("cannot abort: the replica was promoted", hint="Retire or stop the source instead.")
    return entry.state == CatalogEntry.REPLICA and entry.attempt.id in attempt_ids


@operator_command
async def promote(run: Run) -> None:
    """Runs `replica promote`."""
    bump, keep_leases = run.given["bump-revision"], run.given["keep-leases"]
    if not run.given["force"]:
        hint = "While the source is available, `replica cutover` loses nothing."
        raise CommandFailed("promote can lose writes, and requires --force", EXIT_BAD_ARGUMENTS, hint)
    if bump <= 0:
        raise CommandFailed("--bump-revision must be positive", EXIT_BAD_ARGUMENTS)
    target = await run.target()
    before = await target.describe(v2=not run.session.keyspace)
    if before.entry.state == CatalogEntry.ACTIVE:
        raise CommandFailed(f"the {_subject(run)} is already active")
    if keep_leases and before.entry.state != CatalogEntry.RETIRED:
        raise CommandFailed("--keep-leases is only for a retired or restored cluster", EXIT_BAD_ARGUMENTS)
    await run.confirm(losses(before, bump, keep_leases, await _other_keyspaces(run)))
    after = await recovery.force_promotion(target, before.entry, bump, keep_leases, run.host.now_ms())
    text = f"The {_subject(run)} is active at revision {after.header.revision}, epoch {after.entry.epoch}\n"
    run.show(text, status_of(after, run.host.now_ms()))


@operator_command
async def retire(run: Run) -> None:
    """Runs `replica retire`."""
    target = await run.target()
    now = await target.describe(v2=not run.session.keyspace)
    if now.entry.state != CatalogEntry.RETIRED:
        await run.confirm(
            f"The {_subject(run)} at {now.header.cluster_id:x} ({state_name(now.entry)}, epoch {now.entry.epoch}, "
            f"revision {now.header.revision}) will reject all clients. Only `replica promote --force` undoes that."
            + retirement(now, await _other_keyspaces(run))
        )
        await recovery.retire(target, now.entry)
    run.session.write(f"The {_subject(run)} is retired\n")


async def _other_keyspaces(run: Run) -> list[CatalogEntry]:
    return [] if run.session.keyspace else await named_entries(run.keyspaces)


def _subject(run: Run) -> str:
    return f'keyspace "{run.session.keyspace}"' if run.session.keyspace else "cluster"
