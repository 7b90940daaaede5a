"""Benchmarks the CPU time and memory of importing kvorum's client and other client libraries."""

import contextlib
import math
import subprocess
import sys
from collections.abc import Iterator, Sequence
from statistics import median

from loadtest.harness.launcher import Kind, server_environment
from loadtest.suite.client_bench import other_clients_python
from loadtest.suite.loads import Measured, Sizes

STARTS = 20
"""Per round."""

CASES = {
    "import-client": ("from kvorum import Client", "import pyetcd"),
    "import-asyncio-client": ("from kvorum import AsyncClient", "import aetcd"),
}
"""The import of kvorum's client, and the one to compare it with."""

PRINT_USAGE_CODE = """
import os, time
cpu_s = time.process_time()
pages = int(open("/proc/self/statm").read().split()[1])
print(cpu_s * 1e3, pages * os.sysconf("SC_PAGE_SIZE") / 2**20)
"""


class ImportBench:
    """The import cases. Other libraries appear in the `reference` column."""

    def __init__(self, sizes: Sizes, others_python: str | None) -> None:
        self._starts = max(2, int(STARTS * sizes.share))
        self._others_python = others_python

    def prepare(self, cases: Sequence[str]) -> None:
        """Imports each library once, so that its bytecode is cached as in an installation."""
        for case in cases:
            for kind in Kind:
                self.measure(case, kind)

    def measure(self, case: str, kind: Kind) -> Measured:
        """One round of one library: its median startup costs minus those of an empty program."""
        kvorum_code, other_code = CASES[case]
        python, code = (sys.executable, kvorum_code) if kind is Kind.KVORUM else (self._others_python, other_code)
        if python is None:
            return {"CPU": math.nan, "memory": math.nan}
        starts = [(_measure_startup(python, code), _measure_startup(python, "pass")) for _ in range(self._starts)]
        (cpu_ms, memory), (empty_cpu_ms, empty_memory) = (
            [median(samples) for samples in zip(*runs, strict=True)] for runs in zip(*starts, strict=True)
        )
        return {"CPU": cpu_ms - empty_cpu_ms, "memory": memory - empty_memory}


def _measure_startup(python: str, code: str) -> tuple[float, float]:
    """(CPU ms, MiB) of a new process after running `code`."""
    output = subprocess.run(
        [python, "-c", code + PRINT_USAGE_CODE], capture_output=True, text=True, env=server_environment(), check=True
    ).stdout.split()
    return float(output[0]), float(output[1])


@contextlib.contextmanager
def import_bench(sizes: Sizes) -> Iterator[ImportBench]:
    yield ImportBench(sizes, other_clients_python())
