"""`kvorumctl top`: a live table of every member's status and metrics."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from shutil import get_terminal_size
from typing import Any, Final, NamedTuple

from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed, Invocation
from kvorum.base.cli.tables import format_size
from kvorum.base.cli.terminal import format_columns, supports_escapes
from kvorum.ctl.session import Session
from kvorum.ctl.signals import Stopped, raise_on_signal
from kvorum.ctl.subcommands.inspect.endpoints import linearizable_read
from kvorum.pb.rpc_pb2 import MemberListRequest, StatusRequest, StatusResponse
from kvorum.tools.scrape import Sample, http_context, read_metrics, sum_series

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
    at_s: float
    status: StatusResponse | None
    """None if the member did not respond; `problem` has the reason."""
    read_latency_s: float
    """The latency of a linearizable read; 0 if none succeeded."""
    samples: Sequence[Sample]
    problem: str = ""


def member_row(name: str, endpoint: str, before: MemberSample, latest: MemberSample) -> tuple[str, ...]:
    status = latest.status
    address = endpoint.partition("://")[2] or endpoint
    if status is None:
        return (name, address, "lost", *[""] * (len(HEADINGS) - 4), latest.problem)
    role = "leader" if status.leader == status.header.member_id else "learner" if status.isLearner else "follower"
    has_metrics = bool(latest.samples)
    elapsed_s = latest.at_s - before.at_s
    calls = {
        methods: sum([_counter_increase(before, latest, HANDLED, grpc_method=method) for method in methods])
        for methods in (READS, WRITES)
    }
    others = _counter_increase(before, latest, HANDLED) - sum(calls.values())
    syncs = _counter_increase(before, latest, f"{FSYNC}_count")
    return (
        name,
        address,
        role,
        *[_rate(count, elapsed_s) if has_metrics else "" for count in (calls[READS], calls[WRITES], others)],
        f"{latest.read_latency_s * 1000:.1f}" if latest.read_latency_s else "",
        f"{_counter_increase(before, latest, f'{FSYNC}_sum') / syncs * 1000:.1f}" if syncs else "",
        f"{sum_series(latest.samples, 'etcd_debugging_mvcc_watcher_total'):.0f}" if has_metrics else "",
        f"{sum_series(latest.samples, 'etcd_debugging_mvcc_slow_watcher_total'):.0f}" if has_metrics else "",
        format_size(status.dbSizeInUse),
        format_size(status.dbSize),
        str(status.header.revision),
        ", ".join([*status.errors, *([latest.problem] if latest.problem else [])]),
    )


def _counter_increase(before: MemberSample, latest: MemberSample, name: str, **labels: str) -> float:
    """A counter's increase; after a reset, its current value."""
    last = sum_series(before.samples, name, **labels)
    current = sum_series(latest.samples, name, **labels)
    return current - last if current >= last else current


def _rate(count: float, elapsed_s: float) -> str:
    return f"{count / elapsed_s:.0f}" if elapsed_s > 0 else ""


class _MemberSampler:
    def __init__(self, session: Session, names: Sequence[tuple[str, str]]) -> None:
        self._session = session
        self._names = names
        self._pool = ThreadPoolExecutor(len(names))
        client_kwargs: dict[str, Any] = session.client_kwargs
        self._context = http_context(client_kwargs["tls"])

    def read(self) -> list[MemberSample]:
        return list(self._pool.map(self._read, [endpoint for _, endpoint in self._names]))

    def _read(self, endpoint: str) -> MemberSample:
        session = self._session
        timeout_s = self._session.timeout_s
        try:
            status: StatusResponse = session.call(StatusRequest(), endpoint=endpoint)
        except CommandFailed as error:
            return MemberSample(time.perf_counter(), None, 0.0, (), error.text)
        read_latency_s = 0.0
        problems = []
        if not status.isLearner:  # learners reject linearizable reads
            started_at = time.perf_counter()
            try:
                linearizable_read(session, endpoint)
                read_latency_s = time.perf_counter() - started_at
            except CommandFailed as error:
                problems.append(f"no reads: {error.text}")
        samples: Sequence[Sample] = ()
        try:
            samples = read_metrics(endpoint, self._context, timeout_s or 5.0)
        except OSError as error:
            problems.append(f"no metrics: {error}")
        return MemberSample(time.perf_counter(), status, read_latency_s, samples, ", ".join(problems))


def top(invocation: Invocation) -> int:
    interval_s = invocation.flags["interval"] / 1e9
    if interval_s <= 0 or invocation.flags["count"] < 0:
        raise CommandFailed("--interval must be positive and --count must not be negative", EXIT_BAD_ARGUMENTS)
    session = Session(invocation)
    live = supports_escapes(sys.stdout)
    rounds = invocation.flags["count"] or (-1 if sys.stdout.isatty() else 1)
    listed = session.call(MemberListRequest()).members
    names = [(member.name, member.clientURLs[0]) for member in listed if member.clientURLs]
    if not names:
        raise CommandFailed("no member advertises a client URL")
    sampler = _MemberSampler(session, names)
    try:
        with raise_on_signal():
            before = sampler.read()
            if live:
                session.write("\x1b[2J")
            while rounds:
                time.sleep(interval_s)
                latest = sampler.read()
                rows = [
                    member_row(*name, *sample_pair) for name, *sample_pair in zip(names, before, latest, strict=True)
                ]
                _draw(session, rows, live)
                before = latest
                rounds -= 1
    except Stopped:
        pass
    return 0


def _draw(session: Session, rows: Sequence[Sequence[str]], live: bool) -> None:
    width = get_terminal_size().columns if live else 1000
    text = format_columns(HEADINGS, rows, width, session.style.colours)
    if live:
        head = f"{time.strftime('%H:%M:%S')}  {len(rows)} members, Ctrl-C to quit\n\n"
        text = _HOME + (head + text).replace("\n", f"{_CLEAR_LINE}\n") + _CLEAR_REST
    session.write(text)
    session.flush()
