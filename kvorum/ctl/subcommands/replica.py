"""`kvorumctl replica`: the flags, prompts and output around `kvorum.replication`."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import socket
import stat
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack, aclosing, suppress
from functools import cached_property, partial
from typing import Any, Final, NoReturn

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation, reason
from kvorum.cli.terminal import supports_escapes
from kvorum.ctl.session import Session, access, connect
from kvorum.ctl.settings import Tls, user_from
from kvorum.ctl.subcommands.scratch import on_first_signal
from kvorum.ctl.text import stdin
from kvorum.ctl.text.replica_status import lines, losses, status_of
from kvorum.pb.operator_pb2 import CatalogEntry
from kvorum.replication import recovery
from kvorum.replication.cutover import Cutover, Options
from kvorum.replication.etcd import open_source
from kvorum.replication.follow import Follower
from kvorum.replication.interfaces import Diverged, Host, Interrupted, ReplicationError, Unsuitable, alongside
from kvorum.replication.keyspace import Keyspace, state_name
from kvorum.replication.network import Cluster
from kvorum.urls import split_host_port

EXIT_RESEED: Final = 6
"""Tells a service manager that a restart will not help."""

WATCH_WINDOW_BYTES: Final = 2 << 20
"""The source sends at most this much per round trip, and may be far away."""

REDRAW_S: Final = 0.5
LOG_PROGRESS_S: Final = 30.0

_CLEAR_LINE: Final = "\r\x1b[K"


def _log(text: str) -> None:
    print(_CLEAR_LINE * supports_escapes(sys.stderr) + text, file=sys.stderr, flush=True)


class _Run:
    """The clusters and settings of one command."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.given = session.given
        self.stack = AsyncExitStack()
        self.host = Host(
            name=f"{socket.gethostname()}, pid {os.getpid()}",
            now_ms=lambda: time.time_ns() // 1_000_000,
            new_id=lambda: secrets.randbits(63) or 1,
            log=_log,
        )
        self.target = Keyspace(self._connect("target", session.access))

    @cached_property
    def source(self) -> Cluster:
        given, session = self.given, self.session
        endpoints = tuple(one.strip() for one in given["source"] if one.strip())
        if not endpoints:
            raise CommandFailed("--source is required", EXIT_BAD_ARGUMENTS)
        files = given["source-cacert"], given["source-cert"], given["source-key"]
        tls = Tls(*files, verify=True) if any(files) else None
        user = user_from(given["source-user"], given["source-password"], "Source password: ")
        limits = session.limits_with(stream_window_bytes=WATCH_WINDOW_BYTES)
        return self._connect("source", access(endpoints, tls, user, session.timeout_s, limits))

    def _connect(self, role: str, settings: dict[str, Any]) -> Cluster:
        cluster = connect(Cluster, {"role": role, **settings})
        self.stack.push_async_exit(aclosing(cluster))
        return cluster

    async def confirm(self, warning: str) -> None:
        _log(warning)
        if not self.given["yes"] and not await _agrees('Type "yes" to continue: '):
            raise CommandFailed("not confirmed; nothing was changed")

    def show(self, text: str, fields: dict[str, Any]) -> None:
        self.session.write(json.dumps(fields) + "\n" if self.session.format == "json" else text)


def _command(body: Callable[[_Run], Coroutine[Any, Any, None]]) -> Callable[[Invocation], None]:
    """Makes a command of a coroutine, which the first signal cancels."""

    async def supervise(run: _Run) -> None:
        async with run.stack:
            task = asyncio.create_task(body(run))
            with on_first_signal(task.cancel):
                await asyncio.wait([task])
            if task.cancelled():
                raise CommandFailed("interrupted", hint="`replica status` shows whether a cutover is unfinished.")
            task.result()

    def command(call: Invocation) -> None:
        if call.given.arguments:
            raise CommandFailed(f"replica {call.command.name} takes no arguments", EXIT_BAD_ARGUMENTS)
        session = Session(call)
        session.check_format()
        try:
            asyncio.run(supervise(_Run(session)))
        except Diverged as error:
            hint = "Check --source, or seed the replica again from a new snapshot."
            raise CommandFailed(str(error), EXIT_RESEED, hint) from None
        except Unsuitable as error:
            raise CommandFailed(str(error), EXIT_RESEED) from None
        except ReplicationError as error:
            raise CommandFailed(str(error)) from None

    return command


