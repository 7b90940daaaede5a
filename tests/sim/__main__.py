"""Runs seeds: `python -m tests.sim --seeds 1000`, or one seed again, with a trace: `--seed 17`."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from tests.seeds import parse_seed
from tests.sim.seeds import REPOSITORY, SIMULATORS, Report, hash_seed, replay, run_seeds

TRACE_LINES = 400


def main() -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(prog="tests.sim", description=__doc__)
    parser.add_argument("--simulator", choices=SIMULATORS, default="members", help="members only, or with proxies")
    parser.add_argument("--seeds", type=int, default=200, help="how many seeds")
    parser.add_argument("--first", type=parse_seed, default=1, help="the first seed, or `random`")
    parser.add_argument("--seed", type=int, help="one seed, with its trace")
    parser.add_argument("--lines", type=int, default=TRACE_LINES, help="how many lines of the trace, from its end")
    arguments = parser.parse_args()
    if arguments.seed is not None:
        required_hash_seed = str(hash_seed(arguments.seed))
        if (
            os.environ.get("PYTHONHASHSEED") != required_hash_seed
        ):  # it replays exactly only with the same order of sets
            environment = {**os.environ, "PYTHONHASHSEED": required_hash_seed}
            os.chdir(REPOSITORY)
            os.execve(sys.executable, [sys.executable, "-m", "tests.sim", *sys.argv[1:]], environment)
        outcome = replay(arguments.simulator, arguments.seed, arguments.lines)
        return 1 if outcome.problems else 0
    first = arguments.first
    print(f"--first={first}")
    report: Report = run_seeds(range(first, first + arguments.seeds), print, arguments.simulator)
    print(report.summary())
    return 1 if report.failures else 0


if __name__ == "__main__":
    assert Path(REPOSITORY, "tests").is_dir()
    sys.exit(main())
