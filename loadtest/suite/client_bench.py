"""Benchmarks kvorum's client against other Python etcd clients on one server. Also part of `make bench`.

The libraries run alternately, each in its own process; each result is the median of the rounds. The first run installs
the other libraries into a separate virtual environment, unless KVORUM_OTHER_CLIENTS names an interpreter that has them.
If they are unavailable, only kvorum's client is measured.

With many calls in flight or unthrottled events, the server limits a fast client and competes with it for CPU. The
`client-alone-…` cases therefore repeat the workloads against a stub server.
"""

import contextlib
import math
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from kvorum import AsyncClient
from loadtest import options
from loadtest.generators.stub_server import running_stub_server
from loadtest.harness.launcher import Kind, running
from loadtest.suite.loads import Measured, Sizes

PROGRAM = Path(__file__).parents[1] / "generators" / "client_load.py"
ROOT = PROGRAM.parents[2]
KVORUM_LIBRARIES = ("kvorum", "kvorum-asyncio")
OTHER_LIBRARIES = ("pyetcd", "aetcd")
PACKAGES = ("etcd-sdk-python", "aetcd")
NAMES = {"pyetcd": "python-etcd3", "aetcd": "aetcd"}
CASES = {"put-64": 4000, "get-64": 8000, "put-1": 1000, "get-1": 2000, "events": 10000}
"""Operations per round. The number in a name is the number of calls in flight."""


class Comparison(NamedTuple):
    case: str
    kvorum_library: str
    other_libraries: tuple[str, ...]
    uses_stub: bool = False


COMPARISONS = {
    "client-put": Comparison("put-64", "kvorum-asyncio", OTHER_LIBRARIES),
    "client-get": Comparison("get-64", "kvorum-asyncio", OTHER_LIBRARIES),
    "client-put-threads": Comparison("put-64", "kvorum", ("pyetcd",)),
    "client-get-threads": Comparison("get-64", "kvorum", ("pyetcd",)),
    "client-put-serial": Comparison("put-1", "kvorum", OTHER_LIBRARIES),
    "client-get-serial": Comparison("get-1", "kvorum", OTHER_LIBRARIES),
    "client-events": Comparison("events", "kvorum", ("pyetcd",)),
    "client-alone-put": Comparison("put-64", "kvorum-asyncio", OTHER_LIBRARIES, uses_stub=True),
    "client-alone-get": Comparison("get-64", "kvorum-asyncio", OTHER_LIBRARIES, uses_stub=True),
    "client-alone-get-threads": Comparison("get-64", "kvorum", ("pyetcd",), uses_stub=True),
    "client-alone-get-serial": Comparison("get-1", "kvorum", OTHER_LIBRARIES, uses_stub=True),
    "client-alone-events": Comparison("events", "kvorum", ("pyetcd",), uses_stub=True),
    "client-alone-events-asyncio": Comparison("events", "kvorum-asyncio", ("pyetcd",), uses_stub=True),
}


class ClientBench:
    """The client cases, against a real server and a stub. Other libraries appear in the `reference` column."""

    def __init__(self, sizes: Sizes, address: str, stub_address: str, others_python: str | None) -> None:
        self._sizes = sizes
        self._address = address
        self._stub_address = stub_address
        self._others_python = others_python

    def prepare(self, cases: Sequence[str]) -> None:
        """No setup: each workload writes its own keys."""

    def measure(self, case: str, kind: Kind) -> Measured:
        comparison = COMPARISONS[case]
        count = max(64, int(CASES[comparison.case] * self._sizes.share))
        address, needs_writer = (
            (self._stub_address, False) if comparison.uses_stub else (self._address, comparison.case == "events")
        )
        measured: Measured = {}
        rate, cpu_us = math.nan, math.nan
        if kind is Kind.KVORUM:
            rate, cpu_us = run_workload(
                sys.executable, comparison.kvorum_library, comparison.case, address, count, needs_writer
            )
        for library in comparison.other_libraries:
            if kind is Kind.ETCD and self._others_python is not None:
                rate, cpu_us = run_workload(self._others_python, library, comparison.case, address, count, needs_writer)
            measured |= {f"throughput, {NAMES[library]}": rate, f"client CPU, {NAMES[library]}": cpu_us}
        return measured


