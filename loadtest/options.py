"""The command-line options that the benchmarks share, and how they exit after a failed load."""

import argparse
import math
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from loadtest.generators.go_load import MAX_IN_FLIGHT, MAX_VALUE_BYTES, LoadFailed
from loadtest.harness.launcher import Kind, etcd_tool, use_etcd


def new_parser(subcommand: str, description: str | None) -> argparse.ArgumentParser:
    """A parser that prints `description`, usually the module's docstring, with its line breaks."""
    prog = f"python -m loadtest {subcommand}"
    return argparse.ArgumentParser(prog, description=description, formatter_class=argparse.RawDescriptionHelpFormatter)


def bounded_int(lowest: int, highest: float = math.inf) -> Callable[[str], int]:

    def number(text: str) -> int:
        value = int(text)
        if not lowest <= value <= highest:
            raise argparse.ArgumentTypeError(
                f"{value} is less than {lowest}" if value < lowest else f"{value} exceeds {highest}"
            )
        return value

    return number


def positive_float(text: str) -> float:
    value = float(text)
    if not 0 < value < math.inf:
        raise argparse.ArgumentTypeError("must be positive")
    return value


def add_count(
    parser: argparse.ArgumentParser, flag: str, default: int, text: str, lowest: int = 1, highest: float = math.inf
) -> None:
    """Adds a whole number with bounds, whose help ends with its default."""
    parser.add_argument(flag, type=bounded_int(lowest, highest), default=default, help=f"{text} (default {default})")


def add_sizes(parser: argparse.ArgumentParser, keys: int) -> None:
    """Adds the number and size of the objects in the production load."""
    add_count(parser, "--keys", keys, "objects in the production load", MAX_IN_FLIGHT)
    add_count(parser, "--value-size", 3000, "bytes per object", 1, MAX_VALUE_BYTES)


def add_kind(parser: argparse.ArgumentParser, default: Kind | None = Kind.KVORUM) -> None:
    """Adds --kind, which selects one server. Without a default, the program measures both."""
    text = f"the server: kvorum, or reference for etcd (default {default.value if default else 'both'})"
    parser.add_argument("--kind", type=Kind, default=default, help=text)


def add_etcd(parser: argparse.ArgumentParser, text: str) -> None:
    """Adds --etcd, which selects the binary as it is parsed. Its value is then a name such as `etcd 3.7.1`."""
    parser.add_argument("--etcd", metavar="BINARY", type=_select_etcd, help=text)


def _select_etcd(binary: str) -> str:
    try:
        return use_etcd(binary)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def etcd_name(parser: argparse.ArgumentParser, args: argparse.Namespace) -> str:
    """The name and version of the etcd that --etcd has selected, or else of the default one."""
    try:
        return args.etcd or use_etcd(str(etcd_tool("etcd")))
    except ValueError as error:
        parser.error(str(error))


def add_output(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--output", type=Path, default=Path("bench-results"), help="folder for the results")


def result_path(folder: Path, benchmark: str) -> Path:
    """The JSON file for a run that starts now."""
    return folder / time.strftime(f"{benchmark}-%Y%m%d-%H%M%S.json", time.gmtime())


def run_program(main: Callable[[], int | None]) -> NoReturn:
    """Exits with the result of `main`. A failed load exits with 1 and its message, without a traceback."""
    try:
        sys.exit(main())
    except LoadFailed as failure:
        sys.exit(str(failure))
