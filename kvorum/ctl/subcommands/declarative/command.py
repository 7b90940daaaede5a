"""The commands `kvorumctl cluster apply` and `cluster export`."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from kvorum import AsyncClient
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, EXIT_FAILED, CommandFailed, format_os_error
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.quoting import quoted
from kvorum.ctl.admin.accounts import ROOT
from kvorum.ctl.admin.cluster_settings import report_overrides, store_settings
from kvorum.ctl.admin.revocations import read_revoked_names, store_revoked_names
from kvorum.ctl.certificate_files import read_common_name
from kvorum.ctl.context import OperatorContext, operator_command
from kvorum.ctl.session import Session, as_command_errors, create_client, to_command_error
from kvorum.ctl.subcommands.declarative import report, writer
from kvorum.ctl.subcommands.declarative.guards import mass_removal
from kvorum.ctl.subcommands.declarative.live import LiveCluster, StepFailed
from kvorum.ctl.subcommands.declarative.model import InvalidFile, Note, OnGain, Plan, Server, Stage, State
from kvorum.ctl.subcommands.declarative.planner import Options, plan_apply
from kvorum.ctl.subcommands.declarative.reader import read_declaration
from kvorum.pb.operator_pb2 import ClusterSettings, Description
from kvorum.server.status.drift import Drift
from kvorum.tools.source.operator_client import OperatorClient

MAX_PROBLEMS: Final = 20
MAX_WARNINGS: Final = 20

_RESUME: Final = "Some changes may have been made. Run the command again to finish."


class _Connection:
    """The cluster or keyspace that the global flags select."""

    def __init__(self, context: OperatorContext) -> None:
        self._context = context
        self._client = create_client(AsyncClient, context.session.client_kwargs)
        context.stack.push_async_callback(self._client.close)
        self.cluster = LiveCluster(self._client, self._store_settings, partial(store_revoked_names, context))
        self.default: Description | None = None
        self.overrides: list[Drift] = []

    async def read(self) -> State:
        session = self._context.session
        if session.user is not None:
            await session.log_in(self._client)
        with as_command_errors():
            self.default = None if session.keyspace else await self.cluster.describe()
            state = await self.cluster.read(self.default)
        if session.keyspace:
            member = await OperatorClient(self._context.keyspaces.connection).peek()
            state = state._replace(max_request_bytes=member.max_request_bytes)
        return state

    async def _store_settings(self, changes: ClusterSettings) -> None:
        assert self.default is not None, "only a member's plan has this step"
        _, self.overrides = await store_settings(self._context, self.default, changes)


@operator_command
async def export(context: OperatorContext) -> None:
    context.session.write(writer.export(await _Connection(context).read()))


@operator_command
async def apply(context: OperatorContext) -> None:
    flags = context.flags
    session = context.session
    on_gain = _on_gain(session)
    data = _read_file(flags["file"])
    source = "standard input" if flags["file"] == "-" else flags["file"]
    with _file_errors(source):
        declaration = read_declaration(data)
        connection = _Connection(context)
        state = await connection.read()
        if flags["prune"] and state.server is not Server.ETCD:
            state = state._replace(revoked=await read_revoked_names(context))
        options = Options(flags["prune"], flags["allow-over-quota"], _callers(session, state), on_gain)
        plan = plan_apply(declaration, state, options)
    removal = mass_removal(plan, state)
    is_applied = not (flags["dry-run"] or flags["check"])
    if removal and not is_applied:
        plan.warnings.insert(0, Note("cluster", "", f"{removal}, which needs confirmation or --yes"))
    plan.warnings += report.password_notes(plan, session.keyspace or "")
    warnings = [f"{source}, line {line}: {text}" for line, text in declaration.warnings]
    for warning in _abridged([*warnings, *map(report.note_text, plan.warnings)], MAX_WARNINGS):
        context.host.warn(f"Warning: {warning}")
    if session.format != "json":
        session.write(report.format_diff(plan))
        session.flush()
    if is_applied:
        if removal:
            await context.confirm(f"{removal}. Check the endpoint and --keyspace. In a script, --yes accepts that.")
        await _execute(connection.cluster, plan)
    if added := [quoted(name) for name in connection.cluster.added_without_roles]:
        names = ", ".join(_abridged(added, MAX_WARNINGS))
        context.host.warn(f"Warning: a server is older than 0.33.0, so watches may have ended for {names}")
    has_stored_settings = is_applied and plan.steps[Stage.CLUSTER]  # which has reported the overrides
    if declaration.cluster.lines and connection.default is not None and not has_stored_settings:
        connection.overrides = await report_overrides(context, connection.default.cluster_settings)
    fields = report.fields(plan, is_applied=is_applied)
    fields["overrides"] = [override._asdict() for override in connection.overrides]
    context.show(report.format_summary(plan, is_applied=is_applied), fields)
    if flags["check"] and (plan.changes or plan.undeclared):
        raise CommandFailed("", EXIT_FAILED)


def _on_gain(session: Session) -> OnGain:
    on_gain = OnGain.STOP
    for flag, choice in (("revoke-names", OnGain.REVOKE), ("allow-pattern", OnGain.ALLOW)):
        if session.flags[flag]:
            if not session.flags["prune"]:
                raise CommandFailed(f"--{flag} needs --prune", EXIT_BAD_ARGUMENTS)
            on_gain |= choice
    return on_gain


def _read_file(path: str) -> bytes:
    if not path:
        raise CommandFailed("specify the file with -f FILE, or -f - for standard input", EXIT_BAD_ARGUMENTS)
    try:
        return sys.stdin.buffer.read() if path == "-" else Path(path).read_bytes()
    except OSError as error:
        raise CommandFailed(format_os_error(error), EXIT_BAD_ARGUMENTS) from None


@contextmanager
def _file_errors(source: str) -> Iterator[None]:
    try:
        yield
    except InvalidFile as error:
        problems = [f"{source}, line {line}: {text}" for line, text in error.problems]
        text = "\n       ".join(_abridged(problems, MAX_PROBLEMS))
        raise CommandFailed(text, EXIT_BAD_ARGUMENTS, "Nothing was changed.") from None


def _abridged(lines: list[str], limit: int) -> list[str]:
    return lines if len(lines) <= limit else [*lines[:limit], f"{len(lines) - limit} more are not shown"]


def _callers(session: Session, state: State) -> frozenset[str]:
    """The names in the caller's login, token and certificate. Any of them may be the one that the server uses."""
    settings = session.client_kwargs
    if session.keyspace:
        return frozenset(filter(None, [settings["keyspace_user"]]))
    names = [settings["user"]]
    if settings["token"]:
        names += _token_owners(settings["token"], state)
    if settings["tls"] is not None and session.flags["cert"]:
        names.append(read_common_name(Path(session.flags["cert"])))
    return frozenset(filter(None, names))


def _token_owners(token: str, state: State) -> list[str]:
    """Returns the users to whom the token may belong.

    A simple token does not contain a name, so it may belong to any user with the root role.
    """
    import jwt  # a large import

    with suppress(jwt.InvalidTokenError):
        if name := jwt.decode(token, options={"verify_signature": False}).get("username"):
            return [name]
    return [name for name, user in state.users.items() if ROOT in user.roles]


async def _execute(cluster: LiveCluster, plan: Plan) -> None:
    try:
        with ProgressBar("applying", sum(map(len, plan.steps.values()))) as progress:
            await cluster.execute(plan, lambda: progress.advance(1))
    except StepFailed as failure:
        cause = to_command_error(failure.error).text
        raise CommandFailed(f"{report.step_subject(failure.step)}: {cause}", hint=_RESUME) from None
    except asyncio.CancelledError:
        raise CommandFailed("interrupted", hint=_RESUME) from None
