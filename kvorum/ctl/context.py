"""The context of an operator's asynchronous command: its connections, settings, prompts and signals."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import AbstractContextManager, AsyncExitStack, aclosing
from functools import partial
from typing import Any, Final, NoReturn

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_FAILED, CommandFailed, Invocation, format_os_error
from kvorum.base.cli.terminal import supports_escapes
from kvorum.base.net.urls import split_host_port
from kvorum.base.protocol.keyspaces import DEFAULT_QUOTA_BYTES, NAME_RULE, is_valid_name
from kvorum.base.runtime.exit import failure_code, is_permanent
from kvorum.base.runtime.signals import ignore_hangup
from kvorum.base.sizes import parse_size
from kvorum.ctl.first_signal import on_first_signal
from kvorum.ctl.session import Session, client_kwargs, create_client
from kvorum.ctl.setting_values import UNLIKELY_HOURS, is_bare_retention, parse_retention
from kvorum.ctl.settings import Tls, parse_user, reject_keyspace
from kvorum.ctl.slips import value_warnings
from kvorum.ctl.stderr import CLEAR_LINE, cluster_tls_hint, log
from kvorum.ctl.text import stdin
from kvorum.pb.operator_pb2 import Settings
from kvorum.tools.replication.pipeline import SHARED_WINDOW_BYTES
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.interfaces import Diverged, Host, ReplicationError, WrongRole
from kvorum.tools.source.network import ClusterConnection
from kvorum.tools.source.operator_client import OperatorClient

EXIT_RESEED: Final = 6
"""Tells a service manager that a restart will not help."""

WATCH_WINDOW_BYTES: Final = 2 << 20
"""The source sends at most this much per round trip, and may be far away."""

REDRAW_S: Final = 0.5
LOG_PROGRESS_S: Final = 30.0


def now_ms() -> int:
    return time.time_ns() // 1_000_000


class OperatorContext:
    def __init__(self, session: Session, group: str) -> None:
        self.group = group
        self.session = session
        self.flags = session.flags
        self.stack = AsyncExitStack()
        self.host = Host(
            name=f"{socket.gethostname()}, pid {os.getpid()}",
            now_ms=now_ms,
            new_id=lambda: secrets.randbits(63) or 1,
            write=log.write,
        )
        role = "target" if "source" in self.flags.definitions else "cluster"
        self.keyspaces = CatalogClient(self._connect(role, session.cluster_client_kwargs), self.host)

    async def target(self) -> OperatorClient:
        if not (name := self.session.keyspace):
            return OperatorClient(self.keyspaces.connection)
        return self.keyspaces.open((await self.keyspaces.find(name)).entry)

    def other_cluster(self, flag: str, role: str) -> ClusterConnection:
        """The second cluster, from --source or --to and its TLS and login flags."""
        flags = self.flags
        session = self.session
        endpoints = tuple(endpoint.strip() for endpoint in flags[flag] if endpoint.strip())
        if not endpoints:
            raise CommandFailed(f"--{flag} is required", EXIT_BAD_ARGUMENTS)
        files = flags[f"{flag}-cacert"], flags[f"{flag}-cert"], flags[f"{flag}-key"]
        tls = Tls(*files, verify=True) if any(files) else None
        user = parse_user(flags[f"{flag}-user"], flags[f"{flag}-password"], f"{role.title()} password: ")
        return self._connect(role, client_kwargs(endpoints, tls, user, session.timeout_s, session.limits, f"{flag}-"))

    def settings(self, base: Settings | None = None) -> Settings:
        """A keyspace's settings: `base` or the defaults, overridden by the flags."""
        settings = Settings(quota_bytes=DEFAULT_QUOTA_BYTES)
        flags = self.flags
        if base is not None:
            settings.CopyFrom(base)
        if "quota" in flags.changed:
            settings.quota_bytes = self.size_flag("quota")
        mode = flags["auto-compaction-mode"]
        retention = flags["auto-compaction-retention"]
        if {"auto-compaction-mode", "auto-compaction-retention"} & set(flags.changed):
            if "auto-compaction-mode" not in flags.changed and is_bare_retention(retention):
                self._check_bare_retention(retention, settings)
            try:
                settings.retention_seconds, settings.retention_revisions = parse_retention(mode, retention)
            except ValueError as error:
                raise CommandFailed(f"--auto-compaction-retention {error}", EXIT_BAD_ARGUMENTS) from None
        return settings

    def _check_bare_retention(self, number: str, current: Settings) -> None:
        flag = f"--auto-compaction-retention={number}"
        forms = f"Use `--auto-compaction-mode=revision {flag}` for revisions, or `{flag}h` for hours."
        if current.retention_revisions and self.session.command.name == "update":
            raise CommandFailed(f"{flag} is ambiguous: the keyspace compacts by revision", EXIT_BAD_ARGUMENTS, forms)
        if current.retention_revisions or float(number) >= UNLIKELY_HOURS:
            log.warn(f"Warning: {flag} means {number} hours. {forms}")

    @property
    def freeze_timeout_s(self) -> float:
        if (timeout_ns := int(self.flags["freeze-timeout"])) <= 0:
            raise CommandFailed("--freeze-timeout must be positive", EXIT_BAD_ARGUMENTS)
        return timeout_ns / 1e9

    def size_flag(self, flag: str) -> int:
        try:
            return parse_size(self.flags[flag])
        except ValueError as error:
            raise CommandFailed(f"--{flag} {error}", EXIT_BAD_ARGUMENTS) from None

    def _connect(self, role: str, settings: dict[str, Any]) -> ClusterConnection:
        limits = self.session.limits_with(stream_window_bytes=WATCH_WINDOW_BYTES)
        if "all-keyspaces" in self.flags.changed and self.flags["all-keyspaces"]:  # it has a stream for each
            limits = self.session.limits_with(stream_window_bytes=SHARED_WINDOW_BYTES, max_stream_window_bytes=0)
        cluster = create_client(ClusterConnection, {**settings, "role": role, "limits": limits})
        self.stack.push_async_exit(aclosing(cluster))
        return cluster

    def listen_for_metrics(self, serve: Callable[[str, int], AbstractContextManager[None]]) -> None:
        address = self.flags["listen-metrics"]
        host, port = split_host_port(address) or ("", "")
        if not host or not port.isdecimal() or not 0 < int(port) < 65536:
            raise CommandFailed(f'--listen-metrics must be HOST:PORT, not "{address}"', EXIT_BAD_ARGUMENTS)
        try:
            self.stack.enter_context(serve(host, int(port)))
        except OSError as error:
            raise CommandFailed(f"cannot listen on {address}: {format_os_error(error)}") from None

    async def confirm(self, warning: str) -> None:
        log.info(warning)
        if not self.flags["yes"] and not await prompt_yes_no('Type "yes" to continue: '):
            raise CommandFailed("not confirmed; nothing was changed")

    def show(self, text: str, fields: dict[str, Any]) -> None:
        self.session.write(json.dumps(fields) + "\n" if self.session.format == "json" else text)