async def _agrees(prompt: str) -> bool:
    """Reads the answer in a daemon thread: the event loop would wait for its own threads after a signal."""
    answer: Future[str] = Future()
    answer.set_running_or_notify_cancel()

    def read() -> None:
        try:
            answer.set_result(stdin.line())
        except (OSError, CommandFailed) as error:
            answer.set_exception(error)

    print(prompt, end="" if sys.stdin.isatty() else "\n", file=sys.stderr, flush=True)
    threading.Thread(target=read, daemon=True).start()
    return (await asyncio.wrap_future(answer)).strip().lower() in ("y", "yes")


@_command
async def status(run: _Run) -> None:
    """Runs `replica status`."""
    fields = status_of(await run.target.describe(), run.host.now_ms())
    run.show(lines(fields), fields)


@_command
async def follow(run: _Run) -> None:
    """Runs `replica follow`."""
    follower = Follower(run.source, run.target, run.host)
    if address := run.given["listen-metrics"]:
        from kvorum.replication.metrics import serving

        host, port = split_host_port(address) or ("", "")
        if not host or not port.isdecimal() or not 0 < int(port) < 65536:
            raise CommandFailed(f'--listen-metrics must be HOST:PORT, not "{address}"', EXIT_BAD_ARGUMENTS)
        try:
            run.stack.enter_context(serving(follower, host, int(port)))
        except OSError as error:
            raise CommandFailed(f"cannot listen on {address}: {reason(error)}") from None
    try:
        await alongside(follower.run(), _show_progress(follower, run.host))
    except asyncio.CancelledError:
        _log("Stopped")


async def _show_progress(follower: Follower, host: Host) -> NoReturn:
    on_terminal = supports_escapes(sys.stderr)
    while True:
        await asyncio.sleep(REDRAW_S if on_terminal else LOG_PROGRESS_S)
        if (claim := follower.claim) is not None:
            text = f"Revision {claim.revision}, {max(0, claim.progress.source_revision - claim.revision)} behind"
            if claim.progress.caught_up_ms:
                text += f", lag {(host.now_ms() - claim.progress.caught_up_ms) / 1000:.1f} s"
            print(_CLEAR_LINE * on_terminal + text, end="" if on_terminal else "\n", file=sys.stderr, flush=True)


@_command
async def cutover(run: _Run) -> None:
    """Runs `replica cutover`."""
    hook, timeout_s = run.given["stop-source"], run.given["freeze-timeout"] / 1e9
    if timeout_s <= 0:
        raise CommandFailed("--freeze-timeout must be positive", EXIT_BAD_ARGUMENTS)
    can_prompt = sys.stdin.isatty() or not stat.S_ISCHR(os.fstat(sys.stdin.fileno()).st_mode)  # not /dev/null
    stop = partial(_run_hook, hook) if hook else _prompt_for_stop if can_prompt else None
    move = Cutover(run.source, run.target, run.host, Options(timeout_s, stop, bool(hook)))
    if run.given["dry-run"]:
        source, replica, verified = await move.dry_run()
        revision, behind = replica.header.revision, source.header.revision - replica.header.revision
        hashes = "HashKV matches" if verified else "HashKV was not compared, since the source has compacted further"
        run.show(
            f"Ready for a cutover at revision {revision}, {behind} behind. {hashes}. Nothing was changed.\n",
            {"revision": revision, "lag_revisions": behind, "verified": verified is not None},
        )
        return
    promoted = await move.run()
    pause = "" if move.pause_s is None else f"; writes paused for {move.pause_s:.3f} s"
    run.show(
        f"The replica is active at revision {promoted.header.revision}, epoch {promoted.entry.epoch}{pause}\n",
        {**status_of(promoted, run.host.now_ms()), "pause_seconds": move.pause_s},
    )