@contextlib.contextmanager
def client_bench(sizes: Sizes) -> Iterator[ClientBench]:
    with running(Kind.KVORUM) as server, running_stub_server() as stub_address:
        yield ClientBench(sizes, server.address, stub_address, other_clients_python())


def other_clients_python() -> str | None:
    """The interpreter that has the other libraries. If there is none, prints the reason and returns None."""
    configured = os.environ.get("KVORUM_OTHER_CLIENTS")
    home = Path(sys.prefix) / "other-clients"
    python = configured or str(home / "bin" / "python")
    try:
        if not configured and not _has_other_libraries(python):
            print(f"installing {' and '.join(PACKAGES)} into {home}", file=sys.stderr)
            subprocess.run([sys.executable, "-m", "venv", "--clear", str(home)], check=True)
            subprocess.run([python, "-m", "pip", "install", "--quiet", *PACKAGES], check=True)
        if not _has_other_libraries(python):
            raise FileNotFoundError(f"{python} lacks the other client libraries")
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"other clients unavailable, measuring only kvorum: {error}", file=sys.stderr)
        return None
    return python


def _has_other_libraries(python: str) -> bool:
    # They cannot be imported into one process.
    find = f"from importlib.util import find_spec; assert all(map(find_spec, {OTHER_LIBRARIES}))"
    try:
        return not subprocess.run([python, "-c", find], capture_output=True, check=False).returncode
    except FileNotFoundError:
        return False


def run_workload(
    python: str, library: str, case: str, address: str, count: int, needs_writer: bool
) -> tuple[float, float]:
    """(operations per second, CPU microseconds per operation). `needs_writer`: the case needs a writer to produce
    events."""
    command = [python, str(PROGRAM), library, case, address, str(count)]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment, text=True) as process:
        if needs_writer:
            write_until_exit(address, process)
        out, _ = process.communicate()
    if process.returncode:
        raise RuntimeError(f"{library} failed in case {case}")
    rate, cpu_us = out.split()
    return float(rate), float(cpu_us)


def write_until_exit(address: str, watcher: subprocess.Popen[str]) -> None:
    import asyncio

    async def puts() -> None:
        async with AsyncClient(address, timeout=60) as db:
            while watcher.poll() is None:
                await asyncio.gather(*(db.put("a", "x" * 256) for _ in range(64)))

    asyncio.run(puts())


def main() -> None:
    parser = options.new_parser("clients", __doc__)
    parser.add_argument("--others", metavar="PYTHON", help="interpreter with the other client libraries installed")
    options.add_count(parser, "--rounds", 3, "rounds of each case")
    options.add_kind(parser)
    parser.add_argument("--alone", action="store_true", help="use a stub server with canned responses")
    parser.add_argument("--case", action="append", choices=CASES, help="run only this case (repeatable)")
    args = parser.parse_args()
    libraries = [(sys.executable, name) for name in KVORUM_LIBRARIES]
    others = args.others or other_clients_python()
    if others:
        libraries += [(others, name) for name in OTHER_LIBRARIES]
    results: dict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
    with contextlib.ExitStack() as stack:
        address = (
            stack.enter_context(running_stub_server())
            if args.alone
            else stack.enter_context(running(args.kind)).address
        )
        for _ in range(args.rounds):
            for case in args.case or CASES:
                for python, library in libraries:
                    needs_writer = case == "events" and not args.alone
                    results[case, library].append(
                        run_workload(python, library, case, address, CASES[case], needs_writer)
                    )
    for (case, library), rounds in results.items():
        rate, cpu_us = (median(samples) for samples in zip(*rounds, strict=True))
        print(f"{case:8} {library:16} {rate:9,.0f}/s {cpu_us:8.1f} us CPU")
