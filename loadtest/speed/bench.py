"""Measures a release beside etcd, and writes the tables of docs/speed.md and the chart of README.md.

The servers run from the archive of `make dist`, on its Python. The run takes 20 to 25 minutes on two cores, and needs
an idle machine. It writes no page unless all rounds succeed.
"""

import hashlib
import json
import os
import platform
import subprocess
import tarfile
import tempfile
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest import mock

from kvorum.base.runtime.fd_limits import raise_fd_limit
from loadtest import options
from loadtest.fleet.run import Fleet
from loadtest.generators.go_load import LoadFailed
from loadtest.harness.launcher import Kind, Server
from loadtest.harness.source_trees import REPOSITORY
from loadtest.speed import commands
from loadtest.speed.chart import draw_chart
from loadtest.speed.figures import SIZES, Results, Rounds, fill_page, format_tables
from loadtest.standalone import value_sizes
from loadtest.suite.fleet_bench import FleetBench
from loadtest.suite.production_bench import ProductionBench, Round
from loadtest.suite.report import save_json

ROUNDS: Final = 5
FLEET_ROUNDS: Final = 3
PRODUCTION: Final = ProductionBench(keys=12_000, value_size=3000, scale=0.15, connections=1000)
FLEET: Final = Fleet(agents=3500, idle_s=10, steady_writes=10)

_PRINT_VERSIONS: Final = (
    "import kvorum, platform, ssl; print(kvorum.__version__, platform.python_version(), ssl.OPENSSL_VERSION.split()[1])"
)


def all_loads() -> dict[str, Callable[[], Iterable[Round]]]:
    return {
        "fan-out": lambda: (PRODUCTION._replace(scale=1).measure_both("production-fan-out") for _ in range(ROUNDS)),
        "fleet": lambda: (FleetBench(FLEET).measure_both("fleet-proxy") for _ in range(FLEET_ROUNDS)),
        "production": lambda: (PRODUCTION.measure_both("production-mtls") for _ in range(ROUNDS)),
        "commands": lambda: commands.measure(Path(Server.python[0]).parents[2] / "bin", ROUNDS),
        **{
            load: partial(value_sizes.measure, size, value_sizes.KEYS_BY_SIZE[size], list(Kind), members, ROUNDS)
            for load, (size, members) in SIZES.items()
        },
    }


def unpack(archive: Path, directory: Path) -> list[str]:
    """Returns the command of the archive's Python, with its launchers' options. Raises LoadFailed."""
    is_whole = (
        archive.is_file()
        and tarfile.is_tarfile(archive)
        and not subprocess.call(["tar", "-xf", archive, "-C", directory])
    )
    if is_whole and (python := next(directory.glob("kvorum-*/python/bin/python"), None)):
        return [str(python), "-I", "-B"]
    raise LoadFailed(f"{archive} is not an archive of `make dist`")


def describe_setup(archive: Path, etcd: str) -> dict[str, str]:
    """Everything that must be the same for all rounds."""
    release, python, openssl = subprocess.check_output([*Server.python, "-c", _PRINT_VERSIONS], text=True).split()
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    model = next((line.partition(": ")[2] for line in lines if line.startswith("model name")), platform.machine())
    return {
        "kvorum": f"kvorum {release}",
        "runtime": f"Python {python}, OpenSSL {openssl}",
        "archive": hashlib.sha256(archive.read_bytes()).hexdigest(),
        "loads": repr((PRODUCTION, FLEET, ROUNDS, FLEET_ROUNDS)),
        "etcd": etcd,
        "machine": f"{len(os.sched_getaffinity(0))} cores ({model.replace('(R)', '')})",
    }


def measure(setup: Mapping[str, str], path: Path) -> Results:
    """Runs the loads that the file at `path` lacks, and saves it after each. Raises LoadFailed."""
    try:
        saved: Any = json.loads(path.read_text()) if path.exists() else {"setup": setup, "results": {}}
        results: dict[str, Rounds] = saved["results"]
        if changed := [name for name in setup if saved["setup"][name] != setup[name]]:
            raise LoadFailed(f"{path} has results of another setup; these differ: {', '.join(changed)}")
    except ValueError, KeyError, TypeError:
        raise LoadFailed(f"{path} has no results of this benchmark") from None
    save_json(saved, path)  # A folder that cannot be written must fail before the first load.
    for load, run in all_loads().items():
        if load not in results:
            print(load, flush=True)
            results[load] = [{kind.name.lower(): values for kind, values in measured.items()} for measured in run()]
            save_json(saved, path)
    return results


def write_pages(setup: Mapping[str, str], results: Results, docs: Path) -> None:
    page = docs / "speed.md"
    sentence = "The figures are of {kvorum} from its archive ({runtime}) and {etcd}, on {machine}.".format_map(setup)
    page.write_text(fill_page(page.read_text(), {"setup": sentence, **format_tables(results)}))
    draw_chart(results, "{kvorum} / {etcd}".format_map(setup), docs / "speed.svg")


def main() -> None:
    parser = options.new_parser("speed", __doc__)
    parser.add_argument("archive", type=Path, help="the release's archive")
    options.add_etcd(parser, "the etcd to compare with (required)")
    options.add_output(parser)
    text = "the results of an earlier run of this archive: add the loads that it has not finished"
    parser.add_argument("--resume", type=Path, metavar="FILE", help=text)
    args = parser.parse_args()
    if not args.etcd:
        parser.error("--etcd is required; with make, set ETCD=BINARY")
    if args.resume and not args.resume.is_file():
        parser.error(f"--resume: {args.resume} is not a file")
    raise_fd_limit()
    path = args.resume or options.result_path(args.output, "speed")
    with (
        tempfile.TemporaryDirectory(prefix="kvorum-speed-") as directory,
        mock.patch.object(Server, "python", unpack(args.archive, Path(directory))),
    ):
        setup = describe_setup(args.archive, args.etcd)
        print(f"saving the rounds in {path}", flush=True)
        write_pages(setup, measure(setup, path), REPOSITORY / "docs")
    print("wrote docs/speed.md and docs/speed.svg")