async def _run_hook(command: str, endpoints: Sequence[str]) -> None:
    _log(f"Stopping etcd at {', '.join(endpoints)}")
    process = await asyncio.create_subprocess_shell(command, stdout=sys.stderr)
    try:
        code = await process.wait()
    except asyncio.CancelledError:
        with suppress(ProcessLookupError):
            process.terminate()
        raise
    if code:
        raise ReplicationError(f"the --stop-source command failed with exit status {code}")


async def _prompt_for_stop(endpoints: Sequence[str]) -> None:
    _log(f"etcd now rejects writes. Stop and disable every member: {', '.join(endpoints)}")
    if not await _agrees('Type "yes" when none of them can start again: '):
        raise ReplicationError("stopping etcd was not confirmed")


@_command
async def abort(run: _Run) -> None:
    """Runs `replica abort`."""
    connection = run.source
    if run.given["force"]:
        source = await open_source(connection)
        attempts = await recovery.freezing_attempts(source)
        if attempts and not await _can_decide(run.target, [attempt.id for attempt in attempts]):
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
    aborted = await recovery.abort(connection, run.target)
    run.session.write("The cutover is aborted\n" if aborted else "No cutover is in progress\n")


async def _can_decide(target: Keyspace, attempt_ids: list[int]) -> bool:
    """Whether the replica is not lost after all, so that a normal abort applies."""
    try:
        entry = (await target.describe()).entry
    except Interrupted as error:
        _log(f"The replica is unavailable: {error}")
        return False
    if entry.state == CatalogEntry.ACTIVE or (
        entry.state == CatalogEntry.FROZEN and entry.attempt.id not in attempt_ids
    ):
        raise CommandFailed("cannot abort: the replica was promoted", hint="Retire or stop the source instead.")
    return entry.state == CatalogEntry.REPLICA and entry.attempt.id in attempt_ids


@_command
async def promote(run: _Run) -> None:
    """Runs `replica promote`."""
    bump, keep_leases = run.given["bump-revision"], run.given["keep-leases"]
    if not run.given["force"]:
        hint = "While the source is available, `replica cutover` loses nothing."
        raise CommandFailed("promote can lose writes, and requires --force", EXIT_BAD_ARGUMENTS, hint)
    if bump <= 0:
        raise CommandFailed("--bump-revision must be positive", EXIT_BAD_ARGUMENTS)
    before = await run.target.describe()
    if before.entry.state == CatalogEntry.ACTIVE:
        raise CommandFailed("the cluster is already active")
    if keep_leases and before.entry.state != CatalogEntry.RETIRED:
        raise CommandFailed("--keep-leases is only for a retired or restored cluster", EXIT_BAD_ARGUMENTS)
    await run.confirm(losses(before, bump, keep_leases))
    after = await recovery.force_promotion(run.target, before.entry, bump, keep_leases)
    text = f"The cluster is active at revision {after.header.revision}, epoch {after.entry.epoch}\n"
    run.show(text, status_of(after, run.host.now_ms()))


@_command
async def retire(run: _Run) -> None:
    """Runs `replica retire`."""
    now = await run.target.describe()
    if now.entry.state != CatalogEntry.RETIRED:
        await run.confirm(
            f"Cluster {now.header.cluster_id:x} ({state_name(now.entry)}, epoch {now.entry.epoch}, revision "
            f"{now.header.revision}) will reject all clients. Only `replica promote --force` activates it again."
        )
        await recovery.retire(run.target, now.entry)
    run.session.write("The cluster is retired\n")
