"""`kvorumctl migrate`: the flags, threads and progress around the plan and its two kinds of target."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import cache, partial
from queue import SimpleQueue
from typing import Final

from kvorum import EtcdError
from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation, reason
from kvorum.cli.progress_bar import ProgressBar
from kvorum.ctl.migrate.accounts import differences, read_accounts
from kvorum.ctl.migrate.plan import Item, Outcome, Reason, plan
from kvorum.ctl.migrate.report import Report
from kvorum.ctl.migrate.source import Source
from kvorum.ctl.migrate.v2_target import V2Target
from kvorum.ctl.migrate.v3_target import V3Target
from kvorum.ctl.session import Session, failed, raw
from kvorum.ctl.settings import Tls, User, user_from
from kvorum.ctl.signals import Stopped, stoppable
from kvorum.ctl.tls_hints import tls_hint
from kvorum.ctl.v2.client import RESPONSE_BYTES, Access, Client, Unavailable, endpoint, tls_context
from kvorum.ctl.v2.responses import V2Error

TIMEOUT_S: Final = 60.0
"""Replaces the default --command-timeout, since one response holds the whole tree."""

RERUN: Final = "Run the command again to continue: it skips the nodes that are already present."

Target = V2Target | V3Target


def migrate(call: Invocation) -> None:
    """Runs `migrate`."""
    session = Session(call, patient=True)
    session.check_format()
    _check(session)
    if session.timeout_s is None:
        session.timeout_s = TIMEOUT_S
    try:
        with stoppable():
            report = _run(session)
    except Stopped:
        raise CommandFailed("interrupted", hint=RERUN) from None
    if report.source_changed:
        raise CommandFailed(
            "the source changed during the copy",
            hint="Stop its clients and rerun with --overwrite. Keys that were deleted meanwhile stay in the target.",
        )
    # No step could make v2 accounts appear in v3, so there they are only reported.
    if any(problem.reason is not Reason.ACCOUNT or session.given["into"] == "v2" for problem in report.problems):
        raise CommandFailed("the copy would be incomplete" if report.dry_run else "the copy is incomplete")


def _check(session: Session) -> None:
    given = session.given
    unused = [name for name in ("dest-prefix", "keyspace", "keyspace-user", "auth-jwt-token") if name in given.changed]
    for is_wrong, text in (
        (given.arguments, "migrate takes no arguments"),
        (not any(one.strip() for one in given["source"]), "--source is required"),
        (given["into"] not in ("v2", "v3"), "--into must be v2 or v3"),
        (session.timeout_s is not None and session.timeout_s <= 0, "--command-timeout must be positive"),
        (given["into"] == "v2" and unused, f"--{''.join(unused[:1])} requires --into=v3"),
    ):
        if is_wrong:
            raise CommandFailed(text, EXIT_BAD_ARGUMENTS)


def _access(session: Session, urls: Iterable[str], tls: Tls | None, user: User | None) -> Access:
    context = cache(partial(tls_context, tls))
    try:
        endpoints = tuple(endpoint(url.strip(), tls is not None) for url in urls if url.strip())
        if any(one.secure for one in endpoints):
            context()
    except (ValueError, OSError) as error:
        raise CommandFailed(reason(error) if isinstance(error, OSError) else str(error), EXIT_BAD_ARGUMENTS) from None
    limit = session.given["max-recv-bytes"] or RESPONSE_BYTES
    trace = partial(print, file=sys.stderr) if session.given["debug"] else None
    connect_s = session.login_timeout_s or None
    return Access(
        endpoints, context, user, connect_s, session.timeout_s, response_bytes=limit, trace=trace, any_state=True
    )


@contextmanager
def _at(cluster: str) -> Iterator[None]:
    """Names the cluster in the failure of a request."""
    try:
        yield
    except V2Error as error:
        text = "; ".join(error.reasons) if isinstance(error, Unavailable) else str(error)
        hint = error.hint or tls_hint(text, "source-" * (cluster == "source"))
        raise CommandFailed(f"{cluster}: {text}", hint=hint) from None
    except EtcdError as error:
        failure = failed(error)
        raise CommandFailed(f"{cluster}: {failure.text}", hint=failure.hint) from None


def _run(session: Session) -> Report:
    given = session.given
    files = given["source-cacert"], given["source-cert"], given["source-key"]
    if bool(files[1]) != bool(files[2]):
        raise CommandFailed("--source-cert and --source-key must both be present or both absent", EXIT_BAD_ARGUMENTS)
    user = user_from(given["source-user"], given["source-password"], "Source password: ")
    client = Client(_access(session, given["source"], Tls(*files, verify=True) if any(files) else None, user))
    open_target = _target(session)  # its prompt and usage errors precede the listing
    with _at("source"):
        source = Source(client, given["hidden"])
        source_accounts = read_accounts(client)
        items, problems = plan(source.nodes, directories=given["into"] == "v2", allow_replaced=given["allow-replaced"])
    report = Report(source.index, dry_run=given["dry-run"])
    report.add([*source.problems, *problems])
    with closing(open_target(source)) as target:
        with _at("target"):
            report.add(differences(source_accounts, target.prepare(source.index)))
        if isinstance(target, V2Target) and target.cluster_id == source.cluster_id:
            print("Warning: --source and --endpoints have the same cluster ID", file=sys.stderr)
        try:
            with _at("target"), ProgressBar("checking" if report.dry_run else "copying", len(items)) as bar:
                for stage in target.stages(items):
                    _copy(target, stage, report, bar)
            with _at("source"):
                report.final_index = source.current_index()
        except CommandFailed as error:
            raise CommandFailed(error.text, error.code, RERUN) from None
        finally:
            session.show(None, report.text, json=report.fields())
    return report


def _target(session: Session) -> Callable[[Source], Target]:
    options = {"overwrite": session.given["overwrite"], "dry_run": session.given["dry-run"]}
    if session.given["into"] == "v2":
        access = _access(session, session.endpoints, session.tls, session.user)
        return lambda source: V2Target(access, source.now, **options)
    client, prefix = session.client, raw(session.given["dest-prefix"])
    return lambda source: V3Target(client, source.now, prefix, source.cluster_id.encode(), **options)


def _copy(target: Target, batches: Sequence[Sequence[Item]], report: Report, bar: ProgressBar) -> None:
    """Copies concurrently. After a failure or signal no batch starts, and those in flight are still reported."""
    finished: SimpleQueue[Future[list[Outcome]]] = SimpleQueue()
    failure: BaseException | None = None
    started = ended = 0
    with ThreadPoolExecutor(target.threads) as pool:
        while True:
            while failure is None and started < min(len(batches), ended + target.threads):
                pool.submit(target.copy, batches[started]).add_done_callback(finished.put)
                started += 1
            if ended == started:
                break
            try:
                future = finished.get()
            except Stopped as stop:
                if failure is not None:
                    raise
                failure = stop
                continue
            ended += 1
            if future.exception() is None:
                report.add(future.result())
                bar.advance(len(future.result()))
            failure = failure or future.exception()
    if failure is not None:
        raise failure
