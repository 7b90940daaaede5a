"""`kvorumctl migrate`: the flags, threads and progress around the plan and its two kinds of target."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import cache, partial
from queue import SimpleQueue
from typing import Final

from kvorum import EtcdError
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation, format_os_error
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.ctl.session import Session, argument_bytes, to_command_error
from kvorum.ctl.settings import Tls, User, parse_user
from kvorum.ctl.signals import Stopped, raise_on_signal
from kvorum.ctl.tls_hints import register_cluster, tls_hint, warn_of_certificate
from kvorum.ctl.v2.migrate.accounts import differences, read_accounts
from kvorum.ctl.v2.migrate.plan import Item, Outcome, Reason, plan
from kvorum.ctl.v2.migrate.report import Report
from kvorum.ctl.v2.migrate.source import Source
from kvorum.ctl.v2.migrate.v2_target import V2Target
from kvorum.ctl.v2.migrate.v3_target import V3Target
from kvorum.tools.v2_client.client import (
    RESPONSE_BYTES,
    Client,
    ClientSettings,
    Unavailable,
    parse_url_endpoint,
    tls_context,
)
from kvorum.tools.v2_client.responses import V2Error

TIMEOUT_S: Final = 60.0
"""Replaces the default --command-timeout, since one response holds the whole tree."""

RERUN_HINT: Final = "Run the command again to continue: it skips the nodes that are already present."

Target = V2Target | V3Target


def migrate(invocation: Invocation) -> None:
    session = Session(invocation, no_default_timeout=True)
    session.check_format()
    _validate_flags(session)
    if session.timeout_s is None:
        session.timeout_s = TIMEOUT_S
    try:
        with raise_on_signal():
            report = _run(session)
    except Stopped:
        raise CommandFailed("interrupted", hint=RERUN_HINT) from None
    if report.source_changed:
        raise CommandFailed(
            "the source changed during the copy",
            hint="Stop its clients and rerun with --overwrite. Keys that were deleted meanwhile stay in the target.",
        )
    # No step could make v2 accounts appear in v3, so there they are only reported.
    if any(problem.reason is not Reason.ACCOUNT or session.flags["into"] == "v2" for problem in report.problems):
        raise CommandFailed("the copy would be incomplete" if report.dry_run else "the copy is incomplete")


def _validate_flags(session: Session) -> None:
    flags = session.flags
    unused = [name for name in ("dest-prefix", "keyspace", "keyspace-user", "auth-jwt-token") if name in flags.changed]
    for is_wrong, text in (
        (flags.arguments, "migrate takes no arguments"),
        (not any(url.strip() for url in flags["source"]), "--source is required"),
        (flags["into"] not in ("v2", "v3"), "--into must be v2 or v3"),
        (session.timeout_s is not None and session.timeout_s <= 0, "--command-timeout must be positive"),
        (flags["into"] == "v2" and unused, f"--{''.join(unused[:1])} requires --into=v3"),
    ):
        if is_wrong:
            raise CommandFailed(text, EXIT_BAD_ARGUMENTS)


def _v2_access(
    session: Session, urls: Sequence[str], tls: Tls | None, user: User | None, prefix: str = ""
) -> ClientSettings:
    register_cluster(urls, tls, prefix)
    context = cache(partial(tls_context, tls))
    if tls is not None:
        warn_of_certificate(tls.ca, tls.certificate, tls.key)
    try:
        endpoints = tuple(parse_url_endpoint(url.strip(), tls is not None) for url in urls if url.strip())
        if any(parsed.secure for parsed in endpoints):
            context()
    except (ValueError, OSError) as error:
        raise CommandFailed(
            format_os_error(error) if isinstance(error, OSError) else str(error), EXIT_BAD_ARGUMENTS
        ) from None
    limit = session.flags["max-recv-bytes"] or RESPONSE_BYTES
    trace = partial(print, file=sys.stderr) if session.flags["debug"] else None
    connect_s = session.login_timeout_s or None
    return ClientSettings(
        endpoints, context, user, connect_s, session.timeout_s, response_bytes=limit, trace=trace, any_state=True
    )


@contextmanager
def _errors_labelled(cluster: str) -> Iterator[None]:
    """Names the cluster in the failure of a request."""
    try:
        yield
    except V2Error as error:
        text = "; ".join(error.reasons) if isinstance(error, Unavailable) else str(error)
        hint = error.hint or tls_hint(text, "source-" if cluster == "source" else "")
        raise CommandFailed(f"{cluster}: {text}", hint=hint) from None
    except EtcdError as error:
        failure = to_command_error(error)
        raise CommandFailed(f"{cluster}: {failure.text}", hint=failure.hint) from None


def _run(session: Session) -> Report:
    flags = session.flags
    files = flags["source-cacert"], flags["source-cert"], flags["source-key"]
    if bool(files[1]) != bool(files[2]):
        raise CommandFailed("--source-cert and --source-key must both be present or both absent", EXIT_BAD_ARGUMENTS)
    user = parse_user(flags["source-user"], flags["source-password"], "Source password: ")
    tls = Tls(*files, verify=True) if any(files) else None
    client = Client(_v2_access(session, flags["source"], tls, user, "source-"))
    open_target = _target_factory(session)  # its prompt and usage errors precede the listing
    with _errors_labelled("source"):
        source = Source(client, flags["hidden"])
        source_accounts = read_accounts(client)
        items, problems = plan(source.nodes, directories=flags["into"] == "v2", allow_replaced=flags["allow-replaced"])
    report = Report(source.index, dry_run=flags["dry-run"])
    report.add([*source.problems, *problems])
    with closing(open_target(source)) as target:
        with _errors_labelled("target"):
            report.add(differences(source_accounts, target.prepare(source.index)))
        if isinstance(target, V2Target) and target.cluster_id == source.cluster_id:
            print("Warning: --source and --endpoints have the same cluster ID", file=sys.stderr)
        try:
            with (
                _errors_labelled("target"),
                ProgressBar("checking" if report.dry_run else "copying", len(items)) as bar,
            ):
                for stage in target.stages(items):
                    _copy(target, stage, report, bar)
            with _errors_labelled("source"):
                report.final_index = source.current_index()
        except CommandFailed as error:
            raise CommandFailed(error.text, error.code, RERUN_HINT) from None
        finally:
            session.show(None, report.text, json=report.fields())
    return report


def _target_factory(session: Session) -> Callable[[Source], Target]:
    options = {"overwrite": session.flags["overwrite"], "dry_run": session.flags["dry-run"]}
    if session.flags["into"] == "v2":
        access = _v2_access(session, session.endpoints, session.tls, session.user)
        return lambda source: V2Target(access, source.now, **options)
    client, prefix = session.client, argument_bytes(session.flags["dest-prefix"])
    return lambda source: V3Target(client, source.now, prefix, source.cluster_id.encode(), **options)


def _copy(target: Target, batches: Sequence[Sequence[Item]], report: Report, bar: ProgressBar) -> None:
    """Copies concurrently. After a failure or signal no batch starts, and those in flight are still reported."""
    finished: SimpleQueue[Future[list[Outcome]]] = SimpleQueue()
    failure: BaseException | None = None
    started = completed = 0
    with ThreadPoolExecutor(target.threads) as pool:
        while True:
            while failure is None and started < min(len(batches), completed + target.threads):
                pool.submit(target.copy, batches[started]).add_done_callback(finished.put)
                started += 1
            if completed == started:
                break
            try:
                future = finished.get()
            except Stopped as stop:
                if failure is not None:
                    raise
                failure = stop
                continue
            completed += 1
            if future.exception() is None:
                report.add(future.result())
                bar.advance(len(future.result()))
            failure = failure or future.exception()
    if failure is not None:
        raise failure
