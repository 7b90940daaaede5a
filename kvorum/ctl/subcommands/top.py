"""`kvorumctl top`: a live table of every member's status and metrics."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from shutil import get_terminal_size
from typing import Any, Final, NamedTuple

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.cli.tables import size
from kvorum.cli.terminal import columns, supports_escapes
from kvorum.ctl.metrics import Sample, http_context, read_metrics, total
from kvorum.ctl.session import Session
from kvorum.ctl.signals import Stopped, stoppable
from kvorum.ctl.subcommands.endpoints import confirm
from kvorum.pb.rpc_pb2 import MemberListRequest, StatusRequest, StatusResponse

HEADINGS: Final = (
    *("member", "endpoint", "role", "reads/s", "writes/s", "others/s", "read ms", "fsync ms"),
    *("watchers", "behind", "data", "file", "revision", "errors"),
)

READS: Final = ("Range", "RangeStream")
WRITES: Final = ("Put", "DeleteRange", "Txn", "LeaseGrant", "LeaseRevoke")
HANDLED: Final = "grpc_server_handled_total"
FSYNC: Final = "etcd_disk_wal_fsync_duration_seconds"

_HOME: Final = "\x1b[H"
_CLEAR_REST: Final = "\x1b[J"
_CLEAR_LINE: Final = "\x1b[K"


class MemberSample(NamedTuple):
    """A member's status and metrics at one point in time."""

    at_s: float
    status: StatusResponse | None
    """None if the member did not respond; `problem` has the reason."""
    read_s: float
    """The latency of a linearizable read; 0 if none succeeded."""
    samples: Sequence[Sample]
    problem: str = ""


def row(name: str, endpoint: str, before: MemberSample, now: MemberSample) -> tuple[str, ...]:
    """A table row, with rates between two samples."""
    status = now.status
    address = endpoint.partition("://")[2] or endpoint
    if status is None:
        return (name, address, "lost", *[""] * (len(HEADINGS) - 4), now.problem)
    role = "leader" if status.leader == status.header.member_id else "learner" if status.isLearner else "follower"
    known = bool(now.samples)
    passed_s = now.at_s - before.at_s
    calls = {
        methods: sum([_grown(before, now, HANDLED, grpc_method=method) for method in methods])
        for methods in (READS, WRITES)
    }
    others = _grown(before, now, HANDLED) - sum(calls.values())
    syncs = _grown(before, now, f"{FSYNC}_count")
    return (
        name,
        address,
        role,
        *[_rate(count, passed_s) if known else "" for count in (calls[READS], calls[WRITES], others)],
        f"{now.read_s * 1000:.1f}" if now.read_s else "",
        f"{_grown(before, now, f'{FSYNC}_sum') / syncs * 1000:.1f}" if syncs else "",
        f"{total(now.samples, 'etcd_debugging_mvcc_watcher_total'):.0f}" if known else "",
        f"{total(now.samples, 'etcd_debugging_mvcc_slow_watcher_total'):.0f}" if known else "",
        size(status.dbSizeInUse),
        size(status.dbSize),
        str(status.header.revision),
        ", ".join([*status.errors, *([now.problem] if now.problem else [])]),
    )


def _grown(before: MemberSample, now: MemberSample, name: str, **labels: str) -> float:
    """A counter's increase; after a reset, its current value."""
    last, current = total(before.samples, name, **labels), total(now.samples, name, **labels)
    return current - last if current >= last else current


def _rate(count: float, passed_s: float) -> str:
    return f"{count / passed_s:.0f}" if passed_s > 0 else ""


class _Members:
    """A sampler that queries all members concurrently."""

    def __init__(self, session: Session, names: Sequence[tuple[str, str]]) -> None:
        self._session = session
        self._names = names
        self._pool = ThreadPoolExecutor(len(names))
        access: dict[str, Any] = session.access
        self._context = http_context(access["tls"])

    def read(self) -> list[MemberSample]:
        return list(self._pool.map(self._read, [endpoint for _, endpoint in self._names]))

    def _read(self, endpoint: str) -> MemberSample:
        session, timeout_s = self._session, self._session.timeout_s
        try:
            status: StatusResponse = session.ask(StatusRequest(), endpoint=endpoint)
        except CommandFailed as error:
            return MemberSample(time.perf_counter(), None, 0.0, (), error.text)
        read_s, problems = 0.0, []
        if not status.isLearner:  # learners reject linearizable reads
            began = time.perf_counter()
            try:
                confirm(session, endpoint)
                read_s = time.perf_counter() - began
            except CommandFailed as error:
                problems.append(f"no reads: {error.text}")
        samples: Sequence[Sample] = ()
        try:
            samples = read_metrics(endpoint, self._context, timeout_s or 5.0)
        except OSError as error:
            problems.append(f"no metrics: {error}")
        return MemberSample(time.perf_counter(), status, read_s, samples, ", ".join(problems))


def top(call: Invocation) -> int:
    """Runs `top`."""
    interval_s = call.given["interval"] / 1e9
    if interval_s <= 0 or call.given["count"] < 0:
        raise CommandFailed("--interval must be positive and --count must not be negative", EXIT_BAD_ARGUMENTS)
    session = Session(call)
    live = supports_escapes(sys.stdout)
    rounds = call.given["count"] or (-1 if sys.stdout.isatty() else 1)
    found = session.ask(MemberListRequest()).members
    names = [(member.name, member.clientURLs[0]) for member in found if member.clientURLs]
    if not names:
        raise CommandFailed("no member advertises a client URL")
    members = _Members(session, names)
    try:
        with stoppable():
            before = members.read()
            if live:
                session.write("\x1b[2J")
            while rounds:
                time.sleep(interval_s)
                now = members.read()
                rows = [row(*name, *both) for name, *both in zip(names, before, now, strict=True)]
                _draw(session, rows, live)
                before = now
                rounds -= 1
    except Stopped:
        pass
    return 0


def _draw(session: Session, rows: Sequence[Sequence[str]], live: bool) -> None:
    width = get_terminal_size().columns if live else 1000
    text = columns(HEADINGS, rows, width, session.style.colours)
    if live:
        head = f"{time.strftime('%H:%M:%S')}  {len(rows)} members, Ctrl-C to quit\n\n"
        text = _HOME + (head + text).replace("\n", f"{_CLEAR_LINE}\n") + _CLEAR_REST
    session.write(text)
    session.flush()
