"""Measures one client's latency beside a heavy load, on temporary servers.

Each line has the server, a subject and its result. The exit status is 1 if a call failed. KVORUM_REFERENCE=FOLDER
selects another etcd than that of the test dependencies.
"""

import argparse
import contextlib
from collections.abc import Iterator, Sequence

from loadtest.harness.launcher import Kind
from loadtest.latency import bursts, large_reads, logins, slow_watcher, snapshots
from loadtest.latency.case import Case, Latencies, Row
from loadtest.options import new_parser

CASES = {
    "logins": logins.CASE,
    "large-reads": large_reads.CASE,
    "snapshots": snapshots.CASE,
    "bursts": bursts.CASE,
    "slow-watcher": slow_watcher.CASE,
}


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = new_parser("latency", __doc__)
    parser.set_defaults(kind=Kind.KVORUM)  # for a case without --kind
    commands = parser.add_subparsers(dest="case", required=True)
    for name, case in CASES.items():
        summary = (case.description or "").partition("\n")[0]
        command = commands.add_parser(
            name, help=summary, description=case.description, formatter_class=parser.formatter_class
        )
        case.add_options(command)
    return parser.parse_args(arguments)


def measure(case: Case, args: argparse.Namespace) -> Iterator[tuple[Kind, Row]]:
    """Runs a case on the selected kinds of server, and yields the rows as they are measured."""
    with contextlib.ExitStack() as stack:
        kinds = [args.kind] if args.kind else list(Kind)
        runs = {kind: stack.enter_context(contextlib.closing(case.measure(kind, args))) for kind in kinds}
        if case.alternates:
            for rows in zip(*runs.values(), strict=True):
                yield from zip(kinds, rows, strict=True)
        else:
            for kind, run in runs.items():
                yield from ((kind, row) for row in run)


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the case that the first argument names. Returns the exit status."""
    args = parse_arguments(arguments)
    failures = 0
    for kind, (subject, result) in measure(CASES[args.case], args):
        print(f"{kind.value:9}  {subject:26}  {result}", flush=True)
        if isinstance(result, Latencies):
            failures += result.failures
    return 1 if failures else 0
