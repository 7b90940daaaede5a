"""Runs many seeds on all cores. Each class of seeds runs in a process with its own hash seed, so that a dependency on
set order shows, while every seed still replays."""

from __future__ import annotations

import gc
import json
import os
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from tests.sim.faults import Theme
from tests.sim.proxy import run as proxy_run
from tests.sim.run import RunResult, run

REPOSITORY = Path(__file__).parents[2]
THEME = Theme[name.upper()] if (name := os.environ.get("KVORUM_SIM_THEME")) else None
"""The theme of all seeds. By default each seed decides."""
SIMULATORS = {"members": partial(run, theme=THEME), "proxy": proxy_run.run}
CLASSES = 4
TRACE_LINES = 150
GC_THRESHOLD = 50_000
"""Allocations between garbage collections. With the default, collecting takes a twelfth of a run."""


def hash_seed(seed: int) -> int:
    """PYTHONHASHSEED of the process that runs a seed."""
    return 1 + seed % CLASSES


@dataclass(slots=True)
class Report:
    """The totals of many runs."""

    seeds: int = 0
    took_s: float = 0.0
    simulated_s: float = 0.0
    operations: int = 0
    crashes: int = 0
    counts: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)

    def add(self, line: dict[str, Any]) -> None:
        """Adds one run, as its process reported it."""
        self.seeds += 1
        self.simulated_s += line["simulated_s"]
        self.operations += line["operations"]
        self.crashes += line["crashes"]
        self.counts.update(line["counts"])
        if line["failure"]:
            self.failures.append(line["failure"])

    def summary(self) -> str:
        took_s = max(self.took_s, 1e-9)
        return (
            f"{self.seeds} seeds in {took_s:.1f} s ({self.seeds / took_s:.2f} per second): "
            f"{self.simulated_s:.0f} simulated seconds ({self.simulated_s / took_s:.1f} per second), "
            f"{self.operations} operations ({self.operations / took_s:.0f} per second), {self.crashes} crashes, "
            f"{len(self.failures)} failed"
        ) + "".join(f"\n{count:9} {kind}" for kind, count in sorted(self.counts.items()))


def run_seeds(
    seeds: Iterable[int], on_failure: Callable[[str], object] = lambda text: None, simulator: str = "members"
) -> Report:
    """`failures` has a text for each failed seed; `on_failure` gets each at once."""
    by_class: dict[int, list[int]] = {}
    for seed in seeds:
        by_class.setdefault(hash_seed(seed), []).append(seed)
    began = time.perf_counter()
    lines: SimpleQueue[str | None] = SimpleQueue()
    processes = [_start_class(number, class_seeds, simulator) for number, class_seeds in by_class.items()]
    readers = [threading.Thread(target=_read, args=(process, lines)) for process in processes]
    for reader in readers:
        reader.start()
    report = Report()
    try:
        running = len(processes)
        while running:
            line = lines.get()
            if line is None:
                running -= 1
                continue
            result = json.loads(line)
            report.add(result)
            if result["failure"]:
                on_failure(result["failure"])
        for process in processes:
            if process.wait():
                report.failures.append(f"a process of the simulator ended with {process.returncode}")
                on_failure(report.failures[-1])
    finally:
        for process in processes:
            process.kill()
            process.wait()
        for reader in readers:
            reader.join()
        for process in processes:
            assert process.stdout is not None
            process.stdout.close()
    report.took_s = time.perf_counter() - began
    return report


def digest_with_hash_seed(number: int, seed: int) -> int:
    """The digest of a seed's client operations, in a process with this hash seed."""
    with _start_class(number, [seed], "members") as process:
        output, _ = process.communicate()
    digest: int = json.loads(output)["digest"]
    return digest


def _start_class(number: int, seeds: Sequence[int], simulator: str) -> subprocess.Popen[str]:
    environment = {**os.environ, "PYTHONHASHSEED": str(number), "PYTHONPATH": str(REPOSITORY)}
    arguments = [sys.executable, "-m", "tests.sim.seeds", simulator, json.dumps(seeds)]
    return subprocess.Popen(arguments, cwd=REPOSITORY, env=environment, stdout=subprocess.PIPE, text=True)


def _read(process: subprocess.Popen[str], lines: SimpleQueue[str | None]) -> None:
    assert process.stdout is not None
    for line in process.stdout:
        lines.put(line)
    lines.put(None)


def replay(simulator: str, seed: int, lines: int = TRACE_LINES) -> RunResult | proxy_run.RunResult:
    """Runs a seed again, and prints the end of its trace and what is wrong."""
    outcome = SIMULATORS[simulator](seed, traced=True)
    print(describe(simulator, outcome, lines))
    return outcome


def describe(simulator: str, outcome: RunResult | proxy_run.RunResult, lines: int = TRACE_LINES) -> str:
    """The end of a run's trace, and its problems."""
    problems = [f"PROBLEM: {problem}" for problem in outcome.problems] or ["no problem"]
    return "\n".join(
        [
            f"seed {outcome.seed}: the last of what happened",
            *outcome.trace[-lines:],
            *problems,
            f"seed {outcome.seed}: {outcome.simulated_s:.1f} simulated seconds, {outcome.operations} operations, "
            f"{outcome.revisions} revisions, {outcome.crashes} crashes; "
            f"to see it again: make sim SIM={simulator} SEED={outcome.seed}",
        ]
    )


def _run_class(simulator: str, seeds: Sequence[int]) -> None:
    """In a process of its own: a line of JSON per seed."""
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)
    run_seed = SIMULATORS[simulator]
    for seed in seeds:
        try:
            outcome = run_seed(seed)
        except Exception as error:
            error.add_note(f"to see it again: make sim SIM={simulator} SEED={seed}")
            raise
        failure = describe(simulator, run_seed(seed, traced=True)) if outcome.problems else ""
        if outcome.problems and failure.endswith("no problem"):
            failure += f"\nseed {seed} does not replay: {outcome.problems}"
        line = {
            "simulated_s": outcome.simulated_s,
            "operations": outcome.operations,
            "crashes": outcome.crashes,
            "counts": getattr(outcome, "counts", {}),
            "digest": outcome.digest,
            "failure": failure,
        }
        print(json.dumps(line), flush=True)


if __name__ == "__main__":
    _run_class(sys.argv[1], json.loads(sys.argv[2]))
