"""Benchmarks one invocation of `kvorumctl` against etcdctl, including startup. They alternate on the same member."""

import contextlib
import resource
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

from kvorum import Client
from loadtest.harness.launcher import Kind, Server, etcd_tool, running, server_environment
from loadtest.suite.loads import Measured, Sizes

CALLS = 40
"""Per round."""

VALUE = "v" * 256
LISTED_KEYS = [f"list/{number:04}" for number in range(1000)]
CASES = {
    "tool-put": (["put", "key", VALUE], "OK\n"),
    "tool-get": (["get", "key"], f"key\n{VALUE}\n"),
    "tool-list": (["get", "--prefix", "list/"], "".join(f"{key}\n{VALUE}\n" for key in LISTED_KEYS)),
}
"""Each case's arguments and expected output."""


def ctl_path(kind: Kind) -> Path:
    return Path(sys.executable).with_name("kvorumctl") if kind is Kind.KVORUM else etcd_tool("etcdctl")


class ToolBench:
    def __init__(self, sizes: Sizes, server: Server) -> None:
        self._calls = max(2, int(CALLS * sizes.share))
        self._server = server

    def prepare(self, cases: Sequence[str]) -> None:
        """Writes the keys to read, which also caches kvorumctl's bytecode as in an installation."""
        if "tool-list" in cases:
            with Client([self._server.address]) as client:
                for key in LISTED_KEYS:
                    client.put(key, VALUE)
        self.measure("tool-put", Kind.KVORUM)

    def measure(self, case: str, kind: Kind) -> Measured:
        """One round of one tool: the medians of its calls, in milliseconds."""
        arguments, expected_output = CASES[case]
        command = [str(ctl_path(kind)), f"--endpoints={self._server.address}", *arguments]
        prefixes = ("KVORUMCTL_", "ETCDCTL_")
        environment = {name: value for name, value in server_environment().items() if not name.startswith(prefixes)}
        calls = []
        for _ in range(self._calls):
            before, started = _children_cpu_s(), time.perf_counter()
            result = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
            calls.append((_children_cpu_s() - before, time.perf_counter() - started))
            if result.stdout != expected_output:
                raise SystemExit(f"{' '.join(command)} printed {result.stdout!r} {result.stderr!r}")
        cpu_s, time_s = (median(samples) for samples in zip(*calls, strict=True))
        return {"CPU": cpu_s * 1e3, "time": time_s * 1e3}


def _children_cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


@contextlib.contextmanager
def tool_bench(sizes: Sizes) -> Iterator[ToolBench]:
    with running(Kind.KVORUM) as server:
        yield ToolBench(sizes, server)