def validate_name(name: str) -> str:
    if not is_valid_name(name):
        raise CommandFailed(f"invalid name {name!r}: {NAME_RULE}", EXIT_BAD_ARGUMENTS)
    return name


def operator_command(body: Callable[[OperatorContext], Coroutine[Any, Any, None]]) -> Callable[[Invocation], None]:
    """Wraps a coroutine as a command. The first signal cancels it."""

    async def supervise(context: OperatorContext) -> None:
        async with context.stack:
            task = asyncio.create_task(body(context))
            with on_first_signal(task.cancel):
                await asyncio.wait([task])
            if task.cancelled():
                raise CommandFailed("interrupted", hint=f"`{context.group} status` shows what is unfinished.")
            task.result()

    def command(invocation: Invocation) -> None:
        group = invocation.path[1].name
        expected_arguments = invocation.command.arguments
        max_count = len(expected_arguments.split())
        if not max_count - expected_arguments.count("[") <= len(invocation.flags.arguments) <= max_count:
            name = " ".join(part.name for part in invocation.path[1:])
            raise CommandFailed(f"{name} takes {expected_arguments or 'no arguments'}", EXIT_BAD_ARGUMENTS)
        if group == "keyspace" and invocation.flags.arguments[:1] != [invocation.flags["keyspace"]]:
            reject_keyspace(invocation.flags, "the keyspace commands select by their arguments", is_harmless=True)
        session = Session(invocation)
        session.check_format()
        for warning in value_warnings(session.flags):
            log.warn(warning)
        try:
            asyncio.run(supervise(OperatorContext(session, group)))
        except ReplicationError as error:
            if group != "replica" or not isinstance(error, Diverged | WrongRole):
                raise CommandFailed(str(error), hint=cluster_tls_hint(str(error))) from None
            hint = "Check --source, or seed the replica again from a new snapshot."
            raise CommandFailed(str(error), EXIT_RESEED, hint if isinstance(error, Diverged) else "") from None

    def command_or_service(invocation: Invocation) -> None:
        (partial(_run_as_service, command) if invocation.command.name == "follow" else command)(invocation)

    return command_or_service


def _run_as_service(command: Callable[[Invocation], None], invocation: Invocation) -> None:
    """Like a server, a command that runs until it is stopped ignores SIGHUP, and reports whether a restart may help."""
    ignore_hangup()
    try:
        command(invocation)
    except CommandFailed as error:
        if error.code != EXIT_FAILED:
            raise
        raise CommandFailed(error.text, failure_code(permanent=is_permanent(error)), error.hint) from None
    except Exception as error:
        if (code := failure_code(permanent=False)) == EXIT_FAILED:
            raise
        raise CommandFailed("".join(traceback.format_exception(error)).rstrip(), code) from None


async def prompt_yes_no(prompt: str) -> bool:
    """Reads the answer in a daemon thread: the event loop would wait for its own threads after a signal."""
    answer: Future[str] = Future()
    answer.set_running_or_notify_cancel()

    def read() -> None:
        try:
            answer.set_result(stdin.read_line())
        except (OSError, CommandFailed) as error:
            answer.set_exception(error)

    print(prompt, end="" if sys.stdin.isatty() else "\n", file=sys.stderr, flush=True)
    threading.Thread(target=read, daemon=True).start()
    return (await asyncio.wrap_future(answer)).strip().lower() in ("y", "yes")


async def show_status(status: Callable[[], str]) -> NoReturn:
    """Redraws one line on a terminal, and otherwise logs it now and then. An empty status is skipped."""
    on_terminal = supports_escapes(sys.stderr)
    while True:
        await asyncio.sleep(REDRAW_S if on_terminal else LOG_PROGRESS_S)
        if text := status():
            if on_terminal:
                print(CLEAR_LINE + text, end="", file=sys.stderr, flush=True)
            else:
                log.info(text)
