"""`kvorumctl render`: checks its flags, and runs the renderer once, as a dry run, or until a signal arrives."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from hashlib import sha256
from itertools import permutations
from pathlib import Path
from typing import Final

from kvorum import AsyncClient
from kvorum.base.cli.commands import CommandFailed, Invocation, format_os_error
from kvorum.base.quoting import quoted
from kvorum.base.runtime.durable_files import make_directories
from kvorum.base.runtime.platforms import signal_handler
from kvorum.base.runtime.systemd import notify
from kvorum.client.recipes.rollout import AGENTS, Report, printable, report_key
from kvorum.ctl.session import Session, argument_bytes, as_command_errors
from kvorum.ctl.stderr import log
from kvorum.ctl.subcommands.fleet.differences import differences
from kvorum.ctl.subcommands.fleet.failure import RenderFailed
from kvorum.ctl.subcommands.fleet.hooks import Hook
from kvorum.ctl.subcommands.fleet.installation import Installation
from kvorum.ctl.subcommands.fleet.ownership import Ownership
from kvorum.ctl.subcommands.fleet.renderer import MAX_LOGGED_CHARACTERS, Outputs, Pace, Renderer, render_all
from kvorum.ctl.subcommands.fleet.reporter import Reporter
from kvorum.ctl.subcommands.fleet.shell import (
    bad_arguments,
    client_warnings,
    new_client,
    seconds_of,
    ttl_of,
    until_signal,
)
from kvorum.ctl.subcommands.fleet.sources import Source
from kvorum.ctl.subcommands.fleet.targets import ITSELF, DirectoryTarget, FileTarget, Target
from kvorum.ctl.subcommands.fleet.tree import Files, files_of
from kvorum.tools.tasks import gather_or_cancel

START_LIMIT_S: Final = 10.0
"""During an outage without a cache, the command reports readiness to systemd after this time."""

_ONLY_WHILE_RUNNING: Final = ("report", "splay", "delay")
_ONLY_WITH_REPORT: Final = ("agent", "ttl")


def render(invocation: Invocation) -> None:
    session = Session(invocation)
    prefixes = _prefixes(session)
    _check_flags(session)
    try:
        outputs = _outputs(session, prefixes)
        with client_warnings():
            asyncio.run(_render(session, prefixes, outputs))
    except OSError as error:
        raise CommandFailed(format_os_error(error)) from None


def _prefixes(session: Session) -> list[bytes]:
    prefixes = list(dict.fromkeys(map(argument_bytes, session.flags.arguments)))
    if not prefixes or b"" in prefixes:
        raise bad_arguments("render takes one or more prefixes, none of which may be empty")
    for outer, inner in permutations(prefixes, 2):
        if inner.startswith(outer):
            raise bad_arguments(f"the prefix {quoted(outer)} already includes {quoted(inner)}")
    return prefixes


def _check_flags(session: Session) -> None:
    flags = session.flags
    if bool(flags["template"]) == bool(flags["to"]):
        raise bad_arguments("specify either --template=TEMPLATE:FILE or --to=DIRECTORY")
    if flags["to"] and flags["allow-few-instances"]:
        raise bad_arguments("--allow-few-instances is only for templates")
    for name in ("check", "reload", "cache", "agent"):
        if name in flags.changed and not flags[name].strip():
            raise bad_arguments(f"--{name} is empty")
    for name in _ONLY_WITH_REPORT:
        if name in flags.changed and not flags["report"]:
            raise bad_arguments(f"--{name} needs --report")
    for name in _ONLY_WHILE_RUNNING:
        if name in flags.changed and flags["once"]:
            raise bad_arguments(f"--{name} is only for a renderer that keeps running: remove it, or --once")


def _outputs(session: Session, prefixes: Sequence[bytes]) -> Outputs:
    flags = session.flags
    try:
        ownership = Ownership.parse(flags["mode"], flags["owner"])
        if flags["to"]:
            return {DirectoryTarget(Path(flags["to"]).absolute(), ownership): partial(files_of, prefixes=prefixes)}
        return dict(_templates(session, prefixes, ownership))
    except (ValueError, RenderFailed) as error:
        raise bad_arguments(str(error)) from None


def _templates(
    session: Session, prefixes: Sequence[bytes], ownership: Ownership
) -> Iterator[tuple[Target, partial[Files]]]:
    """Raises ValueError and RenderFailed."""
    from kvorum.ctl.subcommands.fleet.templates import Template  # a large import

    def render_file(template: Template, values: Mapping[bytes, bytes]) -> Files:
        return {ITSELF: template.render(values)}

    pairs = [pair.partition(":")[::2] for pair in session.flags["template"]]
    if not all(source and file for source, file in pairs):
        raise ValueError("--template takes TEMPLATE:FILE, such as app.conf.j2:/etc/app.conf")
    taken = {Path(source).resolve() for source, _ in pairs}
    for source, file in pairs:
        target = FileTarget(Path(file), ownership)
        if target.path in taken:
            raise ValueError(f"{file} is also a template, or the file of another one")
        taken.add(target.path)
        template = Template(
            Path(source).absolute(), prefixes, log, allows_few_instances=session.flags["allow-few-instances"]
        )
        yield target, partial(render_file, template)


def _hook(session: Session, flag: str) -> Hook | None:
    timeout_s = seconds_of(session, "timeout")
    return Hook(session.flags[flag], timeout_s) if session.flags[flag] else None


async def _render(session: Session, prefixes: Sequence[bytes], outputs: Outputs) -> None:
    flags = session.flags
    installation = Installation(list(outputs), _hook(session, "check"), _hook(session, "reload"))
    async with new_client(session) as client:
        if flags["dry-run"]:
            await _print_differences(session, [Source(client, prefix, None) for prefix in prefixes], outputs)
            return
        cache = Path(flags["cache"]) if flags["cache"] else None
        if cache is not None:
            make_directories(cache)
        sources = [Source(client, prefix, cache) for prefix in prefixes]
        renderer = Renderer(sources, outputs, installation, log, allows_empty=flags["allow-empty"])
        with closing(installation):
            for target in installation.open():
                log.warn(f"Warning: restored {target.path}, because the last run ended before its check")
            if flags["once"]:
                is_finished = await until_signal(_apply_once(sources, renderer))
                if not is_finished:
                    raise CommandFailed("interrupted")
            else:
                await until_signal(_follow(session, sources, renderer, _reporter(session, client, prefixes, outputs)))


async def _read_once(sources: Sequence[Source]) -> None:
    with as_command_errors():
        await gather_or_cancel(*(source.read_once() for source in sources))


async def _apply_once(sources: Sequence[Source], renderer: Renderer) -> None:
    await _read_once(sources)
    if error := await renderer.apply():
        raise CommandFailed(error)


async def _follow(session: Session, sources: Sequence[Source], renderer: Renderer, reporter: Reporter | None) -> None:
    pace = Pace(seconds_of(session, "delay", may_be_zero=True), seconds_of(session, "splay", may_be_zero=True))

    def on_start_limit() -> None:
        if any(source.is_opening for source in sources):
            _notify_systemd("Waiting for the cluster")

    start_limit = asyncio.get_running_loop().call_later(START_LIMIT_S, on_start_limit)

    def on_result(report: Report) -> None:
        start_limit.cancel()
        _notify_systemd(report.error or "The files are current")
        if reporter is not None:
            reporter.submit(report)

    tasks = [renderer.run(pace, on_result), *(source.follow(renderer.changed.set) for source in sources)]
    with signal_handler(asyncio.get_running_loop(), signal.SIGHUP, renderer.changed.set):
        await gather_or_cancel(*tasks, *([] if reporter is None else [reporter.run()]))


def _notify_systemd(status: str) -> None:
    """A unit of the type `notify` has started after the first attempt, so that its service can wait for the files."""
    if path := os.environ.get("NOTIFY_SOCKET"):
        try:
            notify(path, f"READY=1\nSTATUS={status}".encode())
        except OSError as error:
            log.warn(f"Warning: cannot notify systemd: {error.strerror}")


def _reporter(session: Session, client: AsyncClient, prefixes: Sequence[bytes], outputs: Outputs) -> Reporter | None:
    if not session.flags["report"]:
        return None
    agent = session.flags["agent"] or _own_name(session)
    if "/" in agent or not agent.isprintable():
        raise bad_arguments(f"{quoted(agent)} cannot be part of a key under {AGENTS.decode()}: specify --agent")
    paths = b"\0".join(sorted(bytes(target.path) for target in outputs))
    key = report_key(agent, f"{socket.gethostname()}-{sha256(paths).hexdigest()[:8]}")
    if key.startswith(tuple(prefixes)):
        raise bad_arguments(f"each report would cause another, because a prefix includes {quoted(key)}")
    return Reporter(client, key, ttl_of(session), log)


def _own_name(session: Session) -> str:
    """The name that `{user}` has in this client's permissions. Without authentication, the host's name."""
    settings = session.client_kwargs
    name: str | None = settings["keyspace_user"] if session.keyspace else settings["user"]
    if not name and settings["tls"] is not None and session.flags["cert"]:
        from kvorum.ctl.certificate_files import read_common_name  # a large import

        name = read_common_name(Path(session.flags["cert"]))
    return name or socket.gethostname()


async def _print_differences(session: Session, sources: Sequence[Source], outputs: Outputs) -> None:
    await _read_once(sources)
    snapshots = {source.prefix: source.snapshot() for source in sources}
    try:
        wanted = render_all(outputs, snapshots, allows_empty=session.flags["allow-empty"])
    except RenderFailed as error:
        raise CommandFailed(printable(str(error), MAX_LOGGED_CHARACTERS)) from None
    changed = {target: files for target, files in wanted.items() if not target.has(files)}
    for target, files in changed.items():
        for line in differences(target.path, target.read(), files):
            session.write(line)
    if not changed:
        log.info("No changes")
